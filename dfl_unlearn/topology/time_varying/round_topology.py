"""The possibly disconnected topology of one round, built from edges or weights."""

from collections.abc import Iterable
from typing import Any, TypeAlias

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import coo_array, csr_array

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidTypeError, TopologyError, UnknownPeerError
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.mixing import (
    Stochastic,
    has_fractional_weights,
    metropolis_hastings,
    out_degree,
    stochastic_kind,
)

Pairs: TypeAlias = NDArray[np.int64]
Network: TypeAlias = Topology | nx.Graph | Iterable[tuple[int, int]] | NDArray[Any]


def as_edge_array(given: Any, n: int, where: str) -> Pairs:
    """Return the edges of a graph or a list, shape ``(E, 2)``, without self-loops."""
    if isinstance(given, nx.Graph) and has_fractional_weights(given):
        raise TopologyError(
            "schedule: a round's graph must have no mixing weights, got fractions as "
            "edge weights; give only its edges, or to mix by the weights, give "
            "Topology.from_graph(graph, 'user'), or if it is disconnected "
            "Topology(graph=graph_without_self_loops, weights=matrix, connected=False)"
        )
    try:
        links = given.edges() if isinstance(given, nx.Graph) else given
        pairs = links if isinstance(links, np.ndarray) else np.array(list(links))
    except (TypeError, ValueError):
        pairs = np.array([None])
    if pairs.size == 0:
        return np.zeros((0, 2), dtype=np.int64)
    if pairs.shape[1:] != (2,) or pairs.dtype.kind not in "iu":
        raise InvalidTypeError(
            f"{where}: must be pairs of peer indices or a graph of them, got "
            f"{validate.safe_repr(given)}; e.g. [(0, 1), (2, 3)], or "
            "networkx.from_numpy_array(matrix) for an adjacency matrix"
        )
    if (strangers := pairs[(pairs < 0) | (pairs >= n)]).size:
        raise UnknownPeerError(
            f"{where}: must link peers in 0..{n - 1}, got {strangers[0]}; number them "
            "from 0"
        )
    return np.asarray(pairs[pairs[:, 0] != pairs[:, 1]], dtype=np.int64)


def topology_from_edges(pairs: Pairs, n: int, *, directed: bool = False) -> Topology:
    """Build a topology with Metropolis-Hastings weights, or out-degree if directed."""
    graph = _frozen_graph(pairs, n, directed)
    weights = out_degree(graph) if directed else metropolis_hastings(graph)
    kind = stochastic_kind(weights) if directed else "doubly"
    return Topology(graph=graph, weights=weights, stochastic=kind, connected=False)


def topology_from_mixing_matrix(
    weights: csr_array, stochastic: Stochastic | None = None
) -> Topology:
    """Build the topology whose edges are the nonzero entries of a mixing matrix."""
    pattern = weights != 0
    takers, senders = coo_array(pattern).coords
    arcs = np.column_stack([senders, takers])[senders != takers]
    return Topology(
        graph=_frozen_graph(arcs, weights.shape[0], (pattern != pattern.T).nnz > 0),
        weights=weights,
        stochastic=stochastic or stochastic_kind(weights),
        connected=False,
    )


def is_directed_input(given: Network) -> bool:
    """Return whether the input is a directed graph; plain pairs are undirected."""
    return isinstance(given, nx.DiGraph)


def _frozen_graph(pairs: Pairs, n: int, directed: bool) -> nx.Graph:
    graph = nx.empty_graph(n, nx.DiGraph if directed else nx.Graph)
    graph.add_edges_from(pairs.tolist())
    return nx.freeze(graph)
