r"""How far a correction can be off, told before it is taken.

With :math:`F^-` :math:`\lambda`-strongly convex and its Hessian M-Lipschitz, one Newton
step from :math:`\hat\theta`, solved exactly, ends within
:math:`M \|\nabla F^-(\hat\theta)\|^2 / (2 \lambda^3)` of the minimizer
(``docs/derivations.md`` D6). Public numbers bound the gradient:

.. math:: g_{max} = \min(\kappa\tau + L \sum_z |c_z|
          + (\kappa - 1) \lambda \|\hat\theta\|,\; L + \lambda \|\hat\theta\|)

with :math:`\tau` the gradient norm that training recorded, L the bound on every
sample's gradient and :math:`c_z, \kappa` as in ``unlearning.certificates.shift``. A
curvature other than the exact one, but at least :math:`\lambda` as well, adds
:math:`g_{max}/\lambda`; damping :math:`\gamma` of the exact one adds :math:`\gamma
g_{max} / (\lambda (\lambda + \gamma))`.

These bounds are often vacuous, and nothing rests on them: the noise goes by the public
cap, and the cap is compared with the distance measured **after** the correction. They
are part of the evidence, which shows how much is owed to the measurement: what was
recorded in training and the stored rows went into them.
"""

import math
from dataclasses import dataclass

from torch import Tensor

from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.unlearning.certificates.shift import Removal
from dfl_unlearn.unlearning.newton.fields import NewtonFields

_UNKNOWN = "bound before the correction: none is known "


@dataclass(frozen=True, kw_only=True)
class PriorBound:
    """What public numbers say of the corrected model before it is computed.

    Attributes:
        gradient: gmax, on the gradient of what is kept at the mean model; inf where
            the loss has no bound on its samples' gradients.
        shift: On the distance of the uncorrected mean model, ``gradient / lambda``.
        newton: On the distance after one step, solved exactly.
        curvature: What curvature other than the exact one may add.
        sentence: All of it with every constant's source, for the evidence.
    """

    gradient: float
    shift: float
    newton: float
    curvature: float
    sentence: str

    @property
    def total(self) -> float:
        """Delta_pri: Newton's part and the curvature's."""
        return self.newton + self.curvature

    @property
    def numbers(self) -> dict[str, float]:
        """What is finite of it, by the name that an outcome's info gives it."""
        found = {"prior_shift_bound": self.shift, "prior_bound": self.total}
        return {name: value for name, value in found.items() if value < math.inf}


def why_no_bound(run: TrainedRun) -> str:
    """Say why no variant has a bound on this run; empty where one may."""
    if run.config.faults:
        return "in a network with faults: it rests on what training recorded"
    if not (run.model.convex and run.model.l2 > 0):
        return "for a model that is not strongly convex"
    return ""


def no_bound(why: str) -> PriorBound:
    """Return a bound that is infinite, with the reason as its sentence."""
    return PriorBound(
        gradient=math.inf,
        shift=math.inf,
        newton=math.inf,
        curvature=math.inf,
        sentence=_UNKNOWN + why,
    )


def bound_after_step(
    protocol: NewtonFields, run: TrainedRun, request: ForgetRequest, theta: Tensor
) -> PriorBound:
    """Return the bound after one Newton step from the mean model ``theta``."""
    if why := why_no_bound(run):
        return no_bound(why)
    model = run.model
    constants, origin = _constants(run)
    change = float(constants["hessian_lipschitz"].value)
    gradient, _, parts = _gradient(run, request, theta, constants, recorded_only=False)
    parts += origin
    newton = 0.0 if change == 0 else change / (2 * model.l2**3) * gradient**2
    factor = _curvature(protocol, model.l2)
    extra = factor * gradient if factor else 0.0
    total = newton + extra
    verdict = _verdict(total, protocol.residual_cap)
    added = " + what the curvature is off by" if extra else ""
    return PriorBound(
        gradient=gradient,
        shift=gradient / model.l2,
        newton=newton,
        curvature=extra,
        sentence="bound before the correction, on which nothing rests: Delta_pri = M "
        f"gmax^2 / (2 lambda^3){added} = {verdict} after one step solved exactly; "
        f"lambda = {model.l2:g} (l2, proven), M = {change:.6g} ({model.loss_name}, "
        f"proven for B), beta = {float(constants['smoothness'].value):.6g} (likewise), "
        f"gmax = {gradient:.6g} ({parts})",
    )


