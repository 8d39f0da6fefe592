r"""A priori bounds on the error of a Newton correction.

With :math:`F^-` :math:`\lambda`-strongly convex and its Hessian M-Lipschitz, one Newton
step from :math:`\hat\theta`, solved exactly, ends within
:math:`M \|\nabla F^-(\hat\theta)\|^2 / (2 \lambda^3)` of the minimizer
(``docs/derivations.md`` D6). Public numbers bound the gradient:

.. math:: g_{max} = \min(\kappa\tau + L \sum_z |c_z|
          + (\kappa - 1) \lambda \|\hat\theta\|,\; L + \lambda \|\hat\theta\|)

where :math:`\tau` is the gradient norm recorded in training, L bounds every per-sample
gradient, and :math:`c_z, \kappa` are as in
``unlearning.certificates.minimizer_distance``. An approximate curvature that is also at
least :math:`\lambda` adds :math:`g_{max}/\lambda`; damping the exact one by
:math:`\gamma` adds :math:`\gamma g_{max} / (\lambda (\lambda + \gamma))`.

These bounds are often vacuous, and the certificate does not use them: the noise is
calibrated to the public ``residual_cap``, which is compared with the distance measured
**after** the correction. They belong to the evidence, because they depend on the
training record and the stored samples, and show how much the measurement gains.
"""

import math
from dataclasses import dataclass

from torch import Tensor

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.minimizer_distance import GradientRemoval
from dfl_unlearn.unlearning.protocols.newton.hyperparameters import NewtonFields


@dataclass(frozen=True, kw_only=True)
class PriorBound:
    """A priori bounds for the corrected model.

    Attributes:
        gradient: gmax, the bound on the retain-set gradient at the mean model; inf if
            per-sample gradients are unbounded.
        shift: Bound on the uncorrected mean model's distance, ``gradient / lambda``.
        newton: Bound on the distance after one exactly solved step.
        curvature: Additional error from an approximate curvature.
        sentence: The bounds and the source of every constant, for the evidence.
    """

    gradient: float = math.inf
    shift: float = math.inf
    newton: float = math.inf
    curvature: float = math.inf
    sentence: str

    @property
    def total(self) -> float:
        """Delta_pri: the Newton term plus the curvature term."""
        return self.newton + self.curvature

    @property
    def numbers(self) -> dict[str, float]:
        """The finite bounds, keyed as in ``Outcome.info``."""
        found = {"prior_shift_bound": self.shift, "prior_bound": self.total}
        return {name: value for name, value in found.items() if value < math.inf}


def infinite_bound(why: str) -> PriorBound:
    """Return an infinite bound whose sentence gives the reason."""
    return PriorBound(sentence=f"bound before the correction: none is known {why}")


def bound_after_one_newton_step(
    protocol: NewtonFields, run: TrainedRun, request: ResolvedRequest, theta: Tensor
) -> PriorBound:
    """Return the bound after one Newton step from the mean model ``theta``."""
    if run.config.faults:
        return infinite_bound(
            "in a network with faults: it relies on the training record"
        )
    if not (run.model.convex and run.model.l2 > 0):
        return infinite_bound("for a model that is not strongly convex")
    model = run.model
    constants, origin = _proven_model_constants(run)
    change = float(constants["hessian_lipschitz"].value)
    gradient, parts = _gradient_bound(run, request, theta, constants)
    parts += origin
    newton = 0.0 if change == 0 else change / (2 * model.l2**3) * gradient**2
    factor = _inverse_curvature_error_bound(protocol, model.l2)
    extra = factor * gradient if factor else 0.0
    total = newton + extra
    verdict = _format_bound(total, protocol.residual_cap)
    added = " + curvature error" if extra else ""
    return PriorBound(
        gradient=gradient,
        shift=gradient / model.l2,
        newton=newton,
        curvature=extra,
        sentence="bound before the correction, not used by the certificate: Delta_pri "
        f"= M gmax^2 / (2 lambda^3){added} = {verdict} after one step solved exactly; "
        f"lambda = {model.l2:g} (l2, proven), M = {change:.6g} "
        f"({model.label_loss or model.loss_name}, proven for B), beta = "
        f"{float(constants['smoothness'].value):.6g} (likewise), gmax = "
        f"{gradient:.6g} ({parts})",
    )


def _proven_model_constants(run: TrainedRun) -> tuple[dict[str, Assumption], str]:
    """Return the model's proven constants and the source of their input radius."""
    if (bound := run.model.jacobian_bound) is not None:
        return dict(run.model.constants(bound)), f"; B = {bound:.6g} of the Jacobian"
    bias = any(name.endswith("bias") for name in run.model.segments)
    radius, public = run.data.input_radius(bias=bias)
    origin = "the public range of the features" if public else "the stored samples"
    return dict(run.model.constants(radius)), f"; B = {radius:.6g} from {origin}"


def _gradient_bound(
    run: TrainedRun,
    request: ResolvedRequest,
    theta: Tensor,
    constants: dict[str, Assumption],
) -> tuple[float, str]:
    """Return gmax and a description of it."""
    model, found = run.model, constants.get("gradient_bound")
    if found is None:
        return math.inf, "L is unknown: parameters and labels have no public bound"
    size = model.l2 * float(theta.norm())
    slope = float(found.value)
    anywhere = slope + size
    tau = (
        math.inf
        if run.record is None
        else run.record.training_residual.get(run.state.round, math.inf)
    )
    removal = GradientRemoval.of(run.data, request, run.config.peer_weighting)
    taken = removal.worst_case_norm(run.data, request, slope)
    near = removal.kappa * tau + taken + (removal.kappa - 1) * size
    if anywhere < near:
        return anywhere, f"L + lambda |theta|, L = {slope:.6g} (proven for B)"
    taken += (removal.kappa - 1) * size
    return (
        near,
        (
            f"kappa tau + removed, tau = {tau:.3g} (recorded in training), removed "
            f"{taken:.6g}, L = {slope:.6g} (proven for B)"
        ),
    )


def _format_bound(total: float, cap: float) -> str:
    """Format a bound, marking it if it is vacuous."""
    if not math.isfinite(total):
        return "none, since L is unknown"
    return f"{total:.6g}" + (" (vacuous: above the cap)" if total > cap else "")


def _inverse_curvature_error_bound(protocol: NewtonFields, l2: float) -> float:
    """Bound the difference between the approximate and the exact inverse curvature."""
    damping = protocol.least_damping
    if protocol.curvature == "exact_cg":
        return damping / (l2 * (l2 + damping))
    if protocol.sparsify is not None:  # dropped entries equal the damping
        return 1 / min(l2, damping)
    return 1 / l2
