"""Command-line output: messages, JSON documents, logs and errors."""

import io
import json
import logging
import math
import os
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.progress import progress_paused
from dfl_unlearn._core.terminal_text import terminal_width, text_width, wrap_indented
from dfl_unlearn._core.validate import strip_control_chars

if TYPE_CHECKING:
    from dfl_unlearn.evaluation.tables.metric_table import ResultsTable
    from dfl_unlearn.unlearning.contracts import Outcome


@dataclass
class CommonOptions:
    """Options shared by all commands."""

    runs: Path | None = None
    as_json: bool = False
    quiet: bool = False
    debug: bool = False


common = CommonOptions()


class SanitizingFormatter(logging.Formatter):
    """Log formatter that removes control characters, e.g. from peer names."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the formatted, sanitized record."""
        return printable_lines(super().format(record))


class _StderrHandler(logging.StreamHandler[TextIO]):
    """Log handler whose lines do not run into a progress bar."""

    def emit(self, record: logging.LogRecord) -> None:
        with progress_paused():
            super().emit(record)


def printable_lines(text: str) -> str:
    """Return text without control characters except line ends."""
    return "\n".join(strip_control_chars(line) for line in text.split("\n"))


def escape_unencodable_output() -> None:
    """Print escapes for characters that standard output lacks, such as ε in cp1252."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")  # standard error's default


@contextmanager
def logs_to_stderr() -> Iterator[None]:
    """Send logs and warnings to stderr, one line each."""
    level = os.environ.get("DFL_UNLEARN_LOG", "WARNING").upper()
    logger = logging.getLogger("dfl_unlearn")
    handler = _StderrHandler()
    handler.setFormatter(SanitizingFormatter("%(levelname)s %(name)s: %(message)s"))
    logger.addHandler(handler)
    level_before = logger.level
    logger.setLevel(level if level in logging.getLevelNamesMapping() else "WARNING")
    before = warnings.showwarning

    def show(message: Any, category: type[Warning], *where: Any, **more: Any) -> None:
        print_error(f"warning: {strip_control_chars(str(message))}")

    warnings.showwarning = show
    try:
        yield
    finally:
        warnings.showwarning = before
        logger.removeHandler(handler)
        logger.setLevel(level_before)


def print_outcome(outcome: "Outcome", table: "ResultsTable") -> None:
    """Print an outcome's comparison table, notes and certificate."""
    from dfl_unlearn._core.key_value_format import format_settings_line
    from dfl_unlearn.reporting.results.table_notes import TABLE_NOTES
    from dfl_unlearn.reporting.terminal import comparison_lines

    if common.as_json:
        return
    warn_if_quiet_and_nothing_forgotten(outcome, table)
    print_forgotten(outcome)
    if outcome.request.is_nothing:
        print_paragraph(["No peer trained on these records: the models are unchanged."])
    else:
        print_paragraph(comparison_lines([outcome], [table]))
    if outcome.chosen:
        print_prose(f"  chosen: {format_settings_line(outcome.chosen)}")
    for note in outcome.notes:
        if Note.of(note).kind not in TABLE_NOTES:  # the table has shown it
            print_prose(f"  {note}")
    print_info("")
    if outcome.certificate is None:
        print_even_if_quiet(
            f"{outcome.label} has no certificate and gives no guarantee"
        )
    else:
        print_even_if_quiet(wrap_indented(outcome.certificate.to_text(), text_width()))
    if outcome.refutation:
        print_even_if_quiet(f"{outcome.guarantee}. {outcome.refutation}")
    if privacy := outcome.privacy:
        print_even_if_quiet(f"privacy of each retained sample: {privacy}")


def print_forgotten(outcome: "Outcome") -> None:
    """Print what an outcome has forgotten, even with ``--quiet``."""
    from dfl_unlearn.unlearning.summary.outcome_summary import forgotten_lines

    for key, text in forgotten_lines(outcome).items():
        print_even_if_quiet(wrap_indented(f"{key:<9}  {text}", terminal_width()))


