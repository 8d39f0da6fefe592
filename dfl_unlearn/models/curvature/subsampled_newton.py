"""Newton steps with a subsampled Hessian, for linear models on large data.

A step reads all samples once, for the gradient. Its direction comes from conjugate
gradients on the Hessian of a few thousand samples. Only the last gradient bounds the
distance to the minimizer (``models.curvature.newton``), so all before it may be
float32: a poor step costs time, but cannot void a certificate.

The subsample grows if progress is slow. The preconditioner is its Hessian on the
leading directions of the inputs, and every product is an all-reduce. If the steps stall
or run out, L-BFGS continues from the last point.

Work is measured in per-sample gradients of 2 P multiplications each.
"""

import math
from contextlib import suppress
from typing import NamedTuple, Protocol

import numpy as np
import torch
from scipy.sparse.linalg import LinearOperator, cg
from torch import Tensor

from dfl_unlearn.models.curvature.kronecker_preconditioner import matrix_places
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.curvature.subsampled_hessian import (
    Floats,
    LinearPasses,
    SubsampledHessian,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.rng import RngTree

LEAST_ROWS, LEAST_INPUTS = 2_000, 128
"""With fewer samples or inputs, L-BFGS with Kronecker factors needs less work."""

_SUBSAMPLE, _LARGEST_SUBSAMPLE = 4000, 32_000
_FALL = 0.1  # the factor by which a step aims to shrink the gradient norm
_MOST_PRODUCTS = 12  # per step
_MOST_STEPS = 50
_SLOW_STEPS = 3  # far from the minimizer, steps are slow with any subsample
_PATIENCE = 4  # steps within which the smallest gradient norm must halve
_MOST_RANK, _MOST_DENSE = 24, 1024  # leading directions, and their parameters
_POWER_STEPS = 2
_MOST_TRIALS = 10  # per line search
_FLAT = 0.7  # a trial's largest slope, relative to that at the start
_FLOAT32_ERROR = 1e-6  # about ten times the spacing of float32


class Spend(Protocol):
    """Callback for an all-reduce of ``floats`` numbers, and the work before it."""

    def __call__(
        self, kind: str, floats: int, gradients: float, hvps: float, number_bytes: int
    ) -> None:
        """Count them."""


class SubsampledPath(NamedTuple):
    """The last point, ``(P,)`` float64, and the gradient norm at every point.

    Only with ``proven`` is the last norm from float64 and within the target.
    """

    theta: Tensor
    residuals: tuple[float, ...]
    proven: bool


def is_worth_subsampling(model: FlatModel, rows: int) -> bool:
    """Return whether a model is linear and large enough, with that many samples."""
    if model.structure is None or len(model.structure.layers) != 1:
        return False
    outputs, inputs = model.structure.layers[0].weight.shape
    return rows >= LEAST_ROWS and inputs >= LEAST_INPUTS and outputs <= _MOST_DENSE


@np.errstate(all="ignore")
def subsampled_newton_minimize(
    objective: Objective, theta: Tensor, *, target: float, spend: Spend
) -> SubsampledPath:
    """Take at least one step, until the gradient norm meets the target or stalls."""
    steps, theta = _Steps(objective, spend), theta.double()
    gradient = steps.gradient(theta)
    norms = [float(gradient.norm())]
    with suppress(np.linalg.LinAlgError):  # float32 lost the smallest curvature
        while _progresses(norms):
            move = steps.direction(theta, gradient)
            # The next gradient may be the last, or too small for float32.
            steps.exact |= _FALL * norms[-1] <= max(target, steps.resolution(theta))
            reached = steps.line_search(theta, gradient, move)
            if reached is None:
                break
            theta, gradient = reached
            if gradient.norm() <= target and not steps.exact:
                steps.exact = True
                gradient = steps.gradient(theta)
            norms.append(float(gradient.norm()))
            if norms[-1] <= target:
                return SubsampledPath(theta, tuple(norms), proven=True)
            if len(norms) > _SLOW_STEPS and norms[-1] > norms[-2] / 2:
                steps.subsample = min(2 * steps.subsample, _LARGEST_SUBSAMPLE)
    return SubsampledPath(theta, tuple(norms), proven=False)


def _progresses(norms: list[float]) -> bool:
    prior = min(norms[:-_PATIENCE], default=math.inf)
    halved = min(norms) <= prior / 2
    return halved and 0 < norms[-1] < math.inf and len(norms) <= _MOST_STEPS


class _Steps:
    """Gradients and Newton directions as flat vectors, with their cost.

    Attributes:
        exact: Whether gradients are computed and sent in float64.
        subsample: The number of samples to draw for a Hessian.
    """

    def __init__(self, objective: Objective, spend: Spend) -> None:
        self.exact, self.subsample = False, _SUBSAMPLE
        self._data, self._spend = LinearPasses(objective), spend
        self._places = matrix_places(objective)
        # A fixed seed makes the path a function of the objective and the start alone.
        self._draws = RngTree(0).numpy("method")
        self._leading: tuple[Floats, Floats] | None = None
        spend("input norms", 1, objective.rows / len(self._places) / 2, 0, 4)

    def gradient(self, theta: Tensor) -> Tensor:
        """Return the gradient on all samples."""
        dtype = torch.float64 if self.exact else torch.float32
        work = len(self._data.weights)
        # Two sums of traces go along, for the chances of being drawn and `resolution`.
        self._spend("gradient", len(theta) + 2, work, 0, dtype.itemsize)
        return self._flat(self._data.gradient(theta.numpy()[self._places], dtype))

    def direction(self, theta: Tensor, gradient: Tensor) -> Tensor:
        """Return the Newton step at the point of the last gradient."""
        shape, size = self._places.shape, len(theta)
        matrix = theta.numpy()[self._places]
        hessian = SubsampledHessian(self._data, matrix, self.subsample, self._draws)
        self._leading = self._leading or self._leading_inputs(hessian)
        variances, basis = self._leading
        solving = self._count_preconditioner(hessian.rows, len(basis))
        # The variances of the other directions lie between 0 and the last one.
        inverse = hessian.preconditioner(basis, float(variances[-1]) / 2)

        def product(vector: Floats) -> Floats:
            self._spend("subsampled curvature product", size, solving, hessian.rows, 4)
            return hessian.times(vector.reshape(shape))

        def precondition(vector: Floats) -> Floats:
            return inverse(vector.reshape(shape))

        move, _ = cg(
            LinearOperator((size, size), product, dtype=float),
            -gradient.numpy()[self._places].ravel(),
            M=LinearOperator((size, size), precondition, dtype=float),
            atol=_FALL * float(gradient.norm()),
            maxiter=_MOST_PRODUCTS,
        )
        return self._flat(move.reshape(shape))

    def line_search(
        self, theta: Tensor, gradient: Tensor, move: Tensor
    ) -> tuple[Tensor, Tensor] | None:
        """Return the next point and its gradient, or None if there is no descent.

        A step that overshoots is bisected. The loss of a confidently classified sample
        rises like a wall, and the next Hessian sees it only if the step ends near it.
        """
        limit = -_FLAT * float(move @ gradient)
        short, length, long = 0.0, 1.0, 1.0
        for trial in range(_MOST_TRIALS if limit > 0 else 0):
            point = theta + length * move
            reached = self.gradient(point)
            slope = float(move @ reached)
            if abs(slope) <= limit or (slope < 0 and trial == 0):
                return point, reached
            short, long = (length, long) if slope < 0 else (short, length)
            length = (short + long) / 2
        return None

    def resolution(self, theta: Tensor) -> float:
        """Estimate a float32 gradient's error: curvature times theta's rounding."""
        assert self._leading is not None
        variance = self._leading[0][0]
        curvature = variance * (self._data.weights @ self._data.traces)
        per_output = float(curvature) / len(self._places)
        return per_output * _FLOAT32_ERROR * float(theta.norm())

    def _leading_inputs(self, hessian: SubsampledHessian) -> tuple[Floats, Floats]:
        """Return the inputs' k largest second moments, and directions ``(k, D)``."""
        outputs, inputs = self._places.shape
        rank = min(_MOST_RANK, _MOST_DENSE // outputs, inputs)
        basis = self._draws.standard_normal((rank, inputs))
        for _ in range(_POWER_STEPS):
            # Two products with the subsample, and the decomposition.
            work = rank * (hessian.rows + 2 * rank) / outputs
            self._spend("input directions", basis.size + 1, work, 0, 4)
            image = hessian.input_moment_times(basis).astype(np.float64)
            if not np.isfinite(image).all():
                raise np.linalg.LinAlgError("the inputs overflow float32")
            _, variances, basis = np.linalg.svd(image, full_matrices=False)
        return variances, basis

    def _count_preconditioner(self, rows: int, rank: int) -> float:
        """Count its sums and their factorization; return the work of one solve."""
        (outputs, inputs), size = self._places.shape, self._places.size
        dense = outputs * rank
        # Predictions, projections, and the two terms of the dense Hessian.
        per_sample = size + rank * inputs + dense * rank + dense**2 / 2
        products = rows * per_sample + dense**3 / 6
        # S (x) z z' is symmetric in the outputs and in the inputs; S alone is sent too.
        floats = math.comb(outputs + 1, 2) * (math.comb(rank + 1, 2) + 1)
        self._spend("projected curvature", floats, products / (2 * size), 0, 4)
        return float((3 * rank + outputs) * size + dense**2) / (2 * size)

    def _flat(self, matrix: Floats) -> Tensor:
        vector = np.empty(matrix.size)
        vector[self._places] = matrix
        return torch.from_numpy(vector)
