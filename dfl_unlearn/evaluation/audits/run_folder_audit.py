"""Audits of the outcomes in a run folder."""

from dfl_unlearn._core.progress import phase
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.evaluation.audits.audit import AuditResult, audit_epsilon
from dfl_unlearn.evaluation.audits.save_results import save_audit
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes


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


def audit_outcome(outcome: Outcome, *, replicas: int, gamma: float) -> AuditResult:
    """Audit a stored outcome and save the result in its folder."""
    outcome.require_repeatable("an audit")
    label = f"{outcome.request.request_id} {outcome.label}"
    with phase(label):
        result = audit_epsilon(
            outcome.run,
            outcome.request,
            outcome.protocol,
            replicas=replicas,
            gamma=gamma,
        )
    save_audit(outcome, result)
    return result
