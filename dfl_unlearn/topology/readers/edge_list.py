"""Reader for edge lists, with ``u v`` or ``u v weight`` on each line.

NetworkX, KONECT, SNAP, Gephi, pandas, R and spreadsheets each write their own variant,
with comments, column names or counts above the edges, attributes in braces, or each
edge in both directions. Lines that are clearly not edges are skipped with a warning,
and ambiguous lines are rejected.
"""

import ast
import itertools
import re
import warnings
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.errors import TopologyError
from dfl_unlearn.topology.readers import node_name_order
from dfl_unlearn.topology.readers.adjacency_list import parse_metis
from dfl_unlearn.topology.readers.adjacency_matrix import try_parse_matrix
from dfl_unlearn.topology.readers.contact_trace import (
    count_contacts,
    recognize_contacts,
)
from dfl_unlearn.topology.readers.edge_arrays import (
    Attributes,
    EdgeArrays,
    try_parse_float,
    warn_ambiguous_input,
)
from dfl_unlearn.topology.readers.edge_list_header import (
    NEEDED,
    EdgeColumns,
    data_rows_and_column_roles,
    drop_single_count_lines,
    drop_size_line,
)
from dfl_unlearn.topology.readers.text_table import (
    BLANKS,
    TextTable,
    reject_line,
    split_rows_and_columns,
)
from dfl_unlearn.topology.simple_graph import check_graph_size

_TAGS = {"e", "v", "edge", "link", "arc", "node", "vertex"}
_WEIGHT = re.compile(r"\{'weight': ([0-9]+\.[0-9]+(?:e[+-][0-9]+)?)\}")
_NUMPY = re.compile(r"np\.(?:float|int|uint|str_|bool_?)[0-9]*\(([^()]*)\)")


def read_edge_list(text: str, where: str, *, order: str, arcs: bool) -> EdgeArrays:
    """Parse an edge list, or an adjacency matrix in text form.

    ``order="file"`` sorts names naturally and reads ``1.0`` as 1. ``order="name"``
    keeps names verbatim and reads a first line ``4 5`` as an edge.
    """
    table = split_rows_and_columns(text, where)
    if not len(table.lines):
        return EdgeArrays(names=[], tails=_empty_indices(), heads=_empty_indices())
    if (contacts := recognize_contacts(table)) and not try_parse_matrix(table, where):
        warn_ambiguous_input(
            f"{where}: read as a contact trace, 'time i j', with all times merged into "
            "one graph; load_contacts(path, window=...) gives the changing network. If "
            "it is an edge list, add the first line 'source target weight'"
        )
        links = renumber_in_natural_order(
            contacts.links(where), where, comma=table.separator in ";\t"
        )
        links = count_contacts(links, directed=arcs)
        check_graph_size(links.n, len(links.tails), source=where)
        return links
    table, columns = data_rows_and_column_roles(table, where)
    if not columns.named:
        table = drop_single_count_lines(table, where)
        for read in (try_parse_matrix, _try_parse_metis) if order == "file" else ():
            if (found := read(table, where)) is not None:
                return found
    kind = re.match(r"%\s*(sym|asym|bip)\b", " ".join(table.comments[:1]))
    _check_rows_are_edges(table, columns, where, timed=kind is not None)
    links = _table_to_edges(table, columns, where)
    node_name_order.reject_other_edge_notations(links, where)
    if not columns.named and order == "file":
        links = drop_size_line(links, table, where)
        _reject_adjacency_list(links, table, where)
        _reject_tagged_lines(table, where)
    check_graph_size(links.n, len(links.tails), source=where)
    if order == "file":
        links = renumber_in_natural_order(links, where, comma=table.separator in ";\t")
    if kind is not None and kind[1] == "bip":
        raise TopologyError(
            f"{where}: must have one set of vertices, got a bipartite graph, whose "
            "two sides are numbered separately; give each side its own names"
        )
    kinds = set() if columns.kind is None else set(table.columns[columns.kind])
    directed = {k.lower() for k in kinds} == {"directed"} or (
        kind is not None and kind[1] == "asym"
    )
    return _infer_directedness(links, where, arcs=arcs or directed)


# --- rows -------------------------------------------------------------------------


