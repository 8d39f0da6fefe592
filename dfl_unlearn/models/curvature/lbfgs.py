"""Preconditioned L-BFGS for strongly convex objectives, at one gradient per step.

The difference of two gradients is the exact product of the step between them with the
Hessian averaged along it. So each gradient does the job of a Hessian-vector product in
conjugate gradients, at half the cost, and also bounds the distance to the minimizer
(``models.curvature.newton``): the search stops at the first point that is close enough.
Only gradients of the model are needed. Linear models are preconditioned by
``models.curvature.kronecker_preconditioner``.

Source: Nocedal (1980), *Updating quasi-Newton matrices with limited storage*. SciPy's
version takes no preconditioner and compares function values, whose differences are lost
to rounding near a tight target.
"""

import math
from collections.abc import Callable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.models.curvature.dense import MAX_DENSE
from dfl_unlearn.models.curvature.kronecker_preconditioner import KroneckerHessian
from dfl_unlearn.models.curvature.objective_and_operators import Objective

Spend = Callable[[str, int, int], None]
"""Callback for each all-reduce: (kind, floats sent, per-sample gradients computed)."""

_MOST_PAIRS = 100
_MEMORY_FLOATS = 2**25  # for all pairs: 256 MB
_MOST_TRIALS = 30  # per line search
# In epochs: factors this cheap are formed at once, costlier ones once the search has
# cost as much; and they are reused for at least this long.
_CHEAP_FACTORS = 10
_FACTORS_LAST = 20
# An initial point within the target is still improved, until its gradient norm falls to
# this fraction or for this many steps.
_LEAST_FALL = 0.1
_ENOUGH_STEPS = 10


def quasi_newton_minimize(
    objective: Objective, theta: Tensor, *, target: float, most_steps: int, spend: Spend
) -> tuple[Tensor, tuple[float, ...]]:
    """Take steps on a strongly convex objective until the gradient norm meets target.

    ``spend`` is the callback for computation and communication costs.

    Returns:
        The last point, ``(P,)`` float64, and the full-batch gradient norms at the start
        and after every step; the last may be above the target.
    """
    solving = 0

    def gradient_at(point: Tensor) -> Tensor:
        spend("gradient", len(point), objective.rows + solving)
        return objective.fast_gradient(point)

    theta = theta.double().clone()
    gradient = gradient_at(theta)
    norms = [float(gradient.norm())]
    inverse = _LbfgsInverse(len(theta))
    layer = objective._only_linear_layer
    fits = layer is not None and max(layer.weight.shape) <= MAX_DENSE
    factors = KroneckerHessian(objective) if fits and objective.rows else None
    price = math.inf if factors is None else factors.update_cost / objective.rows
    due = 0.0 if price <= _CHEAP_FACTORS else price
    for step in range(most_steps):
        corrected = norms[-1] <= _LEAST_FALL * norms[0] or step >= _ENOUGH_STEPS
        if (norms[-1] <= target and corrected) or not math.isfinite(norms[-1]):
            break
        if factors is not None and step >= due:
            factors.update(theta)
            spend("kronecker factors", factors.floats, factors.update_cost)
            inverse.first_guess, solving = factors.solve, 2 * factors.solve_cost
            due = step + max(_FACTORS_LAST, 4 * price)
        found = _line_search(gradient_at, theta, gradient, -(inverse @ gradient))
        if found is None:
            break
        inverse.add_pair(found[0] - theta, found[1] - gradient)
        theta, gradient = found
        norms.append(float(gradient.norm()))
    return theta, tuple(norms)


def _line_search(
    gradient_at: Callable[[Tensor], Tensor],
    theta: Tensor,
    gradient: Tensor,
    move: Tensor,
) -> tuple[Tensor, Tensor] | None:
    """Return a point along ``move``, not far past the minimum, and its gradient.

    The result is None if rounding leaves no descent.
    """
    down, length = -float(move @ gradient), 1.0
    for _ in range(_MOST_TRIALS if down > 0 else 0):
        point = theta + length * move
        new = gradient_at(point)
        up = float(move @ new)
        if up <= 0.8 * down:
            return point, new
        length *= max(0.01, down / (down + up))  # the lowest point of a parabola
    return None


class _LbfgsInverse:
    """The L-BFGS inverse Hessian: a scaled initial estimate plus recent updates.

    Both loops over the pairs are products with the inverse of the triangle that holds
    ``step[i] @ change[j]`` for i no later than j (Byrd, Nocedal and Schnabel 1994,
    *Representations of quasi-Newton matrices and their use in limited memory methods*).
    """

    def __init__(self, size: int) -> None:
        pairs = min(_MOST_PAIRS, max(5, _MEMORY_FLOATS // (2 * size)))
        self._steps, self._changes = np.empty((2, pairs, size))
        self._curvatures, self._undone = np.empty(pairs), np.zeros((pairs, pairs))
        self._learnt = 0
        self.first_guess: Callable[[Tensor], Tensor] = torch.clone

    @np.errstate(all="ignore")
    def add_pair(self, step: Tensor, change: Tensor) -> None:
        """Add a (step, gradient change) pair, replacing the oldest if full."""
        if not (curvature := float(step @ change)) > 0:
            return
        new = self._learnt % len(self._steps)
        self._learnt += 1
        self._steps[new], self._changes[new] = step.numpy(), change.numpy()
        self._curvatures[new] = curvature
        undone = self._undone[: self._learnt, : self._learnt]
        undone[new] = undone[:, new] = 0
        products = self._steps[: self._learnt] @ self._changes[new]
        undone[:, new] = undone @ products / -curvature
        undone[new, new] = 1 / curvature

    @np.errstate(all="ignore")
    def __matmul__(self, vector: Tensor) -> Tensor:
        def guess(part: NDArray[np.float64]) -> NDArray[np.float64]:
            return self.first_guess(torch.from_numpy(part)).numpy()

        if not (k := self._learnt):
            return self.first_guess(vector)
        steps, changes, undone = (
            self._steps[:k],
            self._changes[:k],
            self._undone[:k, :k],
        )
        shares = undone @ (steps @ vector.numpy())
        result, last = guess(vector.numpy() - shares @ changes), (k - 1) % len(steps)
        result *= self._curvatures[last] / (changes[last] @ guess(changes[last]))
        result += (self._curvatures[:k] * shares - changes @ result) @ undone @ steps
        return torch.from_numpy(result)
