"""The ``Topology`` class: a frozen communication graph and its mixing matrix W.

Peers are exactly ``0 .. N-1``, and row i of every array belongs to peer i. A graph with
other node names is relabelled once, and the names are kept as labels. If all nodes are
integers, they are numbered by value, independently of insertion order. Other names keep
the graph's node order, which NetworkX's arrays and iterators also use.
"""

import hashlib
import html
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Protocol

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import coo_array, csr_array, issparse

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import as_label, format_peer, to_single_line
from dfl_unlearn._core.roster import Peer, Position, Roster
from dfl_unlearn.errors import ResourceError, TopologyError, UnknownPeerError
from dfl_unlearn.topology import mixing as _mixing
from dfl_unlearn.topology.adjacency import adjacency_matrix, hop_distances
from dfl_unlearn.topology.mixing import Stochastic, mixing_rules
from dfl_unlearn.topology.positions import (
    Positions,
    graph_positions,
    validate_positions,
)
from dfl_unlearn.topology.readers.adjacency_matrix import Matrix, edges_from_matrix
from dfl_unlearn.topology.simple_graph import (
    check_connected,
    check_graph_size,
    relabel_graph,
)
from dfl_unlearn.topology.spectrum import (
    DENSE_LIMIT,
    is_normal_matrix,
    is_symmetric,
    mixing_rounds_from_powers,
    mixing_rounds_from_rate,
    slem,
)


