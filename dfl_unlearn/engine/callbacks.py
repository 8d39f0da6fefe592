"""Training callbacks and progress reporting.

A callback defines any of ``on_round(info)``, ``on_evaluate(history)`` (all evaluations
so far) and ``on_end(run)``. An exception raised by a callback stops training between
two rounds and propagates to the caller. If the run has a folder, ``resume`` continues
from the latest checkpoint, with results bitwise identical to an uninterrupted run.
"""

import logging
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.progress import Phase, progress_is_shown
from dfl_unlearn.engine.backend import RoundInfo

logger = logging.getLogger(__name__)

Callback = Any  # an object with some of the methods above


def notify_callbacks(callbacks: Sequence[Callback], hook: str, *args: Any) -> None:
    """Call a hook on every callback that defines it."""
    for callback in callbacks:
        method = getattr(callback, hook, None)
        if method is not None:
            method(*args)


class ProgressLog:
    """Shows the rounds of a training as a phase, and logs a line after each tenth."""

    def __init__(
        self, rounds: int, *, label: str = "training", done: int | None = None
    ) -> None:
        """Set up progress output for ``rounds`` rounds, titled ``label``.

        ``done`` is the number of rounds finished earlier. If it is None, the output
        starts with the first round that is reported.
        """
        self._rounds, self._label = rounds, label
        self._every = max(1, rounds // 10)
        self._phase = None if done is None else self._open(done)

    def on_round(self, info: RoundInfo) -> None:
        """Count a round."""
        work = self._phase = self._phase or self._open(info.round)
        work.detail = partial(describe_loss, info.loss)
        work.advance(info.round - work.done)
        last = info.round == self._rounds
        due = last or info.round % self._every == 0
        if due and progress_is_shown() and logger.isEnabledFor(logging.INFO):
            line = f"{self._label}: round {info.round} of {self._rounds}"
            logger.info("%s", ", ".join(filter(None, (line, describe_loss(info.loss)))))
        if last:
            self.close(finished=True)

    def close(self, *, finished: bool = False) -> None:
        """End the output."""
        if self._phase is not None:
            self._phase.close(finished=finished)
            self._phase = None

    def _open(self, done: int) -> Phase:
        work = Phase(self._label, self._rounds, unit="rounds", done=done)
        work.open()
        return work


def describe_loss(losses: NDArray[np.float64]) -> str:
    """Return the mean of the peers' losses as text; empty if none is reported."""
    if not len(losses):
        return ""
    known = losses[~np.isnan(losses)]
    return f"mean loss {known.mean():.4f}" if len(known) else "no samples drawn"
