"""Reader for edge lists and matrices in text files.

Without column names, a file must be ``u v``, ``u v weight`` or a square matrix. A file
that could be something else is refused, and a first line ``source target`` settles it.
"""

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

import networkx as nx
import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InputFileError, TopologyError
from dfl_unlearn.topology.readers.adjacency_matrix import try_parse_matrix
from dfl_unlearn.topology.readers.edge_arrays import EdgeArrays, edges_from_networkx
from dfl_unlearn.topology.readers.node_name_order import (
    is_count,
    is_number,
    renumber_in_natural_order,
)
from dfl_unlearn.topology.readers.text_table import (
    MOST_TITLES,
    SEPARATORS,
    TextRows,
    check_comments,
    columns_named,
    find_separator,
    read_table,
    without_comments,
)
from dfl_unlearn.topology.simple_graph import check_graph_size

_NODE = "( ?(node|vertex|peer|id|name|label|person|user|agent|device))"
TAIL = (
    "(source|src|from|tail|start|sender|caller|origin|ego|von|quelle|origen|origine)"
    f"{_NODE}*|{_NODE}+ ?[1ai]{_NODE}*|u|i"
)
HEAD = (
    "(target|tgt|to|dst|dest|destination|head|end|receiver|recipient|callee|alter|nach"
    f"|ziel|destino){_NODE}*|{_NODE}+ ?[2bj]{_NODE}*|v|j"
)
_WEIGHT = "weights?|w|value|count|strength|gewicht|poids|peso"
# Pieces of other notations, such as 0 -> 1, 0: 1 2, (0, 1) and 0 1#comment.
NOTATION = re.compile(
    r"[-=<>~|\u2010-\u2015\u2190-\u21ff]+|.*[:,;]|[(\[][^)\]]*|\d+ ?#.*"
)
_GAP = re.compile(f"[ {SEPARATORS}]")
_NEEDED = "'u v' or 'u v weight'"
_NAME_THEM = "if all lines are edges, add the first line 'source target weight'"


def read_edge_list(text: str, where: str, *, order: str, arcs: bool) -> EdgeArrays:
    """Parse an edge list, or an adjacency matrix in text form.

    ``order="file"`` sorts names naturally and reads ``1.0`` as 1. ``order="name"``
    keeps names verbatim, and reads every line as an edge.
    """
    konect = re.match(r"%\s*(sym|asym|bip)\b", text)
    if konect and konect[1] == "bip":
        raise TopologyError(
            f"{where}: must have one set of vertices, got a bipartite graph, whose "
            "two sides are numbered separately; give each side its own names"
        )
    body = without_comments(text).strip()
    if not body or re.search(r"\}(?:[ \t]#.*)?\Z", body[-9999:]):
        links = _edges_with_dictionaries(text, where)
    elif not (table := read_table(text, where)).cells.size:
        links = edges_from_networkx(nx.Graph())
    elif (header := _find_header(table)) is not None:
        links = _named_edges(table.below(header + 1, header), list(table.cells[header]))
    else:
        widths = (table.cells[:MOST_TITLES] != "").sum(axis=1)
        titles = int(np.argmax(widths > 1))
        has_count = is_count(table.cells[0, 0])
        if titles and not has_count:
            _reject_other_separator(body, table)
            table = table.below(titles)
        if order == "file" and (matrix := try_parse_matrix(table)) is not None:
            return matrix
        if has_count and titles:
            table.reject(0, _NEEDED, "delete this line if it counts the vertices")
        if konect:  # its fourth column is a time
            table = replace(table, cells=table.cells[:, :3])
        links = _plain_edges(table, strict=order == "file")
    check_graph_size(links.n, len(links.tails), source=where)
    if order == "file":
        links = renumber_in_natural_order(links, where)
    arcs = arcs or links.directed or bool(konect and konect[1] == "asym")
    keys = np.sort(links.tails * links.n + links.heads)
    has_reverses = np.array_equal(keys, np.unique(links.heads * links.n + links.tails))
    both_ways = has_reverses and not arcs and bool((links.tails != links.heads).any())
    return replace(links, directed=arcs or both_ways)


