"""The interface through which the training loop saves its progress and is stopped."""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from dfl_unlearn._core.graceful_shutdown import StoppedError, pending_signal
from dfl_unlearn.engine.config import ExecutionConfig
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import Evaluated
from dfl_unlearn.errors import ResourceError
from dfl_unlearn.simulation.training.resumable_state import TrainingSnapshot

TakeSnapshot = Callable[[], TrainingSnapshot]
"""Gathers the state of all peers, which is costly, so it is called only on demand."""


class Checkpointer:
    """Saves the progress of one training and decides when it must stop.

    This base class saves nothing, but honours signals and ``max_wall_s``.
    """

    _resume_hint = "it has no run folder, so nothing was kept"

    def __init__(self, execution: ExecutionConfig) -> None:
        """Start the clock of ``max_wall_s``."""
        self._execution, self._began = execution, time.monotonic()

    def add_resume_hints_to_errors(self) -> AbstractContextManager[None]:
        """Return a context that may add resume instructions to errors of training."""
        return nullcontext()

    def deferred_signals(self) -> AbstractContextManager[None]:
        """Return a context for the rounds, in which signals may be postponed."""
        return nullcontext()

    def on_evaluate(self, row: Evaluated) -> None:
        """Receive the metrics of an evaluated round."""

    def after_round(
        self, done: int, rounds: int, seconds: float, snapshot: TakeSnapshot
    ) -> None:
        """Save if due, then stop on a signal or timeout; not after the last round.

        ``done`` of ``rounds`` rounds are complete, and the last one took ``seconds``.
        """
        if done >= rounds:
            return
        signum, limit = pending_signal(), self._execution.max_wall_s
        late = limit is not None and time.monotonic() - self._began > limit
        self._save_if_due(done, seconds, snapshot, stopping=signum is not None or late)
        if signum is not None:
            raise StoppedError(
                signum,
                f"interrupted after round {done} of {rounds}; {self._resume_hint}",
            )
        if late:
            raise ResourceError(
                f"max_wall_s: must be enough for {rounds} rounds, got {limit:g}, which "
                f"ended after round {done}; {self._resume_hint}"
            )

    def _save_if_due(
        self, done: int, seconds: float, snapshot: TakeSnapshot, *, stopping: bool
    ) -> None:
        """Save nothing; subclasses must save before ``stopping``."""
