"""The data entry of a manifest: how to rebuild a run's data and verify them.

The data themselves are not stored. A recipe names the dataset, partition and files;
absolute file paths are stored too, so that a run can be opened from any working
directory. A fingerprint verifies that the rebuilt data are those the run was trained
on.
"""

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.dataclass_parsing import (
    declared_settings,
    parse_dataclass_strict,
)
from dfl_unlearn.data.datasets import Dataset, datasets, is_table
from dfl_unlearn.data.extractors.cache import features_folder
from dfl_unlearn.data.extractors.interface import FeatureOptions
from dfl_unlearn.data.extractors.with_features import replace_with_features
from dfl_unlearn.data.fitted_transform import FittedTransform
from dfl_unlearn.data.float_labels import (
    distinct_integer_targets,
    to_classification,
    with_original_labels,
)
from dfl_unlearn.data.input_layout import with_one_input
from dfl_unlearn.data.joined_peers import FIRST, first_peers
from dfl_unlearn.data.labels import erased_label
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.peer_naming import peer_order, renamed
from dfl_unlearn.data.poisoning import BackdoorSettings, plantings
from dfl_unlearn.data.preprocessing_assumptions import statistics_of, with_statistics
from dfl_unlearn.engine.personal_state import tensors_digest
from dfl_unlearn.errors import DflUnlearnError, MissingInputError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.folder.cross_platform_tolerance import (
    replays_bitwise,
    report_tolerance,
)
from dfl_unlearn.simulation.folder.feature_verification import (
    read_transform,
    same_features_up_to_rounding,
    source_fingerprint,
    transform_tensors,
)
from dfl_unlearn.simulation.folder.manifest_entries import (
    COUNTED,
    DEFAULTS,
    INPUTS,
    RESCALED,
    RETAINED,
    STATISTICS,
)
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.stored_facts import stored_facts


def data_entry(data: PeerData) -> dict[str, Any]:
    """Return the manifest's data entry; samples are indexed as in ``data.store``."""
    recipe = None if data.recipe is None else dict(data.recipe)
    transform = tensors_digest(transform_tensors(data))
    return {
        "recipe": recipe,
        "places": {} if recipe is None else _absolute_paths(recipe),
        "about": {
            "name": data.name,
            "peers": data.n,
            "rows": len(data.store),
            "shape": list(data.store.inputs.shape[1:]),
            "classes": data.num_classes,
            **({} if data.classes is None else {"labels": list(data.classes)}),
        },
        **({} if transform is None else {"transform": transform}),
        **({} if data.layout is None else {INPUTS: str(data.layout)}),
        **statistics_entry(data),
        **forgotten_samples_entry(data),
        "fingerprint": data.fingerprint(),
        **({"source_fingerprint": source_fingerprint(data)} if data.extractor else {}),
    }


def statistics_entry(data: PeerData) -> dict[str, Any]:
    """Return the part of ``data_entry`` with a table's statistics."""
    return {} if data.preprocessing is None else {STATISTICS: statistics_of(data)}


def with_stored_statistics(data: PeerData, known: Mapping[str, Any]) -> PeerData:
    """Return a table's data standardized as the manifest's data entry says.

    The table itself gives other statistics once forgotten rows are deleted from it.
    An entry without statistics is that of an unscaled table.
    """
    if data.preprocessing is None:
        return data
    stored = known.get(STATISTICS, {"source": "none", "columns": {}})
    data = with_statistics(data, stored)
    if STATISTICS in known:
        return data
    complete = all(map(len, data.own_tests or ()))
    return replace(
        data, own_tests=data.own_tests if complete else None, preprocessing=None
    )


def mark_rescaled(data: PeerData, manifest: Mapping[str, Any]) -> PeerData:
    """Record in a table's data that a committed request changed its statistics."""
    table = data.preprocessing
    changes = [entry.get(STATISTICS) for entry in manifest.get("committed", ())]
    if table is None or RESCALED not in changes:
        return data
    return replace(data, preprocessing=replace(table, rescaled=True))


def with_stored_inputs[Data: Any](data: Data, known: Mapping[str, Any]) -> Data:
    """Return the data with one input if the run has one, even if items have a mask."""
    if INPUTS in known or data.layout is None:
        return data
    return with_one_input(data, "the stored run" if data.layout.main else "")


def forgotten_samples_entry(data: PeerData) -> dict[str, Any]:
    """Return the part of ``data_entry`` that lists the forgotten samples."""
    vacated = [] if data.vacated is None else np.flatnonzero(data.vacated).tolist()
    entry = {"dropped": np.flatnonzero(~data.keep).tolist(), "vacated": vacated}
    if data.test_dropped is not None:
        entry["test_dropped"] = np.flatnonzero(data.test_dropped).tolist()
    return entry