def _edges_with_dictionaries(text: str, where: str) -> EdgeArrays:
    """Parse ``u v {'weight': 2.5}``, the default of ``networkx.write_edgelist``."""
    body = re.sub(
        r"np\.\w+\(([^()]*)\)", r"\1", without_comments(text)
    )  # np.float64(2)
    body = re.sub(r"(?m)(?<=\})[ \t]+#[^}\n]*$", "", body)
    lines = {k: x for k, x in enumerate(body.split("\n"), start=1) if x.strip()}
    separator = find_separator([line.partition("{")[0] for line in lines.values()])
    number = 0

    def checked() -> Iterator[str]:
        nonlocal number
        for number, line in lines.items():  # noqa: B007
            if len(line.split(separator)) < 2:  # which NetworkX would skip
                raise ValueError
            yield line.strip()

    try:
        graph = nx.parse_edgelist(checked(), None, separator, nx.MultiDiGraph)
    except TypeError, ValueError:
        raise InputFileError(
            f"{where}: line {number}: must have two names and attributes as in "
            f"{{'weight': 2.5}}, got {validate.safe_repr(lines[number])}; save the "
            "graph as GraphML if its names have blanks"
        ) from None
    check_comments(text, separator, set(graph), where)
    return replace(edges_from_networkx(graph), directed=False, vertices=None)


def _reject_other_separator(body: str, table: TextRows) -> None:
    """Refuse a supposed title if another separator makes it an edge like all lines."""
    lines = list(filter(str.strip, body.split("\n")))
    for mark in (None, *SEPARATORS):
        if {len(line.split(mark)) for line in lines} in ({2}, {3}):
            table.reject(0, _NEEDED, "use one separator, which no name contains")


def _find_header(table: TextRows) -> int | None:
    """Return the row that names both ends, unless peers have these names."""
    for k, row in enumerate(table.cells[:MOST_TITLES]):
        ends = [columns_named(end, row)[:1] for end in (TAIL, HEAD)]
        if all(ends) and not (k and any(map(is_number, row))):
            counts = Counter(table.cells[:, ends].flat)
            if all(counts[name] == 1 for name in row[ends].flat):
                return k
    return None


def _named_edges(table: TextRows, names: list[str]) -> EdgeArrays:
    table.check_header_width(names)
    ends = columns_named(TAIL, names)[0], columns_named(HEAD, names)[0]
    links = table.edges(*ends)
    if table.separator is None:
        table.check_split_names(ends, "separate the columns with commas")
    kinds = table.cells[:, columns_named("type", names)[:1]]  # as Gephi writes
    directed = {kind.lower() for kind in kinds.flat} == {"directed"}
    links = _with_weights(links, table, columns_named(_WEIGHT, names))
    return replace(links, directed=directed)


def _plain_edges(table: TextRows, *, strict: bool) -> EdgeArrays:
    later_ends = set(table.cells[1:, :2].flat)
    if later_ends and all(map(is_number, later_ends)):
        is_header = not any(map(is_number, table.cells[0]))  # with unknown names
        table = table.below(int(is_header))
    is_wrong = (table.cells[:, 1:] == "").all(axis=1)
    is_wrong |= (table.cells[:, 3:] != "").any(axis=1)
    remedy = "use one separator, name the columns, or use the format's own extension"
    table.refuse(is_wrong, _NEEDED, remedy)
    _reject_separator_in_names(table)
    links = table.edges(0, 1)
    strange = [x for x in map(str, links.names) if NOTATION.fullmatch(x)]
    remedy = "use one separator, and remove punctuation and comments around the names"
    table.refuse(table.rows_with(strange), _NEEDED, remedy)
    if strict:
        _reject_other_layouts(table, links)
    remedy = "separate with commas, under the first line 'source,target,weight'"
    table.check_split_names((0, 1), remedy)
    is_text = np.isnan(table.numbers(table.cells[:, 2:3])) & (table.cells[:, 2:3] != "")
    if len(is_text) > 1 and is_text[0].any() and not is_text[1:].any():
        remedy = (
            "if this is the header, name its first two columns source and target, and "
            "the third weight unless it is to be ignored; or else write the weight as "
            "a number"
        )
        table.reject(0, _NEEDED, remedy)
    return _with_weights(links, table, [2] if table.cells.shape[1] > 2 else [])