def _check_rows_are_edges(
    table: TextTable, columns: EdgeColumns, where: str, *, timed: bool
) -> None:
    """Reject rows that are not edges; KONECT may add a timestamp column."""
    if not columns.named:
        bad = np.flatnonzero((table.widths < 2) | (table.widths > (4 if timed else 3)))
        if bad.size:
            row = int(bad[0])
            hint = "name the columns source, target and weight in the first line"
            if table.separator == BLANKS:
                hint = "separate names with spaces, save adjacency lists as .adjlist"
            reject_line(where, table.lines[row], NEEDED, " ".join(table.row(row)), hint)
        if table.separator == "\t" and len(table.columns) == 2:
            _reject_mixed_separators(table, where)
    ends = table.columns[columns.tail], table.columns[columns.head]
    for column in ends:
        if "" in column:
            row = column.index("")
            reject_line(
                where,
                table.lines[row],
                "an edge with two ends",
                " ".join(table.row(row)),
                "fill in the missing end or delete the line",
            )


def _reject_mixed_separators(table: TextTable, where: str) -> None:
    """Reject ``a<tab>b 2``, which may mean the vertex ``b 2`` or the weight 2."""
    tails, heads = table.columns
    words = [head.split() for head in heads]
    if all(len(w) == 2 and node_name_order.is_number(w[1]) for w in words) and not any(
        " " in tail for tail in tails
    ):
        reject_line(
            where,
            table.lines[0],
            NEEDED,
            " ".join(table.row(0)),
            "separate all columns by tabs, or name them in a first line",
        )


def _table_to_edges(table: TextTable, columns: EdgeColumns, where: str) -> EdgeArrays:
    ends = columns.tail, columns.head
    size = len(table.lines)
    if table.numbers is not None:
        values, codes = np.unique(table.numbers[:, ends].T, return_inverse=True)
        names = list(map(str, values.tolist()))
        codes = codes.reshape(-1)
    else:
        words = list(itertools.chain(*(table.columns[end] for end in ends)))
        place = {name: k for k, name in enumerate(dict.fromkeys(words))}
        names = list(place)
        codes = np.fromiter(map(place.__getitem__, words), np.int64, count=2 * size)
    return EdgeArrays(
        names=names,
        tails=codes[:size],
        heads=codes[size:],
        attributes=_parse_edge_attributes(table, columns, where),
        lines=table.lines,
    )


def _parse_edge_attributes(
    table: TextTable, columns: EdgeColumns, where: str
) -> list[Attributes] | None:
    k = columns.weight
    texts = table.columns[k] if k is not None and k < len(table.columns) else None
    if texts is None and all(text == "{}" for text in table.extras.values()):
        return None
    comma = table.separator in ";\t"
    if texts is None:
        found: list[Attributes] = [{} for _ in table.lines]
    else:
        if comma and any("," in t for t in texts) and any("." in t for t in texts):
            row = next(i for i, text in enumerate(texts) if "." in text)
            reject_line(
                where,
                table.lines[row],
                "a weight with a decimal comma as in other lines",
                texts[row],
                "write all weights in the same way",
            )
        found = _parse_weights(texts, comma=comma)
    known: dict[str, Attributes] = {}
    for row, text in table.extras.items():
        if text not in known:
            known[text] = _parse_attribute_dict(text, int(table.lines[row]), where)
        found[row] = {**found[row], **known[text]}
    return found


def _parse_weights(texts: list[str], *, comma: bool) -> list[Attributes]:
    """Return edge attributes from a weight column, which may have empty cells."""
    letters = "".join(texts)
    if letters.isascii() and "_" not in letters:
        with suppress(ValueError):
            return [{"weight": weight} for weight in map(float, texts)]
    return [{"weight": try_parse_float(t, comma=comma)} if t else {} for t in texts]


def _parse_attribute_dict(text: str, line: int, where: str) -> Attributes:
    """Parse the attribute dictionary (Python or JSON) that follows an edge."""
    if weight := _WEIGHT.fullmatch(text):
        return {"weight": float(weight[1])}
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            found: Any = ast.literal_eval(_NUMPY.sub(r"\1", text[:10_000]))
    except (
        TypeError,
        ValueError,
        SyntaxError,
        SyntaxWarning,
        RecursionError,
        MemoryError,
    ):
        found = None
    simple = isinstance(found, dict) and all(
        isinstance(key, str) and isinstance(value, str | int | float | bool)
        for key, value in found.items()
    )
    if not simple:
        reject_line(
            where,
            line,
            "an edge with attributes as in {'weight': 2.5}",
            text,
            "leave out other attributes: networkx.write_edgelist(..., data=False)",
        )
    return dict(found)


