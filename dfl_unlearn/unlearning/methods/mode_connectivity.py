"""Mode connectivity: Bezier curves between two parameter vectors."""

from collections.abc import Callable

import torch
from torch import Tensor

from dfl_unlearn._core.optimizer_step import step_optimizer
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer
from dfl_unlearn.unlearning.single_model.workspace import LocalWork


def quadratic_bezier_point(
    start: Tensor, control: Tensor, end: Tensor, t: float
) -> Tensor:
    """Return a point of the quadratic Bezier curve.

    ``(1-t)^2 start + 2t(1-t) control + t^2 end``: ``start`` at 0 and ``end`` at 1; a
    straight line where ``control`` is their midpoint.
    """
    return (1 - t) ** 2 * start + 2 * t * (1 - t) * control + t**2 * end


def fit_bezier_control_point(
    work: LocalWork,
    loss: Callable[[Tensor], Tensor],
    rows: int,
    *,
    start: Tensor,
    control: Tensor,
    end: Tensor,
    t: float,
    optimizer: LocalOptimizer,
    steps: int,
) -> Tensor:
    """Fit the control point so that the model at t has a small loss, and return it.

    ``loss`` takes the parameters ``(P,)`` at t. The inputs are not modified. Every step
    counts as ``rows`` gradients of ``work``, until its budget is spent.
    """
    moved = control.detach().clone().requires_grad_()
    steps_of = optimizer.build(moved)
    for _ in range(steps):
        if work.spent():
            break
        with work.training_mode():
            value = loss(quadratic_bezier_point(start, moved, end, t))
        work.sample_gradients += rows
        (moved.grad,) = torch.autograd.grad(value, [moved])
        step_optimizer(steps_of)
    return moved.detach()
