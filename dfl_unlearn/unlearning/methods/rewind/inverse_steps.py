r"""Inversion of gradient steps: reconstruct an earlier state from a later one.

The state z before a step :math:`y = z - \eta \nabla f(z)` is the fixed point of
:math:`z \mapsto y + \eta \nabla f(z)`, a contraction by :math:`\eta L < 1`; where that
is slow, damped Newton steps solve :math:`(I - \eta H) s = y - z + \eta \nabla f(z)` by
conjugate gradients (algorithm 3 and lemma 2.1). It is not gradient ascent, whose
error per step is of order :math:`\eta^2`.

Every inverted step multiplies the existing error by up to :math:`1/(1 - \eta
\lambda_{max})`, so long training runs, and those near the edge of stability, cannot be
inverted. Arithmetic is float64 regardless of the model's dtype.

References:
    Mu and Klabjan (2025), Rewind-to-delete: certified machine unlearning for nonconvex
    functions.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.errors import (
    NonPositiveCurvatureError,
    ReconstructionError,
    SolverNotConvergedError,
)
from dfl_unlearn.models.curvature.inverse_hessian_solvers import conjugate_gradient
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.curvature.smoothness import largest_eigenvalue
from dfl_unlearn.rng import RngTree

LARGEST_RESIDUAL = 1e-8
"""Largest accepted residual of an inverted step, relative to max(1, state norm)."""

_EPS = float(torch.finfo(torch.float64).eps)
_FLOOR = 1e-13  # residuals of this size are rounding
_PATIENCE = 5
_STEPS_PER_ESTIMATE = 5  # of the curvature
_MOST_SWEEPS = 1000
_MOST_NEWTON = 30
_HALVINGS = 20


@dataclass(frozen=True, kw_only=True, eq=False)
class InvertedStep:
    """The state z before one step, shape ``(P,)`` float64.

    ``residual`` is ``|z - eta grad f(z) - y|``. ``gradients`` counts per-sample
    gradients, two for each Hessian-vector product.
    """

    params: Tensor
    residual: float
    gradients: int


@dataclass(frozen=True, kw_only=True, eq=False)
class ReconstructedState:
    """The state before several steps.

    Attributes:
        params: Shape ``(P,)`` float64.
        error: Distance to the true training state, from propagated residuals and
            rounding. A bound if L is known, otherwise an estimate. A measured curvature
            above L is used in its place.
        exceeded: Whether a measured curvature exceeded L, which is then not a bound.
        amplification: Product of ``1/(1 - eta lambda_max)`` over the steps, with the
            eigenvalue estimated every few steps. Times 1e-16, this is the expected
            rounding error.
        residual: The largest residual over the steps.
        curvature: The largest ``eta lambda_max`` met.
    """

    params: Tensor
    error: float
    exceeded: bool
    amplification: float
    residual: float
    curvature: float


def invert_gradient_step(
    objective: Objective, after: Tensor, learning_rate: float, *, decay: float = 0.0
) -> InvertedStep:
    """Return the state before the gradient step that led to ``after``, ``(P,)``."""
    y = after.detach().double()
    equation = _InverseStepEquation(objective, y, learning_rate, decay)
    z, best, stale = y, math.inf, 0
    state = y
    for _ in range(_MOST_SWEEPS):
        off = equation.residual(z)
        size = float(off.norm())
        stale += 1
        if size < best:
            state, best, stale = z, size, 0
        if best <= 2 * _EPS * equation.scale or stale == _PATIENCE:
            break
        z = z - off
    if not best <= _FLOOR * equation.scale:
        state, best = equation.newton(state, best)
    if not best <= LARGEST_RESIDUAL * equation.scale:
        raise ReconstructionError(
            f"start: a step of rate {learning_rate:g} is undone only to a residual of "
            f"{best:.3g}, above {LARGEST_RESIDUAL:g} max(1, |params|); keep "
            "checkpoints and use start='checkpoint', or train with a smaller rate"
        )
    return InvertedStep(params=state, residual=best, gradients=equation.gradients)


def invert_last_steps(
    objective_of: Callable[[int], Objective],
    params: Tensor,
    rates: NDArray[np.float64],
    *,
    steps: int,
    rng: RngTree,
    decay: float = 0.0,
    smoothness: float | None = None,
    rounding: float = 0.0,
    stop: Callable[[], bool] = lambda: False,
    count: Callable[[int], None] = lambda _: None,
) -> ReconstructedState | None:
    """Return the state before the last ``steps`` steps of training without momentum.

    ``params`` is the final state without noise, and ``rates``, shape ``(T,)``, the
    learning rates. ``smoothness`` is a global curvature bound L, if known. ``stop`` is
    called before every step; if it returns True, the result is None. ``count`` receives
    the work, as in ``InvertedStep.gradients``.
    """
    state = params.detach().double()
    error = residual = largest = curvature = 0.0
    amplification, exceeded = 1.0, False
    for back in range(steps):
        if stop():
            return None
        step = len(rates) - 1 - back
        rate, objective = float(rates[step]), objective_of(step)
        if back % _STEPS_PER_ESTIMATE == 0:
            curvature = _estimate_hessian_norm(objective, state, decay, rng)
            count(2 * objective.rows * _ITERATIONS)
        known = curvature if smoothness is None else max(smoothness, curvature)
        exceeded = exceeded or (
            smoothness is not None and _exceeds_smoothness(known, smoothness)
        )
        _check_step_invertible(
            rate, known, step, estimated=smoothness is None or exceeded
        )
        undone = invert_gradient_step(objective, state, rate, decay=decay)
        off = undone.residual + rounding * float(state.norm())
        error = (error + off) / (1 - rate * known)
        amplification /= 1 - rate * curvature
        largest = max(largest, rate * curvature)
        residual = max(residual, undone.residual)
        count(undone.gradients)
        state = undone.params
    return ReconstructedState(
        params=state,
        error=error,
        exceeded=exceeded,
        amplification=amplification,
        residual=residual,
        curvature=largest,
    )


def _exceeds_smoothness(curvature: float, smoothness: float) -> bool:
    """Return whether a curvature exceeds its bound by more than rounding."""
    return curvature > smoothness * (1 + 1e-9)


_ITERATIONS = 20


def _estimate_hessian_norm(
    objective: Objective, state: Tensor, decay: float, rng: RngTree
) -> float:
    """Estimate the magnitude of the Hessian's largest eigenvalue."""
    operator = objective.hessian(state, damping=decay)
    found = largest_eigenvalue(operator, len(state), rng=rng, iterations=_ITERATIONS)
    return abs(found) if math.isfinite(found) else 0.0  # a Hessian of 0 gives NaN


