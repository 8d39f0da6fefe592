r"""Proven and estimated smoothness constants and gradient bounds.

An estimate covers some points and directions, whereas the constant of a theorem must
hold everywhere. Both estimators in published code are far too small for a neural
network: a random direction gives about :math:`\|H\|_F / \sqrt P` instead of the largest
eigenvalue, and a minibatch gradient averages out single samples. On a small network
they were 18 times too small. A trajectory bound grows like :math:`e^{\eta L T}`, so an
error in L enters exponentially. Estimates are marked ``estimated``, which makes every
certificate that uses them ``heuristic``.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.curvature.objective_and_operators import (
    LinearOperator,
    Objective,
    PerSampleGradients,
    iter_small_float64_batches,
    mean_objective,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.rng import RngTree

Count = Callable[[int], None]
"""Callback that receives a count of per-sample gradients or products."""


def largest_eigenvalue(
    operator: LinearOperator, size: int, *, rng: RngTree, iterations: int = 50
) -> float:
    """Return a power-iteration estimate of a PSD operator's largest eigenvalue.

    The estimate converges **from below**, so it is not a proven bound, and a step size
    derived from it needs a margin.

    It is the Rayleigh quotient after ``iterations`` products; ``rng`` draws the initial
    vector (purpose ``method``).
    """
    v = rng.normal((size,), "method", request="largest-eigenvalue")
    value = 0.0
    for _ in range(iterations):
        v = v / torch.linalg.vector_norm(v)
        product = operator @ v
        value = float(v @ product)
        v = product
    return value


def estimate_smoothness(
    model: FlatModel,
    params: Tensor,
    data: TensorBatch,
    *,
    rng: RngTree,
    iterations: int = 50,
    safety: float = 1.0,
    count: Count | None = None,
) -> Assumption:
    """Estimate L of the mean loss, l2 term included, at the given points.

    Power iteration finds the Hessian eigenvalue of largest magnitude, from below.

    Args:
        model: The model.
        params: Points of a trajectory, ``(S, P)``, or one point, ``(P,)``; the maximum
            over them is used.
        data: The samples of the mean loss.
        rng: Draws directions, purpose ``method``.
        iterations: Products per point.
        safety: Factor >= 1 on the result.
        count: Callback for the caller's cost accounting.

    Returns:
        The constant, with source ``estimated``, which cannot support a guarantee.
    """
    objective, points, told = _prepare_estimate(model, params, data, safety, count)
    largest = 0.0
    for place, theta in enumerate(points):
        operator = objective.hessian(theta)
        v = rng.normal(theta.shape, "method", request="smoothness", round=place)
        for _ in range(iterations):
            v = operator @ (v / torch.linalg.vector_norm(v))
            told(operator.rows)
            size = float(torch.linalg.vector_norm(v))
            largest = max(largest, size)
            if size == 0:  # the vector is in the Hessian's null space
                break
    how = f"power iteration, {iterations} products"
    return Assumption(
        name="smoothness (beta)",
        value=safety * largest,
        source="estimated",
        note=f"{how} at each of {len(points)} states of the mean loss of "
        f"{objective.rows} samples, times {safety:g}; not a bound at other points",
    )


def estimate_gradient_bound(
    model: FlatModel,
    params: Tensor,
    data: TensorBatch,
    *,
    safety: float = 1.0,
    count: Count | None = None,
) -> Assumption:
    """Estimate G, the norm of one sample's data gradient, at the given points.

    Args:
        model: The model.
        params: Points of a trajectory, ``(S, P)``, or one point, ``(P,)``; the maximum
            over them is used.
        data: The samples.
        safety: Factor >= 1 on the result.
        count: Callback for the caller's cost accounting.

    Returns:
        The constant, with source ``estimated``, which cannot support a guarantee.
    """
    objective, points, told = _prepare_estimate(model, params, data, safety, count)
    largest = 0.0
    for theta in points:
        gradients = PerSampleGradients(model, theta)
        for x, y, _ in iter_small_float64_batches(objective):
            norms = gradients.gradients(x, y).norm(dim=1)
            largest = max(largest, float(norms.max()))
        told(objective.rows)
    return Assumption(
        name="gradient bound (L)",
        value=safety * largest,
        source="estimated",
        note=f"largest gradient of single samples at {len(points)} states, "
        f"{objective.rows} samples in total, times {safety:g}; not a bound at other "
        "points",
    )


def _prepare_estimate(
    model: FlatModel,
    params: Tensor,
    data: TensorBatch,
    safety: float,
    count: Count | None,
) -> tuple[Objective, Tensor, Count]:
    """Validate the arguments; return objective, points ``(S, P)`` and callback."""
    validate.number(at_least=1, safety=safety)
    points = params.detach().double()
    points = points[None] if points.ndim == 1 else points
    if points.ndim != 2 or points.shape[1] != model.size or not len(points):
        raise InvalidArgumentError(
            f"params: must have the shape (S, {model.size}) or ({model.size},), got "
            f"{tuple(params.shape)}; stack the states of a trajectory"
        )
    if not len(data):
        raise InvalidArgumentError(
            "data: must have at least one sample, got none; pass the training samples"
        )
    return mean_objective(model, data), points, count or (lambda _: None)
