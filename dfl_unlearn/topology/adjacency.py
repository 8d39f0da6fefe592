"""Adjacency matrix of a communication graph, and distances in it."""

import itertools
from typing import Any
from weakref import WeakKeyDictionary

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csgraph, csr_array

_KNOWN: WeakKeyDictionary[nx.Graph, csr_array] = WeakKeyDictionary()


def adjacency_matrix(graph: nx.Graph) -> csr_array:
    """Return the adjacency matrix of a graph with nodes ``0 .. N-1``; do not modify it.

    It is ``(N, N)`` float64 with sorted indices; entry (u, v) is 1 if u sends to v. The
    order of the graph's nodes does not matter. The matrix of a frozen graph is cached.
    """
    known = _KNOWN.get(graph)
    if known is not None:
        return known
    rows = dict(graph.adjacency())
    lists = [rows[peer] for peer in range(len(rows))]
    starts = np.zeros(len(rows) + 1, dtype=np.int64)
    np.cumsum([len(row) for row in lists], out=starts[1:])
    columns = np.fromiter(
        itertools.chain.from_iterable(lists), dtype=np.int64, count=starts[-1]
    )
    matrix = csr_array(
        (np.ones(len(columns)), columns, starts), shape=(len(rows), len(rows))
    )
    matrix.sort_indices()
    if nx.is_frozen(graph):
        _KNOWN[graph] = matrix
    return matrix


def hop_distances(matrix: csr_array, **options: Any) -> NDArray[np.float64]:
    """Return numbers of hops, or infinity; the options go to SciPy's ``dijkstra``."""
    found: NDArray[np.float64] = csgraph.dijkstra(matrix, unweighted=True, **options)
    return found
