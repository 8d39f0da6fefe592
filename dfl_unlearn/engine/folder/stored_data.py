"""The data entry of a manifest: how to rebuild a run's data and verify them.

The data themselves are not stored. A recipe names the dataset, partition and files;
absolute file paths are stored too, so that a run can be opened from any working
directory. A fingerprint verifies that the rebuilt data are those the run was trained
on.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._base import validate
from dfl_unlearn._base.fields import MEANT
from dfl_unlearn._base.strict import declared_settings, read_strict
from dfl_unlearn.data.assembly.arrange import shared_names
from dfl_unlearn.data.assembly.classes import whole_targets, with_classes
from dfl_unlearn.data.extractors.cache import features_folder
from dfl_unlearn.data.extractors.contract import FeatureOptions
from dfl_unlearn.data.extractors.replacing import on_features
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.data.poison import Planting
from dfl_unlearn.data.sources import datasets
from dfl_unlearn.errors import DflUnlearnError, MissingInputError
from dfl_unlearn.store.folder import RunFolder


def data_entry(data: PeerData) -> dict[str, Any]:
    """Return the manifest's data entry; samples are indexed as in ``data.store``."""
    recipe = None if data.recipe is None else dict(data.recipe)
    return {
        "recipe": recipe,
        "places": {} if recipe is None else _places(recipe),
        "about": {
            "name": data.name,
            "peers": data.n,
            "rows": len(data.store),
            "shape": list(data.store.inputs.shape[1:]),
            "classes": data.num_classes,
            **({} if data.classes is None else {"labels": list(data.classes)}),
        },
        **data_marks(data),
    }


def data_marks(data: PeerData) -> dict[str, Any]:
    """Return the part of ``data_entry`` that a committed request changes."""
    vacated = [] if data.vacated is None else np.flatnonzero(data.vacated).tolist()
    return {
        "dropped": np.flatnonzero(~data.keep).tolist(),
        "vacated": vacated,
        "fingerprint": data.fingerprint(),
    }


def marked(data: PeerData, known: Mapping[str, Any]) -> PeerData:
    """Return the data with exactly the manifest's samples marked as forgotten."""

    def mask(name: str) -> NDArray[np.bool_] | None:
        rows = np.array(known[name], dtype=np.int64)
        marks = np.zeros(len(data.store), dtype=np.bool_)
        marks[rows[rows < len(marks)]] = True  # wrong data fail the fingerprint check
        return marks if len(rows) else None

    return replace(data, dropped=mask("dropped"), vacated=mask("vacated"))


def as_trained(data: PeerData, manifest: Mapping[str, Any]) -> PeerData:
    """Return the data with the peer order and class labels that the run used."""
    labels = manifest["topology"]["labels"]
    if shared_names(data, labels) == data.n == len(labels):
        data = data.arranged(labels)
    if manifest["data"].get("about", {}).get("classes") and whole_targets(data):
        data = with_classes(data)
    return data


def build_data(folder: RunFolder, manifest: Mapping[str, Any]) -> PeerData:
    """Rebuild a run's data from the recipe, unverified and with no sample marked."""
    known = manifest["data"]
    recipe = known["recipe"]
    if recipe is None:
        raise MissingInputError(
            "data: must be given for this run, got none; it was trained on "
            f"{_told(known)}, which are not stored: load_run(path, "
            "data=PeerData.from_tensors(...))"
        )
    recipe = dict(recipe)
    planted, features = recipe.pop("backdoor", None), recipe.pop("features", None)
    options = dict(recipe["dataset_options"])
    if not manifest.get("keyed", False):  # version 0.1.0 had other defaults
        options = {**MEANT.get(f"datasets {recipe['dataset']}", {}), **options}
    options |= _found_files(folder, known)
    takes = declared_settings(datasets.get(recipe["dataset"]))
    if "about" in known or "num_classes" not in takes or options.get("num_classes"):
        data = PeerData.load(**{**recipe, "dataset_options": options})
        if planted is not None:
            data = read_strict(Planting, planted, "manifest.json").into(data)
        if features is not None:
            asked = read_strict(FeatureOptions, features, "manifest.json")
            data = on_features(data, _found_extractor(folder, asked))
        return data
    # Version 0.1.0 always derived the number of classes from the largest label.
    options["num_classes"] = (manifest["model"] or {}).get("num_classes")
    data = PeerData.load(**{**recipe, "dataset_options": options})
    return replace(data, labels_counted=bool(data.num_classes))


def check_same_data(
    folder: RunFolder,
    manifest: Mapping[str, Any],
    data: PeerData,
    error: type[DflUnlearnError],
) -> None:
    """Raise ``error`` if the data differ from those that the run was trained on."""
    known = manifest["data"]
    found = data.fingerprint()
    if found == known["fingerprint"]:
        return
    files = ", ".join(_found_files(folder, known).values())
    remedy = (
        f"{validate.clean(files)} has changed since training: restore the old file"
        if files
        else f"pass the data that the run was trained on, {_told(known)}"
    )
    if "features" in (known["recipe"] or {}):
        remedy += (
            "; if samples and extractor are unchanged, another device or batch size "
            "has rounded the features differently: copy the features that the run "
            f"was trained on into {validate.clean(str(features_folder()))}"
        )
    raise error(
        f"{folder.root}/manifest.json: data must have the fingerprint "
        f"{known['fingerprint'][:16]}..., got {found[:16]}...; {remedy}"
    )


def _told(known: Mapping[str, Any]) -> str:
    """Describe the training data, as far as the manifest records them."""
    about = known.get("about")  # absent in folders of version 0.1.0
    if about is None:
        return "arrays"
    size = f"{about['rows']} samples of shape {tuple(about['shape'])}"
    return validate.clean(f"{about['name']!r}, {size} at {about['peers']} peers")


def _files(recipe: Mapping[str, Any]) -> dict[str, str]:
    """Return the options of a recipe that are paths."""
    if not recipe or recipe["dataset"] not in datasets:
        return {}
    settings = declared_settings(datasets.get(recipe["dataset"]))
    return {
        name: value
        for name, value in recipe["dataset_options"].items()
        if isinstance(value, str)
        and name in settings
        and "Path" in str(settings[name].annotation)
    }


def _places(recipe: Mapping[str, Any]) -> dict[str, str]:
    return {
        name: str(Path(value).expanduser().absolute())
        for name, value in _files(recipe).items()
    }


def _found_extractor(folder: RunFolder, asked: FeatureOptions) -> FeatureOptions:
    """Locate the extractor's folder at its stored path or in a parent of the run."""
    path = Path(asked.use)
    if not path.is_absolute() or path.is_dir():
        return asked
    nearby = (above / path.name for above in folder.root.absolute().parents)
    return replace(asked, use=str(next((p for p in nearby if p.is_dir()), path)))


def _found_files(folder: RunFolder, known: Mapping[str, Any]) -> dict[str, str]:
    """Locate the recipe's files at their stored paths or in a parent of the run."""
    places = known.get("places", {})  # absent in folders of version 0.1.0

    def candidates(name: str, path: Path) -> Iterator[Path]:
        if name in places:
            yield Path(places[name])
        yield path.expanduser()
        yield from (above / path for above in folder.root.absolute().parents)

    return {
        name: str(next((p for p in candidates(name, Path(value)) if p.exists()), value))
        for name, value in _files(known["recipe"] or {}).items()
    }
