"""The possibly disconnected topology of one round, built from edges or weights."""

from collections.abc import Iterable
from functools import lru_cache
from typing import Any

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import coo_array, csr_array

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidTypeError, TopologyError, UnknownPeerError
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.mixing import (
    Links,
    Stochastic,
    has_fractional_weights,
    metropolis_hastings_of,
    out_degree,
    stochastic_kind,
)
from dfl_unlearn.topology.simple_graph import check_graph_size

type Pairs = NDArray[np.int64]
type Network = Topology | nx.Graph | Iterable[tuple[int, int]] | NDArray[Any]


class RoundTopology(Topology):
    """A topology that builds its NetworkX graph on demand, as a round needs none."""

    def __getattr__(self, name: str) -> nx.Graph:
        """Return the ``graph``, which only the last few topologies keep."""
        if name != "graph":
            raise AttributeError(name)
        return _graph_of(self)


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
    except TypeError, ValueError:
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
    is_link = pairs[:, 0] != pairs[:, 1]
    links = pairs[is_link]
    return np.asarray(links, dtype=np.int64)


def topology_from_edges(pairs: Pairs, n: int, *, directed: bool = False) -> Topology:
    """Build a topology with Metropolis-Hastings weights, or out-degree if directed."""
    if directed:
        weights = out_degree(_frozen_graph(pairs, n, directed))
        weights.sort_indices()
        return unchecked_topology(weights, stochastic_kind(weights), directed=True)
    i, j = pairs.T
    rows, columns = np.divmod(np.unique(np.concatenate([i * n + j, j * n + i])), n)
    weights = metropolis_hastings_of(Links(rows, columns, n))
    return unchecked_topology(weights, "doubly", directed=False)


def unchecked_topology(
    weights: csr_array, stochastic: Stochastic, *, directed: bool
) -> Topology:
    """Return the topology of a mixing matrix that is valid by construction.

    It must have sorted indices and no stored zeros. Building and checking a graph would
    take longer than a round of training.
    """
    links = Links.of(weights)
    if directed:  # from the sender to the peer that gives it a weight
        order = np.argsort(links.col, kind="stable")
        edges = np.column_stack([links.col, links.row])[order]
    else:
        edges = np.column_stack([links.row, links.col])[links.row < links.col]
    check_graph_size(links.n, len(edges))
    topology = object.__new__(RoundTopology)
    vars(topology).update(
        weights=weights,
        labels=_numbers_as_labels(links.n),
        stochastic=stochastic,
        connected=False,
        options={},
        directed=directed,
        edges=edges,
    )
    return topology


def topology_from_mixing_matrix(weights: csr_array) -> Topology:
    """Build the topology whose edges are the nonzero entries of a mixing matrix."""
    pattern = weights != 0
    takers, senders = coo_array(pattern).coords
    arcs = np.column_stack([senders, takers])[senders != takers]
    return Topology(
        graph=_frozen_graph(arcs, weights.shape[0], (pattern != pattern.T).nnz > 0),
        weights=weights,
        stochastic=stochastic_kind(weights),
        connected=False,
    )


@lru_cache(maxsize=1)
def _numbers_as_labels(n: int) -> tuple[str, ...]:
    return tuple(map(str, range(n)))


@lru_cache(maxsize=4)
def _graph_of(topology: Topology) -> nx.Graph:
    return _frozen_graph(topology.edges, topology.n, topology.directed)


def _frozen_graph(pairs: Pairs, n: int, directed: bool) -> nx.Graph:
    graph = nx.empty_graph(n, nx.DiGraph if directed else nx.Graph)
    graph.add_edges_from(pairs.tolist())
    return nx.freeze(graph)
