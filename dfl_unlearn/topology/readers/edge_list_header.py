"""Detection of the header lines of an edge list: titles, column names and counts."""

import itertools
import re
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.errors import TopologyError
from dfl_unlearn.topology.readers.adjacency_matrix import try_parse_matrix
from dfl_unlearn.topology.readers.edge_arrays import EdgeArrays, warn_ambiguous_input
from dfl_unlearn.topology.readers.node_name_order import (
    could_be_edge,
    is_count,
    is_number,
)
from dfl_unlearn.topology.readers.text_table import BLANKS, TextTable, reject_line

NEEDED = "'u v' or 'u v weight'"

_TAIL = re.compile(
    r"(?:source|src|from|tail|start|sender|origin|ego|von|quelle|origen|origine)"
    r"(?:node|vertex|peer|id|name|label)*|(?:node|vertex|peer|id|name|person)[1a]|u|i"
)
_HEAD = re.compile(
    r"(?:target|tgt|to|dst|dest|destination|head|end|receiver|alter|nach|ziel|destino)"
    r"(?:node|vertex|peer|id|name|label)*|(?:node|vertex|peer|id|name|person)[2b]|v|j"
)
_WEIGHT = re.compile(r"weights?|w|value|count|strength|gewicht|poids|peso")
_MOST_TITLES = 20


@dataclass(frozen=True)
class EdgeColumns:
    """The column indices of an edge list; None for a missing column.

    ``tail`` is the source, ``head`` the target, and ``kind`` marks an edge as directed.
    ``named`` says whether the file has column names.
    """

    tail: int = 0
    head: int = 1
    weight: int | None = 2
    kind: int | None = None
    named: bool = False


def data_rows_and_column_roles(
    table: TextTable, where: str
) -> tuple[TextTable, EdgeColumns]:
    """Return the rows below the header, and the roles of the columns."""
    for k in range(min(_MOST_TITLES, len(table.lines))):
        words = [re.sub(r"[\W_]+", "", field.lower()) for field in table.row(k)]
        tail = next((i for i, w in enumerate(words) if _TAIL.fullmatch(w)), None)
        head = next((i for i, w in enumerate(words) if _HEAD.fullmatch(w)), None)
        if k == 0 and (tail is None) != (head is None):
            _reject_partial_header(table, words, where)
        if tail is None or head is None or _fields_are_vertices(table, k, tail, head):
            continue
        if k and _has_edge_above(table, k, tail, head):
            break
        if k + 1 == len(table.lines):
            if len(words[tail]) < 2:
                continue
            raise TopologyError(
                f"{where}: line {table.lines[k]}: must have edges below the column "
                "names, got none"
            )
        if k:
            _warn_skipped_rows(table, k, where)
        weight = next((i for i, w in enumerate(words) if _WEIGHT.fullmatch(w)), None)
        kind = next((i for i, w in enumerate(words) if w == "type"), None)
        below = table.skip_rows(k + 1)
        _reject_wider_rows(below, len(words), int(table.lines[k]), where)
        return below, EdgeColumns(tail, head, weight, kind, named=True)
    titles = int(np.argmax(table.widths > 1)) if (table.widths > 1).any() else 0
    if titles and titles == table.gap and table.separator != BLANKS:
        _warn_skipped_rows(table, titles, where)
        return data_rows_and_column_roles(table.skip_rows(titles), where)
    first = table.row(0)
    if len(first) in {2, 3} and len(table.lines) > 1:
        ends = itertools.chain(*(column[1:] for column in table.columns[:2]))
        if not any(map(is_number, first)) and all(map(is_number, ends)):
            below = table.skip_rows(1)
            if try_parse_matrix(table, where) is None:
                _reject_wider_rows(below, len(first), int(table.lines[0]), where)
                _warn_skipped_rows(table, 1, where)
                return below, EdgeColumns(named=True)
    return table, EdgeColumns()


def _reject_partial_header(table: TextTable, words: list[str], where: str) -> None:
    """Reject a header that names only one endpoint, e.g. ``source,weight``."""
    if any(map(_WEIGHT.fullmatch, words)) and max(map(len, words)) > 1:
        reject_line(
            where,
            table.lines[0],
            "column names for both ends of an edge",
            " ".join(table.row(0)),
            "name them source and target",
        )


def _fields_are_vertices(table: TextTable, k: int, *ends: int) -> bool:
    """Return whether a row's fields occur as vertex names in other rows."""
    names = {table.columns[end][k] for end in ends}
    return any(
        table.columns[end][row] in names
        for end in ends
        for row in range(len(table.lines))
        if row != k
    )


def _has_edge_above(table: TextTable, k: int, *ends: int) -> bool:
    """Return whether a row above row k would join a vertex of the rows below it."""
    vertices = set(itertools.chain(*(table.columns[end][k + 1 :] for end in ends)))
    for row in range(k):
        pair = [table.columns[end][row] for end in ends]
        fits = table.widths[row] <= table.widths[k:].max()
        if fits and could_be_edge(pair, vertices) and not vertices.isdisjoint(pair):
            return True
    return False


