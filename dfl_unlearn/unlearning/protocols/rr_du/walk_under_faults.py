"""The token's walk under peer churn and message loss.

The route is still sampled before any computation, from the run's keys only.
Availability, delivery and moves do not depend on the data, so the number of visits is
known when the noise is calibrated.

* A message is resent in every round until it arrives.
* If the next holder is unreachable for ``token_timeout`` rounds, another available
  neighbour is sampled; a departure is known immediately.
* If the holder has left, or is down for ``token_timeout`` rounds, the latest available
  predecessor resumes from the copy that it saved before sending. The lost steps are
  repeated: the budget of their noised visits stays spent, and a repeated visit is a new
  release with fresh noise.
* Each such recovery starts a new generation of the token. A returning peer reads the
  messages that its neighbours hold for it before it sends anything, so an older token
  is recognized by its request and generation, and dropped.
* A restart follows a shortest path that avoids departed peers.
* Once the requester has left, there are no more restarts.
* A lap samples no other neighbour. It bypasses an edge that has failed for three
  timeouts, and skips the peers to which no path remains. The next lap tries them again.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import accumulate, pairwise

import numpy as np
from scipy.sparse import csr_array

from dfl_unlearn.engine.failures.plan_realization import FaultRealization
from dfl_unlearn.engine.messages.delivery_times import PlannedSend, arrival_round
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.random_walks import neighbour_sets, search_path

Edge = tuple[int, int]

_LAP_TIMEOUTS = 3  # a lap waits longer, since giving up an edge may skip many peers


@dataclass(frozen=True, kw_only=True)
class Hop:
    """One hop of the token.

    Attributes:
        holder: The peer that holds the token.
        parent: The hop whose model it continues from; -1 at the start.
        restarted: Whether the token arrived by a restart.
        generation: The token's generation.
        round: Network round in which the holder does its step.
        messages: Number of transmissions, including copies.
    """

    holder: int
    parent: int
    restarted: bool
    generation: int
    round: int
    messages: int


@dataclass(frozen=True, kw_only=True)
class FaultyWalk:
    """The route of a token in a network with faults.

    Attributes:
        hops: All T hops in order; the first is at the source.
        sends: Every transmission of the token.
        last: The hop whose model is broadcast.
        end: Network round after the walk.
        dropped: Older tokens that reappeared and were dropped.
    """

    hops: tuple[Hop, ...]
    sends: tuple[PlannedSend, ...]
    last: int
    end: int
    dropped: int

    @property
    def kept(self) -> frozenset[int]:
        """Hops whose model is later resumed from or broadcast."""
        again = {h.parent for k, h in enumerate(self.hops) if h.parent != k - 1}
        return frozenset(again | {self.last})

    def waited_since(self, start: int) -> int:
        """Count the rounds in which the token neither moved nor chose to stay."""
        messages = accumulate(not send.copy for send in self.sends)
        numbered = zip(messages, self.sends, strict=True)
        moves = len({number for number, send in numbered if send.arrived >= 0})
        stays = sum(not hop.messages for hop in self.hops[1:])
        return max(0, self.end - start - moves - stays)

    @property
    def generations(self) -> int:
        """Number of token generations, including replaced ones."""
        return 1 + max(h.generation for h in self.hops)


class _TokenDelivery:
    """Pass a token on under faults, round by round; subclasses choose its holders."""

    def __init__(
        self, draws: FaultRealization, topology: Topology, source: int, *, clock: int
    ) -> None:
        """Start at the source."""
        self._draws, self._topology = draws, topology
        self._neighbours = neighbour_sets(topology)
        self._source = source
        self._timeout, self._patience = draws.plan.token_timeout, draws.plan.patience
        self._clock, self._generation = clock, 0
        self._sends: list[PlannedSend] = []
        self._hops = [self._hop(source, parent=-1, restarted=True, begun=0)]
        self._at = 0
        self._abandoned: list[tuple[int, int]] = []  # peer, from round

    def _finish(self) -> FaultyWalk:
        """Return the hops so far, once a holder can broadcast."""
        self._ensure_holder_available()
        return FaultyWalk(
            hops=tuple(self._hops),
            sends=tuple(self._sends),
            last=self._at,
            end=self._clock,
            dropped=self._count_stale_tokens(),
        )

    # --- holders ---------------------------------------------------------------------

    def _hop(self, holder: int, *, parent: int, restarted: bool, begun: int) -> Hop:
        """Return a hop that starts now; its step waits for a straggler."""
        t = self._clock
        while not self._draws.at(t).works[holder]:
            slow = self._draws.at(t).up[holder]
            if t - self._clock >= (self._patience if slow else self._timeout):
                break
            t += 1
        else:
            self._clock = t
        return Hop(
            holder=holder,
            parent=parent,
            restarted=restarted,
            generation=self._generation,
            round=self._clock,
            messages=len(self._sends) - begun,
        )

    def _ensure_holder_available(self) -> bool:
        """Wait for the holder or fall back to an earlier one; False if none is up."""
        begin = self._clock
        while not self._is_up(self._holder):
            waited = self._clock - begin
            if self._has_left(self._holder) or waited >= self._timeout:
                back = self._hops[self._at].parent
                while back >= 0 and not self._is_up(self._hops[back].holder):
                    back = self._hops[back].parent
                if back >= 0:
                    self._start_new_token_generation(self._holder)
                    self._at = back
                    return True
                if waited >= self._patience or self._all_copy_holders_left():
                    return False
            self._clock += 1
        return True

    def _all_copy_holders_left(self) -> bool:
        """Return whether every peer with a copy to resume from has left."""
        at = self._at
        while at >= 0:
            if not self._has_left(self._hops[at].holder):
                return False
            at = self._hops[at].parent
        return True

    def _wait_one_round(self) -> bool:
        """Let a round pass; False once nothing has moved for ``patience`` rounds."""
        self._clock += 1
        return self._clock - self._hops[-1].round <= self._patience

    def _start_new_token_generation(self, peer: int) -> None:
        """Start a new generation; the peer may return with the old token."""
        self._abandoned.append((peer, self._clock))
        self._generation += 1

    def _count_stale_tokens(self) -> int:
        """Count the older tokens whose holders came back during the walk."""
        return sum(
            any(self._draws.at(t).up[peer] for t in range(begin, self._clock))
            for peer, begin in self._abandoned
        )

    # --- moves -----------------------------------------------------------------------

    def _shortest_path(self, target: int, down: Iterable[int] = ()) -> list[int] | None:
        """Return a shortest path, if any, that avoids departed and ``down`` peers."""
        avoid = {*np.flatnonzero(self._draws.at(self._clock).left).tolist(), *down}
        if target in avoid:
            return None
        return search_path(self._neighbours, self._holder, target, avoid=avoid)

    def _relay(self, path: list[int], attempts: int = 1) -> Edge | None:
        """Send the token along a path; return the edge at which it stuck, if any."""
        for i, j in pairwise(path):
            if all(self._send_over_edge(i, j) is None for _ in range(attempts)):
                if i != path[0]:  # a relay has it and may come back with it
                    self._start_new_token_generation(i)
                return i, j
        return None

    def _send_over_edge(self, source: int, target: int) -> int | None:
        """Send over one edge until it arrives or the timeout ends."""
        first = True
        coming: int | None = None
        for _ in range(self._timeout):
            if self._has_left(target) or self._has_left(source):
                break
            if self._is_up(source):
                came = arrival_round(self._draws, self._clock, source, target)
                self._sends.append(
                    PlannedSend(
                        round=self._clock,
                        source=source,
                        target=target,
                        arrived=came,
                        copy=not first,
                    )
                )
                first = False
                if came >= 0:
                    coming = came if coming is None else min(coming, came)
            self._clock += 1
            if coming is not None and coming < self._clock:
                return coming
        if coming is not None:  # in flight but too late: it will be dropped
            self._start_new_token_generation(target)
        return None

    @property
    def _holder(self) -> int:
        return self._hops[self._at].holder

    def _is_up(self, peer: int) -> bool:
        return bool(self._draws.at(self._clock).up[peer])

    def _has_left(self, peer: int) -> bool:
        return bool(self._draws.at(self._clock).left[peer])


class FaultyWalkSampler(_TokenDelivery):
    """Sample a random walk with restarts under faults."""

    def __init__(
        self,
        draws: FaultRealization,
        topology: Topology,
        chain: csr_array,
        source: int,
        *,
        clock: int,
        restart: float,
        relays: bool,
        generator: np.random.Generator,
    ) -> None:
        """Start at the source."""
        super().__init__(draws, topology, source, clock=clock)
        self._chain, self._restart, self._generator = chain, restart, generator
        self._relays = relays

    def walk(self, hops: int) -> FaultyWalk:
        """Return the walk; it ends early if stuck for ``patience`` rounds."""
        while len(self._hops) < hops:
            if not self._ensure_holder_available():
                break
            coin, place, *spare = self._generator.random(4)
            restarts = bool(coin < self._restart) and not self._has_left(self._source)
            target = self._source if restarts else self._next_peer(float(place))
            begun = len(self._sends)
            if not self._send_token(target, restarts):
                if not self._ensure_holder_available():
                    continue
                detour = self._other_available_neighbour(target, float(spare[0]))
                restarts = False
                if detour is None or not self._send_token(detour, restarts):
                    if not self._wait_one_round():
                        break
                    continue
                target = detour
            self._hops.append(
                self._hop(target, parent=self._at, restarted=restarts, begun=begun)
            )
            self._at = len(self._hops) - 1
        return self._finish()

    def _next_peer(self, place: float) -> int:
        """Return the next peer according to the transition matrix."""
        begin, end = self._chain.indptr[self._holder : self._holder + 2]
        reached = np.cumsum(self._chain.data[begin:end])
        step = int(np.searchsorted(reached, place * reached[-1], side="right"))
        return int(self._chain.indices[begin + min(step, end - begin - 1)])

    def _other_available_neighbour(self, failed: int, place: float) -> int | None:
        """Return another available neighbour, sampled uniformly, or None."""
        near = [
            j
            for j in sorted(self._topology.graph.neighbors(self._holder))
            if j != failed and self._is_up(j) and (self._relays or j != self._source)
        ]
        return near[int(place * len(near))] if near else None

    def _send_token(self, target: int, restarts: bool) -> bool:
        """Send the token; True once it has arrived."""
        here = self._holder
        if target == here:
            self._clock += 1
            return True
        path = self._shortest_path(target) if restarts else [here, target]
        return path is not None and self._relay(path) is None


class FaultyLapSampler(_TokenDelivery):
    """Follow laps under faults."""

    def walk(self, hops: int, next_lap: Callable[[], list[int]]) -> FaultyWalk:
        """Return the route; it ends early if stuck for ``patience`` rounds."""
        while True:
            down: set[int] = set()
            self._neighbours = neighbour_sets(self._topology)
            for target in next_lap():
                if len(self._hops) == hops or not self._visit(target, down):
                    return self._finish()
            if not self._wait_one_round():
                return self._finish()

    def _visit(self, target: int, down: set[int]) -> bool:
        """Hop to a peer, or skip it if no path works; False if the token is lost.

        An edge that fails is removed for this lap, and its absent ends join ``down``.
        """
        begun = len(self._sends)
        while self._ensure_holder_available():
            down -= {peer for peer in down if self._is_up(peer)}
            path = self._shortest_path(target, down)
            if path is None or target == self._holder:
                return True
            stuck = self._relay(path, _LAP_TIMEOUTS)
            if stuck is None:
                ends = target == self._source
                self._hops.append(
                    self._hop(target, parent=self._at, restarted=ends, begun=begun)
                )
                self._at = len(self._hops) - 1
                return True
            for peer in stuck:
                self._neighbours[peer].difference_update(stuck)
            down.update(peer for peer in stuck if not self._is_up(peer))
        return False
