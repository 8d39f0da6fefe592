r"""Simulated time: how long a real network would take, as opposed to wall time.

Wall time measures this program. Simulated time is what the peers would experience: each
computes at its own speed and sends over its own connection. There is no global barrier;
a peer continues as soon as its own work is done and the messages it waits for have
arrived. Let :math:`c_i` be the time at which peer i finishes the rounds so far,
:math:`w_i` its compute time in the round and :math:`d_{ji}` the transit time of a
message from j to i. One round is

* ``atc``: :math:`c_i \leftarrow \max(c_i + w_i, \max_j (c_j + w_j + d_{ji}))`;
* ``cta``: :math:`c_i \leftarrow \max(c_i + w_i, \max_j (c_j + d_{ji}))`, since messages
  do not wait for the local work;
* ``gradient_tracking``: :math:`c_i \leftarrow \max(c_i, \max_j (c_j + d_{ji})) + w_i`.

The transit time is the access latency of both ends plus the message size divided by the
sender's bandwidth, which the messages of one step share equally. Receiving is free, and
no peer waits for a message that never arrives. Simulated time is thus a model with
stated constants, not a measurement; it changes no parameter and is not part of a
digest. Event-driven trainers are the exception: there the same speeds determine the
order of events.

A server is never the bottleneck: a message to or from it takes the peer's transmission
time plus twice its access latency. The server replies once the last message has
arrived.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._base import validate
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.engine.failures.draws import FaultDraws
from dfl_unlearn.engine.failures.realized import RoundFaults
from dfl_unlearn.engine.messages.log import SERVER, Transfer
from dfl_unlearn.engine.messages.transport import HEADER_BYTES, MessageLog
from dfl_unlearn.engine.trainers.contract import message_bytes, mixing_networks
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import Topology

if TYPE_CHECKING:
    from dfl_unlearn.engine.backend import EngineSetup
    from dfl_unlearn.engine.config import SimulationConfig

Floats = NDArray[np.float64]
Index = NDArray[np.int64]


@dataclass(frozen=True, kw_only=True)
class NetworkClock:
    """Compute speed, latency and bandwidth of the peers, for simulated time.

    The defaults describe a home network and are assumed, not measured: 10 Mbit/s
    upload, 30 ms from peer to peer, and 10,000 per-sample gradients per second. The
    last depends on the model, so set it for yours. Each peer's value is the median
    times ``exp(spread * z)``, where z is a standard normal drawn per peer; for a given
    seed it is the same in every round and for every protocol.

    Attributes:
        latency_s: Latency in seconds between two median peers, >= 0; each end
            contributes half.
        bandwidth_bytes_per_s: Upload bandwidth of a median peer, > 0.
        samples_per_s: Per-sample gradients per second of a median peer, > 0.
        speed_spread: Heterogeneity of compute speeds, in [0, 5]; 0 makes them equal.
        link_spread: Heterogeneity of latencies and bandwidths, in [0, 5].

    Example:
        >>> from dfl_unlearn import NetworkClock, SimulationConfig
        >>> clock = NetworkClock(latency_s=0.1, speed_spread=0.5)
        >>> config = SimulationConfig(clock=clock)
    """

    latency_s: float = 0.03
    bandwidth_bytes_per_s: float = 1.25e6
    samples_per_s: float = 1e4
    speed_spread: float = 0.0
    link_spread: float = 0.0

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.number(latency_s=self.latency_s, at_least=0, at_most=1e6)
        for name in ("bandwidth_bytes_per_s", "samples_per_s"):
            validate.number(**{name: getattr(self, name)}, at_least=1e-6, at_most=1e18)
        for name in ("speed_spread", "link_spread"):
            validate.number(**{name: getattr(self, name)}, at_least=0, at_most=5)

    def pace(self, n: int, rng: RngTree) -> "Pace":
        """Sample the speeds of all peers.

        Args:
            n: Number of peers.
            rng: Random streams of the run; a child is used, so no other stream changes.

        Returns:
            The speeds, which depend only on the seed and the peer.
        """
        drawn = np.zeros((n, 3))
        if self.speed_spread > 0 or self.link_spread > 0:
            tree = rng.child("clock")
            for i in range(n):
                drawn[i] = tree.numpy("delay", who=i).standard_normal(3)
        speed, access, line = np.exp(
            drawn * [self.speed_spread, self.link_spread, self.link_spread]
        ).T
        return Pace(
            samples_per_s=self.samples_per_s * speed,
            access_s=self.latency_s / 2 * access,
            bytes_per_s=self.bandwidth_bytes_per_s * line,
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class Pace:
    """Compute speed, latency and bandwidth of every peer.

    Attributes:
        samples_per_s: Per-sample gradients per second, shape ``(N,)``.
        access_s: The peer's contribution to each message's latency, shape ``(N,)``.
        bytes_per_s: Upload bandwidth, shape ``(N,)``.
    """

    samples_per_s: Floats
    access_s: Floats
    bytes_per_s: Floats

    def ways(self, links: "Step", nbytes: float) -> Floats:
        """Return the transit time of each message of one step, shape ``(M,)``.

        ``nbytes`` is the size of each message, including its header.
        """
        # A sender's bandwidth is shared by all its messages of the step.
        sent = links.fan_out * nbytes / self.bytes_per_s
        ends = self.access_s[links.sources] + self.access_s[links.targets]
        ways: Floats = sent[links.sources] + ends
        return ways

    def server_ways(self, peers: Index, nbytes: float) -> Floats:
        """Return the transit time between each given peer and a server."""
        return 2 * self.access_s[peers] + nbytes / self.bytes_per_s[peers]


@dataclass(frozen=True, eq=False)
class Step:
    """The messages of one communication step, all sent simultaneously.

    Attributes:
        sources: Sending peers, shape ``(M,)``.
        targets: Receiving peers, shape ``(M,)``.
        n: Total number of peers.
        sent: Messages sent per peer, shape ``(N,)``, if some do not arrive; None counts
            ``sources``.
    """

    sources: Index
    targets: Index
    n: int
    sent: Index | None = None

    @cached_property
    def fan_out(self) -> Index:
        """Number of messages sent by each peer, shape ``(N,)``."""
        if self.sent is not None:
            return self.sent
        return np.bincount(self.sources, minlength=self.n)


class PeerClocks:
    """The simulated time at every peer.

    Attributes:
        now: Seconds since the start, shape ``(N,)``.
    """

    def __init__(self, pace: Pace) -> None:
        """Start all clocks at 0."""
        self.pace = pace
        self.now: Floats = np.zeros(len(pace.access_s))
        self._server = 0.0

    @property
    def end(self) -> float:
        """Time in seconds at which the last peer finishes."""
        return float(self.now.max())

    def work(self, samples: Floats, peers: Index | slice = slice(None)) -> None:
        """Advance the clocks of distinct peers (default all) by their compute time."""
        self.now[peers] += samples / self.pace.samples_per_s[peers]

    def send(self, links: Step, ways: Floats, leave: Floats | None = None) -> None:
        """Deliver messages, advancing each receiver's clock to their arrival.

        ``ways`` holds the transit times, shape ``(M,)``, and ``leave`` each peer's
        sending time, shape ``(N,)``, by default its current time.
        """
        leave = self.now if leave is None else leave
        arrivals = leave[links.sources] + ways  # uses the clocks before the step
        np.maximum.at(self.now, links.targets, arrivals)

    def with_server(self, sources: Index, targets: Index, nbytes: float) -> None:
        """Deliver the messages of one step, all to the server or all from it."""
        if targets[0] == SERVER:
            came = self.now[sources] + self.pace.server_ways(sources, nbytes)
            self._server = float(came.max())
        else:
            came = self._server + self.pace.server_ways(targets, nbytes)
            np.maximum.at(self.now, targets, came)

    def round(self, form: str, seconds: Floats, links: Step, ways: Floats) -> None:
        """Advance the clocks by one gossip round; see the module's equations.

        ``seconds`` holds the compute times, ``(N,)``, and ``ways`` the transit times,
        ``(M,)``.
        """
        if form == "gradient_tracking":
            self.send(links, ways)
            self.now += seconds
            return
        before = self.now.copy()
        self.now += seconds
        self.send(links, ways, before if form == "cta" else None)


class TrainingClock:
    """The peers' simulated clocks during training; identical for every engine."""

    def __init__(self, setup: "EngineSetup") -> None:
        """Start before round 0."""
        config, data = setup.config, setup.data
        self._schedule = mixing_networks(config.trainer, setup.schedule)
        self._form = config.trainer.form
        self._ahead = setup.ahead
        self._faults = None
        if config.faults:
            self._faults = FaultDraws.of(config.faults, self._schedule, setup.rng)
        self._pace = config.clock.pace(data.n, setup.rng)
        self._seconds = samples_each(data, config) / self._pace.samples_per_s
        self._nbytes = HEADER_BYTES + message_bytes(config, setup.model.size)
        self._linked: tuple[Topology, Step, Floats] | None = None
        self._start()

    def _start(self) -> None:
        self._clocks, self._round = PeerClocks(self._pace), 0
        self._up = np.ones(len(self._seconds), dtype=np.bool_)

    @property
    def now(self) -> Floats:
        """Time in seconds at which each peer finished its last round, ``(N,)``."""
        return self._clocks.now

    def after(self, t: int) -> float:
        """Return the time at which the last peer finishes round t (from 0).

        Skipped rounds are simulated too; asking for an earlier round restarts from 0.
        """
        if t < self._round - 1:
            self._start()
        while self._round <= t:
            if self._faults is None:
                links, ways = self._links(self._round)
                self._clocks.round(self._form, self._seconds, links, ways)
            else:
                self._faulty(self._faults.at(self._round + self._ahead))
            self._round += 1
        return self._clocks.end

    def _faulty(self, now: RoundFaults) -> None:
        """Advance the clocks by one round with faults."""
        arcs = now.draws.arcs(now.round)
        sent = now.up[arcs.source] & now.up[arcs.target]
        back = now.up & ~self._up
        if back.any():
            # A returning peer catches up with its neighbours' time.
            near = sent & back[arcs.target] & ~back[arcs.source]
            there = self._clocks.now[arcs.source[near]]
            np.maximum.at(self._clocks.now, arcs.target[near], there)
        self._up = now.up
        # Late messages are mixed on arrival; no peer waits for late or lost ones.
        fresh = now.mixing.entries[0][arcs.place] != 0
        links = Step(
            arcs.source[fresh],
            arcs.target[fresh],
            len(now.up),
            np.bincount(arcs.source[sent], minlength=len(now.up)),
        )
        ways = self._pace.ways(links, self._nbytes)
        seconds = np.where(now.works, self._seconds * now.draws.slowness, 0.0)
        self._clocks.round(self._form, seconds, links, ways)

    def _links(self, t: int) -> tuple[Step, Floats]:
        topology = self._schedule.at(t)
        if self._linked is None or self._linked[0] is not topology:
            links = gossip_links(topology)
            ways = self._pace.ways(links, self._nbytes)
            if topology.server:  # every peer waits for all uploads and the reply
                peers, n = topology.members, topology.n
                links = Step(peers.repeat(len(peers)), np.tile(peers, len(peers)), n)
                way = self._pace.server_ways(np.arange(n), self._nbytes)
                ways = way[links.sources] + way[links.targets]
            self._linked = (topology, links, ways)
        return self._linked[1:]


