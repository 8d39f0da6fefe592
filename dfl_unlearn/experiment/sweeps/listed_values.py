"""The values of a study's arguments: one value, any iterable, or names with values."""

from collections.abc import Iterable, Mapping
from dataclasses import fields
from itertools import islice
from numbers import Real
from typing import Any

import networkx as nx
from torch import nn

from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.engine.messages.compute_and_link_speeds import NetworkClock
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.errors import DflUnlearnError, InvalidArgumentError
from dfl_unlearn.experiment.schema import (
    DataSection,
    RequestForm,
    Section,
    TopologySection,
)
from dfl_unlearn.experiment.sweeps.axes import MAX_CASES
from dfl_unlearn.simulation.training.setting_keywords import KEYWORDS
from dfl_unlearn.topology.graph import Topology

Named = list[tuple[str, Any]]
"""Values with their names, which are "" unless given."""

_ITERABLE_VALUES = str | bytes | Mapping | nx.Graph | nn.Module
_WHOLE_VALUES = Topology | nx.Graph | PeerData | SimulationConfig | ForgetRequest
_TABLES: Mapping[str, Any] = {
    "topology": TopologySection,
    "data": DataSection,
    "config": SimulationConfig,
    "request": RequestForm,
    "local": LocalSteps,
    "faults": FaultPlan,
    "record": RecordPlan,
    "privacy_budget": PrivacyBudget,
    "clock": NetworkClock,
}


def is_list(given: object) -> bool:
    """Return whether an argument holds several values; a matrix is one value."""
    is_flat = getattr(given, "ndim", 1) == 1
    is_value = isinstance(given, _ITERABLE_VALUES)
    return isinstance(given, Iterable) and is_flat and not is_value


def listed(
    argument: str, given: Any, error: type[DflUnlearnError] = InvalidArgumentError
) -> list[Any]:
    """Return an argument's values, without exhausting an endless iterator."""
    values = list(islice(given, MAX_CASES + 1)) if is_list(given) else [given]
    if not values:
        raise error(f"{argument}: must hold at least one, got an empty list; add one")
    if len(values) > MAX_CASES:
        raise error(
            f"{argument}: must hold at most {MAX_CASES} values, got more; drop some"
        )
    # The order of a set of strings differs between processes.
    is_unordered = isinstance(given, set | frozenset) and isinstance(values[0], str)
    return sorted(values, key=str) if is_unordered else values


def named_values(argument: str, given: Any) -> Named:
    """Return an argument's values with their names."""
    found: Named = []
    for one in listed(argument, given):
        if isinstance(one, Mapping) and _names_values(argument, one):
            found += [(str(name), value) for name, value in one.items()]
        else:
            found.append(("", one))
    return found


def _names_values(argument: str, given: Mapping[Any, Any]) -> bool:
    """Tell a dictionary of named values from one table of an experiment file."""
    if not given or isinstance(given.get("use"), str):
        return False
    values = given.values()
    takes_table = argument in (*_TABLES, "trainer", "schedule")
    if argument == "peers" or (argument in KEYWORDS and not takes_table):
        return True
    if any(isinstance(x, _WHOLE_VALUES) for x in values):
        return True
    keys = {each.name for each in fields(_TABLES.get(argument, Section))}
    # A number is the value of a setting, even if its key is misspelt.
    return keys.isdisjoint(given) and not any(isinstance(x, Real) for x in values)
