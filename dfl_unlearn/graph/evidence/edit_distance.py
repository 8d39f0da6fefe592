"""Edit distances between small graphs.

Explanations of one node share their node indices, so their distance is exact and takes
linear time. The distance up to isomorphism is exact only for graphs of a few nodes; for
larger ones, or on timeout, an interval is returned.
"""

import time
from dataclasses import dataclass
from typing import Any

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.graph.evidence.gradient_attribution import Explanation

_EXACT_NODES = 8


def node_aligned_edit_distance(one: Explanation, other: Explanation) -> int:
    """Return the number of nodes and edges that two explanations do not share."""
    return len(one.nodes ^ other.nodes) + len(one.edges ^ other.edges)


def normalized_aligned_distance(one: Explanation, other: Explanation) -> float:
    """Return the anchored distance divided by the total size of both, in [0, 1]."""
    sizes = (len(e.nodes) + len(e.edges) for e in (one, other))
    return node_aligned_edit_distance(one, other) / sum(sizes)


@dataclass(frozen=True, kw_only=True)
class StructuralDistance:
    """A graph edit distance up to isomorphism; ``value`` is None if only bounded."""

    value: float | None
    lower: float
    upper: float
    timed_out: bool = False


def isomorphism_edit_distance(
    one: Any, other: Any, *, timeout: float = 10.0
) -> StructuralDistance:
    """Return the unit-cost edit distance of two graphs up to isomorphism.

    Graphs of at most 8 nodes are searched for up to ``timeout`` seconds. Otherwise the
    result is an interval from the best assignment of nodes by degree.
    """
    import networkx as nx

    validate.number(timeout=timeout, above=0)
    lower, upper = _degree_assignment_bounds(one, other)
    if max(len(one), len(other)) > _EXACT_NODES:
        return StructuralDistance(value=None, lower=lower, upper=upper)
    until, best = time.monotonic() + timeout, upper
    for _, _, cost in nx.optimize_edit_paths(one, other, timeout=timeout):
        best = min(best, cost)
    if time.monotonic() >= until:
        return StructuralDistance(value=None, lower=lower, upper=best, timed_out=True)
    return StructuralDistance(value=best, lower=best, upper=best)


def _degree_assignment_bounds(one: Any, other: Any) -> tuple[float, float]:
    """Return lower and upper bounds from the best assignment of nodes by degree."""
    from scipy.optimize import linear_sum_assignment

    names = [list(graph) for graph in (one, other)]
    degrees = [
        np.array([graph.degree[node] for node in nodes], dtype=np.float64)
        for graph, nodes in zip((one, other), names, strict=True)
    ]
    n, m = (len(nodes) for nodes in names)
    far = float(n + m) ** 2 + 1
    cost = np.zeros((n + m, n + m))
    cost[:n, :m] = np.abs(degrees[0][:, None] - degrees[1]) / 2
    cost[:n, m:] = far
    cost[n:, :m] = far
    cost[np.arange(n), m + np.arange(n)] = 1 + degrees[0] / 2
    cost[n + np.arange(m), np.arange(m)] = 1 + degrees[1] / 2
    rows, columns = linear_sum_assignment(cost)
    lower = float(cost[rows, columns].sum())
    matched = {
        names[0][i]: names[1][j]
        for i, j in zip(rows.tolist(), columns.tolist(), strict=True)
        if i < n and j < m
    }
    kept = sum(
        u in matched and v in matched and other.has_edge(matched[u], matched[v])
        for u, v in one.edges
    )
    nodes = n + m - 2 * len(matched)
    edges = one.number_of_edges() + other.number_of_edges() - 2 * kept
    return lower, float(nodes + edges)