def gossip_links(topology: Topology) -> Step:
    """Return the messages of one gossip round: one per nonzero off-diagonal weight."""
    weights = topology.weights.tocoo()
    sent = (weights.row != weights.col) & (weights.data != 0)
    return Step(
        weights.col[sent].astype(np.int64),
        weights.row[sent].astype(np.int64),
        topology.n,
    )


def samples_each(data: PeerData, config: "SimulationConfig") -> Floats:
    """Return each peer's number of per-sample gradients per round, shape ``(N,)``.

    The values are averages over an epoch, and 0 for a peer without retained samples.
    Batch positions of forgotten samples count as in ``Cost.sample_gradients``.
    """
    if config.private is not None:
        return config.private.rate * data.retained.astype(np.float64)
    per_step = data.sizes / config.local.batches(data.sizes)
    steps = config.local.per_round(data.sizes)
    each: Floats = steps * per_step * (data.retained > 0)
    return each


def split_over_peers(samples: float, data: PeerData) -> Floats:
    """Split work over the peers in proportion to their retained samples, ``(N,)``."""
    kept = data.retained.astype(np.float64)
    parts: Floats = samples * kept / max(float(kept.sum()), 1.0)
    return parts


def unplaced_work(log: MessageLog, n: int, samples: float, rounding: float) -> float:
    """Return the per-sample gradients that the log attributes to no peer."""
    rest = samples - float(log.computed(n).sum())
    return rest if rest > rounding + 1e-9 * samples else 0.0


