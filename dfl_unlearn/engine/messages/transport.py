"""Messages of protocols: edges checked, counted and logged per observer.

A protocol reaches another peer only through a ``Transport``. Payloads are handed over
as they are; what the log keeps is who sent how much to whom and in which step, so
``MessageLog.view(observer)`` is what that peer saw after the request. Where there is a
server every message goes to it or comes from it, so that its view is the whole log.

A peer's state is stamped with the number of forget requests that it carries. Once a
protocol has handed out corrected models, whoever still has an older one is refused: a
straggler cannot send it again, and a peer that comes back must take the corrected model
first. The stamp is what a message says of itself, as honest as its sender.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Literal, get_args

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._base import validate
from dfl_unlearn._base.limits import MESSAGES, check_cap
from dfl_unlearn.engine.messages.log import (
    SERVER,
    Message,
    MessageLog,
    Passage,
    Pattern,
    Transfer,
)
from dfl_unlearn.errors import (
    InvalidArgumentError,
    SensitivityUnprovenError,
    StaleModelError,
    TopologyError,
)
from dfl_unlearn.topology.graph import Topology

__all__ = [
    "Dissemination",
    "Guard",
    "Message",
    "MessageLog",
    "Passage",
    "RequestState",
    "Transport",
    "multiples",
]

Dissemination = Literal["tree", "flood", "gossip_average", "push"]
RequestState = Literal["received", "computed", "charged", "released"]

# request id, protocol, sequence, influence weight, noise std, cap, epsilon, delta,
# checksum: what a message carries besides its vector
HEADER_BYTES = 96


@dataclass(frozen=True, kw_only=True)
class Guard:
    """Holds every message back until a noised release has been paid for.

    A claim about all messages after a request (scopes ``view`` and ``view_joint``)
    bears no message without noise, not even a number: until the release is in the
    ledger, sending raises, whatever the protocol thinks of it. What is sent later may
    depend on the release and on what others hold anyway.

    Attributes:
        request_id: The request.
        released: Tells whether a noised release of it is in the ledger.
        sums: Whether sums over all peers pass before, as secure aggregation is
            assumed to hide them, or as they follow from retained rows and a public
            start alone.
    """

    request_id: str
    released: Callable[[], bool]
    sums: bool = False


class Transport:
    """Carries a protocol's messages over the edges of a topology.

    Attributes:
        topology: The network.
        log: Every message so far.
        required: Forget requests that a sender's state must carry.
        carried: Forget requests that each peer's state carries, shape ``(N,)``.
    """

    def __init__(
        self, topology: Topology, requests: int = 0, *, guard: Guard | None = None
    ) -> None:
        """Open a transport with an empty log.

        Args:
            topology: The network.
            requests: Forget requests that every peer's state carries already.
            guard: Holds messages back; None lets all pass.
        """
        self.topology = topology
        self.log = MessageLog(guarded=guard is not None)
        self._guard = guard
        self.required = requests
        self._request = requests + 1
        self.carried = np.full(topology.n, requests, dtype=np.int64)
        self._neighbours = neighbours_in(topology)
        self._trees: dict[int, list[list[tuple[int, int]]]] = {}
        self._sums: dict[int, Pattern] = {}
        self._ways: dict[object, tuple[list[tuple[int, int]], Pattern]] = {}

    def mark(self, state: RequestState) -> None:
        """Note that the request has come so far; kept only where there is a clock.

        Args:
            state: What it has reached.
        """

    def send(self, source: int, target: int, kind: str, payload_bytes: int) -> None:
        """Carry one message to a neighbour; through a server it counts as two.

        Args:
            source: Sending peer.
            target: Receiving peer.
            kind: What it carries.
            payload_bytes: Size without the header.

        Raises:
            TopologyError: If the two are not neighbours.
            StaleModelError: If the sender's state is older than the last correction.
        """
        self._hold_back(kind)
        if target not in self._neighbours[source]:
            raise TopologyError(
                f"send: {source} -> {target} must be an edge of the network, got none; "
                "route the message over neighbours"
            )
        if self.topology.server:
            self._relay(kind, [source], [target], payload_bytes)
        else:
            self._step(kind, [(source, target)], payload_bytes)

    def work(
        self, samples: NDArray[np.float64], peers: NDArray[np.int64] | None = None
    ) -> None:
        """Note what peers compute before they send on, for the simulated clock.

        Args:
            samples: Per-sample gradients of each peer, a Hessian-vector product
                counted twice, shape ``(k,)``.
            peers: Who, each once; None is all peers in order.
        """
        self.log.work(np.arange(self.topology.n) if peers is None else peers, samples)

    def correct(self, peers: Iterable[int] | None = None) -> None:
        """Note that peers hold the corrected model; from now on no older one is sent.

        Args:
            peers: Who took it; None is everybody.
        """
        self.required = self._request
        self.carried[slice(None) if peers is None else list(peers)] = self.required

    def broadcast(
        self,
        source: int,
        kind: str,
        payload_bytes: int,
        how: Dissemination,
        generator: np.random.Generator | None = None,
    ) -> int:
        """Carry a vector from one peer to all others.

        Args:
            source: Where it starts.
            kind: What it carries.
            payload_bytes: Size without the header.
            how: ``tree`` sends along a breadth-first tree, N-1 messages; ``flood`` has
                every peer forward its first copy to all neighbours but the sender,
                2|E|-N+1 messages; ``push`` has every peer that holds it tell one random
                neighbour a round, until all do, about N times the rounds;
                ``gossip_average`` mixes N times the vector at the source and 0
                elsewhere, 2|E| messages a round, which leaves every peer a multiple of
                it (``multiples``). A server passes it on by itself: N messages for all
                but the last way.
            generator: Draws the neighbours of ``push``.

        Returns:
            Number of communication steps; for a tree or a flood the eccentricity of
            the source.

        Raises:
            InvalidArgumentError: If ``push`` has no generator.
            TopologyError: If gossip on this network does not reach the average.
        """
        validate.one_of(get_args(Dissemination), how=how)
        if self.topology.server and how != "gossip_average":
            self._relay(kind, [source], self._neighbours[source], payload_bytes)
            return 2
        if how == "push":
            return self._push(source, kind, payload_bytes, generator)
        if how == "gossip_average":
            rounds = self.topology.mixing_rounds()
            for _ in range(rounds):
                self.exchange(kind, payload_bytes)
            return rounds
        levels = self._levels(source)
        for level, edges in enumerate(levels):
            if how == "flood":
                senders = {source} if level == 0 else {c for _, c in levels[level - 1]}
                parent = {c: p for known in levels[:level] for p, c in known}
                edges = [
                    (i, j)
                    for i in sorted(senders)
                    for j in self._neighbours[i]
                    if j != parent.get(i)
                ]
            self._step(kind, edges, payload_bytes)
        if how == "flood":
            # The last peers to be reached forward too; their copies are ignored.
            parent = {c: p for known in levels for p, c in known}
            last = {c for _, c in levels[-1]} if levels else set()
            self._step(
                kind,
                [
                    (i, j)
                    for i in sorted(last)
                    for j in self._neighbours[i]
                    if j != parent[i]
                ],
                payload_bytes,
            )
        return len(levels)

    def notify(
        self, source: int, kind: str, payload_bytes: int, hops: int | None = None
    ) -> None:
        """Tell the peers within some hops: a flood that stops there.

        Args:
            source: Where it starts.
            kind: What it carries.
            payload_bytes: Size without the header.
            hops: How far it goes; None is everywhere.
        """
        levels = self._levels(source)
        if hops is None or hops >= len(levels):
            self.broadcast(source, kind, payload_bytes, "flood")
            return
        parent: dict[int, int] = {}
        senders = {source}
        for edges in levels[:hops]:
            ways = [
                (i, j)
                for i in sorted(senders)
                for j in self._neighbours[i]
                if j != parent.get(i)
            ]
            self._step(kind, ways, payload_bytes)
            parent |= {child: above for above, child in edges}
            senders = {child for _, child in edges}

    def all_reduce(self, kind: str, payload_bytes: int, root: int = 0) -> None:
        """Count a sum over all peers: up a breadth-first tree and down again.

        The engine computes such sums fused, in peer order, in float64; this carries
        the messages a network needs for it: 2(N-1), in 2 ecc(root) steps; with a server
        2N, in 2 steps.

        Args:
            kind: What is summed.
            payload_bytes: Size of one summand.
            root: Peer at the root of the tree.
        """
        if root not in self._sums:
            ends = [np.array(edges, dtype=np.int64) for edges in self._sum_steps(root)]
            check_cap(MESSAGES, max(map(len, ends), default=0), f"message {kind!r}")
            self._sums[root] = Pattern(tuple((e[:, 0], e[:, 1]) for e in ends))
        pattern = self._sums[root]
        if pattern.steps:
            self._hold_back(kind, sums=True)
            self._enter(kind, pattern, payload_bytes)

    def exchange(
        self, kind: str, payload_bytes: int, *, network: Topology | None = None
    ) -> None:
        """Count one gossip round: every peer sends its row to all neighbours.

        A server gets one row from every peer and returns their mean: 2N messages.
        ``network`` is that of the round, where training follows a schedule.
        """
        if self.topology.server:
            peers = self.topology.members.tolist()
            self._relay(kind, peers, peers, payload_bytes)
            return
        each = self._neighbours if network is None else neighbours_in(network)
        edges = [(i, j) for i, near in enumerate(each) for j in near]
        self._step(kind, edges, payload_bytes)

    def planned(
        self,
        kind: str,
        edges: list[tuple[int, int]],
        payload_bytes: int,
        late: list[int],
    ) -> None:
        """Count messages of event-driven training, whose fate it has drawn itself.

        Args:
            kind: What they carry.
            edges: Sender and receiver of each.
            payload_bytes: Size without the header.
            late: Rounds after which each arrives, -1 for never; kept under faults.
        """
        self._step(kind, edges, payload_bytes)

    def from_server(self, kind: str, payload_bytes: int) -> None:
        """Carry what the network's server has computed to every peer: N messages."""
        assert self.topology.server
        self._relay(kind, [], self.topology.members.tolist(), payload_bytes)

    def _relay(
        self, kind: str, sources: list[int], targets: list[int], payload_bytes: int
    ) -> None:
        for edges in _through_server(sources, targets):
            self._step(kind, edges, payload_bytes)

    def _push(
        self,
        source: int,
        kind: str,
        payload_bytes: int,
        generator: np.random.Generator | None,
    ) -> int:
        """Spread a rumour; every round draws one number per peer, in peer order."""
        if generator is None:
            raise InvalidArgumentError(
                "generator: must be given with how='push', got None; take it from the "
                "run's rng"
            )
        informed = np.zeros(self.topology.n, dtype=np.bool_)
        informed[[source, *self.topology.left]] = True
        rounds = 0
        while not informed.all():
            draws = generator.random(self.topology.n)
            edges = [
                (i, near[int(draws[i] * len(near))])
                for i in np.flatnonzero(informed).tolist()
                if (near := self._neighbours[i])
            ]
            self._step(kind, edges, payload_bytes)
            informed[[j for _, j in edges]] = True
            rounds += 1
        return rounds

    def _hold_back(self, kind: str, *, sums: bool = False) -> None:
        """Refuse a message that must wait."""
        guard = self._guard
        if guard is None or (sums and guard.sums) or guard.released():
            return
        raise SensitivityUnprovenError(
            f"send: must wait for the noised release of request {guard.request_id} "
            f"under a claim about all messages, got {kind!r} before it; nothing was "
            "sent: use what is known without a message, or a scope of final models"
        )

    def _step(
        self,
        kind: str,
        edges: list[tuple[int, int]],
        payload_bytes: int,
        *,
        sums: bool = False,
    ) -> None:
        """Log one communication step."""
        self._hold_back(kind, sums=sums)
        if edges:
            check_cap(MESSAGES, len(edges), f"message {kind!r}")
            self._enter(kind, self._pattern(edges), payload_bytes)

    def _enter(self, kind: str, pattern: Pattern, payload_bytes: int) -> None:
        self._refuse_stale(kind, pattern.senders)
        self.log.transfers.append(Transfer(kind, pattern, payload_bytes + HEADER_BYTES))

    def _pattern(self, edges: list[tuple[int, int]]) -> Pattern:
        """Return a step's pattern; a token's links and rounds of gossip come again."""
        link = edges[0] if len(edges) == 1 else None  # of others the last one is kept
        if link not in self._ways or self._ways[link][0] != edges:
            ends = np.array(edges, dtype=np.int64)
            self._ways[link] = list(edges), Pattern(((ends[:, 0], ends[:, 1]),))
        return self._ways[link][1]

    def _refuse_stale(self, kind: str, sources: NDArray[np.int64]) -> None:
        """Refuse a sender that still has a model from before the last correction."""
        sources = sources[sources != SERVER]
        stale = sources[self.carried[sources] < self.required]
        if stale.size:
            raise StaleModelError(
                f"message {kind!r} from peer {stale[0]}: must come from a state "
                f"that carries {self.required} forget requests, got one that "
                f"carries {self.carried[stale[0]]}; hand that peer the corrected "
                "model first"
            )

    def _sum_steps(self, root: int) -> list[list[tuple[int, int]]]:
        """Return the edges of a sum, step by step: up the tree and down again."""
        if self.topology.server:
            peers = self.topology.members.tolist()
            return _through_server(peers, peers)
        down = up = self._levels(root)
        if self.topology.directed:  # the way to the root is another tree
            senders: list[list[int]] = [[] for _ in self._neighbours]
            for i, near in enumerate(self._neighbours):
                for j in near:
                    senders[j].append(i)
            up = _tree(root, senders)
        return [[(c, p) for p, c in edges] for edges in reversed(up)] + down

    def _levels(self, root: int) -> list[list[tuple[int, int]]]:
        """Return the (parent, child) edges of the tree from ``root``, by depth."""
        if root not in self._trees:
            self._trees[root] = _tree(root, self._neighbours)
        return self._trees[root]


