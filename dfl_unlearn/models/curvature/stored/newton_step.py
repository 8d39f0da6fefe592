r"""One Newton step from stored sums of gradients and Hessians, and its error bound.

For a model whose outputs are affine in its parameters, let g be the gradient of the
retained objective at any point :math:`\theta_0` and G the Hessian of its data term.
After :math:`v = -(G + \lambda I)^{-1} g` the distance to the minimizer is at most

.. math:: \Delta = qR/2 + \sqrt{q^2 R^2/4 + q} + \|g + (G + \lambda I) v\| / \lambda,
    \qquad q = e^\rho \varphi^2\, v^\top G v / (4 \lambda),

with :math:`\varphi = (e^\rho - 1 - \rho) / \rho`. Here :math:`\rho` bounds the range of
any sample's change of logits under v, and R that range per unit of distance. No sample
is needed to evaluate it. The proof is ``docs/derivations.md`` D27.
"""

import math
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.models.curvature.objective_and_operators import (
    Objective,
    iter_per_sample_gradients,
)
from dfl_unlearn.models.curvature.stored.packed_symmetric import (
    pack_triangle,
    triangle_size,
    unpack_triangle,
)
from dfl_unlearn.models.flat import FlatModel

_HOPELESS = 50.0  # logit range above which the bound is treated as infinite


def hessian_sums_length(model: FlatModel) -> int:
    """Return the length of the vector that ``gradient_and_hessian_sums`` returns."""
    return model.size + triangle_size(model.size)


def hessian_cost_per_sample(model: FlatModel) -> int:
    """Return the cost of one sample's sums, in gradients of 2 P multiplications."""
    return 1 + math.ceil((model.size + 1) / 4)


def newton_step_cost(model: FlatModel) -> int:
    """Return the cost of ``newton_step``, in gradients of 2 P multiplications."""
    return math.ceil(model.size**2 / 12) + model.size


def rounding_error_bound(model: FlatModel, samples: int) -> float:
    """Bound the rounding error of the weighted sums, relative to the largest term.

    Each addition errs by at most 2^-53 of the magnitudes that it adds; the factor 8
    covers the sum over peers, and the products and the softmax within a term.
    """
    return math.ldexp(8 * (samples + model.size + 8), -53)


def gradient_and_hessian_sums(
    model: FlatModel, store: TensorBatch, selected: NDArray[np.bool_], theta: Tensor
) -> tuple[Tensor, Tensor]:
    """Sum gradients and Hessians of the selected samples, without the l2 term.

    ``selected`` is a mask of shape ``(R,)``; no other sample is read.

    Returns:
        The gradient followed by the Hessian's upper triangle, float64; and two maxima
        over the samples: the norm B of the Jacobian of the outputs (for a linear model,
        of the input with its bias column), and the norm of the loss gradient in the
        outputs.
    """
    objective = Objective(
        model=model,
        inputs=store.inputs,
        labels=store.labels,
        weights=selected.astype(np.float64),
    )
    hessian = torch.zeros(model.size, model.size, dtype=torch.float64)
    radius, slope = model.jacobian_bound or 0.0, math.sqrt(2)
    for x, y, _ in objective._chunks:
        outputs = model.predict(theta, x)
        if model.loss_name == "squared-error":
            slope = max(slope, float((outputs - y).abs().max()))
        if model.structure is not None:
            x = x.flatten(1)
            if model.structure.layers[0].bias is not None:
                x = functional.pad(x, (0, 1), value=1.0)
            radius = max(radius, float(x.norm(dim=1).max()))
            _add_linear_hessian_(hessian, x, outputs)
    if model.structure is None:  # linearized: the Fisher information is the Hessian
        for gradients, weights in iter_per_sample_gradients(objective, theta, "model"):
            hessian.addmm_(gradients.T * weights, gradients)
    else:
        order = _as_weight_matrix(model, torch.arange(model.size)).flatten().argsort()
        hessian = hessian[order][:, order]
    gradient = objective.gradient(theta) - model.l2 * theta
    return torch.cat([gradient, pack_triangle(hessian)]), theta.new_tensor(
        [radius, slope]
    )