def protocol_seconds(
    log: MessageLog,
    pace: Pace,
    *,
    samples: float,
    requester: int,
    rounding: float = 0.0,
) -> float:
    """Return the simulated duration of an unlearning attempt, in seconds.

    Messages are processed in log order. Each leaves once its sender has received and
    computed everything before it, so independent steps overlap. With faults this is a
    lower bound: rounds spent waiting for peers that are down, or for a token timeout,
    take no time here.

    ``samples`` is the attempt's number of per-sample gradients, with Hessian-vector
      products counted twice. Work that the log attributes to no peer is placed at the
      requester, before the first message.
    ``rounding`` is the amount by which ``samples`` may exceed the attributed work
      because counts are integers.
    """
    clocks = PeerClocks(pace)
    n = len(clocks.now)
    paced = {row for part in log.paced for row in part.transfers}
    if rest := unplaced_work(log, n, samples, rounding):
        clocks.work(np.array([rest]), np.array([requester]))
    # Cache transit times: a token reuses a few edges, and all-reduces repeat.
    timed: dict[object, tuple[object, list[tuple[Step, Floats]]]] = {}

    def timing(sources: Index, targets: Index, nbytes: int) -> tuple[Step, Floats]:
        ways = pace.ways(Step(sources, targets, n), nbytes)
        return Step(
            sources, targets, n
        ), ways  # a new Step omits the N cached fan_out values

    for event in log.timeline():
        if not isinstance(event, Transfer):
            clocks.work(event[1], event[0])
            continue
        if event.pattern.served:
            for edges in event.pattern.steps:
                clocks.with_server(*edges, event.nbytes)
            continue
        if event in paced:
            continue
        way = event.pattern, event.nbytes, event.passage
        link = way if event.passage is None and len(way[0].senders) == 1 else None
        if link not in timed or timed[link][0] != way:
            steps = [timing(*edges, event.nbytes) for edges in event.arrivals()]
            timed[link] = way, steps
        for links, ways in timed[link][1]:
            clocks.send(links, ways)
    return clocks.end + sum(part.seconds for part in log.paced)
