r"""Heuristic refit of a neural network to the retain set by natural-gradient steps.

A neural network's Hessian has negative eigenvalues, and the retain loss is flat in
exactly the directions learned only from the forget set, so minimizing it leaves a
backdoor trigger in place. Training without the forget set would not have moved from the
initial parameters :math:`\theta_0` in those directions. So the model is first moved
part of the way back to :math:`\theta_0`, and then takes steps

.. math:: -(F + (\lambda + \mu + \gamma) I)^{-1} (g + \gamma (\theta - \theta_0))

with the batch gradient g and the Fisher information F of
``models.curvature.running_fisher``. Directions that the retain set constrains are
preserved, and the others decay. The proximal term :math:`\gamma` ends halfway through,
and is paused while the loss is too high. The damping :math:`\mu` follows the
Levenberg-Marquardt rule, as in Martens and Grosse (2015) [partial]: it rises if a step
gains less than predicted and falls otherwise. In the second half the learning rate
decays to 0 and the damping can only rise. Short steps always gain what was predicted,
so the rule would otherwise cancel the decay and leave the minibatch noise in the
result.

The constants were chosen on digits, MNIST and Fashion-MNIST; see ``docs/newton.md``.
"""

import math
from dataclasses import dataclass, replace
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.errors import SolverDivergedError
from dfl_unlearn.models.curvature.lbfgs import Spend
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.curvature.running_fisher import RunningFisher

# The run has _PASSES epochs, at least _STEPS steps; the budget may end it earlier.
_STEPS = 100
_PASSES = 5
_BATCH_ROWS = (16, 128)
_UPDATE_EVERY = 10
_RATE = 0.03
_MOMENTUM = 0.7
_FIRST_DAMPING = 0.03
_LEAST_DAMPING = 5e-3  # below this, one rare sample can derail a fitted model
_WAY_BACK = 0.5
_PULL = 0.3  # gamma over mu
_TOLERATED = 0.15  # tolerated loss increase, as a fraction of training's decrease


class Passes(Protocol):
    """Computes the mean loss of a batch, with l2 and in evaluation mode."""

    def loss(self, batch: Objective, theta: Tensor) -> float:
        """Return the loss at ``theta``, shape ``(P,)``."""

    def loss_and_gradient(
        self, batch: Objective, theta: Tensor
    ) -> tuple[float, Tensor]:
        """Return the loss and its gradient."""


class _AutogradPasses:
    def loss(self, batch: Objective, theta: Tensor) -> float:
        with torch.no_grad():
            return float(batch.model.loss(theta, batch))

    def loss_and_gradient(
        self, batch: Objective, theta: Tensor
    ) -> tuple[float, Tensor]:
        leaf = theta.detach().requires_grad_()
        loss = batch.model.loss(leaf, batch)
        (gradient,) = torch.autograd.grad(loss, leaf)
        return loss.item(), gradient


@dataclass(frozen=True, kw_only=True, eq=False)
class RefitResult:
    """The result of ``natural_gradient_refit``.

    Attributes:
        theta: The last point, shape ``(P,)``.
        residuals: Norm of every step's gradient, on its batch.
        losses: Loss on one batch of the retain set, before and after.
        fits: Whether the loss increase is within the tolerance.
    """

    theta: Tensor
    residuals: tuple[float, ...]
    losses: tuple[float, float]
    fits: bool


