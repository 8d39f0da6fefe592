"""Certified fine-tuning: distance to the fixed point, release and certificate."""

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
import torch

from dfl_unlearn.accounting.certificate import (
    Assumption,
    Certificate,
    certify,
    status_of,
)
from dfl_unlearn.accounting.evidence import Evidence
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.noise.release import GaussianRelease
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.folder.refusals import HINDSIGHT
from dfl_unlearn.engine.messages.clock import split_over_peers
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.errors import ResidualExceedsCapError, UnsupportedRequestError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.certificates.adaptivity import (
    lifted,
    private_before,
    still_adaptive,
)
from dfl_unlearn.unlearning.certificates.cap import ROUNDING_SHARE, rounding_within_cap
from dfl_unlearn.unlearning.certificates.fixed_point import (
    SETTINGS,
    FixedPoint,
    check_iteration,
    differing_settings,
)
from dfl_unlearn.unlearning.certificates.parties import (
    check_budget,
    convexity,
    exposure_of,
    observers_of,
    owners_of,
    stacked_convexity,
)
from dfl_unlearn.unlearning.contracts import Cost, Outcome
from dfl_unlearn.unlearning.requests.departure import without_leaver
from dfl_unlearn.unlearning.requests.dissemination import check_goes_on

if TYPE_CHECKING:
    from dfl_unlearn.unlearning.protocols.fine_tune import FineTune


@dataclass(frozen=True, kw_only=True)
class Descent:
    """Distance of all models to the fixed point after some training rounds.

    Attributes:
        start: ``|R-|`` (Frobenius) at the trained models.
        end: The same at the final models.
        distance: Bound on the distance at the end, ``end / mu``.
        predicted: The a priori bound ``q**rounds * start / mu``, valid in exact
            arithmetic; None if training does not contract.
        factor: q, the contraction factor of one round.
        rounding: Bound on the joint error of rounding all models to the dtype.
        rows: Number of per-sample gradients in one evaluation of R.
    """

    start: float
    end: float
    distance: float
    predicted: float | None
    factor: float
    rounding: float
    rows: int

    @property
    def told(self) -> tuple[str, ...]:
        """The a priori bound as an evidence note, since it depends on the data."""
        if self.predicted is None:
            return ()
        return (
            f"descent to delete bounds the distance by {self.predicted:.6g} in real "
            "arithmetic",
        )

    @classmethod
    def of(
        cls, equation: FixedPoint, before: PeerState, after: PeerState, rounds: int
    ) -> "Descent":
        """Measure the residuals before and after the rounds, in float64."""
        start = float(equation.residual(before.params).norm())
        end = float(equation.residual(after.params).norm())
        params = after.params
        return cls(
            start=start,
            end=end,
            distance=end / equation.contraction,
            predicted=None
            if equation.factor >= 1
            else equation.factor**rounds * start / equation.contraction,
            factor=equation.factor,
            rounding=2 * torch.finfo(params.dtype).eps * float(params.double().norm()),
            rows=equation.rows,
        )


def check_training(protocol: "FineTune", config: SimulationConfig) -> None:
    """Reject a trainer that cannot resume with this epsilon and learning rate."""
    check_goes_on(config, "fine-tune")
    if protocol.epsilon is not None:
        check_iteration(config, "epsilon: must be None")
    rate, local = protocol.learning_rate, config.local
    if isinstance(rate, str):
        return
    if not local.known:
        raise UnsupportedRequestError(
            "learning_rate: must be left out if external code takes the local steps, "
            f"got {rate:g} with {type(local).__name__}; set the rate in that code"
        )
    # The fixed point of D-SGD, the guarantee's reference, depends on the learning rate.
    if protocol.epsilon is not None and rate != local.learning_rate:
        raise UnsupportedRequestError(
            f"learning_rate: must be training's {local.learning_rate:g} with an "
            f"epsilon, got {rate:g}; leave out learning_rate or epsilon"
        )


def check_claim(protocol: "FineTune", run: TrainedRun, request: ForgetRequest) -> None:
    """Reject an epsilon that this training or the budget does not support."""
    found = differing_settings(run)
    if found:
        raise UnsupportedRequestError(
            f"epsilon: must be None for this run, got {protocol.epsilon:g} and a "
            f"training whose {', '.join(found)} {SETTINGS}; leave epsilon out, or "
            "use newton-fisher or retrain"
        )
    FixedPoint(without_leaver(run, request), run.data.without(request))
    release = _calibrate(protocol)
    mechanism = release.mechanism(run.state.params.numel())
    check_budget(run, request, [mechanism], "joint")


def release_with_claim(
    protocol: "FineTune", tuned: Outcome, transport: Transport, rng: RngTree
) -> Outcome:
    """Check the distance against the cap, then spend budget, add noise and certify."""
    run, request, state = tuned.run, tuned.request, tuned.state
    data = run.data.without(request)
    # The residual needs one more exchange of models, and its norm one all-reduce.
    transport.exchange("training", run.model.size * state.params.element_size())
    closed = without_leaver(run, request)
    root = int(closed.topology.members[0]) if request.leaves else request.requester
    transport.all_reduce("squared residual", 8, root)
    descent = Descent.of(FixedPoint(closed, data), run.state, state, protocol.rounds)
    transport.work(split_over_peers(descent.rows, data))
    _check_cap(protocol, descent, state)
    assumptions = _assumptions(protocol, run, request, descent)
    release = _calibrate(protocol)
    rows = release(
        state.params.double(),
        ledger=run.ledger,
        request_id=request.request_id,
        owner=owners_of(request),
        observers=observers_of(run, request),
        rng=rng,
        group_size=request.size(run.data) if protocol.disclose_m else None,
        scope="joint",
        status=status_of(assumptions, adaptive=still_adaptive(request, assumptions)),
        assumptions=tuple(a.name for a in assumptions),
    )
    run.ledger.commit(request.request_id)
    peers, size = rows.shape
    whole = math.sqrt(peers)
    predicted: dict[str, float | str] = (
        {}
        if descent.predicted is None
        else {"descent_to_delete_bound": descent.predicted}
    )
    return replace(
        tuned,
        state=PeerState(params=rows.to(state.params.dtype), round=state.round),
        certificate=_certificate(protocol, run, request, assumptions, release),
        evidence=Evidence.of(
            "fine-tune", request.request_id, assumptions, descent.told
        ),
        cost=tuned.cost + Cost(sample_gradients=descent.rows),
        trace={"residual": np.array([descent.start, descent.end])},
        info={
            **predicted,
            "distance_bound": descent.distance,
            "noise_norm": float((rows - state.params).norm()) / whole,
            "model_norm": float(state.params.double().norm()) / whole,
            "expected_noise_norm": release.noise_std * math.sqrt(size),
        },
    )


