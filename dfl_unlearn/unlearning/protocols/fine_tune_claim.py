"""The claim of fine-tuning: how near training came, the release, the certificate."""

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
    """How near some rounds of training brought all models to the fixed point.

    Attributes:
        start: ``|R-|`` (Frobenius) at the trained models.
        end: The same at the models that were reached.
        distance: Bound on the distance at the end, ``end / mu``.
        predicted: What the formula says of it, ``q**rounds * start / mu``; in
            real arithmetic only, and None where training does not contract.
        factor: q, by which a round brings the bound down.
        rounding: How far rounding to the dtype may move all models together.
        rows: Rows that one evaluation of R takes the gradients of.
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
        """What the formula says of the distance, in words; it was measured, too."""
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
        """Measure both ends.

        - returns: The bounds, in float64.
        """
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
    """Refuse a trainer that cannot continue, or not with this epsilon or rate."""
    check_goes_on(config, "fine-tune")
    if protocol.epsilon is not None:
        check_iteration(config, "epsilon: must be None")
    rate, local = protocol.learning_rate, config.local
    if isinstance(rate, str):
        return
    if not local.known:
        raise UnsupportedRequestError(
            "learning_rate: must be left out where other code takes the local steps, "
            f"got {rate:g} with {type(local).__name__}; set the rate in that code"
        )
    # The fixed point of D-SGD, which the claim compares with, depends on the rate.
    if protocol.epsilon is not None and rate != local.learning_rate:
        raise UnsupportedRequestError(
            f"learning_rate: must be training's {local.learning_rate:g} with an "
            f"epsilon, got {rate:g}; leave out learning_rate or epsilon"
        )


def check_claim(protocol: "FineTune", run: TrainedRun, request: ForgetRequest) -> None:
    """Refuse an epsilon that this training does not carry, or the budget."""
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
    """Measure the distance and check the cap; then charge, add noise and certify."""
    run, request, state = tuned.run, tuned.request, tuned.state
    data = run.data.without(request)
    # The residual takes the neighbours' models once more, its norm one sum.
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
    """Refuse models that are not proven near enough, before anything is charged."""
    if not descent.distance <= protocol.residual_cap:
        raise ResidualExceedsCapError(
            f"residual_cap: {protocol.rounds} rounds did not bring all models within "
            f"{protocol.residual_cap:g} of the exact fixed point; "
            "nothing was sent with noise. Raise rounds or residual_cap for all "
            "requests in advance, train with a lower learning_rate, or use "
            f"newton-fisher with target='dsgd_fixed_point'; {HINDSIGHT}",
            evidence=f"the bound on the distance is {descent.distance:.3g}, and "
            + (
                f"a round is sure to bring it down by a factor of "
                f"{descent.factor:.6g} only"
                if descent.factor < 1
                else "no round is sure to bring it down at this learning_rate"
            ),
        )
    slack = ROUNDING_SHARE * protocol.residual_cap
    if not descent.rounding <= slack:
        raise ResidualExceedsCapError(
            "residual_cap: must be at least 100 times what rounding the released "
            f"models to {state.params.dtype} may move them by, got "
            f"{protocol.residual_cap:g}; nothing was sent with noise. Train in "
            "float64, or fix a larger cap for all requests in advance; "
            f"{HINDSIGHT}",
            evidence=f"rounding may move the models by {descent.rounding:.3g}, "
            f"{slack:.3g} is set aside",
        )


def _calibrate(protocol: "FineTune") -> GaussianRelease:
    """Return the one release of all models together; from public numbers alone."""
    assert protocol.epsilon is not None
    sensitivity = protocol.residual_cap * (1 + ROUNDING_SHARE)
    return GaussianRelease(
        sensitivity=sensitivity,
        noise_std=gaussian_noise_std(protocol.epsilon, protocol.delta, sensitivity),
    )


def _assumptions(
    protocol: "FineTune", run: TrainedRun, request: ForgetRequest, descent: Descent
) -> list[Assumption]:
    """Return every constant of the claim; read before the release is charged."""
    assumptions = [
        convexity(run.model)[0],
        stacked_convexity(run),
        Assumption(
            name="residual cap (Delta_max)",
            value=protocol.residual_cap,
            source="set",
            note="public; the noise is calibrated to it and to nothing measured",
        ),
        Assumption(
            name="rounds",
            value=protocol.rounds,
            source="set",
            note="fixed in advance, whatever the data",
        ),
        Assumption(
            name="distance to the exact fixed point",
            value=descent.distance,
            source="measured",
            note="|R-| / mu over the stack of all peers' models after the rounds, R- "
            "the residual of D-SGD on all retained rows, in float64; at most the cap",
        ),
        rounding_within_cap(descent.rounding),
        Assumption(
            name="one release",
            value="all peers' models at once, noise of its own on each",
            source="proven",
            note="the cap bounds the shift of all models together",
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
    """Return the claim after the release was charged."""
    assert protocol.epsilon is not None
    notes = [
        "compares with the exact fixed point of D-SGD on what is kept plus the same "
        "noise, not with a finite retraining run",
        "how many rows each peer stores, and which of them are gone, is taken as "
        "public",
        "no claim on what peers see of each other: rounds and cap are for final models",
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
            f"models that neighbours exchange in the {protocol.rounds} rounds after "
            "the request, and the sum of squared residuals, carry no noise: scope "
            "joint covers final models",
        ),
        notes=tuple(notes),
        adaptive=still_adaptive(request, assumptions),
    )
