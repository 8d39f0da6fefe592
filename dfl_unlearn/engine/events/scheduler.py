"""The discrete-event simulation: a trainer's event handlers, run in time order.

No parameter is read. Planning a round yields its messages and a program of arithmetic
operations. Its random numbers come from one key, in the order of its events; faults use
the same keys as with every other trainer.

Durations depend on the stored samples, not the retained ones, so training has the same
events with and without the forget set.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.events.edge_faults import RoundEdges
from dfl_unlearn.engine.events.event_queue import EventQueue, QueuedEvent
from dfl_unlearn.engine.events.round_operations import Blend, LocalTurn, RoundProgram
from dfl_unlearn.engine.events.settings_checks import check_event_topology
from dfl_unlearn.engine.failures.fault_models import Straggler
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.engine.failures.plan_realization import FaultRealization, RoundFaults
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.engine.trainers.asynchronous.interface import (
    WHOLE,
    Event,
    EventTrainer,
    ModelHandle,
)
from dfl_unlearn.errors import InvalidArgumentError

_MOST_EVENTS = 1_000_000  # per round, and as many again per 1,000 peers
_NEVER = 1e300  # time of the entries that hold a peer's local checkpoint


class SentMessage(NamedTuple):
    """One message of event-driven training.

    Attributes:
        round: Round of creation, from 1; the message holds the model of that moment.
        made_s: Time of creation, in simulated seconds.
        due_s: Time of arrival, whether or not the target is up; infinite if lost.
        source: The sender.
        target: The receiver.
        tag: Defined by the trainer; ``async-gossip`` uses 1 to request a reply.
        part: Index of the model part concerned; -1 for the entire model.
        nbytes: Size including the header.
    """

    round: int
    made_s: float
    due_s: float
    source: int
    target: int
    tag: int
    part: int
    nbytes: int


@dataclass(frozen=True, kw_only=True)
class RoundPlan:
    """The arithmetic operations, messages (in order) and fault counts of one round.

    ``faults["idle"]`` counts turns that a peer skipped because it was behind.
    """

    program: RoundProgram
    messages: list[SentMessage]
    faults: dict[str, int]

    def count_turns_per_peer(self, n: int) -> NDArray[np.int64]:
        """Return how many times each of n peers runs its local steps."""
        peers = [work.peer for stage in self.program.stages for work in stage.works]
        return np.bincount(np.array(peers, dtype=np.int64), minlength=n)


class EventPlanner:
    """Plans successive rounds; implements the ``Network`` that a trainer acts on."""

    def __init__(
        self, setup: EngineSetup, slots: Mapping[str, Tensor] | None = None, t: int = 0
    ) -> None:
        """Initialize the planner before round t (from 0) from that state's slots."""
        config, data = setup.config, setup.data
        assert isinstance(config.trainer, EventTrainer)
        self._setup, self._trainer, self.round = setup, config.trainer, t
        self._steps: list[int] = config.local.per_round(data.sizes).tolist()
        self._draws = setup.draws
        if setup.draws is None and config.faults:
            self._draws = FaultRealization(config.faults, setup.schedule, setup.rng)
        self._links = RoundEdges(setup.schedule.at(t), None)
        parts = self._trainer.model_parts
        self._columns = [slice(k, None, parts) for k in range(parts)] + [slice(None)]
        self._payloads = [  # bytes of each part
            len(range(*part.indices(setup.model.size))) * config.item_size
            for part in self._columns
        ]
        self.timing = EventTiming(setup, self._trainer.period_s)
        self.members: Sequence[int] = self._links.topology.members.tolist()
        self.agenda = EventQueue(
            slots or {},
            t,
            members=self.members,
            retained=int(data.retained.sum()),
            steps=self._steps,
            parts=parts,
        )
        self.up: Sequence[bool] = self._links.up
        self.models: Sequence[ModelHandle] = self.agenda.models
        self.notes = self.agenda.notes
        self.sizes: Sequence[int] = data.sizes.tolist()
        self.slowdown: Sequence[float] = self.timing.slowdown
        traits = setup.rng.normal((data.n,), "schedule", who="traits")
        self.traits: Sequence[float] = traits.tolist()

    def plan(self) -> RoundPlan:
        """Simulate the events of the next round and return its plan."""
        agenda, faults = self.agenda, self._begin_round()
        if faults is not None:
            self._apply_peer_faults(faults)
        self._trainer.begin(self, first=agenda.fresh)
        most = _MOST_EVENTS * (1 + len(self.members) // 1000)
        for _ in range(most):
            entry = agenda.pop_before(self.round + 1)
            if entry is None:
                break
            self._dispatch_event(entry)
        else:
            raise InvalidArgumentError(
                f"trainer.period_s: must be short enough for {most:,} events in a "
                f"round, got {self.timing.period_s:g}; use more and shorter rounds"
            )
        self.round += 1
        every = self._setup.config.faults.own_checkpoints
        if every is not None and self.round % every == 0:
            for peer, kept in self._checkpoints().items():
                if self.up[peer]:
                    self.copy(self.models[peer], kept)
        self._program.carried = agenda.renumber_queued_models()
        return RoundPlan(
            program=self._program, messages=self._sent, faults=dict(+self._counts)
        )

    def _begin_round(self) -> RoundFaults | None:
        setup, t = self._setup, self.round
        faults = None if self._draws is None else self._draws.at(t + setup.ahead)
        topology = setup.schedule.at(t if faults is None else faults.round)
        if faults is not None or topology is not self._links.topology:
            check_event_topology(self._trainer, topology)
            self._links = RoundEdges(topology, faults)
        self.up, self._now = self._links.up, float(t)
        self._uniforms = _uniform_stream(
            setup.rng.numpy("schedule", who="events", round=t)
        )
        self._program = RoundProgram(len(self.models) + self.agenda.carried)
        self._sent: list[SentMessage] = []
        self._counts: Counter[str] = Counter()
        return faults

    def _dispatch_event(self, entry: QueuedEvent) -> None:
        self._now, _, insists, event = entry
        if self.up[event.peer]:
            self._trainer.react(self, event)
        elif event.sender == event.peer:
            self.agenda.add(self._now + 1, event)
        else:
            self._counts["lost"] += 1
            if insists:
                self._return_to_sender(event)

    # --- the interface for trainers; see ``Network`` ---

    def uniform(self) -> float:
        """Return the round's next uniform random number."""
        return next(self._uniforms)

    def neighbours(self, peer: int) -> Sequence[int]:
        """Return the peers that a peer can send to."""
        return self._links.neighbours[peer]

    def partner(self, peer: int, *, weighted: bool = False) -> int | None:
        """Sample a neighbour."""
        near, u = self.neighbours(peer), self.uniform()
        if weighted:
            ends = zip(near, accumulate(self._links.shares[peer]), strict=True)
            return next((other for other, end in ends if u < end), None)
        return near[int(u * len(near))] if near else None

    def pace(self, peer: int) -> float:
        """Return the duration in periods of a peer's local steps plus one message."""
        return self.timing.work[peer] + self.timing.transit_time(
            peer, peer, self.timing.whole
        )

    def copy(self, model: ModelHandle, into: ModelHandle | None = None) -> ModelHandle:
        """Copy a model."""
        into = into or ModelHandle(self._program.new_row(), [])
        into.ages = model.ages.copy()
        self.blend(into, model, keep=0, take=1)
        return into

    def blend(
        self,
        model: ModelHandle,
        other: ModelHandle,
        *,
        keep: float,
        take: float,
        part: int = WHOLE,
    ) -> None:
        """Replace a model by a weighted sum of itself and another."""
        columns = self._columns[part]
        self._program.blend(Blend(model.row, other.row, keep, take, columns))

    def train(
        self,
        peer: int,
        model: ModelHandle,
        *,
        by_age: bool = False,
        may_skip: bool = False,
    ) -> None:
        """Run a peer's local steps on a model."""
        busy, turns = self.agenda.busy, self.agenda.turns
        if may_skip and busy[peer] > self._now + 1:
            self._counts["idle"] += 1
            return
        ages = tuple(model.ages) if by_age else ()
        self._program.work(LocalTurn(model.row, peer, turns[peer], ages))
        model.ages = [age + self._steps[peer] for age in model.ages]
        busy[peer] = max(busy[peer], self._now) + self.timing.work[peer]
        turns[peer] += 1

    def sleep(
        self, peer: int, periods: float, *, model: ModelHandle | None = None
    ) -> None:
        """Schedule a peer to wake up after a delay."""
        if not 0 <= periods < _NEVER:
            raise InvalidArgumentError(
                f"periods: must be finite and >= 0, got {periods}; a peer can only "
                "wake later"
            )
        self.agenda.add(
            self._now + periods,
            Event(peer, peer, model=self._copy_if_peer_model(model)),
        )

    def send(
        self,
        message: Event,
        *,
        whole: bool = False,
        later: float = 0.0,
        insist: bool = False,
    ) -> None:
        """Send a message."""
        target, source, tag, part, model = message
        self._require_edge(source, target)
        nbytes = HEADER_BYTES
        if model is not None:
            nbytes += self._payloads[WHOLE if whole else part]
        late, due = self._links.delay(source, target, self._counts), math.inf
        if late is not None:
            leaves = max(self._now, self.agenda.busy[source])
            due = (
                leaves + self.timing.transit_time(source, target, nbytes) + later + late
            )
            event = Event(target, source, tag, part, self._copy_if_peer_model(model))
            self.agenda.add(due, event, insists=insist)
        elif insist:
            self._return_to_sender(message)
        self._log_message(message, due, nbytes)

    def average(self, peer: int, other: int) -> None:
        """Replace two neighbours' models by their mean, or change neither."""
        came = [
            self._send_if_in_time(peer, other),
            self._send_if_in_time(other, peer),
        ]
        if all(came):
            one, two = self.models[peer], self.models[other]
            self.blend(one, two, keep=0.5, take=0.5)
            one.ages = list(map(max, one.ages, two.ages, strict=True))
            self.copy(one, two)
        else:
            self._counts["dropped"] += sum(came)

    def _send_if_in_time(self, source: int, target: int) -> bool:
        """Send a model that is useless if delayed; return whether it came in time."""
        self._require_edge(source, target)
        late = self._links.delay(source, target, self._counts)
        due = math.inf if late is None else self._now + late
        self._counts["dropped"] += bool(late)
        self._log_message(Event(target, source), due, self.timing.whole)
        return late == 0

    def _require_edge(self, source: int, target: int) -> None:
        """Reject a message without an edge; a scheduled edge outlasts its round."""
        topology = self._links.topology
        fixed = topology is self._setup.schedule
        if source == target or (fixed and not topology.graph.has_edge(source, target)):
            raise InvalidArgumentError(
                f"trainer: must send along edges, got a message from peer {source} to "
                f"peer {target}; choose among network.neighbours({source})"
            )

    def _copy_if_peer_model(self, model: ModelHandle | None) -> ModelHandle | None:
        own = model is not None and model.row < len(self.models)
        return self.copy(model) if model and own else model

    def _return_to_sender(self, message: Event) -> None:
        timeout = self._setup.config.faults.token_timeout
        self.sleep(message.sender, timeout, model=message.model)

    def _log_message(self, message: Event, due: float, size: int) -> None:
        target, source, tag, part, _ = message
        times = self._now * self.timing.period_s, due * self.timing.period_s
        self._sent.append(
            SentMessage(self.round + 1, *times, source, target, tag, part, size)
        )

    # --- peer failures ---

    def _apply_peer_faults(self, faults: RoundFaults) -> None:
        """Count the absent peers at the start of a round and restart crashed ones."""
        self._counts["down"] = int((~faults.up & ~faults.left).sum())
        self._counts["left"] = int(faults.left.sum())
        self._counts["crashed"] = int(faults.crashed.sum())
        own_copies = self._setup.config.faults.own_checkpoints is not None
        for peer in self.members if own_copies and self.agenda.fresh else ():
            kept = self.copy(self.models[peer])
            self.agenda.add(_NEVER, Event(peer, peer, model=kept))
        for peer in np.flatnonzero(faults.crashed).tolist():
            self._reset_crashed_peer(peer)
            if own_copies:
                self.copy(self._checkpoints()[peer], self.models[peer])
            else:
                self._restart_from_neighbours(peer, faults)

    def _checkpoints(self) -> dict[int, ModelHandle]:
        events = (entry.event for entry in self.agenda.entries if entry.time == _NEVER)
        return {event.peer: event.model for event in events if event.model}

    def _reset_crashed_peer(self, peer: int) -> None:
        """Discard a peer's optimizer state, note, current work and waiting models."""
        self._program.crashed.append(peer)
        self.notes[peer] = self.agenda.busy[peer] = 0.0
        entries = self.agenda.entries
        for k, entry in enumerate(entries):
            if entry.event[:2] == (peer, peer) and entry.time != _NEVER:
                entries[k] = entry._replace(event=Event(peer, peer))

    def _restart_from_neighbours(self, peer: int, faults: RoundFaults) -> None:
        """Set a peer's model to the weighted mean of the models that reach it."""
        weights, own = self._links.topology.weights, self.models[peer]
        own.ages, total = [0.0] * len(own.ages), 0.0
        for other in self.members:
            sends = peer in self.neighbours(other) and not faults.crashed[other]
            if sends and self._send_if_in_time(other, peer):
                weight = abs(float(weights[peer, other]))
                total += weight
                take = weight / total
                self.blend(own, self.models[other], keep=1 - take, take=take)
                own.ages = list(
                    map(max, own.ages, self.models[other].ages, strict=True)
                )


def plan_rounds(
    setup: EngineSetup, rounds: int, state: PeerState | None = None
) -> Iterator[RoundPlan]:
    """Yield the plans of the rounds that follow a state; None starts at round 0."""
    planner = (
        EventPlanner(setup, state.slots, state.round) if state else EventPlanner(setup)
    )
    for _ in range(rounds):
        yield planner.plan()


def _uniform_stream(generator: np.random.Generator) -> Iterator[float]:
    while True:
        yield from generator.random(128).tolist()


class EventTiming:
    """The speeds of ``SimulationConfig.clock``, applied to individual events.

    Attributes:
        period_s: Simulated seconds per round.
        whole: Bytes of a message that holds an entire model.
        slowdown: Factor on each peer's compute time; above 1 for stragglers.
        work: Duration of each peer's local steps, in periods.
    """

    def __init__(self, setup: EngineSetup, period_s: float | None) -> None:
        """Sample the peers' speeds; see ``EventTrainer`` for the period."""
        config, sizes = setup.config, setup.data.sizes
        clock, local = config.clock, config.local
        samples = local.per_round(sizes) * sizes / local.batches(sizes)
        self.whole = HEADER_BYTES + setup.model.size * config.item_size
        self.period_s = period_s or (
            float(np.mean(samples)) / clock.samples_per_s
            + clock.latency_s
            + self.whole / clock.bandwidth_bytes_per_s
        )
        # No peer waits for a straggler, so both policies only lengthen its work.
        slow = [m for m in config.faults.models if isinstance(m, Straggler)]
        plan = FaultPlan(models=tuple(replace(m, policy="wait") for m in slow))
        slowdown = FaultRealization(plan, setup.schedule, setup.rng).slowness
        pace = clock.pace(len(sizes), setup.rng)
        seconds = slowdown * samples / pace.samples_per_s
        self.slowdown: list[float] = slowdown.tolist()
        self.work: list[float] = (seconds / self.period_s).tolist()
        self._access: list[float] = (pace.access_s / self.period_s).tolist()
        self._line: list[float] = (pace.bytes_per_s * self.period_s).tolist()

    def transit_time(self, source: int, target: int, nbytes: int) -> float:
        """Return a message's transit time in periods, assuming no contention."""
        return self._access[source] + self._access[target] + nbytes / self._line[source]
