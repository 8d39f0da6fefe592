r"""Certificate of a rewound network: the r2d bound applied to all models jointly.

One round of D-SGD, :math:`X^+ = W(X - \eta G(X))` (atc) or :math:`X^+ = WX - \eta G(X)`
(cta) with doubly stochastic W, expands the distance between two stacks of all peers'
models by at most :math:`1 + \eta L`, since :math:`\|W\| \le 1`. Forgetting :math:`m_u`
of the :math:`n_u` samples of peer u moves the stack by at most :math:`2\eta m_u G/n_u`
(Frobenius norm); several owners combine as the root of the sum of squares. The
single-model bound (``accounting.bounds.rewind_sensitivity``) therefore holds for the
stack with n_u in place of n, and noise of that scale on every peer's model certifies
their **joint** release (``docs/derivations.md`` D19). A round with s local steps counts
as s steps: for cta its local update is :math:`((1+\eta L)^s - 1)`-Lipschitz.

A convex loss gives c = 1 for atc with :math:`\eta \le 2/L`, since both the gradient
step and W are non-expansive. For cta this requires one local step and :math:`\eta L \le
1 + \lambda_{min}(W)`, so that :math:`W - \eta H` has no eigenvalue below -1. Strong
convexity is used only for atc.

Floating-point rounding also moves the stack, in every local step and every mixing; the
noise covers it as for a single model (``unlearning.methods.rewind.rounding_error``).

Messages are not covered: neither those before the request nor those of the replayed
rounds are noised. With K = T the result is retraining, ``exact`` and noiseless.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.accounting.bounds.rewind_sensitivity import (
    Regime,
    trajectory_sensitivity,
)
from dfl_unlearn.accounting.certificate import Assumption, Certificate
from dfl_unlearn.accounting.gaussian import gaussian_epsilon, gaussian_noise_std
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.dsgd_assumptions import why_dsgd_theory_fails
from dfl_unlearn.errors import SensitivityUnprovenError
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.loop import initial_state
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.tracing.local_history import known_objective_constants
from dfl_unlearn.unlearning.certificates.exact import (
    certify_exact,
    repeated_training,
    retain_set_only,
)
from dfl_unlearn.unlearning.certificates.shared_assumptions import certify_gaussian
from dfl_unlearn.unlearning.methods.rewind.loss_constants import (
    LossConstants,
    nonconvex_by_type,
    user_stated_constant,
)
from dfl_unlearn.unlearning.methods.rewind.r2d import R2d
from dfl_unlearn.unlearning.methods.rewind.rounding_error import (
    RoundingBound,
    training_rounding_bound,
)

_DENSE = 2000
_SLACK = 1e-12
_FIELDS = ("smoothness", "gradient_bound", "strong_convexity")


def rewind_sensitivity_bound(
    *,
    topology: Topology,
    form: str,
    local_steps: int,
    rewind_rounds: int,
    rounds: int,
    learning_rate: float,
    smoothness: float,
    gradient_bound: float,
    forgotten: NDArray[np.float64],
    regime: Regime = "nonconvex",
    strong_convexity: float = 0.0,
) -> float:
    """Bound the distance between the rewound and the retrained models."""
    if regime != "nonconvex" and form == "cta":
        least = eigenvalue_lower_bound(topology)
        fits = local_steps == 1 and learning_rate * smoothness <= 1 + least
        if regime == "strongly_convex" or not fits:
            raise SensitivityUnprovenError(
                f"regime: must be 'nonconvex' for cta with {local_steps} local steps, "
                f"learning_rate * L = {learning_rate * smoothness:.6g} and "
                f"1 + lambda_min(W) = {1 + least:.6g}, got {regime!r}; train with "
                "form='atc', or with one step and a smaller rate for 'convex'"
            )
    # The bound is linear, so 2 eta (m/n) G equals m = 1 of n = 2 with twice the scaled
    # G.
    push = math.nextafter(2 * gradient_bound * math.hypot(*forgotten), math.inf)
    return trajectory_sensitivity(
        rewind_steps=rewind_rounds * local_steps,
        steps=rounds * local_steps,
        learning_rate=learning_rate,
        smoothness=smoothness,
        gradient_bound=push,
        forget=1,
        samples=2,
        regime=regime,
        strong_convexity=strong_convexity,
    )


def eigenvalue_lower_bound(topology: Topology) -> float:
    """Return a lower bound on the eigenvalues of a symmetric W.

    Up to 2000 peers this is the smallest eigenvalue minus a rounding margin; beyond
    that, Gershgorin's bound ``min_i 2 W_ii - 1``.
    """
    weights = topology.weights
    if abs(weights - weights.T).max() > _SLACK:
        raise SensitivityUnprovenError(
            "topology: must have symmetric weights for a convex bound with cta, got "
            "others; use form='atc' or regime='nonconvex'"
        )
    if topology.n > _DENSE:
        return float(2 * weights.diagonal().min() - 1)
    return float(np.linalg.eigvalsh(weights.toarray())[0]) - _SLACK * topology.n


@dataclass(frozen=True, kw_only=True)
class NetworkBound:
    """Bound on the distance between the rewound and the retrained models.

    It applies to the stack of all models, and ``sensitivity`` includes ``rounding``.
    """

    sensitivity: float
    rounding: RoundingBound
    assumptions: tuple[Assumption, ...]


def a_priori_sensitivity_bound(
    method: R2d, run: TrainedRun, request: ResolvedRequest, rewind: int
) -> NetworkBound:
    """Compute the bound from hyperparameters, run and request, without training."""
    constants = _loss_constants(method, run, request)
    constants.check_regime(method)
    smooth, slope = constants.smoothness, constants.gradient_bound
    assert smooth is not None
    assert slope is not None
    convex = constants.strong_convexity
    mu = None if convex is None else float(convex.value)
    local, trainer = run.config.local, run.config.trainer
    form = trainer.form if isinstance(trainer, DSgd) else "atc"
    possible: dict[Regime, bool] = {
        "nonconvex": True,
        "convex": mu is not None,
        "strongly_convex": mu is not None and mu > 0,
    }
    if constants.nonconvex and method.regime == "auto":
        possible = {"nonconvex": True}
    asked = [r for r in possible if method.regime in ("auto", r) and possible[r]]
    by_name: dict[Regime, float] = {}
    for regime in asked:
        try:
            by_name[regime] = rewind_sensitivity_bound(
                topology=run.topology,
                form=form,
                local_steps=int(local.per_round(run.data.sizes).max()),
                rewind_rounds=rewind,
                rounds=run.config.rounds,
                learning_rate=local.learning_rate,
                smoothness=float(smooth.value),
                gradient_bound=float(slope.value),
                forgotten=_forgotten_fractions(run, request),
                regime=regime,
                strong_convexity=mu or 0.0,
            )
        except SensitivityUnprovenError:
            if method.regime != "auto":
                raise
    if not by_name or not math.isfinite(min(by_name.values())):
        listed = ", ".join(f"{name} {value:.3g}" for name, value in by_name.items())
        raise SensitivityUnprovenError(
            f"regime: must give a finite bound, got {method.regime!r} with "
            f"{listed or 'none for this model'}; rewind further, up to all "
            f"{run.config.rounds} rounds, or use epsilon=None"
        )
    regime = min(by_name, key=lambda name: by_name[name])
    rounding = _rounding_error_bound(run, request, constants, regime)
    sensitivity, rounded = rounding.add_to_sensitivity(by_name[regime])
    return NetworkBound(
        sensitivity=sensitivity,
        rounding=rounding,
        assumptions=(
            *constants.assumptions(regime),
            *_bound_conditions(run, request, form),
            *rounded,
            *run.conditions(request),
        ),
    )


def _rounding_error_bound(
    run: TrainedRun, request: ResolvedRequest, constants: LossConstants, regime: Regime
) -> RoundingBound:
    """Bound the rounding error of the rewound and the retrained stack."""
    config, local = run.config, run.config.local
    smooth, slope = constants.smoothness, constants.gradient_bound
    assert smooth is not None
    assert slope is not None
    slopes = [float(slope.value)]  # other peers' states move too
    for peer in range(run.topology.n):
        per_peer = known_objective_constants(run, peer, request.mask(run.data))
        if "gradient_bound" in per_peer:
            slopes.append(float(per_peer["gradient_bound"].value))
    convex = constants.strong_convexity
    start = initial_state(run.model, run.topology.n, config, run.rng).params
    return training_rounding_bound(
        model=run.model,
        dtype=run.state.params.dtype,
        start_norm=float(start.double().norm(dim=1).max()),
        steps=config.rounds * int(local.per_round(run.data.sizes).max()),
        learning_rate=local.learning_rate,
        smoothness=float(smooth.value),
        gradient_bound=max(slopes),
        rows=int(run.data.sizes.max()),
        decay=run.model.l2 + local.weight_decay,
        clipped=config.clip_norm is not None,
        regime=regime,
        strong_convexity=0.0
        if convex is None or regime != "strongly_convex"
        else float(convex.value),
        peers=run.topology.n,
        mixed=int((run.topology.weights != 0).sum(axis=1).max()),
    )


def _forgotten_fractions(
    run: TrainedRun, request: ResolvedRequest
) -> NDArray[np.float64]:
    """Return the fraction of each peer's samples removed by all requests so far."""
    retained = run.data.without(request).retained
    shares: NDArray[np.float64] = 1 - retained / np.maximum(run.data.sizes, 1)
    return shares * (run.data.sizes > 0)