def warn_if_quiet_and_nothing_forgotten(
    outcome: "Outcome", table: "ResultsTable"
) -> None:
    """Print the note that a protocol forgot nothing, if ``--quiet`` hides its table."""
    from dfl_unlearn.reporting.results.weak_forgetting_warning import (
        outcome_forgetting_note,
    )

    if common.quiet and (
        note := outcome_forgetting_note(outcome.label, outcome, table)
    ):
        print_error(f"warning: {note}")


def outcome_json(outcome: "Outcome", table: "ResultsTable") -> dict[str, Any]:
    """Return an outcome and its metrics as JSON values."""
    from dataclasses import asdict

    from dfl_unlearn.reporting.results.weak_forgetting_warning import (
        outcome_forgetting_note,
    )
    from dfl_unlearn.unlearning.summary.outcome_summary import forgotten_lines

    note = outcome_forgetting_note(outcome.label, outcome, table)
    return {
        "request": outcome.request.request_id,
        "forgotten": list(forgotten_lines(outcome).values()),
        "protocol": outcome.label,
        "chosen": dict(outcome.chosen),
        "certificate": _certificate_json(outcome),
        **({"privacy": privacy._asdict()} if (privacy := outcome.privacy) else {}),
        "guarantee": str(outcome.guarantee),
        "status": outcome.status,
        "pending": {str(i): outcome.residual_influence[i][0] for i in outcome.pending},
        "notes": [*outcome.notes, *([note] if note else [])],
        "cost": asdict(outcome.cost),
        "preparation": outcome.preparation and asdict(outcome.preparation),
        "metrics": [row for row in table.rows if row["peer"] == -1],
    }


def _certificate_json(outcome: "Outcome") -> dict[str, Any] | None:
    """Return an outcome's certificate with the status and epsilon that hold now."""
    from dfl_unlearn.engine.run_events import REFUTED, without_fault

    fault = REFUTED if outcome.refutation else ""
    certificate = without_fault(outcome.certificate, fault)
    if certificate is None:
        return None
    return {**json.loads(certificate.to_json()), "status": outcome.guarantee.status}


def display_path(path: Path) -> str:
    """Return the path relative to the working directory if it is inside it."""
    try:
        return str(path.relative_to(Path.cwd()))
    except ValueError:
        return str(path)


def print_json(value: Mapping[str, Any] | list[dict[str, Any]]) -> None:
    """Print a JSON document, even with ``--quiet``."""
    from dfl_unlearn.reporting.results.run_view import plain

    text = json.dumps(_replace_nonfinite(plain(value)), indent=2, allow_nan=False)
    print_even_if_quiet(text)


def _replace_nonfinite(value: Any) -> Any:
    """Replace non-finite numbers in JSON values by None."""
    if isinstance(value, dict):
        return {key: _replace_nonfinite(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_replace_nonfinite(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value


def print_paragraph(lines: Sequence[str]) -> None:
    """Print lines after a blank line, unless ``--quiet`` is set."""
    for line in ("", *lines) if lines else ():
        print_prose(line)


def print_prose(line: str) -> None:
    """Print a line, wrapped if a terminal is too narrow, unless ``--quiet`` is set."""
    print_info(wrap_indented(line, terminal_width()))


def print_results_path(folder: Path, *, page: bool = False) -> None:
    """Print a command's last line, the location of its results."""
    more = f"; open {display_path(folder / 'report.html')}" if page else ""
    print_info(f"Results are in {display_path(folder)}{more}")


def print_info(line: str) -> None:
    """Print a line unless ``--quiet`` is set."""
    if not common.quiet:
        print_even_if_quiet(line)


def print_even_if_quiet(text: str) -> None:
    """Print text to standard output, even with ``--quiet``."""
    if sys.stdout is not None:  # it may have been closed
        with progress_paused():
            sys.stdout.write(printable_lines(text) + "\n")
            sys.stdout.flush()  # preserves order if both streams go to one file


def print_error(text: str) -> None:
    """Print text to standard error."""
    if sys.stderr is not None:
        with progress_paused():
            sys.stderr.write(printable_lines(text) + "\n")
