"""The route of the token: its holders, their steps and its messages.

The route is sampled before any computation, from the run's keys only. It does not
depend on the data, so the number of visits is known when the noise is calibrated.
"""

import math
from collections import deque
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

from dfl_unlearn.engine.failures.plan_realization import FaultRealization
from dfl_unlearn.engine.messages.faulty_transport import FaultyTransport
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.random_walks import (
    Walk,
    draw_holders,
    draw_lap,
    neighbour_sets,
    restart_law,
    search_path,
    visit_weights,
    walk_matrix,
)
from dfl_unlearn.unlearning.protocols.rr_du.walk_under_faults import (
    FaultyLapSampler,
    FaultyWalk,
    FaultyWalkSampler,
)

MAX_VISIT_WEIGHT = 10.0
"""The largest factor on the steps of a peer that is rarely visited."""
_LEAST_CIRCUITS = 20  # of the network, in all laps together


@dataclass(frozen=True, kw_only=True, eq=False)
class Route:
    """The route of a token.

    Attributes:
        source: The peer u at which the token starts and restarts.
        holders: The holder at every hop, shape ``(T,)``; the first is the source.
        restarted: Whether each hop is a restart, shape ``(T,)``; True at the start.
        acts: Whether the holder does a local step, shape ``(T,)``.
        weights: Factor on the steps of every peer, shape ``(N,)``.
        law: Stationary distribution of the holders, shape ``(N,)``.
        faulty: Details for a network with faults, where a hop may resume from an
            earlier hop than its predecessor.
        laps: Whether it takes laps over all peers instead of a random walk. The return
            to the source at the end of a lap counts as a restart.
    """

    source: int
    holders: NDArray[np.int64]
    restarted: NDArray[np.bool_]
    acts: NDArray[np.bool_]
    weights: NDArray[np.float64]
    law: NDArray[np.float64]
    faulty: FaultyWalk | None = None
    laps: bool = False

    @property
    def last(self) -> int:
        """The hop whose model is broadcast."""
        return len(self.holders) - 1 if self.faulty is None else self.faulty.last

    def parent(self, hop: int) -> int:
        """Return the hop whose model ``hop`` continues from."""
        return hop - 1 if self.faulty is None else self.faulty.hops[hop].parent

    @property
    def visits(self) -> NDArray[np.int64]:
        """Hops at which the source acts, the start included, shape ``(K,)``."""
        return np.flatnonzero((self.holders == self.source) & self.acts)

    def missed(self, run: TrainedRun) -> NDArray[np.int64]:
        """Return the peers that never hold the token, and have not left by its end."""
        peers, draws = run.topology.members, run.faults()
        if self.faulty is not None and draws is not None:
            peers = peers[~draws.at(self.faulty.end).left[peers]]
        return np.setdiff1d(peers, self.holders)

    def send(
        self, transport: Transport, payload_bytes: int, work: NDArray[np.float64]
    ) -> NDArray[np.int64]:
        """Send the token along the route, edge by edge; return the messages per hop.

        ``work`` holds the per-sample gradients of every hop; both have shape ``(T,)``.
        The start and a token that stays take no message, a relayed hop several.
        """
        messages = np.zeros(len(self.holders), dtype=np.int64)
        if self.faulty is not None:
            assert isinstance(transport, FaultyTransport)
            sends = deque(self.faulty.sends)
            transport.log.waited_rounds += self.faulty.waited_since(transport.clock)
            for t, hop in enumerate(self.faulty.hops):
                while sends and sends[0].round < hop.round:
                    transport.log_planned_sends(
                        "token", payload_bytes, [sends.popleft()]
                    )
                if t:
                    transport.work(work[t : t + 1], np.array([hop.holder]))
            transport.log_planned_sends("token", payload_bytes, sends)
            transport.clock = max(transport.clock, self.faulty.end)
            return np.array([h.messages for h in self.faulty.hops], dtype=np.int64)
        way = cache(partial(search_path, neighbour_sets(transport.topology)))
        for t, (here, there) in enumerate(pairwise(self.holders.tolist()), start=1):
            if here != there:
                path = way(here, there)
                assert path is not None
                for i, j in pairwise(path):
                    transport.send(i, j, "token", payload_bytes)
                messages[t] = len(path) - 1
            transport.work(work[t : t + 1], np.array([there]))
        return messages


