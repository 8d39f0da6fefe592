"""Columns of a row of metric values, and their validation."""

import math
import numbers
import operator
from collections.abc import Mapping
from itertools import combinations
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError, InvalidTypeError
from dfl_unlearn.evaluation.metrics import WORLDS

COLUMNS = (
    "case",
    "world",
    "protocol",
    "request",
    "round",
    "peer",
    "hop",
    "set",
    "metric",
    "value",
    "unit",
    "seed",
)
"""The required columns."""
INFLUENCE_MODE = "influence-mode"
MORE_COLUMNS = ("name", "settings", "run", INFLUENCE_MODE)
"""Optional string columns; "" if absent.

``name`` is the peer's name, if the topology has names. ``settings`` holds the
protocol's settings and ``run`` those of training and request, without the seed, as
``key=value`` words. Rows that differ in them are not replicates. ``influence-mode`` is
the mode of the trace behind a metric of influence.
"""
TEXT_COLUMNS = ("case", "world", "protocol", "request", "set", "metric", "unit")
INTEGER_COLUMNS = ("round", "peer", "hop", "seed")
ATTEMPT = "attempt"
"""The entry of a stored row that has the key of its attempt."""
NETWORK = -1
"""Value of ``peer`` and ``hop`` in a row about the whole network."""

# Name prefixes of membership inference attacks, whose values are meaningless without
# the value of the retrained reference under the same attack.
ATTACKS = ("mia-", "lira", "u-lira")

_NAMES = frozenset(COLUMNS)
_ALL = _NAMES | set(MORE_COLUMNS)
EXACT = tuple(
    str if c in TEXT_COLUMNS else int if c in INTEGER_COLUMNS else float
    for c in COLUMNS
)
"""The built-in type of each of ``COLUMNS``."""
_cells = operator.itemgetter(*COLUMNS)
_IN_ORDER = {
    (*COLUMNS, *more): (more, EXACT + (str,) * count)
    for count in range(len(MORE_COLUMNS) + 1)
    for more in combinations(MORE_COLUMNS, count)
}
"""Keys of a validated row -> its optional columns and all types."""


def validate_row(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a validated copy of a row, with values of built-in types.

    It has ``COLUMNS`` and the non-empty ones of ``MORE_COLUMNS``. Other columns or an
    unknown ``world`` raise InvalidArgumentError; a wrong type raises InvalidTypeError.
    """
    further, kinds = _IN_ORDER.get(tuple(row), ((), None))
    if (
        tuple(map(type, row.values())) == kinds
        and row["world"] in WORLDS
        and all(map(row.get, further))
    ):
        return dict(row)
    if not _NAMES <= row.keys() <= _ALL:
        wrong = sorted({*_NAMES - row.keys(), *row.keys() - _ALL})
        raise InvalidArgumentError(
            f"rows: every row must have exactly the columns {', '.join(COLUMNS)}, and "
            f"may have {', '.join(MORE_COLUMNS)}, got a difference in "
            f"{validate.safe_repr(wrong)}"
        )
    more = {}
    if len(row) > len(COLUMNS):
        more = {c: row[c] for c in MORE_COLUMNS if row.get(c)}
        validate.of_type(str, **more)
    cells = _cells(row)
    if tuple(map(type, cells)) == EXACT and row["world"] in WORLDS:
        return dict(zip(COLUMNS, cells, strict=True)) | more
    validate.of_type(str, **{c: row[c] for c in TEXT_COLUMNS})
    validate.integer(**{c: row[c] for c in INTEGER_COLUMNS})
    validate.one_of(WORLDS, world=row["world"])
    value = math.nan if row["value"] is None else row["value"]
    if isinstance(value, bool) or not isinstance(value, numbers.Real):
        raise InvalidTypeError(
            f"value: must be a number or None, got {validate.safe_repr(value)}"
        )
    integers = {c: int(row[c]) for c in INTEGER_COLUMNS}
    return {c: row[c] for c in COLUMNS} | integers | {"value": float(value)} | more


def storable_row(row: Mapping[str, Any], attempt: str = "") -> dict[str, Any]:
    """Convert a metric row for ``results.jsonl``; a non-finite value becomes a note."""
    record = {**row, "type": "metric"}
    if attempt:
        record[ATTEMPT] = attempt
    for column in ("settings", "run"):  # a run folder stores them once
        record.pop(column, None)
    if not math.isfinite(row["value"]):
        record |= {"value": None, "note": repr(float(row["value"]))}
    return record