# --- the file as a whole ----------------------------------------------------------


def _try_parse_metis(table: TextTable, where: str) -> EdgeArrays | None:
    """Parse the table as a METIS file if it is one; reject it if it is ambiguous."""
    first = table.row(0)
    if table.separator != BLANKS or not first[0].isdigit() or table.extras:
        return None
    if first[0] != str(len(table.lines) - 1) or len(first) < 2:
        return None
    found = parse_metis([table.row(k) for k in range(len(table.lines))], where)
    if found is None or len(table.lines) < 4:
        return None
    if table.widths.min() >= 2 and table.widths.max() <= 3:
        reject_line(
            where,
            table.lines[0],
            "the beginning of a METIS file or of an edge list",
            " ".join(first),
            "it can be both: save a METIS file as .graph, or delete this line",
        )
    warn_ambiguous_input(
        f"{where}: read as a METIS file: each line has a vertex's neighbours"
    )
    return found


def _reject_tagged_lines(table: TextTable, where: str) -> None:
    """Reject lines that begin with a type tag, such as ``e 1 2``."""
    if table.columns[0][0].lower() not in _TAGS:
        return
    tags = {text.lower() for text in set(table.columns[0])}
    numbered = len(table.columns) == 3 and all(
        map(node_name_order.is_number, table.columns[1])
    )
    if numbered and tags <= _TAGS:
        reject_line(
            where,
            table.lines[0],
            NEEDED,
            " ".join(table.row(0)),
            "remove the lines that are not edges, and the first word of the others",
        )


def _reject_adjacency_list(links: EdgeArrays, table: TextTable, where: str) -> None:
    """Reject three columns that could be a vertex and its two neighbours."""
    if len(table.columns) != 3 or len(links.tails) != links.n or links.n < 3:
        return
    others = table.columns[2][-links.n :]
    place = {name: k for k, name in enumerate(links.names)}
    if len(np.unique(links.tails)) < links.n or not set(others) <= set(place):
        return
    third = np.array([place[name] for name in others], dtype=np.int64)
    one = np.concatenate([links.tails, links.tails])
    two = np.concatenate([links.heads, third])
    if np.array_equal(np.sort(one * links.n + two), np.sort(two * links.n + one)):
        reject_line(
            where,
            table.lines[0],
            "an edge and its weight, or a vertex and its neighbours",
            " ".join(table.row(0)),
            "it can be both: save adjacency lists as .adjlist, or name the columns "
            "in a first line: source target weight",
        )


def renumber_in_natural_order(
    links: EdgeArrays, where: str, *, comma: bool
) -> EdgeArrays:
    """Renumber the vertices in the natural order of their names."""
    written = [
        node_name_order.normalize_decimal_comma(str(name), comma=comma)
        for name in links.names
    ]
    peers = node_name_order.canonical_names(list(dict.fromkeys(written)), where)
    place = {peer: k for k, peer in enumerate(dict.fromkeys(peers.values()))}
    codes = np.array([place[peers[name]] for name in written], dtype=np.int64)
    return replace(
        links, names=list(place), tails=codes[links.tails], heads=codes[links.heads]
    )


def _infer_directedness(links: EdgeArrays, where: str, *, arcs: bool) -> EdgeArrays:
    """Decide if the list is directed; an arc and its reverse later form one edge."""
    keys = links.tails * links.n + links.heads
    reverse = links.heads * links.n + links.tails
    distinct = np.sort(keys)
    both = (
        not arcs
        and bool((links.tails != links.heads).any())
        and bool((np.diff(distinct) > 0).all())
        and np.array_equal(distinct, np.sort(reverse))
    )
    if both:
        warn_ambiguous_input(
            f"{where}: read as undirected: each edge is given in both directions"
        )
    return replace(links, directed=arcs or both)


def _empty_indices() -> NDArray[np.int64]:
    return np.empty(0, dtype=np.int64)
