"""Reader for contact traces.

The columns are those that the caller states, or that a header names, or ``time i j``.
The content never selects a column. Where it contradicts them, the file is refused.
"""

import re
from collections import Counter
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError, TopologyError
from dfl_unlearn.topology.readers.edge_list import HEAD, TAIL
from dfl_unlearn.topology.readers.text_table import (
    MONTH_NAMED,
    MOST_TITLES,
    YEAR_FIRST,
    TextRows,
    columns_named,
)

_NEEDED = "a contact, 'time i j'"
_STATE = "give the time and the two peers with columns=(time, i, j)"
_SHARED = 0.25  # least share of names that two columns of peers have in common
_FEW_CONTACTS, _CONTACTS_PER_PEER = 20, 2  # fewer may look like any order of columns
_TIME = (
    r"(.* )?(ts|(unix|date)?time(stamp|step|slot)?s?|date|seconds?|step|rounds?|epoch"
    r"|tick|slot|frame|period|iteration|snapshot|minute|hour|day|week|month|year"
    r"|created)( .*)?"
)
_CLOCK = re.compile(r"[+-]?\d\d?:\d\d(:\d\d\S*)?")
_DAY = re.compile(rf"{YEAR_FIRST}|{MONTH_NAMED}|\d\d?[./]\d\d?[./]\d{{4}}")
_SERIAL_DATES = 25569, 73051  # 1970 to 2100 in a spreadsheet, which counts days
_OTHER = r"|id|index|row|unnamed 0|(.* )?(weight|duration|rating|distance|rssi|bytes).*"
_A_TIME = re.compile(rf"[+-]?[\d.,]+([eE][+-]?\d+)?|({YEAR_FIRST}|{MONTH_NAMED}).*")


def contact_columns(
    table: TextRows, columns: Sequence[int | str] | None
) -> tuple[TextRows, list[int]]:
    """Return the rows of contacts, and the columns of the time and the two peers."""
    validate.of_type((tuple, list, type(None)), columns=columns)
    width = table.cells.shape[1]
    if width < 3:
        raise TopologyError(
            f"{table.where}: line 1: must be {_NEEDED}, got fewer than three columns; "
            "read a file without times with load_topology"
        )
    table, names = _split_off_header(table, columns or ())
    if columns is not None:
        named = [names.index(x) if x in names else x for x in columns]
        found = [k for k in named if type(k) is int and 0 <= k < width]
        if len(named) != 3 or len(set(found)) != 3:
            raise InvalidArgumentError(
                f"columns: must be three different numbers from 0 to {width - 1}, or "
                f"names among {validate.safe_repr(names)}, got "
                f"{validate.safe_repr(columns)}; {_STATE}"
            )
        if any(isinstance(x, str) for x in columns) and not table.is_even:
            table.check_header_width(names)
        return table, found
    found = _columns_by_name(names, table) if names else [0, 1, 2]
    if len(columns_named(f"{TAIL}|{HEAD}", names)) != 2:
        _check_peer_columns(table, *found)
    if not names:
        _check_short_trace(table)
    elif not table.is_even:  # or else the header's last columns have no names
        table.check_header_width(names)
    if table.separator is None:
        table.check_split_names(found[1:], _STATE)
    if not names and width > 3:
        _check_further_columns(table)
    return table, found


def contact_times(table: TextRows, column: int) -> NDArray[np.float64]:
    """Return the time of each row; dates are converted to seconds."""
    import pandas as pd

    texts = pd.Series(table.cells[:, column])
    if texts.str.match(YEAR_FIRST).any():
        dates = pd.to_datetime(texts, format="ISO8601", utc=True, errors="coerce")
        times = (dates - dates.min()).dt.total_seconds()
    elif (named := texts.str.fullmatch(rf"{MONTH_NAMED}[\d :]*(?:[AP]M)?")).any():
        dates = pd.to_datetime(texts.where(named), format="mixed", errors="coerce")
        times = (dates - dates.min()).dt.total_seconds()
    else:
        mark = "[.,]" if table.separator == ";" else ","
        is_grouped = texts.str.fullmatch(rf"[1-9]\d{{0,2}}(?:{mark}\d{{3}})+")
        if is_grouped.any() and is_grouped.equals(texts.str.contains(mark)):
            remedy = "write times without thousands separators or three decimals"
            table.refuse(is_grouped.to_numpy(), _NEEDED, remedy)
        times = table.numbers(texts.str.replace(",", ".").to_numpy())
    seconds = np.asarray(times, dtype=np.float64)
    if not np.isfinite(seconds[0]):
        _reject_split_time(table)
    remedy = f"write all times as numbers or as ISO 8601 dates, or {_STATE}"
    table.refuse(~np.isfinite(seconds), _NEEDED, remedy)
    return seconds


def _split_off_header(
    table: TextRows, stated: Sequence[int | str]
) -> tuple[TextRows, list[str]]:
    """Return the rows below titles and header, and the columns' names, if any."""
    top = table.cells[:MOST_TITLES].tolist()
    is_full = [sum(map(bool, row)) > 2 for row in top]
    has_time = [any(map(_A_TIME.fullmatch, row)) for row in top]
    counts = Counter(table.cells.flat)  # a peer may be called T, but then it recurs
    scores = []
    for row, full, timed in zip(top, is_full, has_time, strict=True):
        known = [row[k] for k in columns_named(f"t|{_TIME}|{TAIL}|{HEAD}", row)]
        known += [name for name in stated if name in row]
        may_be_header = full and not timed
        scores.append(sum(counts[name] == 1 for name in known) * may_be_header)
    header = int(np.argmax(scores)) if any(scores) else -1
    contacts = (k for k in range(header + 1, len(top)) if is_full[k] and has_time[k])
    first = next(contacts, header + 1)
    names = top[header] if header >= 0 else []
    for comment in table.comments:  # as in "# src dst time"
        words = re.findall(r"[^\s,;#%]+", comment)
        has_ends = columns_named(TAIL, words) and columns_named(HEAD, words)
        if header < 0 and has_ends and len(words) == len(top[0]):
            names = words
    return table.below(first, header), names