def _loss_constants(
    method: R2d, run: TrainedRun, request: ResolvedRequest
) -> LossConstants:
    """Return L over all peers, G over those that lost samples, and mu if convex."""
    gone = request.mask(run.data)
    per_peer = [
        known_objective_constants(run, peer, gone) for peer in range(run.topology.n)
    ]
    lacking = np.flatnonzero(_forgotten_fractions(run, request) > 0)
    everyone = range(run.topology.n)
    by_name: dict[str, Assumption | None] = dict.fromkeys(_FIELDS)
    for field in _FIELDS:
        peers = lacking.tolist() if field == "gradient_bound" else everyone
        given: float | None = getattr(method, field)
        if given is not None:
            decay = run.model.l2 + run.config.local.weight_decay
            by_name[field] = user_stated_constant(field, given, run.model, decay)
        elif all(field in per_peer[peer] for peer in peers):
            each = [per_peer[peer][field] for peer in peers]
            each.sort(key=lambda constant: float(constant.value))
            by_name[field] = each[0 if field == "strong_convexity" else -1]
        elif field != "strong_convexity":
            raise SensitivityUnprovenError(
                f"{field}: must be known to certify the network, got none for this "
                f"model; pass {field} to r2d, train with clip_norm or on a linear "
                "model, or use epsilon=None"
            )
    # Clipping per-sample gradients can make even a linear model non-convex.
    unproven = any("strong_convexity" not in each for each in per_peer)
    return LossConstants(
        **by_name,
        nonconvex=nonconvex_by_type(run.model) or (run.model.convex and unproven),
    )