def _check_step_invertible(
    rate: float, curvature: float, step: int, *, estimated: bool
) -> None:
    if rate * curvature >= 1:
        how = "estimated" if estimated else "bounded"
        raise ReconstructionError(
            f"learning_rate: must be below 1/L to undo step {step}, got {rate:g} with "
            f"L {how} as {curvature:.6g}; keep checkpoints and use start='checkpoint', "
            "or train with a smaller learning rate"
        )


class _InverseStepEquation:
    """z - eta grad f(z) - y = 0."""

    def __init__(
        self, objective: Objective, y: Tensor, rate: float, decay: float
    ) -> None:
        self.scale = max(1.0, float(y.norm()))
        self.gradients = 0
        self._objective, self._y, self._rate, self._decay = objective, y, rate, decay

    @property
    def rows(self) -> int:
        """Per-sample products of one multiplication."""
        return self._objective.rows

    def residual(self, z: Tensor) -> Tensor:
        """Return the residual at z, shape ``(P,)``."""
        self.gradients += self.rows
        gradient = self._objective.gradient(z) + self._decay * z
        return z - self._rate * gradient - self._y

    def newton(self, z: Tensor, best: float) -> tuple[Tensor, float]:
        """Return a better state and its residual, by damped Newton steps."""
        off = self.residual(z)
        for _ in range(_MOST_NEWTON):
            if best <= 2 * _EPS * self.scale:
                break
            self._hessian = self._objective.hessian(z, damping=self._decay)
            try:
                move = conjugate_gradient(self, -off, tolerance=1e-6).x
            except NonPositiveCurvatureError, SolverNotConvergedError:
                break  # the remaining residual decides
            size = 1.0
            for _ in range(_HALVINGS):
                tried = z + size * move
                missing = self.residual(tried)
                if float(missing.norm()) < best:
                    break
                size /= 2
            else:
                break
            z, off, best = tried, missing, float(missing.norm())
        return z, best

    def __matmul__(self, vector: Tensor) -> Tensor:
        """Return (I - eta H) v at the state of the last Newton step."""
        self.gradients += 2 * self.rows
        return vector - self._rate * (self._hessian @ vector)
