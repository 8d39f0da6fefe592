"""Log of failed cases: ``failures.jsonl`` in the sweep's folder."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from traceback import format_exception
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.checksummed_lines import ChecksummedLog
from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn.errors import ResourceError
from dfl_unlearn.reporting.results.missing_results import error_class, is_crash
from dfl_unlearn.reporting.results.sweep_cases import (
    CASE,
    CASES,
    FAILURES,
    UNREADABLE,
    deny_lock,
)


@dataclass(frozen=True, kw_only=True)
class Failure:
    """The failure of one case, after ``seconds``.

    ``error`` names the exception class, or the signal that killed the worker.
    ``exit_code`` is the one that the command line would have returned. ``traceback``
    says where a case crashed; it is empty for a refusal or a killed worker.
    """

    case: str
    point: Mapping[str, Any]
    seed: int
    error: str
    message: str
    exit_code: int
    seconds: float
    traceback: str = ""

    def __str__(self) -> str:
        """Return case and reason in one line."""
        first = self.message.split("\n")[0]
        return validate.strip_control_chars(f"{self.case}: {self.error}: {first}")


def append_failure_to_log(lines: ChecksummedLog, failure: Failure) -> None:
    """Durably append a failure to the log."""
    lines.append(asdict(failure), durable=True)


def failed_cases(folder: str | Path) -> dict[str, Failure]:
    """Return the cases of a sweep that failed and have not been completed since.

    Args:
        folder: The sweep's folder, e.g. ``runs/topology``.

    Returns:
        Case name -> its last failure.

    Example:
        >>> from dfl_unlearn import Sweep, failed_cases, run_sweep
        >>> sweep = Sweep(base={}, axes={"training.rounds": [1]})
        >>> table = run_sweep(sweep, "checked-sweep")
        >>> failed_cases("checked-sweep")
        {}
    """
    root = Path(folder)
    lines = ChecksummedLog(root / FAILURES, deny_lock, remedy=UNREADABLE)
    with reraise_as_corruption(lines.place):
        found = {record["case"]: Failure(**record) for record in lines.records()}
    return {
        name: failure
        for name, failure in found.items()
        if not (root / CASES / name / CASE).is_file()
    }


def describe_error(error: BaseException) -> tuple[str, str, int, str]:
    """Return an error's class, message, exit code and, for a crash, its traceback."""
    code = getattr(error, "exit_code", 1)
    where = "".join(format_exception(error)) if is_crash(error) else ""
    if isinstance(error, MemoryError) or "can't allocate memory" in str(error):
        return ResourceError.__name__, f"out of memory ({error})", 5, where
    return error_class(error), str(error), code, where
