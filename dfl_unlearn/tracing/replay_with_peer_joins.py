"""Replay and derivative of a run that peers have joined.

Each stage is replayed with the peers that were present. States and tangents have a row
for every peer throughout: until it joins, a peer holds its initial parameters and is
influenced by nothing. The state after a round includes the joins that follow it.
"""

from collections.abc import Iterator, Mapping
from copy import copy
from dataclasses import replace

import numpy as np
import scipy.sparse as sp
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.engine.joins import Join
from dfl_unlearn.engine.record.effective_mixing_matrices import Mixing, RoundWeights
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.engine.trainers.interface import trainer_mixing_topologies
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.loop import initial_state, state_after_join
from dfl_unlearn.tracing.round_derivative import Change, DSgdRound, RoundDerivative
from dfl_unlearn.tracing.state_reconstruction import Replay, TracedSamples


def replay_of(run: TrainedRun) -> Replay:
    """Return the replay of a run, with or without joins."""
    return StagedReplay(run) if run.joins else Replay(run)


def replayable_rounds(run: TrainedRun) -> int | None:
    """Return the number of recorded rounds; None if they were not, or are dropped.

    A run with joins has no record, but its seed and settings determine all rounds.
    """
    if run.record is not None:
        return run.record.rounds
    wanted = "initial_state" in run.config.record.parts
    return run.config.rounds if run.only_trained and wanted else None


class StagedReplay(Replay):
    """Re-execution of all stages of a run, with its joins in between."""

    def __init__(self, run: TrainedRun) -> None:
        """Check that the run can be replayed; nothing is computed."""
        config, given = run.config, None
        if replayable_rounds(run):
            rates = [config.local.rate(t, config.rounds) for t in range(config.rounds)]
            initial = initial_state(run.model, run.data.n, config, run.rng)
            given = initial.params, np.array(rates)
        super().__init__(run, given)
        self.stages = [
            (stage, self._of_stage(run.during(stage))) for stage in run.stages()
        ]
        self._unborn = self.initial.params
        first = self.stages[0][0].data.n
        begun = PeerState(params=self._unborn[:first])
        self.initial = self._with_all_peers(self._after_joins(begun))

    def _of_stage(self, present: TrainedRun) -> Replay | None:
        if not present.data.retained.any():
            return None
        start = self.initial.params[: present.data.n]
        return Replay(present, given=(start, self.rates))

    def states(self, start: PeerState, rounds: int) -> Iterator[PeerState]:
        """Train from ``start`` and yield the state after every round."""
        end = start.round + rounds
        for stage, replay in self.stages:
            if (count := min(stage.last, end) - start.round) <= 0:
                continue
            begun = present_rows(start, stage.data.n)
            idle = (replace(begun, round=begun.round + k + 1) for k in range(count))
            for state in idle if replay is None else replay.states(begun, count):
                start = self._with_all_peers(self._after_joins(state))
                yield start

    def _after_joins(self, state: PeerState) -> PeerState:
        run = self.run
        for join in joins_after(run, state.round):
            state = state_after_join(state, join, run.model, run.config, run.rng)
        return state

    def _with_all_peers(self, state: PeerState) -> PeerState:
        return replace(state, params=torch.cat([state.params, self._unborn[state.n :]]))


class StagedDSgdRound(RoundDerivative):
    """Derivative of D-SGD through joins, which are linear maps of the models."""

    def __init__(self, replay: StagedReplay, chosen: TracedSamples | None) -> None:
        """Prepare the derivative of every stage."""
        self._run = replay.run
        self._stages = [
            (stage, None)
            if part is None
            else (stage, DSgdRound(part, chosen and _present(chosen, part.run)))
            for stage, part in replay.stages
        ]
        self._slots = ("momentum",) if replay.config.local.momentum else ()

    def start(self, state: PeerState) -> Change:
        """Return the tangent of the initial state, which is zero."""
        return self._restarted(torch.zeros(state.params.shape, dtype=torch.float64))

    def forward(
        self, t: int, before: PeerState, after: PeerState, change: Change
    ) -> Change:
        """Propagate a tangent through round t and the joins after it."""
        n, step = self._stage_of(t)
        if step is not None:
            states = present_rows(before, n), present_rows(after, n)
            change = _padded(step.forward(t, *states, _cut(change, n)), before.n)
        for join in joins_after(self._run, t + 1):
            change = self._restarted(change.params.clone())
            change.params[join.peer] = change.params[list(join.neighbors)].mean(dim=0)
        return change

    def backward(
        self,
        t: int,
        before: PeerState,
        after: PeerState,
        change: Change,
        credit: NDArray[np.float64],
    ) -> Change:
        """Backpropagate an adjoint through the joins after round t, and that round."""
        for join in reversed(joins_after(self._run, t + 1)):
            change = self._restarted(change.params.clone())
            share = change.params[join.peer] / len(join.neighbors)
            change.params[list(join.neighbors)] += share
            change.params[join.peer] = 0.0
        n, step = self._stage_of(t)
        if step is None:
            return change
        states = present_rows(before, n), present_rows(after, n)
        return _padded(step.backward(t, *states, _cut(change, n), credit[:n]), before.n)

    def _stage_of(self, t: int) -> tuple[int, DSgdRound | None]:
        return next((s.data.n, step) for s, step in self._stages if t < s.last)

    def _restarted(self, params: Tensor) -> Change:
        slots = {name: torch.zeros_like(params) for name in self._slots}
        return Change(params=params, slots=slots)


def staged_mixing(run: TrainedRun) -> Mixing:
    """Return each round's weights over all peers, followed by those of its joins."""
    n, stages = run.topology.n, run.stages()

    def weights(t: int) -> RoundWeights:
        stage = next((s for s in stages if t < s.last), stages[-1])
        networks = trainer_mixing_topologies(run.config.trainer, stage.topology)
        mixed = networks.at(t).weights.copy()
        mixed.resize((n, n))
        for join in joins_after(run, t + 1):
            rows = sp.eye_array(n, format="lil")
            rows[join.peer, join.peer] = 0.0
            rows[join.peer, list(join.neighbors)] = 1 / len(join.neighbors)
            mixed = sp.csr_array(rows @ mixed)
        return RoundWeights(by_age=(mixed,), works=np.arange(n) < stage.data.n)

    return weights


def joins_after(run: TrainedRun, done: int) -> list[Join]:
    """Return the joins that follow ``done`` rounds, in order."""
    return [join for join in run.joins if join.round == done]


def present_rows(state: PeerState, n: int) -> PeerState:
    """Return the state of the first n peers; slots cover only present peers already."""
    return replace(state, params=state.params[:n])


def _present(chosen: TracedSamples, run: TrainedRun) -> TracedSamples:
    """Restrict the traced samples to the peers of a stage."""
    part = copy(chosen)
    part.rows = chosen.rows[: len(run.data.store)]
    part.owners = tuple(peer for peer in chosen.owners if peer < run.data.n)
    return part


def _cut(change: Change, n: int) -> Change:
    slots = {name: rows[:n] for name, rows in change.slots.items()}
    return Change(params=change.params[:n], slots=slots)


def _padded(change: Change, n: int) -> Change:
    def pad(rows: Tensor) -> Tensor:
        return torch.nn.functional.pad(rows, (0, 0, 0, n - len(rows)))

    slots: Mapping[str, Tensor] = {k: pad(rows) for k, rows in change.slots.items()}
    return Change(params=pad(change.params), slots=slots)
