"""Schedules given as an explicit list of topologies, such as a contact trace.

A user-supplied function of the round is called once per round, and only its results are
stored. A run folder therefore holds data and never code, and even a random or stateful
function gives the same topologies to training, replay and retraining.
"""

import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from numbers import Integral
from typing import Self

import networkx as nx
import numpy as np
from scipy.sparse import coo_array, csr_array
from scipy.sparse.csgraph import connected_components

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import has_names
from dfl_unlearn._core.run_size_limits import (
    EDGES,
    MAX_ROUNDS,
    PEERS,
    ResourceLimit,
    check_limit,
)
from dfl_unlearn.errors import InvalidArgumentError, InvalidMixingMatrixError
from dfl_unlearn.topology.graph import Topology, TopologySchedule
from dfl_unlearn.topology.mixing import Stochastic
from dfl_unlearn.topology.schedules import (
    Constant,
    TopologySequence,
    positions_of_nodes,
    schedules,
)
from dfl_unlearn.topology.time_varying.base import ChangingNetwork, peers_of_numbers
from dfl_unlearn.topology.time_varying.round_topology import (
    Network,
    as_edge_array,
    topology_from_edges,
    topology_from_mixing_matrix,
)

_log = logging.getLogger(__name__)

_LINK = re.compile(
    r"(\d{1,9})([->])(\d{1,9})(?::(\d+(?:\.\d+)?(?:e-?\d+)?))?", re.ASCII
)
_REMEDY = "subclass ChangingNetwork, which computes each round on demand"
_LINKS = ResourceLimit("links in all its networks", EDGES.most // 5, _REMEDY)
_ROWS = ResourceLimit("peers in all its networks", EDGES.most, _REMEDY)


@schedules.register("listed")
@dataclass(frozen=True, kw_only=True, repr=False)
class ListedNetworks(ChangingNetwork):
    """Use an explicit sequence of topologies, each given as a list of edges.

    Attributes:
        networks: One string of space-separated edges per topology. ``0-1`` is an
            undirected edge, and ``0>1`` means that 0 sends to 1. An undirected topology
            gets Metropolis-Hastings weights and a directed one ``out-degree`` weights.
            Alternatively, give all weights, as in ``0>1:0.25``, including each peer's
            self-weight, as in ``0>0:0.75``.
        order: Index into ``networks`` for each round; training cannot run longer. None
            cycles through the topologies.
        nodes: The name that each number in ``networks`` stands for. Without them, a
            number is a position if ``n`` is stated; otherwise it is a name if the
            peers' names are integers.

    Example:
        >>> from dfl_unlearn import ListedNetworks
        >>> turns = ListedNetworks(n=4, networks=("0-1 2-3", "1-2 3-0"))
        >>> turns.at(2).edges.tolist()
        [[0, 1], [2, 3]]
    """

    networks: tuple[str, ...]
    order: tuple[int, ...] | None = None
    nodes: tuple[str, ...] | None = None

    def __post_init__(self) -> None:
        """Check the fields, and every topology once the number of peers is known."""
        super().__post_init__()
        for name in ("networks",) if self.order is None else ("networks", "order"):
            given = getattr(self, name)
            validate.of_type((tuple, list), **{name: given})
            if not given:
                raise InvalidArgumentError(f"{name}: must have an entry, got none")
            object.__setattr__(self, name, tuple(given))
        for text in self.networks:
            validate.of_type(str, why="e.g. '0-1 2-3'", networks=text)
        for k in self.order or ():
            validate.integer(order=k, at_least=0, at_most=len(self.networks) - 1)
        check_limit(_ROWS, self.n * len(self.networks), "networks")
        if self.n and {"row", "column"} <= self._stochasticity_and_components[0]:
            raise InvalidMixingMatrixError(
                "networks: must all have rows or all have columns that sum to 1, got "
                "some of each; use one mixing rule"
            )

    @classmethod
    def of(cls, function: Callable[[int], Network], rounds: int) -> ListedNetworks:
        """Record the topologies that a function of the round returns.

        A function that is given as a run's ``schedule`` is recorded for the run's
        rounds; call this method to record more. The list holds at most a million edges.

        The graph of a single round need not be connected. The graphs are stored, so the
        run can be resumed without your code.

        Args:
            function: Takes the round, from 0, and returns the same as
                ``ChangingNetwork.network``, but its nodes are matched with the peers
                by name. It is called once per round, in order.
            rounds: Maximum number of training rounds, including those of ``resume``.
                Protocol rounds beyond that restart from the first topology.

        Returns:
            The schedule.
        """
        validate.integer(rounds=rounds, at_least=1, at_most=MAX_ROUNDS)
        numbers: dict[str, int] = {}
        order, links = [], 0
        nodes: dict[str, int] = {}
        for t in range(rounds):
            known = len(nodes)
            text = _serialize_by_name(function(t), nodes, f"schedule({t})")
            if known < len(nodes) and not known and any(numbers):
                raise InvalidArgumentError(
                    f"schedule({t}): must have numbers as its nodes like the rounds "
                    "before it, got names; name the nodes in every round"
                )
            if text not in numbers:
                links += text.count(" ") + 1
                check_limit(_LINKS, links, "schedule")
            order.append(numbers.setdefault(text, len(numbers)))
        return cls(
            networks=tuple(numbers), order=tuple(order), nodes=tuple(nodes) or None
        )

    def fitted(self, topology: Topology, seed: int) -> Self:
        """Return the schedule with the positions that its nodes have in a run."""
        if self.nodes is None and (self.n or not topology.roster.has_names):
            return super().fitted(topology, seed)
        if self.nodes is None:
            links = (link for text in self.networks for link in _LINK.finditer(text))
            numbers = {int(link[end]) for link in links for end in (1, 3)}
            peers = peers_of_numbers(numbers, topology.roster)
        else:
            peers = dict(enumerate(positions_of_nodes(self.nodes, topology.roster)))
        networks = tuple(_renumbered(text, peers) for text in self.networks)
        return replace(self, n=self.n or topology.n, networks=networks, nodes=None)

    @property
    def stochastic(self) -> Stochastic:
        """Whether every round's weights are doubly, row or column stochastic."""
        return next(iter(self._stochasticity_and_components[0] - {"doubly"}), "doubly")

    def network(self, t: int) -> Topology:
        """Return the topology of round ``t``."""
        return self._parse_topology(self._topology_cache_key(t))

    def check_training(self, rounds: int) -> None:
        """Reject more rounds than are listed; warn if the union is disconnected."""
        if self.order is not None and rounds > len(self.order):
            raise InvalidArgumentError(
                f"rounds: must be at most the {len(self.order)} whose topologies are "
                f"listed, got {rounds}; start a run with "
                f"schedule=ListedNetworks.of(function, rounds={rounds})"
            )
        if (parts := self._stochasticity_and_components[1]) > 1:
            _log.warning(
                "schedule: the union of its topologies splits the %d peers into %d "
                "components, which will not reach consensus",
                self.n,
                parts,
            )

    def __repr__(self) -> str:
        """Return the size and a digest; the lists may be long."""
        lists = self.networks, self.order, *(self.nodes or ())
        digest = sha256(repr(lists).encode()).hexdigest()
        return (
            f"ListedNetworks(n={self.n}, {len(self.networks)} networks, {digest:.32})"
        )

    def _topology_cache_key(self, t: int) -> int:
        order = self.order or range(len(self.networks))
        return order[t % len(order)]

    @cached_property
    def _stochasticity_and_components(self) -> tuple[set[Stochastic], int]:
        """The kinds of stochasticity used, and the component count of the union."""
        self._check_peer_count_set()
        kinds, union = set(), csr_array((self.n, self.n))
        for network in map(self._parse_topology, range(len(self.networks))):
            kinds.add(network.stochastic)
            union += network.weights
        return kinds, connected_components(union, connection="strong")[0]

    def _parse_topology(self, k: int) -> Topology:
        where, n = f"networks.{k}", self.n
        arcs: dict[tuple[int, int], float] = {}
        text = self.networks[k]
        weighted = ":" in text
        for word in text.split():
            link = _LINK.fullmatch(word)
            if link is None or bool(link[4]) != weighted:
                raise InvalidArgumentError(
                    f"{where}: must be links such as 0-1 or 0>1, all or none with a "
                    f"weight as in 0>1:0.5, got {validate.safe_repr(word)}"
                )
            sender, taker = int(link[1]), int(link[3])
            arcs[sender, taker] = float(link[4] or 1)
            if link[2] == "-":
                arcs[taker, sender] = arcs[sender, taker]
        pairs = as_edge_array(arcs, n, where)
        if not weighted:
            return topology_from_edges(pairs, n, directed=">" in text)
        senders, takers = zip(*arcs, strict=True)
        weights = csr_array((list(arcs.values()), (takers, senders)), shape=(n, n))
        try:
            return topology_from_mixing_matrix(weights)
        except InvalidMixingMatrixError as error:
            raise InvalidMixingMatrixError(f"{where}: {error}") from error


def to_listed_schedule(schedule: TopologySchedule) -> TopologySchedule:
    """Convert a schedule of ``Topology`` objects to a bitwise identical listed one."""
    if type(schedule) is Constant:
        schedule = TopologySequence(topologies=(schedule.topology,))
    if type(schedule) is not TopologySequence or schedule.n < 2:
        return schedule
    texts = tuple(
        _serialize_topology(each, "topologies") for each in schedule.topologies
    )
    return ListedNetworks(n=schedule.n, networks=texts)


def _serialize_by_name(given: Network, nodes: dict[str, int], where: str) -> str:
    """Serialise a round; named nodes are counted in ``nodes``, which this extends."""
    if isinstance(given, Topology):
        text = _serialize_topology(given, where)
        if not (nodes or has_names(given.labels)):
            return text
        numbers = [nodes.setdefault(name, len(nodes)) for name in given.labels]
        return _renumbered(text, dict(enumerate(numbers)))
    if isinstance(given, Iterator):
        given = list(given)
    if isinstance(given, list | tuple) and _has_named_ends(given, nodes):
        given = nx.Graph(list(given))
    if isinstance(given, nx.Graph) and (
        nodes or not all(isinstance(node, Integral) for node in given)
    ):
        count = {x: nodes.setdefault(str(x), len(nodes)) for x in given}
        given = nx.relabel_nodes(given, count)
    return _serialize_topology(given, where)


def _has_named_ends(pairs: Sequence[object], nodes: Mapping[str, int]) -> bool:
    """Return whether these are pairs of names, or of any nodes after such a round."""
    ends = [pair for pair in pairs if isinstance(pair, list | tuple) and len(pair) == 2]
    has_texts = any(isinstance(end, str) for pair in ends for end in pair)
    return len(ends) == len(pairs) and (has_texts or bool(nodes))


def _renumbered(text: str, numbers: Mapping[int, int]) -> str:
    """Return the edges of a topology with other numbers for its nodes."""

    def renumbered(link: re.Match[str]) -> str:
        sender, taker = (numbers.get(int(x), int(x)) for x in (link[1], link[3]))
        return f"{sender}{link[2]}{taker}{f':{link[4]}' if link[4] else ''}"

    return _LINK.sub(renumbered, text)


def _serialize_topology(given: Network, where: str) -> str:
    """Serialise a topology as a string; equal topologies give equal strings."""
    if isinstance(given, Topology):
        w = coo_array(given.weights)
        entries = zip(w.col.tolist(), w.row.tolist(), w.data.tolist(), strict=True)
        return " ".join(f"{j}>{i}:{share!r}" for j, i, share in entries)
    pairs, sign = as_edge_array(given, PEERS.most, where), ">"
    if not isinstance(given, nx.DiGraph):
        pairs, sign = np.sort(pairs, axis=1), "-"
    return " ".join(f"{i}{sign}{j}" for i, j in np.unique(pairs, axis=0).tolist())
