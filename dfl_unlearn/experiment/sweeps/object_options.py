"""The built-in options in which a sweep's graphs or data differ, for its tables.

A case refers to an object by a name, such as ``digits (2)``. That is part of the
case's own name, and so can never change. The plan stores the options beside it.
"""

import math
from collections.abc import Mapping
from itertools import islice
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.dataclass_parsing import declared_settings
from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.data.datasets import datasets
from dfl_unlearn.data.partition import partitions
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.experiment.sweeps.axes import to_json_value
from dfl_unlearn.experiment.sweeps.objects_to_config import NUMBERED, display_name
from dfl_unlearn.registry import Registry, numbered
from dfl_unlearn.reporting.results.dotted_settings import flatten_settings
from dfl_unlearn.topology.graph import Topology

_NOT_OF_THE_PARTITION = ("dataset", "peers", "seed", "backdoor", "features")
_SAMPLE_LISTS = ("partition.lists", "backdoor.rows")


def differing_options(objects: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the options that tell objects of one family or dataset apart, by key.

    Their keys are dotted, as in an experiment file. An object that the user did not
    name also gets ``use``, its name without a number.
    """
    known = {key: _options_of(held) for key, held in objects.items()}
    kinds = grouped(
        ((key.partition(" ")[0], display_name(objects[key])), key)
        for key, options in known.items()
        if options
    )
    found = {}
    for (_, kind), keys in kinds.items():
        values = grouped((k, repr(x)) for key in keys for k, x in known[key].items())
        differing = [option for option, own in values.items() if len(set(own)) > 1]
        automatic = set(islice(numbered(kind, NUMBERED), len(objects)))
        for key in keys if differing else ():
            own = {k: known[key][k] for k in differing if k in known[key]}
            is_named = key.partition(" ")[2] not in automatic
            found[key] = own if is_named else {"use": kind, **own}
    return found


def _options_of(held: object) -> dict[str, Any]:
    options: Mapping[str, Any] = {}
    if isinstance(held, Topology):
        options = held.options
    elif isinstance(held, PeerData) and held.recipe is not None:
        options = _data_table(held.recipe) | {"peers": held.n}
    flat = flatten_settings(options)
    return {
        key: _plain(value)
        for key, value in flat.items()
        if not key.startswith(_SAMPLE_LISTS)
    }


def _data_table(recipe: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe in the layout of an experiment's table, with all defaults."""
    rest = dict(recipe)
    stated = rest.pop("dataset_options", {})
    name = rest.pop("partition", "iid")
    table = _defaults(datasets, recipe.get("dataset")) | dict(stated)
    table |= {key: rest.pop(key) for key in _NOT_OF_THE_PARTITION if key in rest}
    table["partition"] = {"use": name, **_defaults(partitions, name), **rest}
    return table


def _defaults(registry: Registry[Any], name: Any) -> dict[str, Any]:
    if not registry.is_built_in(name):
        return {}
    settings = declared_settings(registry.get(name), positional=False)
    return {key: one.default for key, one in settings.items() if not one.required}


def _plain(value: Any) -> Any:
    """Return a value as a finite number, a text or None."""
    value = to_json_value(value)
    if isinstance(value, float) and math.isfinite(value):
        return int(value) if value.is_integer() else value  # 1.0 equals 1
    if value is None or isinstance(value, int | str):
        return value
    return validate.safe_repr(value)
