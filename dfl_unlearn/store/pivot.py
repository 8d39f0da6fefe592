"""Pivot tables of metric values that average only over replicates.

Values in one cell are replicates if they differ only in the seed (and in the peer, when
pivoting by hop). Any other difference within a cell becomes a column level.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from dfl_unlearn._base import validate
from dfl_unlearn._base.settings import told_apart, told_apart_in_groups
from dfl_unlearn.errors import InvalidArgumentError

if TYPE_CHECKING:
    import pandas as pd

_TELLING = ("metric", "set", "world", "protocol", "settings", "request", "run", "unit")
"""Columns that distinguish values, in the order in which they become levels."""
_LAST = ("case", "round")
"""Columns that distinguish values of one seed if the others do not."""


def pivoted(
    frame: "pd.DataFrame", down: Sequence[str], across: Sequence[str]
) -> "pd.DataFrame":
    """Pivot metric rows, averaging over replicates.

    Args:
        frame: Metric rows with ``COLUMNS``, ``settings`` and ``run``, either all per
            peer or all network-level.
        down: Columns whose values name the rows.
        across: Columns whose values name the columns.

    Returns:
        A frame of means.

    Raises:
        InvalidArgumentError: If two values of one seed differ in no known column.
    """
    by = [*down, *across]
    if "protocol" in by:
        frame["protocol"] = _with_settings(frame)
        frame["settings"] = ""
    if frame["run"].nunique() > 1:
        frame["run"] = frame["run"].map(told_apart(frame["run"]))
    for column in _TELLING:
        if column not in by and _varies(frame, by, column):
            by.append(column)
    one = ["seed", "peer"]
    frame = frame.drop_duplicates([*dict.fromkeys([*by, *one, "value"])])
    for column in _LAST:
        if column not in by:
            again = frame[frame.duplicated([*dict.fromkeys([*by, *one])], keep=False)]
            if _varies(again, [*dict.fromkeys([*by, *one])], column):
                by.append(column)
    again = frame[frame.duplicated([*dict.fromkeys([*by, *one])], keep=False)]
    if len(again):
        raise InvalidArgumentError(_unknown(again))
    return frame.pivot_table(
        index=list(down), columns=by[len(down) :], values="value", aggfunc="mean"
    )


def _with_settings(frame: "pd.DataFrame") -> list[str]:
    """Label each protocol with the settings in which its variants differ."""
    pairs = list(zip(frame["protocol"], frame["settings"], strict=True))
    words = told_apart_in_groups(pairs)
    return [f"{pair[0]} {words[pair]}".rstrip() for pair in pairs]


def _varies(frame: "pd.DataFrame", by: list[str], column: str) -> bool:
    """Return whether a column has several values within one cell."""
    if frame[column].nunique() < 2:
        return False
    return bool((frame.groupby(by, observed=True)[column].nunique() > 1).any())


def _unknown(rows: "pd.DataFrame") -> str:
    """Return the error message for values that no column distinguishes."""
    first = rows.iloc[0]
    same = ["metric", "world", "protocol", "request", "seed", "peer", "case"]
    alike = (rows[same] == first[same]).all(axis=1)
    values = " and ".join(f"{value:.6g}" for value in rows[alike]["value"][:2])
    about = validate.clean(
        f"{first['metric']} {first['world']} {first['protocol']}, request "
        f"{first['request'] or '-'}, seed {first['seed']}"
    )
    return (
        f"rows: must differ in some column unless they are replicates, got {values} "
        f"for {about}; they come from different settings or runs and cannot be "
        "averaged: name them, "
        "ResultsTable.concat({'first': table, 'second': other})"
    )
