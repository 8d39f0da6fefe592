"""The names and settings that an earlier release gave to the objects of a program.

A ``Sweep`` converts its objects to tables before it knows its folder. They are
translated here, so that the unchanged program names the cases that the folder holds.
"""

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

from dfl_unlearn._core.settings_serialization import RELEASE
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.experiment.in_memory_inputs import object_key
from dfl_unlearn.experiment.sweeps.objects_to_config import REGISTRIES, protocol_table
from dfl_unlearn.experiment.sweeps.plan import Sweep
from dfl_unlearn.registry import is_ours
from dfl_unlearn.unlearning.algorithm_release import (
    VERSION_0_4,
    VERSION_0_6,
    algorithms_of,
)
from dfl_unlearn.unlearning.arguments import as_protocol_instance
from dfl_unlearn.unlearning.contracts import baselines, protocols, unlearners
from dfl_unlearn.unlearning.methods.manif_smc import ManifSmc
from dfl_unlearn.unlearning.protocol_json import protocol_of

_log = logging.getLogger(__name__)


def with_recorded_names(sweep: Sweep, plan: Mapping[str, Any]) -> Sweep:
    """Give the sweep's objects the names under which a stored plan knows them."""
    recorded = {key for case in plan["cases"] for key in case.get("inputs", ())}
    objects = dict(sweep.objects)
    names: dict[str, str] = {}
    for key in sorted(recorded - objects.keys()):
        kind, _, name = key.partition(" ")
        # Up to 0.4.0, a language model's name began with an underscore. A name that
        # has become built in since gets a number.
        is_language_model = key.startswith("model _TextLossModule")
        present = name[1:] if is_language_model else f"{name}-2"
        present_key = object_key(kind, present)
        if present_key in recorded:
            continue
        if is_language_model or _reclaim(kind, name, present, objects):
            names[present] = name
            if present_key in objects:
                objects[key] = objects.pop(present_key)

    def renamed(value: Any) -> Any:
        return names.get(value, value) if isinstance(value, str) else value

    return _mapped(replace(sweep, objects=objects), renamed) if names else sweep


def _reclaim(kind: str, name: str, present: str, objects: dict[str, Any]) -> bool:
    """Move a user's entry from a numbered name to one that is now built in."""
    registry = REGISTRIES.get(kind)
    if registry is None:
        return False
    owner = unlearners if registry is protocols else registry
    if (metric := objects.get(object_key(kind, present))) is not None:
        registry.vacate(name)
        return name not in registry or registry.get(name) is metric
    is_built_in = name in owner and is_ours(owner.get(name))
    if is_built_in and present in registry and not is_ours(registry.get(present)):
        registry.vacate(name)
        if registry is protocols:
            baselines.vacate(name)
        registry.rename(present, name)
    return present not in registry and name in registry


def with_recorded_methods(sweep: Sweep, plan: Mapping[str, Any], release: int) -> Sweep:
    """Give methods the settings for networks that they have in an older stored plan."""
    if release > VERSION_0_6:
        return sweep

    def has_all_cases(candidate: Sweep) -> bool:
        with algorithms_of(release):
            names = {case.name for case in candidate.cases()}
        return all(case["case"] in names for case in plan["cases"])

    def differs(candidate: Sweep) -> bool:
        return (candidate.base, candidate.axes) != (sweep.base, sweep.axes)

    starts = [sweep]
    if release == VERSION_0_4:
        starts.append(_mapped(sweep, _method_as_in_0_4))
    # A table does not tell which of a method's options the program has stated.
    unstated = (("normalize", "epochs"), ("normalize",), ("epochs",), ())
    for start, options in product(starts, unstated):
        earlier = _mapped(start, partial(_manif_as_in_0_6, unstated=options))
        if not differs(earlier) or not has_all_cases(earlier):
            continue
        only_new_cases_differ = has_all_cases(sweep)
        if only_new_cases_differ and start is not sweep:
            continue
        if only_new_cases_differ:
            _log.warning(
                "manif-smc gets the settings of 0.6.0 in this folder, also as a new "
                "variant: 40 normalized steps, and no lend_means; a new folder uses "
                "the present ones"
            )
        elif start is not sweep:
            _log.warning(
                "a method whose stated options are its defaults keeps the settings of "
                "its name, as in the folder's cases of 0.4.0; a new folder uses the "
                "stated ones"
            )
        return earlier
    return sweep


def _manif_as_in_0_6(table: Any, unstated: tuple[str, ...]) -> Any:
    """Return that version's table for ManiF-SMC, if it was given as a protocol."""
    if not isinstance(table, dict) or not table.get("lend_means"):
        return table
    try:
        protocol: Any = protocol_of(table)
    except DflUnlearnError:  # an axis may complete the table
        return table
    with algorithms_of(RELEASE):
        present: Any = as_protocol_instance(ManifSmc)
    with algorithms_of(VERSION_0_6):
        earlier: Any = as_protocol_instance(ManifSmc)
    method, budget = protocol.method, protocol.budget
    if isinstance(method, ManifSmc):
        restored = {
            name: getattr(earlier.method, name)
            for name in unstated
            if getattr(method, name) == getattr(present.method, name)
        }
        method = replace(method, **restored)
        budget = earlier.budget if budget == present.budget else budget
    protocol = replace(protocol, method=method, budget=budget, lend_means=False)
    return protocol_table(protocol)


def _method_as_in_0_4(table: Any) -> Any:
    """Return that version's table for a method that was given as a protocol."""
    if not isinstance(table, dict) or table.get("use") != "at-peer":
        return table
    try:
        protocol: Any = protocol_of(table)
        with algorithms_of(RELEASE):
            present = as_protocol_instance(protocol.method)
        with algorithms_of(VERSION_0_4):
            earlier = as_protocol_instance(protocol.method)
    except DflUnlearnError:  # an axis may complete the table
        return table
    return protocol_table(earlier) if protocol == present != earlier else table


def _mapped(sweep: Sweep, change: Callable[[Any], Any]) -> Sweep:
    """Apply a function to every table, list and value in the base and the axes."""

    def visit(value: Any) -> Any:
        if isinstance(value, dict):
            return change({key: visit(entry) for key, entry in value.items()})
        return list(map(visit, value)) if isinstance(value, list) else change(value)

    return replace(sweep, base=visit(sweep.base), axes=visit(sweep.axes))
