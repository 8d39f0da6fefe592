"""Progress display of a sweep, with an estimate of the remaining time."""

import sys
from collections.abc import Sequence
from typing import Any

from dfl_unlearn.engine.callbacks import format_duration


class SweepProgress:
    """A progress bar on a terminal; otherwise one line per 10 % of the work."""

    def __init__(
        self, total: int, done: Sequence[float], failed: int, *, jobs: int, show: bool
    ) -> None:
        """Start counting ``total`` cases, of which ``jobs`` run in parallel.

        ``done`` holds the seconds of each case that is already complete; ``failed``
        counts those that failed earlier and are not retried.
        """
        self.done, self.failed = len(done), failed
        self._total, self._jobs, self._show = total, jobs, show
        self._before = self.done + failed
        self._seconds = list(done)
        self._bar: Any = None
        if show and sys.stderr.isatty():
            from rich.console import Console
            from rich.progress import BarColumn, Progress, TextColumn

            self._bar = Progress(
                TextColumn("sweep"),
                BarColumn(),
                TextColumn("{task.description}"),
                console=Console(stderr=True),
                transient=True,
            )
            self._task = self._bar.add_task(self.text(), total=total)
            self._bar.start()
            self.refresh()

    def count_case(self, seconds: float, *, failed: bool) -> None:
        """Count a case that ended after ``seconds``."""
        self._seconds.append(seconds)
        self.done += not failed
        self.failed += failed
        now = self.done + self.failed - self._before
        every = max(1, (self._total - self._before) // 10)
        if self._bar is not None:
            self.refresh()
        elif self._show and (now % every == 0 or self._cases_left() == 0):
            sys.stderr.write(f"sweep: {self.text()}\n")

    def refresh(self) -> None:
        """Refresh the progress bar."""
        if self._bar is not None:
            self._bar.update(
                self._task,
                completed=self.done + self.failed,
                description=self.text(),
            )

    def remaining(self) -> float | None:
        """Return the estimated remaining seconds; None before any case has ended.

        Running cases count as not started, so the estimate is too long by less than one
        case.
        """
        if not self._seconds:
            return None
        mean = sum(self._seconds) / len(self._seconds)
        side_by_side = max(1, min(self._jobs, self._cases_left()))
        return mean * self._cases_left() / side_by_side

    def text(self) -> str:
        """Return the counts of ended and failed cases and the remaining time."""
        said = f"{self.done + self.failed} of {self._total} cases"
        if self.failed:
            said += f", {self.failed} failed"
        left = self.remaining()
        if left is not None and self._cases_left():
            said += f", about {format_duration(left)} left"
        return said

    def close(self) -> None:
        """Remove the progress bar."""
        if self._bar is not None:
            self._bar.stop()

    def _cases_left(self) -> int:
        return self._total - self.done - self.failed