def _warn_skipped_rows(table: TextTable, rows: int, where: str) -> None:
    shown = validate.safe_repr(" ".join(table.row(0)))
    more = f" and {rows - 1} more" if rows > 1 else ""
    warn_ambiguous_input(
        f"{where}: line {table.lines[0]}: left out {shown}{more}: not an edge"
    )


def _reject_wider_rows(table: TextTable, width: int, header: int, where: str) -> None:
    wide = np.flatnonzero(table.widths > width)
    if wide.size:
        row = int(wide[0])
        reject_line(
            where,
            table.lines[row],
            f"{width} columns as line {header} names them",
            " ".join(table.row(row)),
            "name all columns, or leave out the names of rows",
        )


def drop_size_line(links: EdgeArrays, table: TextTable, where: str) -> EdgeArrays:
    """Drop a first line that gives the numbers of vertices and edges."""
    first = table.row(0)
    if len(first) != 2 or len(links.tails) < 2 or not all(map(is_count, first)):
        return links
    counted, size = map(int, first)
    if counted < 2 or (size < counted - 1 and size != len(links.tails) - 1):
        return links
    rest = links.select_edges(np.arange(1, len(links.tails)))
    used = np.zeros(links.n, dtype=bool)
    used[rest.tails] = used[rest.heads] = True
    known = [name for name, found in zip(links.names, used, strict=True) if found]
    n, rows = len(known), len(rest.tails)
    numbered = _are_consecutive_integers(known)
    if not numbered and _are_consecutive_integers(links.names):
        return links  # it supplies the vertex number that the other rows lack
    known_size = used[links.heads[0]]
    if counted == n and size in {rows, _count_distinct_edges(rest)}:
        if (
            known_size
            and counted != size
            and not _listed_in_both_directions(links, rest)
        ):
            reject_line(
                where,
                table.lines[0],
                "an edge or the numbers of vertices and edges",
                " ".join(first),
                "it can be both: delete it if it holds counts, or put it below "
                "another edge",
            )
        warn_ambiguous_input(
            f"{where}: line {table.lines[0]}: left out {' '.join(first)!r}, which "
            f"counts {n} vertices and {size} edges"
        )
        return _drop_unused_vertices(rest, used)
    apart = not used[links.tails[0]] and not known_size
    gap = numbered and not known_size and not _are_consecutive_integers(links.names)
    if (apart and size == rows and counted > n) or (counted == n and gap):
        reject_line(
            where,
            table.lines[0],
            f"an edge, or the numbers of vertices and edges, {n} and {rows}",
            " ".join(first),
            "correct or delete it, or put it below another edge",
        )
    if size == rows and counted > n and numbered and not used[links.tails[0]]:
        warn_ambiguous_input(
            f"{where}: line {table.lines[0]}: read {' '.join(first)!r} as an edge; if "
            f"it counts {counted} vertices, some isolated, and {size} edges, delete it"
        )
    return links


def _count_distinct_edges(links: EdgeArrays) -> int:
    """Return the number of distinct unordered vertex pairs."""
    low = np.minimum(links.tails, links.heads)
    return len(np.unique(low * links.n + np.maximum(links.tails, links.heads)))


def _listed_in_both_directions(links: EdgeArrays, rest: EdgeArrays) -> bool:
    """Return whether every edge but the first is listed in both directions."""
    keys = np.sort(rest.tails * links.n + rest.heads)
    return np.array_equal(keys, np.sort(rest.heads * links.n + rest.tails))


def _are_consecutive_integers(names: Sequence[Hashable]) -> bool:
    """Return whether the names are consecutive integers from 0 or 1."""
    known, n = set(names), len(names)
    return known in ({str(k) for k in range(n)}, {str(k + 1) for k in range(n)})


def _drop_unused_vertices(links: EdgeArrays, used: NDArray[np.bool_]) -> EdgeArrays:
    place = np.cumsum(used) - 1
    names = [name for name, found in zip(links.names, used, strict=True) if found]
    return replace(
        links, names=names, tails=place[links.tails], heads=place[links.heads]
    )


def drop_single_count_lines(table: TextTable, where: str) -> TextTable:
    """Drop leading lines that hold only the number of vertices or of edges."""
    lines = int(np.argmax(table.widths > 1))
    counts = [table.row(k)[0] for k in range(lines)]
    if not 1 <= lines <= 2 or not all(map(is_count, counts)):
        return table
    rest = table.skip_rows(lines)
    names, rows = set(itertools.chain(*rest.columns[:2])) - {""}, len(rest.lines)
    for k, count in enumerate(counts):
        if int(count) not in {len(names), rows, rows / 2}:
            reject_line(
                where,
                table.lines[k],
                f"{NEEDED}, or the number of vertices, {len(names)}, or edges, {rows}",
                count,
                "correct or delete it",
            )
        warn_ambiguous_input(
            f"{where}: line {table.lines[k]}: left out {count}, which counts the rest"
        )
    return rest
