"""Progress of a sweep, with an estimate of the remaining time."""

from collections.abc import Sequence

from dfl_unlearn._core.progress import Phase


class SweepProgress:
    """Counts the cases of a sweep in a phase."""

    def __init__(
        self, work: Phase, total: int, done: Sequence[float], failed: int, *, jobs: int
    ) -> None:
        """Start counting ``total`` cases, of which ``jobs`` run in parallel.

        ``done`` holds the seconds of each case that is already complete; ``failed``
        counts those that failed earlier and are not retried.
        """
        self._work, self._total, self._jobs = work, total, jobs
        self._seconds, self._failed = list(done), failed
        work.total, work.unit, work.done = total, "cases", len(done) + failed
        work.detail = lambda: f"{self._failed} failed" if self._failed else ""
        work.estimate = self.remaining

    def count_case(self, seconds: float, *, failed: bool) -> None:
        """Count a case that ended after ``seconds``."""
        self._seconds.append(seconds)
        self._failed += failed
        self._work.elsewhere = ""
        self._work.advance()

    def show_running_case(self, text: str) -> None:
        """Show the progress of a case in a worker process."""
        self._work.elsewhere = text

    def remaining(self) -> float | None:
        """Return the estimated remaining seconds; None before any case has ended.

        Running cases count as not started, so the estimate is too long by less than one
        case.
        """
        if not self._seconds:
            return None
        left = self._total - self._work.done
        mean = sum(self._seconds) / len(self._seconds)
        return mean * left / max(1, min(self._jobs, left))
