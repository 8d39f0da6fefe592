"""The reference backend: one process with a single shard of all peers."""

import time
from collections.abc import Mapping
from contextlib import nullcontext

import numpy as np
from torch import Tensor

from dfl_unlearn.engine.backend import InProcessBackend, RoundInfo
from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.device import deterministic_device, device_of
from dfl_unlearn.engine.failures.faults_per_shard import (
    ShardFaults,
    TrainingFaults,
    mixing_sparsity_matrix,
)
from dfl_unlearn.engine.failures.plan_realization import FaultRealization
from dfl_unlearn.engine.rounds.local_training import LocalData, LocalTraining
from dfl_unlearn.engine.rounds.round_recorder import Recorder, check_finite
from dfl_unlearn.engine.rounds.shard import Shard, ShardLinks, split_mixing_matrix
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.engine.trainers.interface import trainer_mixing_topologies


class Inline(InProcessBackend):
    """Trains all peers in this process, chunk by chunk."""

    def start(
        self, setup: EngineSetup, state: PeerState, recorder: Recorder | None = None
    ) -> None:
        """Start from a state, which is not modified, at round ``state.round``.

        ``recorder`` holds the rounds so far; None creates a new one.
        """
        config = setup.config
        self._networks = trainer_mixing_topologies(config.trainer, setup.schedule)
        self._round = state.round
        self._gathered: PeerState | None = None
        self._kept = False  # whether a caller may still hold the gathered state
        self._everyone = np.arange(setup.data.n)
        self._setup = setup
        self.recorder = recorder if recorder is not None else Recorder(setup, state)
        data = LocalData.of(setup.data, config, setup.schedule)
        self._device = device_of(config)
        self._faults = TrainingFaults.of(setup, state.slots, state.round)
        self._linked: tuple[object, ShardLinks] | None = None
        with deterministic_device(self._device):
            work = LocalTraining(data, setup.model, config, setup.rng)
            self._shard = Shard(work, config, setup.among)
            self._shard.load(
                self._links(state.round), state.params, state.slots, state.round
            )

    def advance(self, t: int) -> RoundInfo:
        """Run round t (from 0) at every peer."""
        began = time.perf_counter()
        on_cpu = self._device.type == "cpu"
        with nullcontext() if on_cpu else deterministic_device(self._device):
            if self._kept and on_cpu:  # a GPU's is already a copy
                self._shard.part()
            self._gathered, self._kept = None, False
            self._begin_round(t)
            loss, norms = self._shard.finish(t, {})
        self._round = t + 1
        self.recorder.after(t, loss, norms, self._checkpoint)
        return RoundInfo(
            round=self._round,
            loss=loss,
            gradient_norms=norms,
            seconds=time.perf_counter() - began,
            faults=self._fault_counts(t),
        )

    def _checkpoint(self) -> Tensor:
        """Return the models for the record, which stores a common one only once."""
        if (model := self._shard.common_model()) is None:
            return self.gather().params
        return model.expand(len(self._everyone), -1)

    def _begin_round(self, t: int) -> ShardFaults | None:
        """Run round t up to the mixing, with its graph; return its faults."""
        self._shard.switch_topology(self._links(t))
        faults = self._faults
        now = None if faults is None else faults.cut(t, [self._everyone])[0]
        self._shard.begin(t, now)
        return now

    def _fault_counts(self, t: int) -> Mapping[str, int]:
        return {} if self._faults is None else self._faults.counts(t)

    @property
    def fault_realization(self) -> FaultRealization | None:
        """The faults that the rounds draw, if there are any."""
        return None if self._faults is None else self._faults.draws

    def gather(self) -> PeerState:
        """Return the state of all peers; further training does not modify it."""
        self._kept = True
        return self.glance()

    def glance(self) -> PeerState:
        """Return the state of all peers, valid only until the next round."""
        if self._gathered is None:
            copy = self._device.type != "cpu"  # even slots that a GPU keeps on the host
            with deterministic_device(self._device):
                lent = self._shard.view_rows().items()
                slots = {name: rows.to("cpu", copy=copy) for name, rows in lent}
            params = slots.pop("params")
            self._gathered = check_finite(
                PeerState(params=params, slots=slots, round=self._round), self._setup
            )
        return self._gathered

    def _links(self, t: int) -> ShardLinks:
        weights = mixing_sparsity_matrix(self._networks, self._faults, t)
        if self._linked is None or self._linked[0] is not weights:
            self._linked = (weights, split_mixing_matrix(weights, [self._everyone])[0])
        return self._linked[1]
