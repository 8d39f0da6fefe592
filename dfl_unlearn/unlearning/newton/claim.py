"""The claim of the Newton/Fisher correction: constants first, certificate after.

The constants are read before the release is charged, so that the ledger's entry says
what it rests on; the certificate follows once the release is in the ledger.
"""

import math

from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.accounting.certificate import Bound, Certificate, certify
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.folder.refusals import HINDSIGHT
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.errors import ResidualExceedsCapError
from dfl_unlearn.unlearning.certificates.adaptivity import (
    lifted,
    private_before,
    still_adaptive,
)
from dfl_unlearn.unlearning.certificates.cap import ROUNDING_SHARE, rounding_within_cap
from dfl_unlearn.unlearning.certificates.noise_modes import NOT_REPEATABLE
from dfl_unlearn.unlearning.certificates.parties import exposure_of
from dfl_unlearn.unlearning.newton.bounds import PriorBound
from dfl_unlearn.unlearning.newton.noise import ReleasePlan
from dfl_unlearn.unlearning.newton.variant import Correction, Variant
from dfl_unlearn.unlearning.requests.membership import fault_notes


def hold_against_cap(
    variant: Variant, run: TrainedRun, correction: Correction
) -> Bound:
    """Return how far the distance carries a claim, or refuse one above the cap.

    ``capped``: it is within the public cap that the noise goes by; ``a_posteriori``:
    the noise goes by the distance itself; ``none``: there is no bound, or with
    ``assume_stationary`` one above the cap. Nothing has been charged or released yet.
    """
    protocol, rounding = variant.protocol, variant.rounding(run, correction)
    slack = ROUNDING_SHARE * protocol.residual_cap
    near = correction.distance <= protocol.residual_cap
    if near and rounding <= slack:
        return "a_posteriori" if protocol.calibration == "oracle_residual" else "capped"
    if correction.distance == math.inf or protocol.assume_stationary:
        return "none"
    if not near:
        raise variant.cap_missed(correction)
    raise ResidualExceedsCapError(
        "residual_cap: must be at least 100 times what rounding the released model "
        f"to {run.state.params.dtype} may move it by, got "
        f"{protocol.residual_cap:g}; nothing was sent. Train in float64, or fix a "
        f"larger cap for all requests in advance; {HINDSIGHT}",
        evidence=f"rounding may move the model by {rounding:.3g}, {slack:.3g} is "
        "set aside",
    )


def list_assumptions(
    variant: Variant,
    run: TrainedRun,
    request: ForgetRequest,
    correction: Correction,
    bound: Bound,
) -> list[Assumption]:
    """Return every constant of the claim; read before the release is charged."""
    protocol = variant.protocol
    assumptions = [
        *variant.model_assumptions(run),
        Assumption(
            name="residual cap (Delta_max)",
            value=protocol.residual_cap,
            source="set",
            note="public; the noise is calibrated to it and to nothing else"
            if protocol.calibration != "oracle_residual"
            else "public; the noise is calibrated to the measured distance instead",
        ),
    ]
    distance = f"distance to the exact {variant.target}"
    if bound != "none":
        assumptions += [
            Assumption(
                name=distance,
                value=correction.distance,
                source="measured",
                note=variant.distance_note(request),
            ),
            rounding_within_cap(variant.rounding(run, correction)),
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
                    "training is taken as converged"
                    if protocol.assume_stationary
                    else "no bound is known for this model"
                ),
            )
        )
    assumptions += variant.curvature_assumptions(bounded=bound != "none")
    if bound == "a_posteriori":
        assumptions.append(
            Assumption(
                name="noise from a public number",
                value="from the measured distance",
                source="measured",
                state="violated",
                note="how much noise there is depends on the forgotten data, and "
                "whoever sees it learns from it; for experiments only",
            )
        )
    assumptions += [
        *variant.release_assumptions(run),
        *run.conditions(request, start=False),
        *(run.config.trusted if protocol.recovery_rounds else ()),
    ]
    return assumptions + private_before(
        run,
        request,
        epsilon=protocol.epsilon,
        delta=protocol.delta,
        disclosed=protocol.disclose_m,
    )


def write_certificate(
    variant: Variant,
    run: TrainedRun,
    request: ForgetRequest,
    assumptions: list[Assumption],
    plan: ReleasePlan,
    *,
    bound: Bound,
) -> Certificate:
    """Return the claim about this request's own releases, after they were charged."""
    protocol, curve = variant.protocol, plan.curve
    secure = protocol.noise_mode == "secure"
    epsilon, delta = lifted(protocol.epsilon, protocol.delta, assumptions)
    return certify(
        method=variant.method,
        request_id=request.request_id,
        group_size=request.size(run.data) if protocol.disclose_m else None,
        scope=protocol.scope,
        epsilon=epsilon,
        delta=delta,
        sensitivity=plan.sensitivity,
        bound=bound,
        noise_std=plan.release.noise_std,
        noise_mode=protocol.noise_mode,
        accountant="exact_gaussian" if curve is None else "rdp",
        curve=curve,
        assumptions=assumptions,
        observers=variant.covered(run, request) if protocol.views else ("public",),
        exposure=(
            *exposure_of(run, request),
            *variant.exposure(),
            *(
                [
                    "the corrected models before the noise stay at the peers as secret "
                    "state (and in a stored outcome): whoever sees them is not "
                    "covered, and every later release that starts there is charged to "
                    "these rows again (see the ledger)"
                ]
                if protocol.state_policy == "secret_state"
                else []
            ),
        ),
        notes=(
            f"compares with the exact {variant.target_in_full} plus the same noise and "
            "recovery rounds, not with a finite retraining run",
            "how many rows each peer stores, and which of them are gone (their places "
            "in the batches of recovery rounds stay empty), is taken as public",
            *variant.notes(run, request),
            *fault_notes(run),
            *([NOT_REPEATABLE] if secure else []),
        ),
        covers=("head",) if protocol.convex_head else ("all",),
        adaptive=still_adaptive(request, assumptions),
    )


def evidence_sentences(
    prior: PriorBound, correction: Correction, run: TrainedRun, *, missed: bool
) -> tuple[str, ...]:
    """Return what the evidence says of the bounds before and after."""
    told = [prior.sentence]
    if missed and correction.distance < math.inf:
        told.append(
            "bound on the distance after the correction, above the cap: "
            f"{correction.distance:.6g}"
        )
    if correction.move is None or not correction.summed:
        return tuple(told)
    first, last = correction.residuals[0], correction.residuals[-1]
    return (
        *told,
        f"|grad F-| / lambda was {first / run.model.l2:.7g} at the mean model "
        f"before the correction and {last / run.model.l2:.6g} after it, both measured "
        "by sums over all peers",
    )