@dataclass(frozen=True, kw_only=True, eq=False)
class NewtonStep:
    """A Newton step and its error bound.

    ``move`` ``(P,)`` is zero where the system could not be solved. ``gradient_norm`` is
    taken before the step, and ``distance`` bounds the distance to the minimizer after
    it.
    """

    move: Tensor
    gradient_norm: float
    distance: float


def newton_step(
    model: FlatModel, sums: Tensor, theta: Tensor, maxima: Tensor, *, rounding: float
) -> NewtonStep:
    """Compute the Newton step from weighted sums at ``theta``, and bound its error.

    ``sums`` and ``maxima`` are as returned by ``gradient_and_hessian_sums``: the sums
    with the objective's weights, the maxima over at least these samples. ``rounding``
    bounds the error of ``sums`` relative to the largest term of one sample. It matters
    because subtracting samples that dominate the sums leaves this error, not the retain
    set.
    """
    size, l2 = model.size, model.l2
    gradient, hessian = sums[:size] + l2 * theta, unpack_triangle(sums[size:], size)
    damped = hessian + l2 * torch.eye(size, dtype=torch.float64)
    factor, failed = torch.linalg.cholesky_ex(damped)
    move = -torch.cholesky_solve(gradient[:, None], factor)[:, 0]
    before = float(gradient.norm())
    if failed or not move.isfinite().all():
        nothing = torch.zeros_like(theta)
        return NewtonStep(move=nothing, gradient_norm=before, distance=math.inf)
    (radius, slope), length = maxima.tolist(), float(move.norm())
    reach = float(theta.norm()) + length
    residual = float((gradient + damped @ move).norm())
    residual += rounding * (radius * slope + (radius * radius + l2) * reach)
    energy = max(float(move @ hessian @ move), 0.0)
    energy += rounding * (radius * length) * (radius * length)
    per_unit = {"cross-entropy": math.sqrt(2), "binary-logistic": 1.0}
    range_rate = per_unit.get(model.loss_name, 0.0) * radius
    logit_range = range_rate * length
    if model.loss_name == "cross-entropy" and model.structure is not None:
        logit_range = radius * float(torch.pdist(_as_weight_matrix(model, move)).max())
    distance = (
        newton_step_error_bound(logit_range, energy, l2, range_rate) + residual / l2
    )
    return NewtonStep(move=move, gradient_norm=before, distance=distance)


def newton_step_error_bound(
    rho: float, energy: float, l2: float, range_rate: float
) -> float:
    """Return Delta for an exact solve; ``energy`` is v'Gv and ``range_rate`` is R."""
    if not rho <= _HOPELESS:
        return math.inf
    phi = rho * math.exp(rho) / 2 if rho < 1e-4 else (math.expm1(rho) - rho) / rho
    q = math.exp(rho) * phi**2 * energy / (4 * l2)
    half = q * range_rate / 2
    return half + math.hypot(half, math.sqrt(q))


def _add_linear_hessian_(hessian: Tensor, x: Tensor, outputs: Tensor) -> None:
    """Add the Hessian of a linear layer; its parameters are ordered by output."""
    classes = len(hessian) // x.shape[1]
    if outputs.ndim == 1:
        hessian.addmm_(x.T, x)
        return
    p = outputs.softmax(dim=1)
    if classes == 1:  # one logit comes as [0, z]
        hessian.addmm_(x.T * p.prod(dim=1), x)
        return
    scaled = (p[:, :, None] * x[:, None]).flatten(1)
    hessian.addmm_(scaled.T, scaled, alpha=-1)
    hessian += torch.block_diag(*(scaled.T @ x).chunk(classes))


def _as_weight_matrix(model: FlatModel, vector: Tensor) -> Tensor:
    """Return a linear model's vector as the matrix [weight, bias]."""
    assert model.structure is not None
    layer = model.structure.layers[0]
    parts = (part for part in (layer.weight, layer.bias) if part is not None)
    return torch.column_stack([part.view(vector) for part in parts])
