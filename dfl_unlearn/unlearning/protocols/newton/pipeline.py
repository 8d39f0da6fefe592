"""Steps shared by all Newton/Fisher variants: check, correct, add noise, send."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
from torch import Tensor

from dfl_unlearn.accounting.certificate_evidence import Evidence
from dfl_unlearn.accounting.certified_release import release
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.messages.transport import multiples_after_broadcast
from dfl_unlearn.engine.personal_state import UNNOISED
from dfl_unlearn.engine.rejected_attempts import HINDSIGHT
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.engine.trainers.interface import optional_method
from dfl_unlearn.errors import (
    NumericalError,
    ResidualExceedsCapError,
    UnsupportedRequestError,
)
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.certificates.dsgd_fixed_point import check_is_dsgd
from dfl_unlearn.unlearning.certificates.retain_objective import network_objective
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    check_multiple_peers,
    check_privacy_budget,
    network_guarantee,
)
from dfl_unlearn.unlearning.certificates.simulated_or_secure_noise import (
    reject_secure_after_seeded,
    secure_noise_assumptions,
)
from dfl_unlearn.unlearning.contracts import Cost, Outcome
from dfl_unlearn.unlearning.protocols.newton.certificate import (
    bound_evidence_notes,
    bound_kind_within_cap,
    build_certificate,
    list_assumptions,
)
from dfl_unlearn.unlearning.protocols.newton.hyperparameters import NewtonFields
from dfl_unlearn.unlearning.protocols.newton.noise import ReleasePlan
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import (
    Correction,
    NewtonVariant,
)
from dfl_unlearn.unlearning.requests.adoption_and_recovery import (
    check_trainer_resumable,
    final_ledger_status,
    run_recovery_rounds,
)
from dfl_unlearn.unlearning.requests.delivery_progress import progress_under_faults
from dfl_unlearn.unlearning.requests.participants_under_churn import (
    all_reduce_over_present_peers,
    membership_assumptions,
)

_DROWNING = 0.5  # ratio of the noise norm to the norm of the released models


def check_training_config(protocol: NewtonFields, config: SimulationConfig) -> None:
    """Reject hyperparameters that the training configuration cannot support."""
    if config.faults.unreliable:
        _check_fault_tolerance(protocol, config)
    if protocol.recovery_rounds:
        check_trainer_resumable(config, "recovery_rounds above 0")
    if protocol.stacked:
        check_is_dsgd(config, "target: must not be 'dsgd_fixed_point'")


def check_run_request_and_budget(
    variant: NewtonVariant, run: TrainedRun, request: ForgetRequest
) -> None:
    """Reject an unsupported run or request, or a release over budget."""
    protocol = variant.protocol
    check_multiple_peers(run.topology, variant.method)
    check_training_config(protocol, run.config)
    if protocol.noise_mode == "secure":
        reject_secure_after_seeded(run, request)
    if protocol.calibration == "oracle_residual" and not variant.measures(run):
        raise UnsupportedRequestError(
            "calibration: must not be 'oracle_residual' where no bound is measured "
            "(that needs a convex model with l2 > 0), got 'oracle_residual'; use "
            "'analytic', which calibrates to residual_cap"
        )
    if protocol.convex_head and (run.data.extractor is None or not run.model.convex):
        raise UnsupportedRequestError(
            "convex_head: must be False unless a linear model was trained on "
            "features of a frozen extractor, got True for data "
            f"{run.data.name!r}; make them with data.features.frozen_features or "
            "random_features"
        )
    multiples_after_broadcast(run.topology, request.requester, protocol.dissemination)
    variant.check(run, request)
    plan = variant.planned_releases(run)
    check_privacy_budget(run, request, [plan.mechanism] * plan.count, protocol.scope)


def unlearn(
    variant: NewtonVariant,
    run: TrainedRun,
    request: ForgetRequest,
    rng: RngTree,
) -> Outcome:
    """Correct the models, add noise and overwrite every peer's model."""
    protocol, transport, whole = variant.protocol, run.transport(), run

    def correct(run: TrainedRun) -> tuple[PeerData, Objective, Correction]:
        data = run.data.without(request)
        kept = network_objective(run, data)
        return data, kept, variant.correct(run, kept, request, rng, transport)

    with _redact_solver_errors(protocol, run):
        run, (data, kept, correction) = all_reduce_over_present_peers(
            run, request, transport, correct
        )
    bound = bound_kind_within_cap(variant, run, correction)
    prior = variant.prior_bound(run, request)
    assumptions = list_assumptions(variant, run, request, correction, bound)
    plan = variant.planned_releases(run, correction)
    assumptions += secure_noise_assumptions(
        plan.release, plan.coordinates, of="the release"
    )
    assumptions += membership_assumptions(run, transport)
    statement = build_certificate(variant, run, request, assumptions, plan, bound=bound)
    guarantee = network_guarantee(run, request, statement)

    def noised(value: Tensor) -> Tensor:
        return release(value, guarantee, run.ledger, rng, part=plan.release).value

    rows = variant.noised(run, request, correction, noised)
    transport.mark("charged")
    transport.mark("released")
    variant.send(run, request, transport)
    transport.correct()
    state, gradients = run_recovery_rounds(
        whole, data, rows, protocol.recovery_rounds, transport
    )
    ended = final_ledger_status(transport, statement.status)
    run.ledger.commit(request.request_id, status=ended)
    if protocol.state_policy == "secret_state":
        kept_back = correction.rows.to(run.state.params.dtype).clone()
        state = replace(state, slots={**state.slots, UNNOISED: kept_back})
    return Outcome(
        run=whole,
        request=request,
        protocol=protocol,
        state=state,
        certificate=statement,
        evidence=Evidence.of(
            variant.method,
            request.request_id,
            assumptions,
            bound_evidence_notes(prior, correction, run, missed=bound == "none"),
        ),
        cost=Cost(
            rounds=protocol.recovery_rounds,
            sample_gradients=gradients + correction.sample_gradients,
            hvps=correction.hvps,
            solver_iterations=correction.solver_iterations,
        ),
        ledger=run.ledger,
        messages=transport.log,
        trace={
            "gradient_norm": np.array(correction.residuals),
            "solver_residual": np.array(correction.solver_residuals),
        },
        info={
            **_diagnostic_norms(variant, correction, rows, plan, kept.rows),
            **prior.numbers,
            **_user_notes(variant, correction, rows, plan),
        },
        progress=progress_under_faults(transport),
    )