def mark_forgotten(data: PeerData, known: Mapping[str, Any]) -> PeerData:
    """Return the data with exactly the manifest's samples marked as forgotten."""

    def mask(name: str) -> NDArray[np.bool_] | None:
        rows = np.array(known[name], dtype=np.int64)
        marks = np.zeros(len(data.store), dtype=np.bool_)
        marks[rows[rows < len(marks)]] = True  # wrong data fail the fingerprint check
        return marks if len(rows) else None

    dropped, vacated = mask("dropped"), mask("vacated")
    data = replace(data, dropped=dropped, vacated=vacated, test_dropped=None)
    return data.with_tests_forgotten(known.get("test_dropped", ()))


def restore_peer_and_class_order(
    data: PeerData, manifest: Mapping[str, Any]
) -> PeerData:
    """Return the data with the run's peer order, class labels and statistics."""
    data = with_stored_inputs(data, manifest["data"])
    data = with_stored_statistics(data, manifest["data"])
    labels = manifest["topology"]["labels"]
    if peer_order(data, labels) is not None:
        data = data.arranged(labels)
    data = with_stored_names(data, manifest)
    about = manifest["data"].get("about", {})
    if about.get("classes") and distinct_integer_targets(data):
        data = to_classification(data)
    if "labels" not in about:
        data = with_original_labels(data, about.get("classes", 0))
    return data


def with_stored_names(data: PeerData, manifest: Mapping[str, Any]) -> PeerData:
    """Return the data with the names that the run's requests and ledger use."""
    labels = manifest["topology"]["labels"]  # later peers may have joined
    return renamed(data, labels[: data.n]) if data.n <= len(labels) else data


def rebuild_raw_data(folder: RunFolder, manifest: Mapping[str, Any]) -> PeerData:
    """Rebuild a run's data from the recipe: unverified, unmarked, without features."""
    options, inferred = _dataset_options(folder, manifest)
    recipe = {**manifest["data"]["recipe"], "dataset_options": options}
    planted, _ = recipe.pop("backdoor", None), recipe.pop("features", None)
    loading = dict(recipe)
    first, order = loading.pop(FIRST, None), None
    if len(loading.get("order") or ()) == first:  # it names only the initial peers
        order = loading.pop("order")
    data = PeerData.load(**loading)
    data = first_peers(data, first or data.n)
    data = data if order is None else data.arranged(order)
    if data.recipe and STATISTICS in manifest["data"]:  # keep the user's own choice
        stated = manifest["data"]["recipe"]["dataset_options"].get("statistics", "test")
        options = {**data.recipe["dataset_options"], "statistics": stated}
        data = replace(data, recipe={**recipe, "dataset_options": options})
    for planting in plantings(planted):
        settings = parse_dataclass_strict(BackdoorSettings, planting, "manifest.json")
        data = settings.replanted(data)
    return replace(data, labels_counted=bool(data.num_classes)) if inferred else data


def load_source(
    folder: RunFolder, manifest: Mapping[str, Any], **changes: Any
) -> Dataset:
    """Load the dataset of a run's recipe, without partitioning it.

    If its samples will be found by their checksums, all rows are read, and what is left
    of the forgotten ones may have gaps or any label. ``changes`` replace options.
    """
    options = _dataset_options(folder, manifest)[0] | changes
    name, facts = manifest["data"]["recipe"]["dataset"], manifest["data"][RETAINED]
    if COUNTED not in facts:
        return datasets.build(name, **options)
    if declared_settings(datasets.get(name)).keys() >= {"rows", "test_rows"}:
        options = {k: x for k, x in options.items() if k not in ("rows", "test_rows")}
    if is_table(name) and options.get("missing") != "impute":
        options["missing"] = "drop"
    count, single = facts["num_classes"], isinstance(options.get("label"), str)
    is_typed = is_table(name) and "guessed-types" not in options.get("_rules", ())
    if is_typed and count and single:
        classes = *(facts["classes"] or range(count)), erased_label(count)
        options |= {"classes": classes, "num_classes": None}
    return datasets.build(name, **options)


def extract_stored_features(
    folder: RunFolder, manifest: Mapping[str, Any], data: PeerData
) -> PeerData:
    """Replace raw inputs by the features that the run's recipe names, if any."""
    known = manifest["data"]
    if (features := known["recipe"].get("features")) is None:
        return data
    features = {"own_processing": False, **features}  # stored only if true
    asked = parse_dataclass_strict(FeatureOptions, features, "manifest.json")
    stored, fitted = read_transform(folder, known), None
    if stored and (RETAINED in known or not computed_only_here(manifest)):
        fitted = FittedTransform(
            mean=stored.get("mean"), directions=stored.get("directions")
        )
    asked = _locate_feature_extractor(folder, asked)
    tolerant = not computed_only_here(manifest)
    return replace_with_features(data, asked, fitted=fitted, reuse_foreign=tolerant)