def _check_cap(protocol: "FineTune", descent: Descent, state: PeerState) -> None:
    """Reject models not proven to be within the cap, before any budget is spent."""
    if not descent.distance <= protocol.residual_cap:
        raise ResidualExceedsCapError(
            f"residual_cap: {protocol.rounds} rounds did not bring all models within "
            f"{protocol.residual_cap:g} of the exact fixed point; "
            "nothing was sent with noise. Raise rounds or residual_cap for all "
            "requests in advance, train with a lower learning_rate, or use "
            f"newton-fisher with target='dsgd_fixed_point'; {HINDSIGHT}",
            evidence=f"the bound on the distance is {descent.distance:.3g}, and "
            + (
                "a round is only guaranteed to shrink it by a factor of "
                f"{descent.factor:.6g}"
                if descent.factor < 1
                else "no round is guaranteed to shrink it at this learning_rate"
            ),
        )
    slack = ROUNDING_SHARE * protocol.residual_cap
    if not descent.rounding <= slack:
        raise ResidualExceedsCapError(
            "residual_cap: must be at least 100 times the error of rounding the "
            f"released models to {state.params.dtype}, got {protocol.residual_cap:g}; "
            "nothing was sent with noise. Train in float64, or choose a larger cap "
            f"for all requests in advance; {HINDSIGHT}",
            evidence=f"rounding may move the models by {descent.rounding:.3g}, but "
            f"only {slack:.3g} is reserved",
        )


def _calibrate(protocol: "FineTune") -> GaussianRelease:
    """Return the joint release of all models, from public values only."""
    assert protocol.epsilon is not None
    sensitivity = protocol.residual_cap * (1 + ROUNDING_SHARE)
    return GaussianRelease(
        sensitivity=sensitivity,
        noise_std=gaussian_noise_std(protocol.epsilon, protocol.delta, sensitivity),
    )


def _assumptions(
    protocol: "FineTune", run: TrainedRun, request: ForgetRequest, descent: Descent
) -> list[Assumption]:
    """Return all assumptions of the guarantee; called before the release."""
    assumptions = [
        convexity(run.model)[0],
        stacked_convexity(run),
        Assumption(
            name="residual cap (Delta_max)",
            value=protocol.residual_cap,
            source="set",
            note="public; the noise is calibrated to this bound, not to any "
            "measurement",
        ),
        Assumption(
            name="rounds",
            value=protocol.rounds,
            source="set",
            note="fixed in advance, independently of the data",
        ),
        Assumption(
            name="distance to the exact fixed point",
            value=descent.distance,
            source="measured",
            note="|R-| / mu over the stack of all peers' models after the rounds, "
            "where R- is the residual of D-SGD on the retain set, in float64; at "
            "most the cap",
        ),
        rounding_within_cap(descent.rounding),
        Assumption(
            name="one release",
            value="all peers' models at once, with independent noise on each",
            source="proven",
            note="the cap bounds the joint sensitivity of all models",
        ),
        *run.conditions(request, start=False),
    ]
    assert protocol.epsilon is not None
    return assumptions + private_before(
        run,
        request,
        epsilon=protocol.epsilon,
        delta=protocol.delta,
        disclosed=protocol.disclose_m,
    )


def _certificate(
    protocol: "FineTune",
    run: TrainedRun,
    request: ForgetRequest,
    assumptions: list[Assumption],
    release: GaussianRelease,
) -> Certificate:
    """Return the certificate once the release is in the ledger."""
    assert protocol.epsilon is not None
    notes = [
        "the reference is the exact fixed point of D-SGD on the retain set plus the "
        "same noise, not a finite retraining run",
        "the number of samples at each peer and the indices of the forgotten ones "
        "are treated as public",
        "no guarantee on the peers' views of each other: rounds and cap apply to the "
        "final models",
    ]
    epsilon, delta = lifted(protocol.epsilon, protocol.delta, assumptions)
    return certify(
        method="fine-tune",
        request_id=request.request_id,
        group_size=request.size(run.data) if protocol.disclose_m else None,
        scope="joint",
        epsilon=epsilon,
        delta=delta,
        sensitivity=release.sensitivity,
        bound="capped",
        noise_std=release.noise_std,
        accountant="exact_gaussian",
        assumptions=assumptions,
        observers=("public",),
        exposure=(
            *exposure_of(run, request),
            f"the models that neighbours exchange in the {protocol.rounds} rounds "
            "after the request, and the sum of squared residuals, are not noised: "
            "scope joint covers only the final models",
        ),
        notes=tuple(notes),
        adaptive=still_adaptive(request, assumptions),
    )
