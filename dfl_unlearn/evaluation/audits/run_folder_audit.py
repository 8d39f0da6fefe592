"""Audits of the outcomes in a run folder, with terminal progress output."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.evaluation.audits.audit import (
    AuditResult,
    audit_epsilon,
    one_run_audit,
)
from dfl_unlearn.evaluation.audits.references.replicas import Progress, no_progress
from dfl_unlearn.evaluation.audits.save_results import save_audit
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

logger = logging.getLogger(__name__)


def auditable_outcomes(run: TrainedRun, request_id: str | None = None) -> list[Outcome]:
    """Return the last noised outcome of each request and protocol in a stored run.

    ``request_id`` selects one request; None selects all.
    """
    outcomes = load_outcomes(run)
    names = sorted({outcome.request.request_id for outcome in outcomes})
    if request_id is not None and request_id not in names:
        raise InvalidArgumentError(
            f"--request: must be one of {', '.join(names) or 'none'}, got "
            f"{request_id!r}"
        )
    found: dict[tuple[str, str], Outcome] = {}
    for outcome in outcomes:
        certificate = outcome.certificate
        if certificate is None or not certificate.noise_std > 0:
            continue
        if request_id in (None, outcome.request.request_id):
            found[outcome.request.request_id, outcome.label] = outcome
    if not found:
        raise MissingInputError(
            "audit: needs an outcome with a noise-based certificate on the run's "
            "current state, got none; first: dfl-unlearn unlearn RUN --protocol "
            "newton-fisher ... (exact results need no audit, the others claim "
            "nothing)"
        )
    return list(found.values())


def audit_outcome(
    outcome: Outcome,
    *,
    replicas: int,
    gamma: float,
    statistic: str,
    one_run: bool,
    show: bool = True,
) -> AuditResult:
    """Audit a stored outcome and save the result in its folder."""
    if one_run:
        result = one_run_audit(
            outcome.run, outcome.request, outcome.protocol, gamma=gamma
        )
    else:
        label = f"{outcome.request.request_id} {outcome.label}"
        with _terminal_progress(label) if show else _silent_progress() as progress:
            result = audit_epsilon(
                outcome.run,
                outcome.request,
                outcome.protocol,
                replicas=replicas,
                gamma=gamma,
                statistic=statistic,  # type: ignore[arg-type]
                progress=progress,
            )
    save_audit(outcome, result)
    return result


@contextmanager
def _silent_progress() -> Iterator[Progress]:
    yield no_progress


@contextmanager
def _terminal_progress(label: str) -> Iterator[Progress]:
    """Show a progress bar on a terminal; otherwise log one line per stage."""
    if not sys.stderr.isatty():
        yield (
            lambda stage, done, total: (
                logger.info("%s: %s, %d replicas", label, stage, total)
                if done == total
                else None
            )
        )
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, TextColumn
    from rich.progress import Progress as Bars

    columns: tuple[Any, ...] = (
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
    )
    with Bars(*columns, console=Console(stderr=True), transient=True) as bars:
        task = bars.add_task(label, total=None)

        def told(stage: str, done: int, total: int) -> None:
            bars.update(
                task, description=f"{label}: {stage}", completed=done, total=total
            )

        yield told
