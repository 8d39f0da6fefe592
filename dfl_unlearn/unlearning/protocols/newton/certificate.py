"""Assumptions and certificate of the Newton/Fisher correction."""

import math
from dataclasses import dataclass

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import Bound, Certificate, certify
from dfl_unlearn.accounting.certificate_evidence import Evidence
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.accounting.rdp import rdp_curve_of
from dfl_unlearn.accounting.references import NOT_FINITE
from dfl_unlearn.engine.rejected_attempts import HINDSIGHT
from dfl_unlearn.errors import ResidualExceedsCapError
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.rounding_margin import (
    ROUNDING_SHARE,
    rounding_assumption,
)
from dfl_unlearn.unlearning.certificates.shared_assumptions import pre_request_exposure
from dfl_unlearn.unlearning.certificates.simulated_or_secure_noise import (
    NOT_REPEATABLE,
    secure_noise_assumptions,
)
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.newton.error_bounds import PriorBound
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import (
    Correction,
    NewtonVariant,
)
from dfl_unlearn.unlearning.requests.participants_under_churn import (
    membership_assumptions,
    training_fault_notes,
)


@dataclass(frozen=True, kw_only=True)
class Statement:
    """What is stated about a correction before its release.

    ``release`` has the noise, and ``prior`` the bound that needs no measurement.
    """

    certificate: Certificate
    release: GaussianRelease
    evidence: Evidence | None
    prior: PriorBound


def state_guarantee(
    variant: NewtonVariant, peers: ProtocolContext, correction: Correction
) -> Statement:
    """Calibrate the noise and word the certificate; raise above ``residual_cap``."""
    run, request = peers.run, peers.request
    bound = bound_kind_within_cap(variant, run, correction)
    prior = variant.prior_bound(run, request)
    release = variant.planned_release(run)
    assumptions = [
        *_assumptions(variant, peers, correction, bound),
        *secure_noise_assumptions(release, run.model.size, of="the release"),
        *membership_assumptions(run, peers.transport),
    ]
    notes, norms = [prior.sentence], correction.residuals
    if bound == "none" and correction.distance < math.inf:
        notes.append(
            "bound on the distance after the correction, above the cap: "
            f"{correction.distance:.6g}"
        )
    if correction.move is not None and correction.summed:
        first, last = norms[0] / run.model.l2, norms[-1] / run.model.l2
        notes.append(
            f"|grad F-| / lambda was {first:.7g} at the mean model before the "
            f"correction and {last:.6g} after it, both measured by all-reduce"
        )
    return Statement(
        certificate=_certificate(variant, peers, assumptions, release, bound),
        release=release,
        evidence=Evidence.of(
            variant.method, request.request_id, assumptions, (*notes,)
        ),
        prior=prior,
    )


def bound_kind_within_cap(
    variant: NewtonVariant, run: TrainedRun, correction: Correction
) -> Bound:
    """Return the kind of bound that the distance supports; raise above the cap.

    ``capped``: the distance is within ``residual_cap``, to which the noise is
    calibrated. ``none``: there is no bound or, with ``assume_stationary``, it exceeds
    the cap. Nothing has been spent or released yet.
    """
    protocol, rounding = variant.protocol, variant.rounding_error_bound(correction)
    slack = ROUNDING_SHARE * protocol.residual_cap
    near = correction.distance <= protocol.residual_cap
    if near and rounding <= slack:
        return "capped"
    if correction.distance == math.inf or protocol.assume_stationary:
        return "none"
    if near:
        remedy = "Raise l2" if run.data.num_classes else "Scale the targets down"
        problem = (
            "must be at least 100 times the error of rounding the released model to "
            f"float64, got {protocol.residual_cap:g}; nothing was sent. {remedy}"
        )
        evidence = (
            f"rounding may move the model by {rounding:.3g}, but only {slack:.3g} is "
            "reserved"
        )
    else:
        problem = variant.cap_exceeded_text()
        evidence = f"the bound on the distance is {correction.distance:.3g}"
        if correction.summed:
            evidence += f" after {len(correction.residuals) - 1} corrections"
    raise ResidualExceedsCapError(
        f"residual_cap: {problem}, or choose a larger cap for all requests in "
        f"advance; {HINDSIGHT}",
        evidence=evidence,
    )


def _assumptions(
    variant: NewtonVariant, peers: ProtocolContext, correction: Correction, bound: Bound
) -> list[Assumption]:
    """Return all assumptions of the guarantee; called before the release."""
    protocol, run, request = variant.protocol, peers.run, peers.request
    assumptions = [
        *variant.model_assumptions(run),
        Assumption(
            name="residual cap (Delta_max)",
            value=protocol.residual_cap,
            source="set",
            note="public; the noise is calibrated to this bound only",
        ),
    ]
    distance = "distance to the exact minimizer"
    if bound != "none":
        assumptions += [
            Assumption(
                name=distance,
                value=correction.distance,
                source="measured",
                note=variant.distance_note(request),
            ),
            rounding_assumption(variant.rounding_error_bound(correction)),
        ]
    else:
        above = correction.distance < math.inf
        assumptions.append(
            Assumption(
                name=distance,
                value="missed" if above else "no bound",
                source="estimated",
                note="it is above the cap, or rounding takes more than 1 % of it"
                if above
                else "assumed within the cap; "
                + (
                    "training is assumed to have converged"
                    if protocol.assume_stationary
                    else "no bound is known for this model"
                ),
            )
        )
    assumptions += variant.curvature_assumptions(bounded=bound != "none")
    assumptions += [
        *variant.release_assumptions(run),
        *peers.original.conditions(request, start=False),
        *(run.config.trusted if protocol.recovery_rounds else ()),
    ]
    return assumptions


def _certificate(
    variant: NewtonVariant,
    peers: ProtocolContext,
    assumptions: list[Assumption],
    release: GaussianRelease,
    bound: Bound,
) -> Certificate:
    """Return what this request's releases guarantee."""
    protocol, run, request = variant.protocol, peers.run, peers.request
    size, secure = run.model.size, protocol.noise_mode == "secure"
    return certify(
        method=variant.method,
        request_id=request.request_id,
        group_size=request.size(run.data) if protocol.disclose_m else None,
        scope=protocol.scope,
        epsilon=protocol.epsilon,
        delta=protocol.delta,
        sensitivity=release.shift(size),
        bound=bound,
        noise_std=release.noise_std,
        noise_mode=protocol.noise_mode,
        accountant="rdp" if secure else "exact_gaussian",
        curve=rdp_curve_of(release.mechanism(size)) if secure else None,
        assumptions=assumptions,
        observers=variant.observers_covered(run, request)
        if protocol.views
        else ("public",),
        exposure=(
            *pre_request_exposure(run, request),
            *variant.exposure(run, request),
            *(
                [
                    "the corrected models before noise remain at the peers as secret "
                    "state (and in a stored outcome): an observer of them is not "
                    "covered, and every later release that starts from them spends "
                    "these samples' privacy budget again (see the ledger)"
                ]
                if protocol.state_policy == "secret_state"
                else []
            ),
        ),
        reference="an ideal run that finds the exact minimizer on the retain set, adds "
        "the same noise and resumes training",
        notes=(
            NOT_FINITE,
            "the number of samples at each peer and the indices of the forgotten "
            "ones (their positions in recovery batches stay empty) are treated as "
            "public",
            *variant.notes(run, request),
            *training_fault_notes(run),
            *([NOT_REPEATABLE] if secure else []),
        ),
        adaptive=request.adaptive,
    )
