"""What a case needs besides its settings: Python objects and a user's registered code.

``sweep.json`` records a digest of each. A case whose inputs have changed is run again.
"""

import copy
import logging
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.atomic_write import make_folder, writing
from dfl_unlearn._core.files.deferred_flush import quarantine_folder
from dfl_unlearn.data.peer_data import PeerData, with_sorted_lists
from dfl_unlearn.evaluation.metrics import info_of, metrics
from dfl_unlearn.experiment import Experiment, to_config
from dfl_unlearn.experiment.in_memory_inputs import object_key, object_keys
from dfl_unlearn.experiment.sweeps.earlier_digests import released_digests
from dfl_unlearn.experiment.sweeps.input_digest import input_digest
from dfl_unlearn.experiment.sweeps.objects_to_config import REGISTRIES
from dfl_unlearn.experiment.sweeps.plan import PlannedCase
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.initialization import reset_parameters
from dfl_unlearn.registry import ADDED_NAMES, is_ours
from dfl_unlearn.reporting.results.sweep_cases import CASES, PLAN, read_sweep_plan
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.folder.cross_platform_tolerance import relative_distance
from dfl_unlearn.simulation.folder.model_manifest import START
from dfl_unlearn.simulation.folder.run_folder import RunFolder

_log = logging.getLogger(__name__)

OUTDATED = "outdated"
_FIRST_ROUND = "record/round-000000.safetensors"
_ROUNDING = 1e-6  # relative distance of the same draw on two processors
Inputs = Mapping[str, Mapping[str, Any]]
"""Case name -> key -> an object, or its digest."""


def inputs_of(experiment: Experiment, objects: Mapping[str, Any]) -> dict[str, Any]:
    """Return the objects and the user's registry entries that a case uses, by key."""
    found = {key: objects[key] for key in object_keys(experiment) if key in objects}
    if not ADDED_NAMES:
        return found
    names = set(_strings(to_config(experiment)))
    if experiment.evaluation.metrics == "default":
        names |= {name for name in metrics if info_of(metrics.get(name)).default}
    for name in sorted(names & ADDED_NAMES):
        for kind, registry in REGISTRIES.items():
            entry = registry.get(name) if name in registry else None
            if entry and not is_ours(entry):
                found[object_key(kind, name)] = entry
    return found


def input_digests(inputs: Inputs, root: Path | None = None) -> Inputs:
    """Return the digests of all cases' inputs; a module's weights have their own.

    An unchanged input keeps the digest that an earlier version recorded in ``root``.
    """
    distinct = {key: held for case in inputs.values() for key, held in case.items()}
    digests = {key: input_digest(held) for key, held in distinct.items()}
    if root is not None:
        for key, stored in _recorded_digests(root, distinct).items():
            held = distinct[key]
            released = released_digests(held, _stored_draws(root, key, held))
            if stored != digests[key] and stored in released:
                digests[key] = stored
    return {name: {key: digests[key] for key in case} for name, case in inputs.items()}


def set_aside_outdated_cases(root: Path, digests: Inputs) -> set[str]:
    """Move the cases whose inputs have changed to ``outdated``; return their names."""
    outdated, changed = set(), dict[str, None]()
    for name, old in _stored_digests(root).items():
        new = digests[name]
        if keys := [k for k in {**old, **new} if old.get(k) != new.get(k)]:
            outdated.add(name)
            changed |= dict.fromkeys(keys)
            if aside := quarantine_folder(RunFolder(root).path(f"{CASES}/{name}")):
                place = RunFolder(root).path(f"{OUTDATED}/{name}")
                make_folder(place.parent)
                with writing(place):
                    shutil.rmtree(place, ignore_errors=True)
                    aside.rename(place)
    if outdated:
        _log.warning(
            "%s changed, so %d of %d cases are run again; their old results are in %s",
            validate.strip_control_chars(
                ", ".join(k.partition(" ")[2] for k in changed)
            ),
            len(outdated),
            len(digests),
            root / OUTDATED,
        )
    return outdated


