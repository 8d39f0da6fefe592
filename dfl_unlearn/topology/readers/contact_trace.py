"""Recognition and parsing of contact traces, with ``time i j`` on each line.

Such a file looks like a weighted edge list. It differs in that the second and third
columns hold the same names, never twice in one line, and pairs of them recur.
"""

import itertools
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.topology.readers.edge_arrays import EdgeArrays, warn_ambiguous_input
from dfl_unlearn.topology.readers.node_name_order import could_be_edge, is_number
from dfl_unlearn.topology.readers.text_table import TextTable, reject_line
from dfl_unlearn.topology.readers.trace_columns import (
    DATE,
    FEWEST_LINES,
    LEAST_OVERLAP,
    Reading,
    choose_reading,
    is_time,
    overlap,
    peer_names,
    stated_reading,
    time_names,
)

NEEDED = "a contact, 'time i j'"

_TIME = re.compile(r"t|ts|time(?:stamp|step|s)?|date(?:time)?|seconds?|step")
_GROUPED = re.compile(r"[1-9]\d{0,2}(?:([.,])\d{3})+")
_MOST_HEADERS = 5


@dataclass(frozen=True, kw_only=True, eq=False)
class Contacts:
    """The lines of a contact trace, and which of its columns hold what."""

    table: TextTable
    time: int
    ends: tuple[int, int]

    def links(self, where: str) -> EdgeArrays:
        """Return one edge for each line."""
        table = self.table
        for k in (self.time, *self.ends):
            if "" in table.columns[k]:
                self._reject(where, table.columns[k].index(""), "fill the empty field")
        words = list(itertools.chain(*(table.columns[end] for end in self.ends)))
        place = {name: k for k, name in enumerate(dict.fromkeys(words))}
        tails, heads = np.array([place[word] for word in words]).reshape(2, -1)
        return EdgeArrays(
            names=list(place), tails=tails, heads=heads, lines=table.lines
        )

    def times(self, where: str) -> NDArray[np.float64]:
        """Return the time of each line; ISO 8601 dates are converted to seconds."""
        import pandas as pd

        texts = pd.Series(self.table.columns[self.time])
        if DATE.match(texts[0]):
            dates = pd.to_datetime(texts, format="ISO8601", utc=True, errors="coerce")
            found = (dates - dates.min()).dt.total_seconds()
        else:
            grouped = _GROUPED.fullmatch(texts.iloc[-1])
            if grouped and (grouped[1] == "," or self.table.separator == ";"):
                remedy = "write times without thousands separators or three decimals"
                self._reject(where, len(texts) - 1, remedy)
            found = pd.to_numeric(texts.str.replace(",", "."), errors="coerce")
        times: NDArray[np.float64] = found.to_numpy(np.float64)
        if not np.isfinite(times).all():
            row = int(np.argmin(np.isfinite(times)))
            self._reject(where, row, "write all times as numbers or as ISO 8601 dates")
        return times

    def check_is_title(
        self, row: list[str], line: int, where: str, *, above_header: bool
    ) -> None:
        """Reject a line without a time that names a peer; warn if it may name two."""
        peers = set(itertools.chain(*(self.table.columns[end] for end in self.ends)))
        text = " ".join(row)
        fields = [row[k] for k in (self.time, *self.ends) if k < len(row)]
        if not above_header and not peers.isdisjoint(filter(None, fields)):
            remedy = "write its time as a number or an ISO 8601 date, or delete it"
            reject_line(where, line, NEEDED, text, remedy)
        if could_be_edge([row[end] for end in self.ends if end < len(row)], peers):
            warn_ambiguous_input(
                f"{where}: line {line}: left out {validate.safe_repr(text)}, which has "
                "no time; if it names the columns, call one of them time"
            )

    def _reject(self, where: str, row: int, remedy: str) -> None:
        line = " ".join(self.table.row(row))
        reject_line(where, self.table.lines[row], NEEDED, line, remedy)


