"""Topology schedules: the edges and weights that each gossip round uses."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import ClassVar

import networkx as nx
import numpy as np
from scipy.sparse import csr_array, eye_array
from scipy.sparse.csgraph import connected_components

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import has_names
from dfl_unlearn._core.roster import Roster
from dfl_unlearn.errors import (
    DisconnectedGraphError,
    InvalidArgumentError,
    InvalidTypeError,
    TopologyError,
    UnknownPeerError,
)
from dfl_unlearn.registry import Registry
from dfl_unlearn.topology.graph import Topology, TopologySchedule
from dfl_unlearn.topology.mixing import Stochastic
from dfl_unlearn.topology.time_varying.base import ChangingNetwork

schedules: Registry[TopologySchedule] = Registry(
    "schedules",
    packages=("dfl_unlearn.topology.schedules", "dfl_unlearn.topology.time_varying"),
)


@schedules.register("constant")
@dataclass(frozen=True, kw_only=True)
class Constant:
    """Use the same topology in every round.

    Attributes:
        in_files: Whether a configuration file can name it.
        topology: The topology.
    """

    in_files: ClassVar[bool] = False
    topology: Topology

    def __post_init__(self) -> None:
        """Check the type of the topology."""
        validate.of_type(Topology, topology=self.topology)

    @property
    def n(self) -> int:
        """Number of peers."""
        return self.topology.n

    @property
    def stochastic(self) -> Stochastic:
        """Whether the weights are doubly, row or column stochastic."""
        return self.topology.stochastic

    def at(self, t: int) -> Topology:
        """Return the topology of gossip round ``t``, which is always the same."""
        return self.topology


@schedules.register("sequence")
@dataclass(frozen=True, kw_only=True)
class TopologySequence:
    """Cycle through a sequence of topologies.

    Attributes:
        in_files: Whether a configuration file can name it.
        topologies: Topologies with the same number of peers. Each may be disconnected,
            but their union must be connected.
    """

    in_files: ClassVar[bool] = False
    topologies: tuple[Topology, ...]

    def __post_init__(self) -> None:
        """Check that the topologies are compatible and their union is connected."""
        validate.of_type(tuple, topologies=self.topologies)
        for topology in self.topologies:
            validate.of_type(Topology, topology=topology)
        sizes = {topology.n for topology in self.topologies}
        if len(sizes) != 1:
            raise TopologyError(
                "topologies: must be at least one topology, all with the same number "
                f"of peers, got sizes {sorted(sizes)}; build them with the same n"
            )
        if {"row", "column"} <= {topology.stochastic for topology in self.topologies}:
            raise TopologyError(
                "topologies: must all have rows or all have columns that sum to 1, got "
                "some of each; use one mixing rule"
            )
        union = sum(topology.weights for topology in self.topologies)
        if connected_components(union, connection="strong")[0] != 1:
            raise DisconnectedGraphError(
                "topologies: must be connected together, got peers that never reach "
                "each other; add a topology with the missing edges"
            )

    @property
    def n(self) -> int:
        """Number of peers."""
        return self.topologies[0].n

    @property
    def stochastic(self) -> Stochastic:
        """Whether every round's weights are doubly, row or column stochastic."""
        kinds = {topology.stochastic for topology in self.topologies}
        return next(iter(kinds - {"doubly"}), "doubly")

    def at(self, t: int) -> Topology:
        """Return the topology of gossip round ``t``."""
        return self.topologies[t % len(self.topologies)]