def _check_fault_tolerance(protocol: NewtonFields, config: SimulationConfig) -> None:
    """Reject hyperparameters that require every peer to be available."""
    own_mass = optional_method(config.trainer, "network") is not None
    pushed = config.faults.weight_policy == "push_sum" and not own_mass
    wrong: list[tuple[bool, str, object]] = [
        (protocol.stacked, "target", "consensus"),
        (
            protocol.noise_placement != "broadcast_model",
            "noise_placement",
            "broadcast_model",
        ),
        (protocol.state_policy == "secret_state", "state_policy", "published_state"),
        (protocol.align_to is not None, "align_to", None),
        (protocol.views, "scope", "joint"),
        (protocol.dissemination == "gossip_average", "dissemination", "tree"),
        (pushed and protocol.recovery_rounds > 0, "recovery_rounds", 0),
    ]
    for is_wrong, name, works in wrong:
        if is_wrong:
            raise UnsupportedRequestError(
                f"{name}: must be {works!r} in a network with faults, got "
                f"{getattr(protocol, name)!r}; set {name}={works!r}, or use rr-du or "
                "retrain"
            )


@contextmanager
def _redact_solver_errors(protocol: NewtonFields, run: TrainedRun) -> Iterator[None]:
    """Keep numbers out of solver errors for a certifiable model.

    The solver's progress depends on the forget set, as does a distance above the cap.
    """
    try:
        yield
    except NumericalError as error:
        if not (run.model.convex and run.model.l2 > 0):
            raise
        raise ResidualExceedsCapError(
            f"residual_cap: curvature={protocol.curvature!r} could not be solved for a "
            f"correction that comes within {protocol.residual_cap:g} of the exact "
            "target; nothing was sent. Train with a larger l2, or use damping or "
            f"another curvature, for all requests in advance; {HINDSIGHT}",
            evidence=str(error),
        ) from None


def _user_notes(
    variant: NewtonVariant, correction: Correction, rows: Tensor, plan: ReleasePlan
) -> dict[str, str]:
    """Return notes for the user; the one on noise reads only released models."""
    notes = {"note_steps": correction.note} if correction.note else {}
    noise = plan.release.noise_std * math.sqrt(rows.numel())
    if noise * variant.noise_multiple(correction) > _DROWNING * float(rows.norm()):
        remedy = (
            "Use curvature='exact_cg' and the default residual_cap; the scope is "
            "unchanged."
            if variant.protocol.alone
            else "Lower residual_cap or raise epsilon."
        )
        notes["note_noise"] = (
            "The noise of Newton/Fisher is more than half as large as the released "
            f"model and may destroy its accuracy. {remedy}"
        )
    return notes


def _diagnostic_norms(
    variant: NewtonVariant,
    correction: Correction,
    rows: Tensor,
    plan: ReleasePlan,
    retained: int,
) -> dict[str, float | str]:
    """Return diagnostic norms per peer (root mean square)."""
    peers, size = rows.shape
    whole = math.sqrt(peers)
    moved = (
        correction.rows - correction.models
        if correction.move is None
        else correction.move.expand(peers, -1)
    )
    return {
        "correction_norm": float(moved.norm()) / whole,
        "noise_norm": float((rows - correction.rows).norm()) / whole,
        "model_norm": float(correction.rows.norm()) / whole,
        "expected_noise_norm": plan.release.noise_std
        * math.sqrt(size)
        * variant.noise_multiple(correction),
        "retained_rows": retained,
    }
