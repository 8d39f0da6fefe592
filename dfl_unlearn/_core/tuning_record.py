"""The record of a protocol's tuning, which is stored and sent with its settings.

It is no field of the protocol, so that a user's class needs no change. In a table it is
the key ``tuned_on``.
"""

import copy
from dataclasses import dataclass
from typing import Any

TUNED_ON = "tuned_on"
_ATTRIBUTE = "_tuning_record"


@dataclass(frozen=True, kw_only=True)
class TuningRecord:
    """The seeds, and the names of the datasets, on which settings were chosen."""

    seeds: tuple[int, ...]
    data: tuple[str, ...]


def tuning_of(protocol: object) -> TuningRecord | None:
    """Return the record of a protocol that ``tune`` chose, or None."""
    return getattr(protocol, _ATTRIBUTE, None)


def with_tuning[T](protocol: T, record: TuningRecord | None) -> T:
    """Return a copy of a protocol with another record, or with none."""
    marked = copy.copy(protocol)
    object.__setattr__(marked, _ATTRIBUTE, record)
    return marked


def tuning_entry(protocol: object) -> dict[str, Any]:
    """Return what a protocol's table holds besides its fields."""
    record = tuning_of(protocol)
    return {} if record is None else {TUNED_ON: record}
