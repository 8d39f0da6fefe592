"""Rounds on a GPU, whose host gives out several before it asks what they found.

To read a round's losses the host has to wait for the device, and the device then waits
while the host draws the next batches. So the figures of a stretch of rounds come back
in one copy. Where stretches end changes no bit of a result.
"""

import time
from collections import deque

from dfl_unlearn.engine.backend import EngineSetup, RoundInfo
from dfl_unlearn.engine.config import ExecutionConfig
from dfl_unlearn.engine.device import device_arithmetic
from dfl_unlearn.engine.rounds.history import is_evaluated
from dfl_unlearn.engine.rounds.inline import Inline
from dfl_unlearn.engine.rounds.recorder import Recorder
from dfl_unlearn.engine.rounds.shard import fetched
from dfl_unlearn.engine.state import PeerState

STRETCH_SECONDS = 1.0
"""After these the host adds no round to a stretch: progress and signals are due."""


class OnDevice(Inline):
    """Trains ahead, as far as the next round after which the state is read."""

    def __init__(self, execution: ExecutionConfig) -> None:
        """Take what says when checkpoints are due."""
        self._every = execution.checkpoint_every
        self._untold: deque[RoundInfo] = deque()

    @property
    def ahead(self) -> bool:
        """Whether the state is that of a later round than ``advance`` has told."""
        return bool(self._untold)

    def start(
        self, setup: EngineSetup, state: PeerState, recorder: Recorder | None = None
    ) -> None:
        """Take over a state; see ``Inline.start``."""
        super().start(setup, state, recorder)
        self._config, self._first = setup.config, state.round

    def advance(self, t: int) -> RoundInfo:
        """Return round t (from 0); its seconds are the mean of its stretch."""
        if not self._untold:
            self._stretch(t)
        info = self._untold.popleft()
        assert info.round == t + 1
        self.recorder.after(
            t, info.loss, info.gradient_norms, lambda: self.gather().params
        )
        return info

    def _stretch(self, first: int) -> None:
        began, told = time.perf_counter(), []
        self._gathered = None
        with device_arithmetic(self._device):
            for t in range(first, self._config.rounds):
                self._shard.relink(self._links(t))
                self._shard.begin(t)
                told.append(self._shard.complete(t, {}))
                self._round = t + 1
                if self._is_read() or time.perf_counter() - began > STRETCH_SECONDS:
                    break
            figures = fetched(told, len(self._everyone))
        seconds = (time.perf_counter() - began) / len(told)
        self._untold.extend(
            RoundInfo(round=done, loss=loss, gradient_norms=norms, seconds=seconds)
            for done, (loss, norms) in enumerate(figures, start=first + 1)
        )

    def _is_read(self) -> bool:
        """Tell whether the state of this round is evaluated, recorded or saved."""
        taken = self._round - self._first
        return (
            taken == 1  # checkpoints are counted from here
            or (self._every != "auto" and taken % self._every == 0)
            or is_evaluated(self._round, self._config)
            or self.recorder.keeps(self._round)
        )