def bound_without_messages(
    protocol: NewtonFields, run: TrainedRun, request: ForgetRequest, theta: Tensor
) -> PriorBound:
    """Return the bound of a requester that corrects ``theta`` alone."""
    constants, origin = _constants(run)
    gradient, removed, parts = _gradient(
        run, request, theta, constants, recorded_only=True
    )
    parts += origin
    l2 = run.model.l2
    total = (gradient - removed / 2) / l2 if gradient < math.inf else math.inf
    verdict = _verdict(total, protocol.residual_cap)
    return PriorBound(
        gradient=gradient,
        shift=gradient / l2,
        newton=total,
        curvature=0.0,
        sentence="bound before the correction, on which nothing rests: Delta_pri = "
        f"(gmax - removed / 2) / lambda = {verdict} with one owner; lambda = {l2:g} "
        f"(l2, proven), gmax = {gradient:.6g} ({parts})",
    )


def _constants(run: TrainedRun) -> tuple[dict[str, Assumption], str]:
    """Return the model's proven constants, and where their input radius comes from."""
    if (bound := run.model.jacobian_bound) is not None:
        return dict(run.model.constants(bound)), f"; B = {bound:.6g} of the Jacobian"
    bias = any(name.endswith("bias") for name in run.model.segments)
    radius, public = run.data.input_radius(bias=bias)
    origin = "the public range of the features" if public else "the stored rows"
    return dict(run.model.constants(radius)), f"; B = {radius:.6g} from {origin}"


def _gradient(
    run: TrainedRun,
    request: ForgetRequest,
    theta: Tensor,
    constants: dict[str, Assumption],
    *,
    recorded_only: bool,
) -> tuple[float, float, str]:
    """Return gmax, its part that is removed, and how they were got."""
    model, found = run.model, constants.get("gradient_bound")
    if found is None:
        return (
            math.inf,
            math.inf,
            "L is unknown: parameters and labels have no public bound",
        )
    size = model.l2 * float(theta.norm())
    slope = float(found.value)
    anywhere = slope + size
    tau = (
        math.inf
        if run.record is None
        else run.record.training_residual.get(run.state.round, math.inf)
    )
    removal = Removal.of(run.data, request, run.config.peer_weighting)
    taken = removal.worst(run.data, request, slope)
    near = removal.kappa * tau + taken + (removal.kappa - 1) * size
    if anywhere < near and not recorded_only:
        return anywhere, taken, f"L + lambda |theta|, L = {slope:.6g} (proven for B)"
    taken += (removal.kappa - 1) * size
    return (
        near,
        taken,
        (
            f"kappa tau + what is removed, tau = {tau:.3g} (recorded in training), "
            f"removed {taken:.6g}, L = {slope:.6g} (proven for B)"
        ),
    )


def _verdict(total: float, cap: float) -> str:
    """Return a bound in words."""
    if not math.isfinite(total):
        return "none, since L is unknown"
    return f"{total:.6g}" + (" (vacuous: above the cap)" if total > cap else "")


def _curvature(protocol: NewtonFields, l2: float) -> float:
    """Return a bound on how far the inverse curvature is from the exact one."""
    if protocol.curvature == "exact_cg":
        return protocol.damping / (l2 * (l2 + protocol.damping))
    if protocol.sparsify is not None:  # dropped entries are the damping alone
        return 1 / min(l2, protocol.damping)
    # Lissa's series over changing rows is no symmetric matrix; its norm is bounded.
    return (2 if protocol.curvature == "lissa" else 1) / l2