def natural_gradient_refit(
    objective: Objective,
    theta: Tensor,
    *,
    origin: Tensor,
    budget: float,
    generator: np.random.Generator,
    spend: Spend,
    few_steps: bool = False,
    passes: Passes | None = None,
) -> RefitResult:
    """Refit ``theta`` so that it keeps only what the objective's samples support.

    Args:
        objective: The objective on the retain set.
        theta: The trained model, shape ``(P,)``; its dtype is used throughout.
        origin: The initial parameters of training, shape ``(P,)``.
        budget: Per-sample gradients after which no step begins; may be inf.
        generator: Draws the batches and the random probes of the Fisher information.
        spend: Callback for computation and communication costs.
        few_steps: Whether more samples enlarge the batches instead of adding steps.
        passes: Computes losses and gradients; None is autograd.

    Returns:
        The last point and how well it fits.
    """
    model, fisher = objective.model, RunningFisher(objective.model)
    rows = int(min(np.clip(budget / (2 * _STEPS), *_BATCH_ROWS), model.rows_at_a_time))
    steps = max(_STEPS, _PASSES * objective.rows // _BATCH_ROWS[1])
    if few_steps:
        affordable = min(_PASSES * objective.rows, budget / 2)
        rows = max(rows, int(affordable / _STEPS))
        steps = _STEPS
    work, home = _MeteredEvaluator(spend, passes or _AutogradPasses()), theta.device
    theta, origin = objective.placed(theta), objective.placed(origin)
    probe = objective.batch(generator, min(2 * rows, model.rows_at_a_time))
    before, untrained = work.loss(probe, theta), work.loss(probe, origin)
    tolerated = before + _TOLERATED * abs(untrained - before)
    theta = theta.lerp(origin, _WAY_BACK)
    damping, velocity = _FIRST_DAMPING, torch.zeros_like(theta)
    norms: list[float] = []
    while (done := max(len(norms) / steps, work.spent / budget)) < 1:
        batch = objective.batch(generator, rows)
        if model.structure is not None:  # other modules may write to their inputs
            inputs = as_float_inputs(batch.inputs.to(theta.device), theta.dtype)
            batch = replace(batch, inputs=inputs)
        loss, gradient, norm = work.gradient(batch, theta, besides=fisher.solve_cost)
        if len(norms) % _UPDATE_EVERY == 0:
            fisher.update(theta, (batch.inputs, batch.labels), generator)
            work.count("kronecker factors", fisher.floats, fisher.update_cost)
        norms.append(norm)
        pull = _PULL * damping if done < 0.5 and loss <= tolerated else 0.0
        rate = _RATE * min(1.0, 2 * (1 - done))
        if pull:
            away = theta - origin
            gradient += pull * away
        move = -rate * fisher.solve(gradient, model.l2 + damping + pull)
        predicted = -(1 - rate / 2) * float(gradient @ move)
        gained = loss - work.loss(batch, theta + move)
        if pull:
            gained -= pull * float(move @ (away + move / 2))
        least = _LEAST_DAMPING if done < 0.5 else damping
        damping = max(least, _update_damping(damping, gained, predicted))
        velocity = _MOMENTUM * velocity + move if gained > 0 else 0 * velocity
        theta = theta + velocity
    after = work.loss(probe, theta)
    return RefitResult(
        theta=theta.to(home),
        residuals=tuple(norms),
        losses=(before, after),
        fits=after <= tolerated,
    )


def _update_damping(damping: float, gained: float, predicted: float) -> float:
    """Return the next Levenberg-Marquardt damping; a NaN gain counts as worst."""
    if gained >= 0.6 * predicted:
        return damping / 1.3
    if gained >= 0.25 * predicted:
        return damping
    return damping * (2 if gained > -10 * predicted else 8)


class _MeteredEvaluator:
    """Computes batch losses and gradients (l2 included) and records their cost."""

    def __init__(self, spend: Spend, passes: Passes) -> None:
        self._spend = spend
        self._passes = passes
        self.spent = 0

    def count(self, kind: str, floats: int, gradients: int) -> None:
        self.spent += gradients
        self._spend(kind, floats, gradients)

    def loss(self, batch: Objective, theta: Tensor) -> float:
        self.count("loss", 1, math.ceil(batch.rows / 2))  # half a gradient at most
        return self._passes.loss(batch, theta)

    def gradient(
        self, batch: Objective, theta: Tensor, *, besides: int
    ) -> tuple[float, Tensor, float]:
        """Return the loss, its gradient and the gradient's norm."""
        self.count("gradient", len(theta) + 1, batch.rows + besides)
        loss, gradient = self._passes.loss_and_gradient(batch, theta)
        norm = float(gradient.norm())
        if not (math.isfinite(norm) or gradient.isfinite().all()):
            raise SolverDivergedError(
                "model: must have finite gradients between its initial and trained "
                f"weights, got non-finite ones at a loss of {loss:g}; scale "
                "the inputs, or use the protocol 'retrain'"
            )
        return loss, gradient, norm