def complete_recipe(known: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a data entry's recipe, with the options that it takes for granted."""
    recipe: dict[str, Any] | None = known["recipe"]
    if recipe is None or not datasets.is_built_in(recipe["dataset"]):
        return recipe
    options = known.get(DEFAULTS, {}) | recipe["dataset_options"]
    return recipe | {"dataset_options": options}


def _dataset_options(
    folder: RunFolder, manifest: Mapping[str, Any]
) -> tuple[dict[str, Any], bool]:
    """Return the dataset's options, and whether the labels gave its class count."""
    known = manifest["data"]
    recipe = complete_recipe(known)
    if recipe is None:
        raise MissingInputError(
            "data: must be given for this run, got none; it was trained on "
            f"{_describe_data(known)}, which are not stored: load_run(path, "
            "data=PeerData.from_tensors(...))"
        )
    options = dict(recipe["dataset_options"])
    if is_table(recipe["dataset"]) and STATISTICS in known:
        options["statistics"] = known[STATISTICS]["columns"]
    options |= _locate_files(folder, known)
    takes = declared_settings(datasets.get(recipe["dataset"]))
    if "about" in known or "num_classes" not in takes or options.get("num_classes"):
        return options, False
    # Without ``about``, only the model shows the number of classes.
    options["num_classes"] = (manifest["model"] or {}).get("num_classes")
    return options, True


def verified_data(
    folder: RunFolder,
    manifest: Mapping[str, Any],
    data: PeerData,
    model: FlatModel,
    error: type[DflUnlearnError],
) -> PeerData:
    """Return the data; raise ``error`` if the run was not trained on them.

    Features from another platform may differ by rounding.
    """
    known = manifest["data"]
    found = data.fingerprint()
    if found == known["fingerprint"]:
        return data
    if data.extractor is not None and not computed_only_here(manifest):
        same = same_features_up_to_rounding(folder, manifest, data, model)
        if same is not None:
            report_tolerance(folder.root)
            return same
    raise error(
        f"{folder.root}/manifest.json: data must have the fingerprint "
        f"{known['fingerprint'][:16]}..., got {found[:16]}...; "
        f"{data_mismatch_remedy(folder, manifest)}"
    )


def data_mismatch_remedy(folder: RunFolder, manifest: Mapping[str, Any]) -> str:
    """Return the remedy for data that are not those of the manifest's data entry."""
    known = manifest["data"]
    files = ", ".join(_locate_files(folder, known).values())
    remedy = (
        f"{validate.strip_control_chars(files)} has changed since training: restore "
        "the old file"
        if files
        else f"pass the data that the run was trained on, {_describe_data(known)}"
    )
    if "features" in (known["recipe"] or {}):
        remedy += (
            "; if samples and extractor are unchanged, another device or batch size "
            "has rounded the features differently: copy the features that the run was "
            f"trained on into {validate.strip_control_chars(str(features_folder()))}"
        )
    return remedy


def computed_only_here(manifest: Mapping[str, Any]) -> bool:
    """Return whether no other platform has computed a part of the run."""
    return replays_bitwise(stored_facts(manifest))


def _describe_data(known: Mapping[str, Any]) -> str:
    """Describe the training data, as far as the manifest records them."""
    about = known.get("about")
    if about is None:
        return "arrays"
    size = f"{about['rows']} samples of shape {tuple(about['shape'])}"
    return validate.strip_control_chars(
        f"{about['name']!r}, {size} at {about['peers']} peers"
    )


def _path_options(recipe: Mapping[str, Any]) -> dict[str, str]:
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


def _absolute_paths(recipe: Mapping[str, Any]) -> dict[str, str]:
    return {
        name: str(Path(value).expanduser().absolute())
        for name, value in _path_options(recipe).items()
    }


def _locate_feature_extractor(
    folder: RunFolder, asked: FeatureOptions
) -> FeatureOptions:
    """Locate the extractor's folder at its stored path or in a parent of the run."""
    path = Path(asked.use)
    if not path.is_absolute() or path.is_dir():
        return asked
    nearby = (above / path.name for above in folder.root.absolute().parents)
    return replace(asked, use=str(next((p for p in nearby if p.is_dir()), path)))


def _locate_files(folder: RunFolder, known: Mapping[str, Any]) -> dict[str, str]:
    """Locate the recipe's files at their stored paths or in a parent of the run."""
    places = known["places"]

    def candidates(name: str, path: Path) -> Iterator[Path]:
        if name in places:
            yield Path(places[name])
        yield path.expanduser()
        # In a project that has moved, only the end of an absolute path is still valid.
        starts = range(1, len(path.parts)) if path.is_absolute() else [0]
        for start in starts:
            for above in (*folder.root.absolute().parents, Path()):
                yield above.joinpath(*path.parts[start:]).absolute()

    return {
        name: str(next(filter(os.path.exists, candidates(name, Path(value))), value))
        for name, value in _path_options(known["recipe"] or {}).items()
    }
