"""Inverse-Hessian-vector products: conjugate gradients and Woodbury."""

from dataclasses import dataclass

import torch
from torch import Tensor

from dfl_unlearn.errors import NonPositiveCurvatureError, SolverNotConvergedError
from dfl_unlearn.models.curvature.objective_and_operators import LinearOperator


@dataclass(frozen=True, kw_only=True, eq=False)
class LinearSolution:
    """An approximate solution ``(P,)`` float64 of A x = b.

    ``iterations`` counts products with A. ``residuals`` holds ``|b - A x| / |b|`` after
    each, where it is known.
    """

    x: Tensor
    residuals: tuple[float, ...]
    iterations: int


def conjugate_gradient(
    operator: LinearOperator,
    b: Tensor,
    *,
    tolerance: float = 1e-10,
    max_iterations: int = 1000,
    preconditioner: Tensor | None = None,
) -> LinearSolution:
    """Return the solution of A x = b for a symmetric positive definite A.

    ``b`` is ``(P,)`` float64. Iteration stops at ``|b - A x| <= tolerance * |b|``. The
    preconditioner is a positive diagonal ``(P,)`` close to A's.

    Raises:
        NonPositiveCurvatureError: If a direction has v'Av <= 0.
        SolverNotConvergedError: If the tolerance is not met in time.
    """
    x = torch.zeros_like(b)
    r = b.clone()
    scale = float(torch.linalg.vector_norm(b))
    if scale == 0.0:
        return LinearSolution(x=x, residuals=(), iterations=0)
    z = r if preconditioner is None else r / preconditioner
    d = z.clone()
    rz = float(r @ z)
    residuals: list[float] = []
    for k in range(max_iterations):
        product = operator @ d
        curvature = float(d @ product)
        if not curvature > 0:
            raise NonPositiveCurvatureError(
                f"iteration {k + 1} met a direction with v'Hv = {curvature:g}, which "
                "must be > 0; raise damping above the most negative eigenvalue or use "
                "curvature='diag_fisher'"
            )
        alpha = rz / curvature
        x += alpha * d
        r -= alpha * product
        residuals.append(float(torch.linalg.vector_norm(r)) / scale)
        if residuals[-1] <= tolerance:
            return LinearSolution(x=x, residuals=tuple(residuals), iterations=k + 1)
        z = r if preconditioner is None else r / preconditioner
        rz, old = float(r @ z), rz
        d.mul_(rz / old).add_(z)
    raise SolverNotConvergedError(
        f"max_iterations: must be enough for a relative residual of {tolerance:g}, got "
        f"{max_iterations} with {residuals[-1]:.3g} reached; raise it or add damping"
    )


def woodbury_solve(
    gradients: Tensor, weights: Tensor, b: Tensor, *, damping: float
) -> Tensor:
    r"""Return the exact x of :math:`(\gamma I + \sum_r w_r g_r g_r^\top) x = b`.

    Let B have the rows :math:`\sqrt{w_r} g_r`. With fewer samples than parameters this
    uses the Woodbury identity, :math:`x = (b - B^\top (\gamma I + B B^\top)^{-1} B b) /
    \gamma`, a system of N equations; otherwise it solves the P x P system directly.

    ``gradients`` is ``(N, P)`` float64, ``weights`` ``(N,)`` >= 0, and ``damping`` is
    gamma.

    Raises:
        NonPositiveCurvatureError: If the damping is not positive.
    """
    if not damping > 0:
        raise NonPositiveCurvatureError(
            f"damping: must be > 0 for the Woodbury inverse, got {damping:g}; raise "
            "it or use a model with l2 > 0"
        )
    rows = weights.sqrt()[:, None] * gradients
    tall = len(rows) > rows.shape[1]
    matrix = rows.T @ rows if tall else rows @ rows.T
    matrix.diagonal().add_(damping)
    factor = torch.linalg.cholesky(matrix)
    if tall:
        return torch.cholesky_solve(b[:, None], factor)[:, 0]
    inner = torch.cholesky_solve((rows @ b)[:, None], factor)[:, 0]
    return (b - rows.T @ inner) / damping