class TopologySchedule(Protocol):
    """The topology of every gossip round; a ``Topology`` is a constant schedule.

    Attributes:
        n: Number of peers, the same in every round.
        stochastic: Whether every round's weights are ``doubly``, ``row`` or ``column``
            stochastic.
    """

    @property
    def n(self) -> int: ...  # noqa: D102

    @property
    def stochastic(self) -> Stochastic: ...  # noqa: D102

    def at(self, t: int) -> Topology:
        """Return the topology of gossip round t."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Topology:
    """A connected communication graph of peers, with its mixing matrix.

    Validated on construction; see ``dfl_unlearn.topology.mixing.checked``.

    Attributes:
        graph: Nodes exactly ``0 .. N-1`` in this order, no self-loops, frozen. In a
            directed graph the arc u -> v means that u sends to v.
        weights: Mixing matrix W, CSR float64 with sorted indices, shape ``(N, N)``;
            ``weights[i, j]`` is the weight that peer i gives to peer j.
        name: Name shown in reports and figures.
        labels: One string per peer; defaults to the peer indices.
        stochastic: Whether W is ``doubly``, ``row`` or ``column`` stochastic.
        connected: Whether the graph must be connected; False only for single rounds of
            a schedule.
        left: Peers that have left, ascending; see ``topology.peer_departure``. They
            have no edges, and are ignored for connectivity, spectrum and diameter.
        server: Whether all messages go through a server, which holds no data and is not
            a peer. Every peer then gets the global mean, so the graph is complete.
        options: The arguments of the family or graph file and the ``mixing`` rule, if
            ``load_topology`` built it. A study names its graphs by them.

    Example:
        >>> import networkx as nx
        >>> from dfl_unlearn import Topology
        >>> topology = Topology.from_graph(nx.cycle_graph(6), name="six")
        >>> round(topology.spectral_gap, 6), topology.diameter
        (0.333333, 3)
    """

    graph: nx.Graph
    weights: csr_array
    name: str = ""
    labels: tuple[str, ...] = ()
    stochastic: Stochastic = "doubly"
    connected: bool = True
    left: tuple[int, ...] = ()
    server: bool = False
    options: Mapping[str, Any] = field(
        default_factory=dict, repr=False, metadata={"derived": True}
    )

    def __post_init__(self) -> None:
        """Check graph, weights and labels, and freeze copies of them."""
        validate.of_type(nx.Graph, graph=self.graph)
        validate.of_type(str, name=self.name)
        validate.one_of(("doubly", "row", "column"), stochastic=self.stochastic)
        n = self.graph.number_of_nodes()
        if n == 0:
            raise TopologyError(
                "graph: graph has no nodes; a network needs at least 2 peers"
            )
        if self.graph.is_multigraph() or list(self.graph) != list(range(n)):
            raise TopologyError(
                "graph: must be a simple graph with nodes 0 .. N-1 in this order, got "
                f"{validate.safe_repr(list(self.graph)[:5])} ...; use "
                "Topology.from_graph"
            )
        if (loops := nx.number_of_selfloops(self.graph)) > 0:
            raise TopologyError(
                f"graph: must have no self-loops, got {loops}; a peer's self-weight "
                "is on the diagonal of W"
            )
        check_graph_size(n, self.graph.number_of_edges())
        labels = tuple(self.labels) or tuple(map(str, range(n)))
        _check_labels(labels, n)
        graph = self.graph
        if not nx.is_frozen(graph):
            graph = nx.freeze(graph.copy())
        whole = self.connected and not self.left
        if whole:
            check_connected(graph, labels)
        weights = _mixing.checked(
            self.weights, graph, stochastic=self.stochastic, connected=whole
        )
        object.__setattr__(self, "graph", graph)
        object.__setattr__(self, "weights", weights)
        object.__setattr__(self, "labels", labels)
        if self.left:
            _check_departed_peers(self.left, graph)
            self.of_members()  # checks that the remaining peers are connected
        elif self.server:
            _check_server_weights(weights)

    @classmethod
    def from_graph(
        cls,
        graph: nx.Graph | Matrix,
        mixing: str | None = None,
        *,
        name: str = "",
        labels: tuple[str, ...] | None = None,
        order: str = "file",
        make_undirected: bool = False,
        merge_parallel: bool = False,
        largest_component: bool = False,
        **mixing_options: Any,
    ) -> Topology:
        """Build a topology from a NetworkX graph or a matrix, and a mixing rule.

        The rule ``user`` reads ``W[i, j]`` from the arc j -> i, as in
        ``nx.from_numpy_array(W.T, create_using=nx.DiGraph)``. Without any self-loop,
        each peer keeps what its edges leave of 1; a directed graph then needs equal
        incoming and outgoing sums at each peer. Rounding to float32 or to at least four
        decimals is repaired. ``user`` removes an edge of weight 0, which the other
        rules keep with a warning. Other features treat the given weights as follows:

        - When a peer joins or leaves, its neighbours adjust their self-weights. Weights
          equal to those of Metropolis-Hastings are recomputed.
        - Under faults, a ``weight_policy`` that does not fit W is rejected.
        - If only the rows sum to 1, push-sum is rejected.
        - Asynchronous and robust trainers that combine models by their own rules reject
          all but the default weights. ``RandomWalk`` and robust clipping use W.
        - A schedule would replace W, so let it return a ``Topology`` with your weights.

        Message loss on a directed schedule needs ``FaultPlan(weight_policy="self")``.
        Under push-sum, message loss, network splits and churn need ``"push_sum"``.

        Args:
            graph: At least two nodes, with any names. An array or a tensor of shape
                ``(N, N)`` is an adjacency matrix, or W itself for the rule ``user``.
            mixing: A registered mixing rule, see ``mixing_rules.names()``. ``user``
                takes the given weights, with self-loops as self-weights. The others
                ignore weights and drop self-loops. None is ``metropolis-hastings``, or
                ``out-degree`` for a directed graph, and rejects mixing weights.
            name: Name shown in reports and figures.
            labels: One string per peer, in peer order; defaults to the node names.
            order: ``file`` sorts integers by value and keeps other names in graph
                order. ``name`` sorts by type and value.
            make_undirected: Drop the directions of a directed graph.
            merge_parallel: Merge parallel edges and add their weights; otherwise they
                are rejected.
            largest_component: Drop all peers outside the largest component; otherwise
                the graph must be connected.
            **mixing_options: Arguments of the rule, e.g. ``matrix`` for ``user``.

        Returns:
            The topology, doubly stochastic unless the rule is ``out-degree`` or
            ``user``.
        """
        graph = _mixing.tensor_to_array(graph)
        if isinstance(graph, np.ndarray) or issparse(graph):
            graph = edges_from_matrix(graph, "graph")
        plain, names = relabel_graph(
            graph,
            mixing=mixing,
            order=order,
            make_undirected=make_undirected,
            merge_parallel=merge_parallel,
            largest_component=largest_component,
        )
        mixing = mixing or _mixing.default_mixing_rule(plain)
        return cls.of_peers(
            plain, mixing, name=name, labels=labels or names, **mixing_options
        )

    @classmethod
    def of_peers(
        cls,
        plain: nx.Graph,
        mixing: str,
        *,
        name: str,
        labels: tuple[str, ...],
        **mixing_options: Any,
    ) -> Topology:
        """Build a topology from a simple graph with nodes ``0 .. N-1``.

        Args:
            plain: The graph. It is frozen in place and must not be modified later.
            mixing: A registered mixing rule.
            name: Name shown in reports and figures.
            labels: One string per peer.
            **mixing_options: Arguments of the rule.

        Returns:
            The topology, doubly stochastic unless the rule is ``out-degree`` or
            ``user``.

        Raises:
            TopologyError: If the graph has fewer than two nodes or is otherwise
                invalid.
        """
        if plain.number_of_nodes() == 1:
            raise TopologyError(
                "graph: a network needs at least 2 peers, got 1; "
                "for one model use Topology.single()"
            )
        nx.freeze(plain)
        labels = tuple(map(to_single_line, labels))
        check_connected(plain, labels)
        weights = mixing_rules.build(mixing, graph=plain, **mixing_options)
        any_kind = mixing in (mixing_rules.built_in_name("out-degree"), "user")
        kind = _mixing.stochastic_kind(weights) if any_kind else "doubly"
        return cls(
            graph=plain, weights=weights, name=name, labels=labels, stochastic=kind
        )

    @classmethod
    def single(cls) -> Topology:
        """Return the one-peer topology, W = [1], for centralized training."""
        return cls(
            graph=nx.empty_graph(1), weights=csr_array(np.ones((1, 1))), name="single"
        )

    @property
    def n(self) -> int:
        """Number of peers N."""
        return int(self.weights.shape[0])

    @property
    def members(self) -> NDArray[np.int64]:
        """The peers that have not left, ascending."""
        return np.delete(np.arange(self.n, dtype=np.int64), list(self.left))

    @cached_property
    def roster(self) -> Roster:
        """The peers' names, which are the ``labels``."""
        return Roster(self.labels)

    def peer_index(self, peer: Peer) -> Position:
        """Return a peer's position; an integer is a name if the names are integers.

        Unless a peer has that name, ``hub`` and ``leaf`` are the first remaining peer
        of the largest and of the smallest degree. Arcs count in both directions.
        """
        is_role = isinstance(peer, str) and peer in ("hub", "leaf")
        if not is_role or peer in self.labels:
            return self.roster.index(peer)
        degrees = np.bincount(self.edges.ravel(), minlength=self.n)[self.members]
        position = degrees.argmax() if peer == "hub" else degrees.argmin()
        return self.roster.at(self.members[position])

    def member(self, peer: Peer, departed: tuple[int, ...] = ()) -> Position:
        """Return ``peer_index`` of a peer, which must not have left.

        Raises:
            UnknownPeerError: If it has left, or is among the ``departed`` of a fault.
        """
        number = self.peer_index(peer)
        if number in self.left or number in departed:
            raise UnknownPeerError(
                "peer: must be in the network, got "
                f"{format_peer(self.labels, number)}, which has left; choose another, "
                "or use the run from before it left"
            )
        return number

    def of_members(self) -> Topology:
        """Return the topology of the remaining peers, renumbered from 0."""
        if not self.left:
            return self
        graph, members = self.graph.copy(), self.members
        graph.remove_nodes_from(self.left)
        return Topology(
            graph=nx.convert_node_labels_to_integers(graph),
            weights=self.weights[members][:, members],
            name=self.name,
            labels=tuple(self.labels[i] for i in members),
            stochastic=self.stochastic,
            connected=self.connected,
            server=self.server,
        )

    @cached_property
    def directed(self) -> bool:
        """Whether an edge carries messages in one direction only."""
        return bool(self.graph.is_directed())

    def at(self, t: int) -> Topology:
        """Return the topology of gossip round ``t``, which is always this one."""
        return self

    @cached_property
    def edges(self) -> NDArray[np.int64]:
        """Edges (i, j) with i < j, shape ``(E, 2)``, sorted; directed: arcs i -> j."""
        links = coo_array(self._adjacency)
        pairs = np.column_stack([links.row, links.col]).astype(np.int64)
        return pairs if self.directed else pairs[pairs[:, 0] < pairs[:, 1]]

    @cached_property
    def positions(self) -> NDArray[np.float64] | None:
        """Peer positions in figures, shape ``(N, 2)``; None for automatic layout.

        They are read from attributes that every node has: ``pos``, ``x`` and ``y``, or
        ``longitude`` and ``latitude``.
        """
        return graph_positions(self.graph)

    def with_positions(self, positions: Positions) -> Topology:
        """Return the same topology with the given peer positions for figures.

        Args:
            positions: A mapping from node name or peer index to (x, y), as returned by
                NetworkX's layouts, or an array of shape ``(N, 2)``; in any unit.

        Returns:
            A topology with the same fingerprint.
        """
        graph = self.graph.copy()
        for peer, point in enumerate(validate_positions(positions, self.labels)):
            graph.nodes[peer]["pos"] = point
        return replace(self, graph=nx.freeze(graph))

    @cached_property
    def slem(self) -> float:
        """Second largest eigenvalue modulus of W: the convergence rate of gossip."""
        return slem(self.of_members().weights)

    @property
    def spectral_gap(self) -> float:
        """One minus the SLEM."""
        return 1.0 - self.slem

    def hops(self, source: int) -> NDArray[np.int64]:
        """Return the hop distance from one peer to every peer.

        Args:
            source: The position of a peer.

        Returns:
            Distances, shape ``(N,)``; 0 for the source itself, and -1 if either peer
            has left.

        Raises:
            UnknownPeerError: If there is no such peer.
        """
        validate.integer(
            source=source, at_least=0, at_most=self.n - 1, error=UnknownPeerError
        )
        distances: NDArray[np.int64] = self._hop_distances(np.array([source]))[0]
        return distances

    @cached_property
    def diameter(self) -> int:
        """Largest hop distance between two peers; O(N E), computed once."""
        chunk = max(1, 4_000_000 // self.n)
        return max(
            int(self._hop_distances(np.arange(start, min(start + chunk, self.n))).max())
            for start in range(0, self.n, chunk)
        )

    def mixing_rounds(self, tolerance: float = 1e-3) -> int:
        r"""Return the number of rounds that gossip needs to average to a tolerance.

        Args:
            tolerance: Largest allowed :math:`\|W^t - J\|_2`, above 0, where J
                averages all peers.

        Returns:
            The smallest such t. It is computed from the SLEM if W is normal (the norm
            is then exactly SLEM^t), and otherwise from powers of W.

        Raises:
            TopologyError: If W is not doubly stochastic, so its powers do not tend to
                J.
            ResourceError: If W is neither normal nor small enough for dense powers.
        """
        validate.number(tolerance=tolerance, above=0.0)
        if self.left:
            return self.of_members().mixing_rounds(tolerance)
        if self.stochastic != "doubly":
            raise TopologyError(
                "mixing_rounds: must have doubly stochastic weights, "
                f"got {self.stochastic}; such gossip does not reach the average"
            )
        if self.n == 1 or tolerance >= 1.0:
            return 0
        symmetric = is_symmetric(self.weights)
        if symmetric or is_normal_matrix(self.weights):
            return mixing_rounds_from_rate(self.slem, tolerance)
        if self.n > DENSE_LIMIT:
            raise ResourceError(
                "mixing_rounds: weights that are not normal need dense powers, for at "
                f"most {DENSE_LIMIT} peers, got {self.n}; use symmetric weights"
            )
        return mixing_rounds_from_powers(
            self.weights.toarray() - 1.0 / self.n, tolerance
        )

    def fingerprint(self) -> str:
        """Return the SHA-256 of the edges and the mixing matrix.

        Name, labels and attributes are ignored; W must match bitwise.
        """
        head = f"topology/1|{self.n}|{self.directed}|{self.stochastic}|"
        head += "server|" if self.server else ""
        digest = hashlib.sha256(head.encode())
        for part, kind in (
            (self.edges, "<i8"),
            (self.weights.indptr, "<i8"),
            (self.weights.indices, "<i8"),
            (self.weights.data, "<f8"),
        ):
            digest.update(np.ascontiguousarray(part, dtype=kind).tobytes())
        return digest.hexdigest()

    def __repr__(self) -> str:
        """Return the name and size, without any expensive computation."""
        return (
            f"Topology(name={self.name!r}, n={self.n}, edges={len(self.edges)}, "
            f"stochastic={self.stochastic!r})"
        )

    def _repr_html_(self) -> str:
        """Return a small table for notebooks, with spectra only for small graphs."""
        rows: dict[str, object] = {
            "peers": self.n,
            "arcs" if self.directed else "edges": len(self.edges),
        }
        if self.n <= DENSE_LIMIT:
            rows["diameter"] = self.diameter
            rows["spectral gap"] = f"{self.spectral_gap:.6g}"
            if self.stochastic == "doubly":
                rows["rounds to average to 0.1 %"] = self.mixing_rounds(1e-3)
        body = "".join(f"<tr><th>{k}</th><td>{v}</td></tr>" for k, v in rows.items())
        title = html.escape(
            validate.strip_control_chars(self.name) or "unnamed topology"
        )
        return f"<table><caption>{title}</caption>{body}</table>"

    def _hop_distances(self, sources: NDArray[np.int64]) -> NDArray[np.int64]:
        found = hop_distances(self._adjacency, indices=sources)
        distances: NDArray[np.int64] = np.nan_to_num(found, posinf=-1).astype(np.int64)
        return distances

    @cached_property
    def _adjacency(self) -> csr_array:
        return adjacency_matrix(self.graph)


def _check_server_weights(weights: csr_array) -> None:
    n = weights.shape[0]
    if weights.nnz != n * n or abs(weights.data - 1 / n).max() > _mixing.TOLERANCE:
        raise TopologyError(
            f"mixing: must give every peer the weight 1/{n} where a server averages, "
            f"got weights up to {weights.data.max():.3g}; leave it out, or use the "
            "topology 'complete'"
        )


def _check_departed_peers(left: tuple[int, ...], graph: nx.Graph) -> None:
    if left != tuple(i for i in nx.isolates(graph) if i in left):
        raise TopologyError(
            "left: must be a tuple of peers without edges, ascending, got "
            f"{validate.safe_repr(left)}; use topology.departure.without_peer"
        )


def _check_labels(labels: tuple[str, ...], n: int) -> None:
    if len(labels) != n:
        raise TopologyError(
            f"labels: must be one string per peer, {n} of them, got {len(labels)}"
        )
    if all(type(label) is str for label in labels):
        letters = "".join(labels)
        if validate.strip_control_chars(letters) == letters:
            return
    for peer, label in enumerate(labels):
        validate.of_type(str, **{f"labels[{peer}]": label})
        if as_label(label) != label:
            raise TopologyError(
                f"labels[{peer}]: must have no control characters, "
                f"got {validate.safe_repr(label)}"
            )
