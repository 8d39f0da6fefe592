"""The topology that remains after a peer leaves.

The departed peer keeps its index so that all other peers keep theirs, because samples,
random streams and ledger accounts are keyed by index. It has no edges, and its row of W
is that of the identity.
"""

from dataclasses import replace

import networkx as nx
import numpy as np
from scipy.sparse import csr_array, diags_array

from dfl_unlearn._core import peer_names, validate
from dfl_unlearn.errors import DisconnectedGraphError, TopologyError, UnknownPeerError
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.mixing import TOLERANCE, metropolis_hastings
from dfl_unlearn.topology.simple_graph import describe_components
from dfl_unlearn.topology.spectrum import is_symmetric


def without_peer(topology: Topology, peer: int) -> Topology:
    """Return an undirected topology without a peer and its edges; none are added.

    Metropolis-Hastings weights are recomputed from the remaining degrees. With other
    symmetric weights, each neighbour adds the departed peer's weight to its
    self-weight.

    The result is doubly stochastic and lists the peer in ``left``.

    Raises:
        UnknownPeerError: If there is no such peer, or it has left already.
        TopologyError: If the weights are not symmetric, or one peer would be alone.
        DisconnectedGraphError: If the remaining graph is disconnected; lists the
            components.

    Example:
        >>> ring = Topology.from_graph(nx.cycle_graph(6))
        >>> ring.diameter, without_peer(ring, 2).diameter
        (3, 4)
    """
    validate.integer(
        peer=peer, at_least=0, at_most=topology.n - 1, error=UnknownPeerError
    )
    who = peer_names.format_peer(topology.labels, peer)
    if peer in topology.left:
        raise UnknownPeerError(
            f"peer: must be in the network, got {who}, which has left; choose another"
        )
    remedy = "use departure='relay', which keeps it as a relay between its neighbours"
    if topology.directed or not is_symmetric(topology.weights):
        got = "a directed one" if topology.directed else "asymmetric weights"
        raise TopologyError(
            "departure: the topology must be undirected with symmetric weights for "
            f"{who} to leave, got {got}, whose gossip would not preserve the "
            f"average; {remedy}"
        )
    staying = [i for i in topology.members.tolist() if i != peer]
    if len(staying) < 2:
        raise TopologyError(
            f"departure: at least 2 peers must stay when {who} leaves, got "
            f"{len(staying)}; {remedy}"
        )
    parts = list(nx.connected_components(topology.graph.subgraph(staying)))
    if len(parts) > 1:
        raise DisconnectedGraphError(
            f"departure: the network must stay connected when {who} leaves, got "
            f"{describe_components(parts, topology.labels)}; {remedy}"
        )
    graph = topology.graph.copy()
    graph.remove_edges_from(topology.graph.edges(peer))
    return replace(
        topology,
        graph=nx.freeze(graph),
        weights=_mixing_matrix_without_peer(topology, graph, peer),
        left=tuple(sorted((*topology.left, int(peer)))),
    )


def _mixing_matrix_without_peer(
    topology: Topology, graph: nx.Graph, peer: int
) -> csr_array:
    """Return the mixing matrix of the graph in which the peer is isolated."""
    weights = topology.weights
    if abs(weights - metropolis_hastings(topology.graph)).max() <= TOLERANCE:
        return metropolis_hastings(graph)
    others = diags_array((np.arange(topology.n) != peer).astype(np.float64))
    freed = weights[:, [peer]].toarray().ravel()
    freed[peer] = 1.0
    return csr_array(others @ weights @ others + diags_array(freed))