def sample_token_route(
    topology: Topology,
    source: int,
    *,
    restart: float,
    hops: int,
    rng: RngTree,
    request_id: str,
    draws: FaultRealization | None = None,
    clock: int = 0,
) -> Route:
    """Sample the token's route, independently of the data.

    On a complete graph the token moves to a uniform neighbour. Elsewhere it takes a
    Metropolis-Hastings walk, with importance weights. Only a restart leads to the
    source, unless that is some peer's only neighbour; it then relays without a step.
    ``clock``, a network round in which the source is up, applies only with ``draws``.
    """
    n = len(topology.members)
    complete = len(topology.edges) == n * (n - 1) // 2
    relays = any(topology.graph.degree[peer] == 1 for peer in topology.graph[source])
    chain, law = _transition_and_stationary_law(
        topology,
        "uniform" if complete else "mh",
        None if relays else source,
        source,
        restart,
    )
    generator, coins = (
        rng.numpy("walk", who=source, request=request_id) for _ in range(2)
    )
    faulty = None
    if draws is None:
        holders = draw_holders(chain, source, restart, hops, generator)
        restarted = np.ones(hops, dtype=np.bool_)
        restarted[1:] = coins.random((hops - 1, 2))[:, 0] < restart
    else:
        faulty = FaultyWalkSampler(
            draws,
            topology,
            chain,
            source,
            clock=clock,
            restart=restart,
            relays=relays,
            generator=generator,
        ).walk(hops)
        holders = np.array([h.holder for h in faulty.hops], dtype=np.int64)
        restarted = np.array([h.restarted for h in faulty.hops], dtype=np.bool_)
    acts = np.ones(len(holders), dtype=np.bool_)
    acting = law.copy()
    if relays:
        acts = restarted | (holders != source)
        acting[source] = restart  # how often the source acts
    weights = np.ones(topology.n)
    if not complete:
        weights = visit_weights(acting / acting.sum(), MAX_VISIT_WEIGHT) / acting.sum()
    return Route(
        source=source,
        holders=holders,
        restarted=restarted,
        acts=acts,
        weights=weights,
        law=law,
        faulty=faulty,
    )


def sample_laps(
    run: TrainedRun, source: int, *, hops: int, request_id: str, clock: int
) -> Route:
    """Sample laps in which every peer takes one step, independently of the data.

    ``clock`` is as in ``sample_token_route``.
    """
    topology, faulty = run.topology, None
    generator = run.rng.numpy("walk", who=source, request=request_id, draw=2)
    # Neighbours may hold similar data, and a long stay in one region undoes what was
    # learned in the others. Few laps are therefore split into interleaved circuits.
    circuits = math.ceil(_LEAST_CIRCUITS * len(topology.members) / hops)
    next_lap = partial(draw_lap, topology, source, generator, circuits)
    if (draws := run.faults()) is None:
        order = [source]
        while len(order) < hops:
            order += next_lap()
    else:
        faulty = FaultyLapSampler(draws, topology, source, clock=clock).walk(
            hops, next_lap
        )
        order = [hop.holder for hop in faulty.hops]
    holders, members = np.array(order[:hops], dtype=np.int64), topology.members
    return Route(
        source=source,
        holders=holders,
        restarted=holders == source,
        acts=np.ones(len(holders), dtype=np.bool_),
        weights=np.ones(topology.n),
        law=np.bincount(members, minlength=topology.n) / len(members),
        faulty=faulty,
        laps=True,
    )


@lru_cache(maxsize=16)
def _transition_and_stationary_law(
    topology: Topology,
    walk: Walk,
    avoid: int | None,
    source: int,
    restart: float,
) -> tuple[csr_array, NDArray[np.float64]]:
    """Return the transition matrix and stationary law; cached, do not modify."""
    chain = walk_matrix(topology, walk, avoid=avoid)
    return chain, restart_law(chain, source, restart)