def _bound_conditions(
    run: TrainedRun, request: ResolvedRequest, form: str
) -> list[Assumption]:
    """Return the conditions of the bound, each held or violated."""
    config, local = run.config, run.config.local
    steps = local.per_round(run.data.sizes)
    retained = run.data.without(request).retained
    why = why_dsgd_theory_fails(run, despite=("weights",))
    checks = [
        ("training iteration", not why, why or f"d-sgd, {form}"),
        ("mixing", run.topology.stochastic == "doubly", f"{run.topology.stochastic}"),
        ("network", config.schedule is None, "the same in every round"),
        (
            "batches",
            local.batch_size is None or local.batch_size >= run.data.sizes.max(),
            f"{'all' if local.batch_size is None else local.batch_size} samples",
        ),
        ("learning rate", local.rates == "constant", local.rates),
        ("momentum", local.momentum == 0, f"{local.momentum:g}"),
        ("local steps", steps.min() == steps.max(), f"at most {steps.max()} a round"),
        ("weights of peers", config.peer_weighting == "uniform", config.peer_weighting),
        (
            "rows left at owners",
            bool((retained > 0).all()),
            f"at least {retained.min()}",
        ),
    ]
    if local.optimizer != "sgd":
        checks.append(("optimizer", False, local.optimizer))
    return [
        Assumption(
            name=name,
            value=value,
            source="proven",
            state="held" if fits else "violated",
            note="the bound assumes full-batch D-SGD with a constant learning rate",
        )
        for name, fits, value in checks
    ]


def exact_certificate(run: TrainedRun, request: ResolvedRequest) -> Certificate:
    """Return the certificate of models that were never trained on the forget set."""
    return certify_exact(
        run,
        request,
        method="at-peer",
        assumptions=(
            retain_set_only(
                "all peers restarted from the initial parameters; the forgotten "
                "samples have weight 0 in every step"
            ),
            *run.conditions(request),
        ),
        reference=repeated_training(run, request),
    )


def noised_rewind_certificate(
    method: R2d, run: TrainedRun, request: ResolvedRequest, rewind: int
) -> Certificate:
    """Return the certificate of the joint release of all peers' models."""
    bound = a_priori_sensitivity_bound(method, run, request, rewind)
    assumptions = [*bound.assumptions]
    noise_std = method.noise_std
    if noise_std is None:
        assert method.epsilon is not None
        noise_std = gaussian_noise_std(
            method.epsilon, method.delta, bound.sensitivity, method.calibration
        )
        epsilon = method.epsilon
    else:
        epsilon = gaussian_epsilon(bound.sensitivity / noise_std, method.delta)
    assumptions += bound.rounding.noise_floor_assumptions(noise_std)
    return certify_gaussian(
        run,
        request,
        GaussianRelease(sensitivity=bound.sensitivity, noise_std=noise_std),
        method="at-peer",
        group_size=request.size(run.data),
        epsilon=epsilon,
        delta=method.delta,
        bound="trajectory",
        assumptions=assumptions,
        exposure=(
            f"the models that neighbours exchange in the {rewind} replayed rounds are "
            "not noised: scope joint covers only the final models",
            "the checkpoint that training resumed from depends on the forget set and "
            "remains at every peer as secret state: every later release that starts "
            "from it spends these samples' privacy budget again (see the ledger)",
        ),
        reference="a network trained without the forget set, plus the same noise",
        notes=("the number of forgotten samples is treated as public",),
    )