def contact_columns(
    table: TextTable, where: str, columns: Sequence[int | str] | None = None
) -> Contacts:
    """Find the columns of a file that is known to be a contact trace.

    ``columns`` states the time and the peers; otherwise see ``trace_columns``.
    """
    if len(table.columns) < 3:
        first = (table.lines[0], " ".join(table.row(0))) if table.columns else (1, "")
        remedy = "read a file without times with load_topology"
        reject_line(where, first[0], NEEDED, first[1], remedy)
    most = min(_MOST_HEADERS, len(table.lines) - 1)
    top = next((k for k in range(most) if any(map(is_time, table.row(k)))), most)
    body = table.skip_rows(top)
    titles = [table.row(k) for k in range(top)]
    headers = [k for k, row in enumerate(titles) if _is_header(row, body, columns)]
    # A title such as "Contacts by day" may mention a time, but names no peers.
    headers.sort(key=lambda k: (len(peer_names(titles[k])) < 2, -k))
    header = titles[headers[0]] if headers else _header_in_comment(table)
    if columns is None:
        reading = choose_reading(body, header, _usual_reading(header, body), where)
    else:
        reading = stated_reading(columns, header, len(table.columns))
    contacts = Contacts(table=body, time=reading.time, ends=(reading.i, reading.j))
    for k, row in enumerate(titles):
        if k not in headers:
            above_header = k < max(headers, default=0)
            line = int(table.lines[k])
            contacts.check_is_title(row, line, where, above_header=above_header)
    return contacts


def _is_header(
    row: list[str], body: TextTable, stated: Sequence[int | str] | None
) -> bool:
    """Return whether a line without a time names the columns."""
    if _named_time_column(row, body) is not None:
        return True
    if len(row) < 3:
        return False
    if any(any(map(is_time, body.columns[k])) for k in time_names(row)):
        return True
    is_stated = isinstance(stated, tuple | list) and any(x in row for x in stated)
    is_named = is_stated or len(peer_names(row)) >= 2
    return is_named and set(filter(None, row)).isdisjoint(
        itertools.chain(*body.columns)
    )


def _header_in_comment(table: TextTable) -> list[str]:
    """Return the names in a comment such as ``# src dst time``; none for prose."""
    for comment in reversed(table.comments):
        names = re.findall(r"[^\s,;#%]+", comment)
        fits = len(names) == len(table.columns)
        if fits and time_names(names) and len(peer_names(names)) == 2:
            return names
    return []


def _usual_reading(header: list[str], body: TextTable) -> Reading:
    """Return the reading of the first three columns alone.

    The time is the one that the header calls so. Otherwise it is the first, unless the
    lines clearly are ``i j time``.
    """
    time = _named_time_column(header, body)
    if time is None:
        numeric = any(map(is_time, body.columns[0]))
        time = 0 if numeric and not _holds_contacts(body, 2, 0, 1) else 2
    return Reading(time, *(k for k in range(3) if k != time))


def recognize_contacts(table: TextTable) -> Contacts | None:
    """Return the contacts of a supposed edge list whose first column is a time."""
    if len(table.columns) < 3 or len(table.lines) < FEWEST_LINES or table.extras:
        return None
    first = table.row(0)
    if _named_time_column(first, table) == 0 and is_time(table.columns[0][1]):
        table = table.skip_rows(1)
        if any(map(is_number, first[1:3])) and not _holds_contacts(table, 0, 1, 2):
            return None  # an edge list that begins with a vertex such as t
        if any(map(str.strip, itertools.chain(*table.columns[3:]))):
            return None  # an edge list whose named columns may include a weight
    elif not is_time(table.columns[0][0]) or not _holds_contacts(table, 0, 1, 2):
        return None
    return Contacts(table=table, time=0, ends=(1, 2))


def count_contacts(links: EdgeArrays, *, directed: bool = False) -> EdgeArrays:
    """Merge all contacts of a pair into one edge, whose weight is their number."""
    pairs = np.stack([links.tails, links.heads], axis=1)
    pairs, first, counts = np.unique(
        pairs if directed else np.sort(pairs, axis=1),
        axis=0,
        return_index=True,
        return_counts=True,
    )
    weights = [{"weight": float(count)} for count in counts]
    return replace(links.select_edges(first), attributes=weights, directed=directed)


def _named_time_column(row: list[str], body: TextTable) -> int | None:
    """Return the column that a line calls a time; a contact's peer may be named so."""
    for k, field in enumerate(row[:3]):
        if not _TIME.fullmatch(re.sub(r"[\W_]+", "", field.lower())):
            continue
        fields = itertools.chain(*body.columns[:3])
        if any(map(is_time, body.columns[k])) or set(row[:3]).isdisjoint(fields):
            return k
    return None


def _holds_contacts(table: TextTable, time: int, i: int, j: int) -> bool:
    """Return whether columns i and j are more likely than ``time`` to hold peers."""
    first, second = table.columns[i], table.columns[j]
    ones, others, times = set(first), set(second), set(table.columns[time])
    if overlap(ones, others) <= max(LEAST_OVERLAP, overlap(times, ones | others)):
        return False
    # Among edges with small integer weights, some weight equals its edge's target.
    same = sum(a == b for a, b in zip(first, second, strict=True))
    pairs = len(set(zip(first, second, strict=True)))
    return same <= 0.002 * len(first) and pairs <= 0.9 * len(first)