def _columns_by_name(names: list[str], table: TextRows) -> list[int]:
    """Return the columns of the time and the peers; unknown names fill the gaps."""
    others = columns_named(_OTHER, names)
    times = [k for k in columns_named(_TIME, names) if k not in others]
    times = times or columns_named("t", names)
    ends = columns_named(f"{TAIL}|{HEAD}", names)
    unknown = [k for k in range(len(names)) if k not in (*times, *ends, *others)]
    if len(ends) == 2:
        times = times or unknown
    elif times == [0] and {*ends} <= {1, 2} <= {*ends, *unknown}:
        ends = [1, 2]
    else:
        ends = sorted(ends + unknown)
    if len(times) != 1 or len(ends) != 2:
        _reject_split_time(table)
        remedy = _STATE
        if table.separator is None and not any(table.cells[:, len(names) - 1]):
            remedy = "give each one name; a date and its time of day are one column"
        raise TopologyError(
            f"{table.where}: must have one column of times and two of peers, got the "
            f"columns {validate.safe_repr(names)}; {remedy}"
        )
    return times + ends


def _reject_split_time(table: TextRows) -> None:
    """Refuse a date beside a time of day, since either alone gives other rounds."""
    first = table.cells[0]
    if any(map(_DAY.fullmatch, first)) and any(map(_CLOCK.fullmatch, first)):
        remedy = "join them, as in '2024-03-01 09:30', under one name such as time"
        table.reject(0, "a contact with its date and time of day in one column", remedy)


def _check_peer_columns(table: TextRows, time: int, i: int, j: int) -> None:
    """Refuse a trace whose supposed time looks more like a peer than one peer does."""
    stated = _peer_likeness(table, i, j)
    time_last = _peer_likeness(table, time, i)
    if time_last > max(_SHARED, stated):
        other = j
    elif _peer_likeness(table, time, j) > stated + _SHARED:
        other = i
    else:
        return
    needed = f"a contact with its time in column {time}"
    table.reject(0, needed, f"column {other} may be the time, so {_STATE}")


def _check_further_columns(table: TextRows) -> None:
    """Refuse a trace without a header whose time or first name may take two columns.

    The peers would then come later, and a word such as UTC would recur in their place.
    """
    ones, others = set(table.cells[:, 1]), set(table.cells[:, 2])
    if not ones.isdisjoint(others):
        return
    is_shifted = _peer_likeness(table, 2, 3) > _SHARED or all(
        map(_CLOCK.fullmatch, ones)
    )
    # A time zone has up to two names, for summer and winter.
    recurs = any(len(x) <= 2 and not any(map(str.isdecimal, x)) for x in (ones, others))
    if is_shifted or recurs:
        _reject_split_time(table)
        remedy = (
            "write the time in one column, put names with blanks in quotes, or "
            f"{_STATE}, which is columns=(0, 2, 3) to ignore the second"
        )
        table.reject(0, f"{_NEEDED}, with peers in the second and third column", remedy)


def check_serial_dates(times: NDArray[np.float64], window: float, where: str) -> None:
    """Refuse a window in seconds if the times seem to be a spreadsheet's days."""
    first, last = _SERIAL_DATES
    if window < 60 or times.min() < first or times.max() > last:
        return
    # A time of day is a whole number of seconds, and seldom of thousandths of a day.
    seconds, thousandths = (
        np.abs(x - x.round()) for x in (86400 * times, 1000 * times)
    )
    has_clock = seconds.max() < 0.05 and thousandths.max() > 0.05
    if has_clock or window > np.ptp(times):
        raise InvalidArgumentError(
            f"window: must be in days if the times of {where}, such as "
            f"{times[0]:.10g}, are a spreadsheet's dates, got {window:g}; give "
            f"window={window:g}/86400, or write the times as dates, or count them "
            "from 0"
        )


def _check_short_trace(table: TextRows) -> None:
    """Refuse a trace without a header that is too short to contradict ``time i j``.

    It passes if no other column can be the time, or if only the second and the third
    look like a pair of peers.
    """
    ones, others = set(table.cells[:, 1]), set(table.cells[:, 2])
    if len(table.cells) >= max(_FEW_CONTACTS, _CONTACTS_PER_PEER * len(ones | others)):
        return
    may_be_peer = _peer_likeness(table, 0, 1) or _peer_likeness(table, 0, 2)
    if not may_be_peer and _peer_likeness(table, 1, 2) > _SHARED:
        return
    if all(map(_A_TIME.fullmatch, ones)) or all(map(_A_TIME.fullmatch, others)):
        raise TopologyError(
            f"{table.where}: must show which column is the time, got only "
            f"{len(table.cells)} contacts and no header; {_STATE}, which is "
            "columns=(0, 1, 2) if the time comes first"
        )


def _peer_likeness(table: TextRows, a: int, b: int) -> float:
    """Return how much two columns look like peers, from 0 to 1.

    Columns of peers have the same names, but not in the same row. The likeness is the
    share of names that both have, or 0 if rows match about as often as by chance.
    """
    one, two = Counter(table.cells[:, a]), Counter(table.cells[:, b])
    chance = sum(one[name] * two[name] for name in one) / len(table.cells)
    matches = (table.cells[:, a] == table.cells[:, b]).sum()
    share = len(one.keys() & two.keys()) / len(one.keys() | two.keys())
    return share if matches <= chance / 4 else 0.0