def with_original_initial_weights(
    root: Path, cases: Sequence[PlannedCase], objects: Mapping[str, Any]
) -> dict[str, Any]:
    """Give untrained modules the random weights with which the folder's cases began.

    A script that builds a module without a seed draws other weights each time, and
    could otherwise never resume.

    Returns:
        The objects, with such modules replaced.
    """
    found = dict(objects)
    modules = {k: held for k, held in objects.items() if isinstance(held, nn.Module)}
    stored = _stored_digests(root) if modules else {}
    for key, module in modules.items():
        begun = (
            (stored[case.name][key], RunFolder(root / CASES / case.name))
            for case in cases
            if key in stored.get(case.name, {})
            and (root / CASES / case.name / START).is_file()
        )
        for digest, folder in begun:
            # A module's digest is that of its architecture, then that of its weights.
            architecture = digest.split("/")[0]
            alike = (x for x in _all_digests(module) if x.startswith(architecture))
            if next(alike, digest) != digest:
                first = _with_weights(module, folder.read_tensors(START)["params"])
                if digest in _all_digests(first) and _are_both_untrained(module, first):
                    _log.warning(
                        "%s has new random weights; the folder's first ones are used",
                        key,
                    )
                    found[key] = first
            break
    return found


def with_original_order(root: Path, objects: Mapping[str, Any]) -> dict[str, Any]:
    """Sort the partition ``lists`` if the folder's cases began with that order."""
    restored = dict(objects)
    listed = {
        key: held
        for key, held in objects.items()
        if isinstance(held, PeerData) and held.source_records.listed
    }
    for key, stored in _recorded_digests(root, listed).items():
        if stored not in _all_digests(objects[key]):
            earlier = with_sorted_lists(objects[key])
            if stored in released_digests(earlier):
                _log.warning("%s: its lists stay sorted, as in the folder's cases", key)
                restored[key] = earlier
    return restored


def _recorded_digests(root: Path, objects: Mapping[str, Any]) -> dict[str, str]:
    """Return the digests that a folder has for the objects' keys."""
    cases = _stored_digests(root).values() if objects else ()
    return {key: case[key] for case in cases for key in objects if key in case}


def _all_digests(held: object) -> Iterator[str]:
    yield input_digest(held)
    yield from released_digests(held)


def _stored_draws(root: Path, key: str, model: object) -> Iterator[Tensor]:
    """Yield a case's initial weights, if they are our draw up to rounding."""
    if not isinstance(model, FlatModel):
        return
    drawn = model.init(RngTree(0))
    if model.start is not None and torch.equal(drawn, model.start):
        return
    for name, inputs in _stored_digests(root).items():
        folder = RunFolder(root / CASES / name)
        if key in inputs and folder.path(_FIRST_ROUND).is_file():
            stored = folder.read_tensors(_FIRST_ROUND)["params"][0].to(drawn)
            if relative_distance(stored, drawn) <= _ROUNDING:
                yield stored
                return


def _stored_digests(root: Path) -> Inputs:
    """Return the recorded digests; older plans have none."""
    if not (root / PLAN).is_file():
        return {}
    entries = read_sweep_plan(root)["cases"]
    return {entry["case"]: entry["inputs"] for entry in entries if "inputs" in entry}


def _strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _strings(item)


def _trainable(module: nn.Module) -> list[Tensor]:
    return [p for p in module.parameters() if p.requires_grad and not is_lazy(p)]


def _with_weights(module: nn.Module, weights: Tensor) -> nn.Module:
    found = copy.deepcopy(module)
    sizes = [parameter.numel() for parameter in _trainable(found)]
    if sum(sizes) <= len(weights):  # running statistics follow the parameters
        weights = weights[: sum(sizes)]
        with torch.no_grad():
            for own, part in zip(_trainable(found), weights.split(sizes), strict=True):
                own.copy_(part.view_as(own))
    return found


def _are_both_untrained(one: nn.Module, other: nn.Module) -> bool:
    """Return whether the weights that differ are independent initializations."""
    from scipy.stats import ks_2samp

    fresh = copy.deepcopy(one)
    reset_parameters(fresh, RngTree(0).torch("init"))
    for tensors in zip(*map(_trainable, (one, other, fresh)), strict=True):
        a, b, drawn = (t.detach().cpu().double().reshape(-1) for t in tensors)
        if torch.equal(a, b):
            continue
        # Each test rejects true draws with a probability of about 1e-9.
        related = (a @ b).abs() * len(a) ** 0.5 > 6 * a.norm() * b.norm()
        unlike = min(ks_2samp(w.numpy(), drawn.numpy()).pvalue for w in (a, b)) < 1e-9
        if related or unlike or (len(a) > 1 and not drawn.std()):
            return False
    return True
