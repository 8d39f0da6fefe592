"""What every outcome has besides the models: costs, conditions and advice."""

import warnings
from dataclasses import replace

from dfl_unlearn.accounting.certificate import (
    Certificate,
    weak_delta_note,
    with_condition,
    with_noise_source,
)
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.simulation.absent_owners import announcer
from dfl_unlearn.simulation.after_requests.forget_set_reach import shared_conditions
from dfl_unlearn.simulation.after_requests.table_statistics import DEFAULT_SETTINGS
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.contracts import Outcome, UnlearningProtocol
from dfl_unlearn.unlearning.cost import add_communication_cost, incomplete_cost_notes
from dfl_unlearn.unlearning.pairwise_privacy_note import with_pairwise_exposure
from dfl_unlearn.unlearning.request_screening import Screening, add_screening_advice
from dfl_unlearn.unlearning.requests.participants_under_churn import INDEPENDENT_FAULTS
from dfl_unlearn.unlearning.requests.requester_departure import (
    drop_departed_peers,
    restrict_to_remaining_peers,
    with_departures_in_reference,
)
from dfl_unlearn.unlearning.requests.residual_influence import (
    mark_still_influenced_peers,
)
from dfl_unlearn.unlearning.tuned_settings import with_tuning_assumption

_REFITTED = (
    "the table's statistics were computed again without the forgotten rows; the new "
    "models take rows as module(..., preprocess=True) converts them"
)


def with_costs_and_notes(
    outcome: Outcome,
    run: TrainedRun,
    request: ResolvedRequest,
    protocol: UnlearningProtocol,
) -> Outcome:
    """Add pending and departed peers, communication cost and common notes."""
    outcome = drop_departed_peers(mark_still_influenced_peers(outcome))
    outcome = with_departures_in_reference(restrict_to_remaining_peers(outcome))
    cost = add_communication_cost(
        outcome.cost, outcome.messages, run, announcer(run, request)
    )
    certificate = _add_common_certificate_notes(outcome.certificate, run, request)
    if certificate is not None:
        certificate = with_tuning_assumption(certificate, protocol, run.data.name)
    notes = (*outcome.notes, *incomplete_cost_notes(cost, outcome.topology))
    if outcome.rescaled:
        notes = (*notes, _REFITTED)
    outcome = replace(outcome, certificate=certificate, cost=cost, notes=notes)
    return with_pairwise_exposure(outcome)


def screened(outcome: Outcome, screening: Screening | None) -> Outcome:
    """Apply the screening limits, or only advise if there are none."""
    if screening is None:
        return add_screening_advice(outcome)
    return screening.hold_if_accuracy_dropped(outcome)


def _add_common_certificate_notes(
    certificate: Certificate | None, run: TrainedRun, request: ResolvedRequest
) -> Certificate | None:
    """Add the protocol-independent conditions and notes to a certificate."""
    if certificate is None:
        return None
    certificate = with_noise_source(certificate, run.rng)
    captured = run.model.loss_condition
    if captured is not None and captured not in certificate.assumptions:
        certificate = with_condition(certificate, captured)
    is_table = run.data.preprocessing is not None
    if is_table and DEFAULT_SETTINGS in shared_conditions(run, request):
        certificate = with_condition(certificate, DEFAULT_SETTINGS)
    listed = (each.name for each in certificate.assumptions)
    if run.config.faults.unreliable and INDEPENDENT_FAULTS.name not in listed:
        assumptions = (*certificate.assumptions, INDEPENDENT_FAULTS)
        certificate = replace(certificate, assumptions=assumptions)
    notes = list(certificate.notes)
    if request.coalesced and not request.is_records:
        notes.append(
            f"{len(request.coalesced)} requests ({', '.join(request.coalesced)}) "
            "executed as one: one correction, one release"
        )
    if weak := describe_weak_delta(certificate, run, request):
        notes.append(weak)
        warnings.warn(
            f"request {request.request_id}: {weak}; lower delta",
            UserWarning,
            stacklevel=4,
        )
    return replace(certificate, notes=tuple(notes))


def describe_weak_delta(
    certificate: Certificate, run: TrainedRun, request: ResolvedRequest
) -> str:
    """Return why a certificate's delta is too large for an owner's samples, or ""."""
    delta = certificate.delta or certificate.nominal_delta or 0.0
    owner = max(request.peers, key=lambda peer: int(run.data.retained[peer]))
    whose = f"peer {run.topology.roster.label(owner)}"
    return weak_delta_note(delta, int(run.data.retained[owner]), whose)