def _reject_separator_in_names(table: TextRows) -> None:
    """Refuse lines like ``a,1 a,5``, which may be two names that end in numbers."""
    mark, cells = table.separator, table.cells
    if mark in (None, "\t") or cells.shape[1] != 3:
        return
    gaps = (_GAP.search(u) is None and _GAP.search(v) for u, v, _ in cells)
    if all(gaps) and any(is_number(_GAP.split(v)[0]) for v in cells[:, 1]):
        remedy = (
            f"save the graph as GraphML if its names contain {mark!r}, or else add the "
            f"first line 'source{mark}target{mark}weight'"
        )
        table.reject(0, "an edge with only one reading", remedy)


def _reject_other_layouts(table: TextRows, links: EdgeArrays) -> None:
    """Refuse a first line of counts, lists of neighbours and contact traces."""
    cells, first = table.cells, list(filter(None, table.cells[0]))
    if len(first) == 2 and all(map(is_count, first)):
        vertices, edges = map(int, first)
        used = len(np.union1d(links.tails[1:], links.heads[1:]))
        counts_rows = len(cells) - 1 in (edges, 2 * edges)
        if vertices >= used > 1 and (counts_rows or used == vertices <= edges):
            needed = "an edge, not the numbers of vertices and edges"
            table.reject(0, needed, f"delete it; {_NAME_THEM}")
    if cells.shape[1] == 2:
        return
    if set(cells[:, 0]) <= {"e", "v", "edge", "node"} and is_number(first[1]):
        table.reject(0, _NEEDED, f"remove each line's first word; {_NAME_THEM}")
    if len(cells) == links.n > 2:
        arcs = {(u, x) for u, *neighbours in cells for x in neighbours}
        if arcs == {arc[::-1] for arc in arcs}:
            table.reject(0, _NEEDED, f"save neighbours as .adjlist; {_NAME_THEM}")
    # In a trace, the last two columns hold the peers, and pairs of them recur.
    times, ones, others = (set(column) for column in cells.T[:3])
    shared = len(ones & others) / len(ones | others)
    rival = len(times & (ones | others)) / len(times | ones | others)
    recurs = len(set(zip(*cells.T[1:], strict=True))) <= 0.9 * len(cells)
    differ = (cells[:, 1] == cells[:, 2]).mean() <= 0.002
    if len(cells) >= 10 and shared > max(0.25, rival) and recurs and differ:
        table.reject(0, _NEEDED, f"read a trace with load_contacts; {_NAME_THEM}")


def _with_weights(links: EdgeArrays, table: TextRows, named: list[int]) -> EdgeArrays:
    """Return the edges with the weights in the first of the named columns, if any."""
    if not named:
        return links
    texts = table.cells[:, named[0]]
    if table.separator != "," and any("," in text for text in texts):
        has_point = np.array(["." in text for text in texts])
        table.refuse(has_point, "a weight with a decimal comma", "write all in one way")
    weights = table.numbers(texts)
    is_text = np.isnan(weights) & (texts != "")
    table.refuse(is_text, _NEEDED, "write the weight as a number")
    pairs = zip(texts, weights.tolist(), strict=True)
    return replace(links, attributes=[{"weight": x} if t else {} for t, x in pairs])
