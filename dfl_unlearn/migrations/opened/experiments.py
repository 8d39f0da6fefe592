"""Stored experiments, and whether a study's call is the one that a release stored."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import product
from typing import Any

from dfl_unlearn._core.settings_serialization import all_fields, settings_to_dicts
from dfl_unlearn._core.unlearners import methods, unlearners
from dfl_unlearn.data.extractors.interface import FeatureOptions
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.migrations.data_options import (
    STRATIFIED,
    TABLES,
    dataset_defaults,
    list_options,
    omits_split,
    table_options,
)
from dfl_unlearn.migrations.manifests import with_present_kernel
from dfl_unlearn.migrations.release import FIRST_COMMON
from dfl_unlearn.migrations.settings import (
    Owners,
    inherited,
    kind_of,
    present_defaults,
    restated,
    stored_defaults,
)
from dfl_unlearn.migrations.steps import Steps
from dfl_unlearn.simulation.registry_by_key import REGISTRY_BY_KEY

_OWNERS: Owners = {
    **REGISTRY_BY_KEY,
    "training": SimulationConfig,
    "features": FeatureOptions,
}
_NO_RESULT = ("format", "name", "execution", "report")

Table = Mapping[str, Any]
Defaults = Callable[[Table, str], dict[str, Any]]
"""Returns the defaults of a table that has this key."""


def upgraded_experiment(stored: Table) -> dict[str, Any]:
    """Return a run's ``config.json`` or ``config.toml`` in the present format."""
    steps = Steps(to={10: _experiment_to_10, 12: _with_split}, earlier=(None, 1))
    return steps(dict(stored))


def _with_split(stored: Table) -> dict[str, Any]:
    """State the split that an experiment up to 0.10.0 had by default."""
    data = stored.get("data")
    if isinstance(data, dict) and omits_split(data.get("use"), data):
        return {**stored, "data": data | STRATIFIED}
    return dict(stored)


def _experiment_to_10(stored: dict[str, Any]) -> dict[str, Any]:
    found, is_first = dict(stored), "format" not in stored
    graph, data = found.get("topology"), found.get("data")
    if isinstance(graph, dict) and "directed" in graph:  # a graph file
        found["topology"] = {"order": "name", **graph}
    if isinstance(data, dict):
        found["data"] = _data_section(data, is_first)
    if isinstance(found.get("training"), dict):
        found["training"] = with_present_kernel(found["training"])
    return dict(restated(found, "", _OWNERS, is_first=is_first))


def _data_section(data: dict[str, Any], is_first: bool) -> dict[str, Any]:
    """State how a dataset and its partition were read."""
    partition = data.get("partition")
    if isinstance(partition, dict) and partition.get("use") == "lists":
        data = data | {"partition": list_options({"legacy": True} | partition)}
    if not kind_of(data, "data", _OWNERS):
        return data
    omitted = dataset_defaults(data["use"], 1)
    if not is_first:  # later releases omit it at its present default
        omitted.pop("map_labels", None)
    options = table_options(omitted | data)
    if data["use"] in TABLES and "file" in data:  # and so hardly a user's own dataset
        options["_rules"] = sorted({*options.get("_rules", ()), "centred-targets"})
    return options


def is_same_call(stated: Table, stored: Table, release: int) -> bool:
    """Return whether a call states the experiment that a release stored for a case.

    Two values may differ only if each is the default of its release. A method that was
    given by its name has the defaults of its preset.
    """
    for by_name, old in product((True, False), (stored, _with_split(stored))):
        present = partial(_defaults_now, by_name=by_name)
        now = _settings(stated, present, True)
        if release >= FIRST_COMMON:  # no declared default has changed since
            then = _settings(old, present, True)
        else:
            former = partial(_defaults_then, release, by_name=by_name)
            then = _settings(old, former, False)
        absent = None, True
        pairs = ((now.get(key, absent), then.get(key, absent)) for key in now | then)
        if all(
            a == b or (a_default and b_default)
            for (a, a_default), (b, b_default) in pairs
        ):
            return True
    return False


def _settings(
    tables: Table, defaults: Defaults, converges: bool
) -> dict[str, tuple[Any, bool]]:
    """Return each innermost setting by its path, and whether it is at its default.

    ``converges`` is the default of ``training.converge``, which was false up to 0.8.0.
    """

    def walk(value: Any, path: str, key: str, default: Any) -> Iterator[Any]:
        if isinstance(value, list) and any(isinstance(x, dict) for x in value):
            for number, item in enumerate(value):
                yield from walk(item, f"{path}.{number}", key, None)
        elif isinstance(value, dict):
            known = inherited(value, default) or defaults(value, key)
            for name, item in (known | value).items():
                yield from walk(item, f"{path}.{name}", name, known.get(name))
        elif key == "converge":  # "keywords" was true up to 0.7.0
            yield path, (bool(value), bool(value) == converges)
        elif path != ".evaluation.optional":  # a benchmark's standard metrics
            yield path, (value, value == default)

    kept = {key: value for key, value in tables.items() if key not in _NO_RESULT}
    kept["training"] = {"converge": converges, **kept.get("training", {})}
    return dict(walk(kept, "", "", None))


def _defaults_now(table: Table, key: str, *, by_name: bool) -> dict[str, Any]:
    name = _method_name(table)
    if by_name and f"presets {name}" in stored_defaults():
        preset = unlearners.preset(name)
        if preset is not None:
            return dict(settings_to_dicts(preset, (methods,), entries=all_fields))
    return present_defaults(table, key, _OWNERS)


def _defaults_then(
    release: int, table: Table, key: str, *, by_name: bool
) -> dict[str, Any]:
    stored, kind = stored_defaults(), kind_of(table, key, _OWNERS)
    defaults, name = stored.get(kind, {}), _method_name(table)
    if kind == "protocols fast-retrain" and release <= 8:
        return defaults | {"tolerance": 0.001}
    if by_name and f"presets {name}" in stored:
        method = {"use": name, **stored.get(f"methods {name}", {})}
        return dict(_merged(defaults | {"method": method}, stored[f"presets {name}"]))
    return defaults


def _method_name(table: Table) -> str:
    """Return the name of the method of a protocol's table; "" if it has none."""
    method = table.get("method")
    return str(method.get("use", "") if isinstance(method, dict) else "")


def _merged(base: Any, changes: Any) -> Any:
    if not (isinstance(base, dict) and isinstance(changes, dict)):
        return changes
    return base | {key: _merged(base.get(key), x) for key, x in changes.items()}
