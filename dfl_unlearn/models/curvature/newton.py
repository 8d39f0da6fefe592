r"""Newton's method on a weighted objective, with residuals that bound the error.

For a :math:`\lambda`-strongly convex F any point satisfies
:math:`\|\theta - \theta^*\| \le \|\nabla F(\theta)\| / \lambda`, however it was
obtained (``docs/derivations.md`` D4); ``NewtonPath.residuals`` holds the gradient norms
from which a caller takes that bound.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from dfl_unlearn.models.curvature.inverse_hessian_solvers import conjugate_gradient
from dfl_unlearn.models.curvature.objective_and_operators import Objective


@dataclass(frozen=True, kw_only=True, eq=False)
class NewtonPath:
    """The final point and the history of a run of Newton's method.

    Attributes:
        theta: The last point, shape ``(P,)`` float64.
        residuals: Gradient norm at the start and after every step.
        gradients: Full-batch gradient evaluations; the preconditioner counts as one per
            step.
        solver_iterations: Full-batch Hessian-vector products.
        solver_residuals: Relative residuals of all inner iterations.
    """

    theta: Tensor
    residuals: tuple[float, ...]
    gradients: int
    solver_iterations: int
    solver_residuals: tuple[float, ...]


def newton_step(
    objective: Objective,
    theta: Tensor,
    gradient: Tensor,
    *,
    damping: float,
    tolerance: float,
    max_iterations: int,
) -> tuple[Tensor, tuple[float, ...]]:
    """Return ``-(H + damping I)^-1 gradient`` at theta and the solver's residuals.

    There is one relative residual per Hessian-vector product, and ``tolerance`` bounds
    the last. The step is ``(P,)`` float64.
    """
    operator = objective.hessian(theta, damping=damping)
    preconditioner = (
        None if objective._only_linear_layer is None else operator.diagonal()
    )
    solution = conjugate_gradient(
        operator,
        gradient,
        tolerance=tolerance,
        max_iterations=max_iterations,
        preconditioner=preconditioner,
    )
    return -solution.x, solution.residuals


def newton_minimize(
    objective: Objective,
    theta: Tensor,
    *,
    target: float,
    least_steps: int = 1,
    most_steps: int = 10,
    damping: float = 0.0,
    max_iterations: int = 1000,
) -> NewtonPath:
    """Return the path of Newton steps until the gradient norm is at most ``target``.

    The linear solves are inexact, with a relative residual of ``min(0.1,
    sqrt(|g|/|g0|))`` but never tighter than the target requires. A step that would
    raise the gradient norm is halved (up to 30 times).

    The objective must be strongly convex. ``least_steps`` are taken even if the target
    is already met, and the last residual may be above it. See ``newton_step`` for
    ``damping`` and ``max_iterations``.
    """
    theta = theta.double().clone()
    gradient = objective.gradient(theta)
    norms = [float(torch.linalg.vector_norm(gradient))]
    evaluations = 1
    solver: list[float] = []
    for step in range(most_steps):
        if step >= least_steps and norms[-1] <= target:
            break
        if norms[-1] == 0.0:
            break
        forcing = min(0.1, (norms[-1] / max(norms[0], 1e-300)) ** 0.5)
        tolerance = max(
            forcing if norms[-1] > target else 0.1, 0.3 * target / norms[-1]
        )
        move, residuals = newton_step(
            objective,
            theta,
            gradient,
            damping=damping,
            tolerance=min(tolerance, 0.5),
            max_iterations=max_iterations,
        )
        solver += residuals
        evaluations += (
            objective._only_linear_layer is not None
        )  # the preconditioner's pass
        for halving in range(31):
            candidate = theta + move * 0.5**halving
            new = objective.gradient(candidate)
            evaluations += 1
            norm = float(torch.linalg.vector_norm(new))
            if norm < norms[-1] or norm <= target:
                break
        theta, gradient = candidate, new
        norms.append(norm)
    return NewtonPath(
        theta=theta,
        residuals=tuple(norms),
        gradients=evaluations,
        solver_iterations=len(solver),
        solver_residuals=tuple(solver),
    )


def descend(
    objective: Objective,
    theta: Tensor,
    direction: Callable[[Tensor, Tensor, int], Tensor],
    *,
    target: float,
    least_steps: int = 1,
    most_steps: int = 10,
) -> NewtonPath:
    """Take steps of an approximate Newton method until the gradient norm is small.

    A step is halved (up to 30 times) until the directional derivative at its end is at
    most half the magnitude of that at its start. On a quadratic it then overshoots the
    line minimum by at most 50 %, so F decreases even if a surrogate underestimates the
    curvature. The gradient norm may grow along the way. Only gradients are compared,
    because differences in F fall below rounding error long before the target is met.

    ``direction`` maps (theta, gradient, step index) to the step. The other arguments
    are those of ``newton_minimize``; the caller checks the last residual.

    Returns:
        The path, counting only the gradients of the line search. It ends early if a
        direction is not a descent direction.
    """
    theta = theta.double().clone()
    gradient = objective.gradient(theta)
    norms = [float(torch.linalg.vector_norm(gradient))]
    evaluations = 1
    for step in range(most_steps):
        if norms[-1] == 0.0 or (step >= least_steps and norms[-1] <= target):
            break
        move = direction(theta, gradient, step)
        slope = float(move @ gradient)
        if not slope < 0:
            break
        for halving in range(31):
            candidate = theta + move * 0.5**halving
            new = objective.gradient(candidate)
            evaluations += 1
            if float(move @ new) <= -0.5 * slope:
                break
        theta, gradient = candidate, new
        norms.append(float(torch.linalg.vector_norm(gradient)))
    return NewtonPath(
        theta=theta,
        residuals=tuple(norms),
        gradients=evaluations,
        solver_iterations=0,
        solver_residuals=(),
    )
