"""Training callbacks and progress reporting.

A callback defines any of ``on_round(info)``, ``on_evaluate(history)`` (all evaluations
so far) and ``on_end(run)``. An exception raised by a callback stops training between
two rounds and propagates to the caller. If the run has a folder, ``resume`` continues
from the latest checkpoint, with results bitwise identical to an uninterrupted run.
"""

import logging
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.engine.backend import RoundInfo

logger = logging.getLogger(__name__)

Callback = Any  # an object with some of the methods above

QUIET_SECONDS = 5.0
_RAREST_SECONDS = 60.0


def notify_callbacks(callbacks: Sequence[Callback], hook: str, *args: Any) -> None:
    """Call a hook on every callback that defines it."""
    for callback in callbacks:
        method = getattr(callback, hook, None)
        if method is not None:
            method(*args)


_SHOWN: ContextVar[bool] = ContextVar("progress", default=False)


@contextmanager
def showing_progress(shown: bool) -> Iterator[None]:
    """Set whether nested training, such as a protocol's retraining, shows progress."""
    token = _SHOWN.set(shown)
    try:
        yield
    finally:
        _SHOWN.reset(token)


def progress_is_shown() -> bool:
    """Return whether an enclosing ``showing_progress`` block enables progress."""
    return _SHOWN.get()


class DelayedStatusWriter:
    """Writes status lines to standard error once the work has taken a few seconds."""

    def __init__(self) -> None:
        """Start the clock."""
        self._begun = time.monotonic()

    def __call__(self, line: str) -> None:
        """Write a line unless less than ``QUIET_SECONDS`` have passed."""
        if time.monotonic() - self._begun >= QUIET_SECONDS:
            _write_status(line)


def _write_status(line: str) -> None:
    if sys.stderr is not None:
        sys.stderr.write(f"... {validate.strip_control_chars(line)}\n")
        sys.stderr.flush()


def format_duration(seconds: float) -> str:
    """Format a duration, e.g. ``40 s``, ``12 min`` or ``3 h 5 min``."""
    if seconds < 90:
        return f"{max(1, round(seconds))} s"
    minutes = round(seconds / 60)
    if minutes < 90:
        return f"{minutes} min"
    return f"{minutes // 60} h {minutes % 60} min"


class ProgressLog:
    """A progress bar on a terminal; otherwise text lines with the remaining time.

    Lines are at least five seconds apart and slow down to one per minute as the run
    proceeds. A line is also logged after each tenth of the run.
    """

    def __init__(self, rounds: int, *, label: str = "training") -> None:
        """Set up progress output for ``rounds`` rounds, titled ``label``."""
        self._rounds = rounds
        self._label = label
        self._every = max(1, rounds // 10)
        self._bar: Any = None
        self._begun = self._told = time.monotonic()
        self._done = 0  # in this process: a resumed run begins at a later round
        if sys.stderr is not None and sys.stderr.isatty():
            from rich.console import Console
            from rich.progress import (
                BarColumn,
                MofNCompleteColumn,
                Progress,
                TextColumn,
                TimeRemainingColumn,
            )

            self._bar = Progress(
                TextColumn(label),
                BarColumn(),
                MofNCompleteColumn(),
                TextColumn("rounds"),
                TimeRemainingColumn(),
                console=Console(stderr=True),
                transient=True,
            )
            self._task = self._bar.add_task(label, total=rounds)
            self._bar.start()

    def on_round(self, info: RoundInfo) -> None:
        """Update the bar, or write a line if one is due."""
        if self._bar is not None:
            self._bar.update(self._task, completed=info.round)
            return
        if info.round % self._every == 0 or info.round == self._rounds:
            logger.info("%s", self._format_line(info))
        self._done += 1
        now = time.monotonic()
        taken = now - self._begun
        pause = min(max(QUIET_SECONDS, taken / 4), _RAREST_SECONDS)
        if now - self._told >= pause and info.round < self._rounds:
            left = taken / self._done * (self._rounds - info.round)
            _write_status(
                f"{self._format_line(info)}, about {format_duration(left)} left"
            )
            self._told = now

    def _format_line(self, info: RoundInfo) -> str:
        known = info.loss[~np.isnan(info.loss)]
        loss = f"mean loss {known.mean():.4f}" if len(known) else "no samples drawn"
        line = f"{self._label}: round {info.round} of {self._rounds}"
        return (
            f"{line}, {loss}" if len(info.loss) else line
        )  # a Flower app may report no loss

    def close(self) -> None:
        """Remove the bar."""
        if self._bar is not None:
            self._bar.stop()