def neighbours_in(network: Topology) -> list[list[int]]:
    """Return whom each peer can send to, ascending."""
    return [sorted(network.graph.neighbors(i)) for i in range(network.n)]


def _tree(root: int, neighbours: list[list[int]]) -> list[list[tuple[int, int]]]:
    seen: set[int] = {root}
    levels = []
    frontier = deque([root])
    while frontier:
        edges = []
        for i in frontier:
            for j in neighbours[i]:
                if j not in seen:
                    seen.add(j)
                    edges.append((i, j))
        frontier = deque(child for _, child in edges)
        if edges:
            levels.append(edges)
    return levels


def _through_server(
    sources: list[int], targets: list[int]
) -> list[list[tuple[int, int]]]:
    """Return the edges of two steps: up to the server, and down from it."""
    return [[(i, SERVER) for i in sources], [(SERVER, j) for j in targets]]


def multiples(
    topology: Topology, source: int, how: Dissemination
) -> NDArray[np.float64]:
    r"""Return which multiple of a vector every peer holds after ``broadcast``.

    - how: How it is sent; only ``gossip_average`` gives others than 1: after J rounds
      :math:`N [W^J]_{iu}` with source u, off by at most
      :math:`N \|W^J - \mathbf{1}\mathbf{1}^T / N\|`; J is the least that brings this
      norm to 1e-3.
    - returns: Shape ``(N,)``; they depend on the network alone, so they are public.
    """
    held = np.ones(topology.n)
    if how == "gossip_average":
        held = np.zeros(topology.n)
        held[source] = len(topology.members)
        for _ in range(topology.mixing_rounds()):
            held = topology.weights @ held
        held[list(topology.left)] = 1.0  # their rows stand for the others' average
    return held
