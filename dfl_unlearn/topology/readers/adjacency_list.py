"""Readers for METIS files and adjacency lists, which have one line per vertex.

References:
    Karypis (2013), METIS, a software package for partitioning unstructured graphs,
    version 5.1.0, manual, section 4.1.1 (graph file).
"""

import numpy as np

from dfl_unlearn.errors import InputFileError
from dfl_unlearn.topology.readers.edge_arrays import EdgeArrays
from dfl_unlearn.topology.readers.node_name_order import is_count
from dfl_unlearn.topology.simple_graph import check_graph_size


def read_metis(text: str, where: str) -> EdgeArrays:
    """Parse a METIS file; vertices are named ``1 .. N``."""
    lines = [line for line in text.splitlines() if not line.lstrip().startswith("%")]
    while lines and not lines[-1].strip():
        lines.pop()
    rows = [line.split() for line in lines]
    links = _parse_metis(rows, where)
    if links is None:
        raise InputFileError(
            f"{where}: must be a METIS file: a line with the numbers of vertices and "
            "edges, then one line of neighbours per vertex, with every edge listed "
            "at both ends; got something else; save an edge list as .edges"
        )
    return links


def _parse_metis(rows: list[list[str]], where: str) -> EdgeArrays | None:
    """Parse the rows of a METIS file, or return None if they are inconsistent."""
    head = rows[0] if rows else []
    if not 2 <= len(head) <= 4 or not all(is_count(word) for word in head):
        return None
    n, size = int(head[0]), int(head[1])
    form = head[2].zfill(3) if len(head) > 2 else "000"
    if len(form) != 3 or not set(form) <= {"0", "1"}:
        return None
    check_graph_size(n, size, source=where)
    rows = rows[1:] + [[]] * (n + 1 - len(rows))
    if len(rows) != n:
        return None
    of_vertex = int(head[3]) if len(head) > 3 else int(form[1])
    skipped = int(form[0]) + of_vertex
    step = 1 + int(form[2])
    tails, heads, weights = [], [], []
    for peer, row in enumerate(rows):
        words = row[skipped:]
        if len(words) % step or not all(map(is_count, words)):
            return None
        others = list(map(int, words[::step]))
        tails += [peer] * len(others)
        heads += [other - 1 for other in others]
        weights += list(map(int, words[1::step])) if step > 1 else []
    one, two = np.array(tails, dtype=np.int64), np.array(heads, dtype=np.int64)
    inside = (two >= 0) & (two < n) & (two != one)
    if len(one) != 2 * size or not inside.all():
        return None
    if not np.array_equal(np.sort(one * n + two), np.sort(two * n + one)):
        return None
    links = EdgeArrays(
        names=[str(peer + 1) for peer in range(n)],
        tails=one,
        heads=two,
        attributes=[{"weight": weight} for weight in weights] if step > 1 else None,
    )
    return links.select_edges(one < two)


def read_adjacency_list(text: str, where: str) -> EdgeArrays:
    """Parse lines of a vertex followed by its neighbours; ``#`` starts a comment."""
    place: dict[str, int] = {}
    found: dict[tuple[int, int], None] = {}
    for line in text.splitlines():
        words = line.partition("#")[0].split()
        codes = [place.setdefault(word, len(place)) for word in words]
        for other in codes[1:]:
            found[min(codes[0], other), max(codes[0], other)] = None
    check_graph_size(len(place), len(found), source=where)
    ends = np.array(list(found), dtype=np.int64).reshape(-1, 2)
    return EdgeArrays(names=list(place), tails=ends[:, 0], heads=ends[:, 1])
