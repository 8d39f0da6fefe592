"""What a finished protocol adds to its ledger, and the ledger to its certificate."""

from dataclasses import replace

from dfl_unlearn.simulation.trained_run import TrainedRun, state_digest
from dfl_unlearn.unlearning.certificates.ledger_bound import bounded_by_ledger
from dfl_unlearn.unlearning.contracts import Outcome, UnlearningProtocol, request_event
from dfl_unlearn.unlearning.declared_reads import (
    charge_older_state_read,
    charge_samples_read,
)


def settled(
    outcome: Outcome,
    run: TrainedRun,
    request_id: str,
    protocol: UnlearningProtocol,
    *,
    charges_reads: bool,
) -> Outcome:
    """Return an outcome on ``run`` with a closed attempt, and the ledger's epsilon.

    With ``charges_reads``, the ledger also records what was read without noise.
    """
    ledger = outcome.ledger
    if releases := ledger.entries[len(run.ledger.entries) :]:
        facts = {"models": state_digest(outcome.state)}
        ledger.provenance |= {each.release_id: facts for each in releases}
        certificate = bounded_by_ledger(outcome.certificate, releases)
        outcome = replace(outcome, certificate=certificate)
    if charges_reads:
        event = request_event(run, protocol, outcome.reads)
        charge_older_state_read(ledger, run, event, outcome.certificate)
        charge_samples_read(ledger, event, request_id)
    ledger.attempt = None  # later manual entries are not its releases
    return outcome