@schedules.register("one-peer-exponential")
@dataclass(frozen=True, kw_only=True)
class OnePeerExponential(ChangingNetwork):
    """Average with one peer per round, at the offsets 1, 2, 4, 8, ... in turn.

    If n is a power of two, log2(n) rounds give every peer the exact average.
    ``base-graph`` achieves this for any n.

    References:
        Ying et al. (2021), Exponential graph is provably efficient for decentralized
        deep training, section 4.

    Example:
        >>> from dfl_unlearn import OnePeerExponential
        >>> OnePeerExponential(n=4).at(1).edges.tolist()
        [[0, 2], [1, 3], [2, 0], [3, 1]]
    """

    def network(self, t: int) -> Topology:
        """Return the topology of round ``t``, with one arc to and from each peer."""
        return self._sequence.at(t)

    @cached_property
    def _sequence(self) -> TopologySequence:
        self._check_peer_count_set()
        jumps = [1 << k for k in range((self.n - 1).bit_length())]
        return TopologySequence(topologies=tuple(map(self._offset_topology, jumps)))

    def _offset_topology(self, jump: int) -> Topology:
        graph = nx.DiGraph()
        graph.add_nodes_from(range(self.n))
        graph.add_edges_from(((i + jump) % self.n, i) for i in range(self.n))
        weights = (eye_array(self.n) + nx.to_scipy_sparse_array(graph).T) / 2
        return Topology(
            graph=graph,
            weights=csr_array(weights),
            name=f"exponential-{jump}",
            connected=False,
        )


def positions_of_nodes(names: tuple[str, ...], roster: Roster) -> Sequence[int]:
    """Return the position of each node of a round; unnamed nodes keep their order."""
    is_unnamed = not (has_names(names) and roster.has_names)
    is_in_order = is_unnamed and {*names} != {*roster.names}
    if len(names) == len(roster.names) and (is_in_order or names == roster.names):
        return range(len(names))
    try:
        return [roster.index(name) for name in names]
    except UnknownPeerError as error:
        raise UnknownPeerError(f"config.schedule: {error}") from None


def _arranged(graph: Topology, roster: Roster) -> Topology:
    """Return a round's topology with its peers in the order of a run."""
    positions = positions_of_nodes(graph.labels, roster)
    if list(positions) == list(range(graph.n)):
        return graph
    arranged = nx.empty_graph(graph.n, nx.DiGraph if graph.directed else nx.Graph)
    arranged.add_edges_from(np.asarray(positions)[graph.edges].tolist())
    order = np.argsort(positions)
    return replace(
        graph,
        graph=arranged,
        weights=graph.weights[order][:, order],
        labels=roster.names,
        left=tuple(sorted(int(positions[peer]) for peer in graph.left)),
    )


def resolve_schedule(
    schedule: TopologySchedule | None, topology: Topology, seed: int
) -> TopologySchedule:
    """Return a run's schedule, with unset peers, seed and edges filled in.

    Without a schedule, ``topology`` is used in every round. Named nodes are matched
    with the peers by name. A schedule that needs no change is returned as is.

    Raises:
        InvalidTypeError: If ``schedule`` is not a schedule.
        InvalidArgumentError: If its number of peers differs from the topology's.
    """
    if schedule is None:
        return topology
    if isinstance(schedule, type) or not hasattr(schedule, "at"):
        raise InvalidTypeError(
            f"config.schedule: must be a schedule, got {validate.safe_repr(schedule)}; "
            "e.g. RandomMatching(), or ListedNetworks.of(function, rounds)"
        )
    if isinstance(schedule, ChangingNetwork):
        schedule = schedule.fitted(topology, seed)
    if schedule.n != topology.n:
        raise InvalidArgumentError(
            f"config.schedule: must have {topology.n} peers, got {schedule.n}; make it "
            "for the peers of the topology"
        )
    roster = topology.roster
    if isinstance(schedule, TopologySequence):
        first = schedule.topologies[0].roster
        if not roster.has_names and {*first.names} != {*roster.names}:
            roster = first  # the rounds must still agree with each other
        rounds = tuple(_arranged(each, roster) for each in schedule.topologies)
        is_same = rounds == schedule.topologies
        return schedule if is_same else replace(schedule, topologies=rounds)
    if isinstance(schedule, Constant):
        graph = _arranged(schedule.topology, roster)
        return schedule if graph is schedule.topology else Constant(topology=graph)
    return schedule
