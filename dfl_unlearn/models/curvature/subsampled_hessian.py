r"""Gradient of a linear model on large data, and its Hessian on a subsample.

Parameters are matrices ``(C, D)`` for C outputs, with any bias as the last column. The
Hessian is :math:`\sum_r w_r S_r \otimes x_r x_r^\top + \lambda I`, where :math:`S_r` is
the Hessian of sample r's loss in the outputs: :math:`\mathrm{diag}(p) - p p^\top` for
predicted probabilities p, and 1 for a regression.
"""

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from scipy import linalg, special

from dfl_unlearn._core.arrays import IMAGE_SCALE, gather_rows_as_floats
from dfl_unlearn.models.curvature.objective_and_operators import Objective

Floats = NDArray[np.floating[Any]]

# A block with this many input values stays in the cache between its two products, and
# BLAS multiplies it in place. On MNIST a block of twice the size takes thrice as long.
_BLOCK_VALUES = 96_000
_ROW_MULTIPLE = 16  # fills the vector registers


def _block_rows(width: int) -> int:
    return _ROW_MULTIPLE * max(2, _BLOCK_VALUES // width // _ROW_MULTIPLE)


def _blocks(rows: int, width: int) -> Iterator[slice]:
    size = _block_rows(width)
    return (slice(first, first + size) for first in range(0, rows, size))


def _aligned_zeros(rows: int, width: int, dtype: torch.dtype) -> Floats:
    """Return an array that starts at a cache line, which NumPy does not ensure."""
    return torch.zeros(rows, width, dtype=dtype).numpy()


class LinearPasses:
    """Passes over an objective's samples, which are converted block by block.

    Attributes:
        weights: The positive weights, ``(n,)``; other samples are never read.
        traces: The traces of their ``S_r`` at the last gradient's point, ``(n,)``.
        leverage: Their inputs' squared norms over the mean, but at least 1, ``(n,)``.
    """

    def __init__(self, objective: Objective) -> None:
        """Select the samples of a linear model's objective."""
        assert objective._closed_forms is not None
        self.loss, self.l2 = objective._closed_forms.loss, objective.model.l2
        inputs, labels = objective._arrays
        self._rows = np.flatnonzero(objective.weights > 0)
        self._inputs, self._labels = inputs.reshape(len(inputs), -1), labels[self._rows]
        self.weights = objective.weights[self._rows]
        self.traces = np.ones(len(self._rows))
        # Scaling the weights instead of the pixels saves a pass over each block.
        self._scale = IMAGE_SCALE if inputs.dtype == np.uint8 else 1.0
        squared_norms = np.ones(len(self._rows))  # 1 for a bias
        for block, x in self._converted_blocks(torch.float32):
            squared_norms[block] += np.einsum("bd,bd->b", x, x) / self._scale**2
        self.leverage = np.maximum(1, squared_norms / squared_norms.mean())

    def gradient(self, matrix: Floats, dtype: torch.dtype) -> Floats:
        """Return the objective's gradient as float64, computed in ``dtype``."""
        width, scale = self._inputs.shape[1], self._scale
        weight, term, weight_sum = (
            _aligned_zeros(len(matrix), width, dtype) for _ in range(3)
        )
        weight[:] = matrix[:, :width] / scale
        bias = matrix[:, width:].sum(1, weight.dtype, keepdims=True)  # 0 if it has none
        sample_weights = self.weights.astype(weight.dtype)
        bias_sum = np.zeros_like(bias)
        for block, x in self._converted_blocks(dtype):
            slopes, labels = self.predictions(weight @ x.T + bias), self._labels[block]
            if self.loss != "squared-error":
                self.traces[block] = np.einsum("cb,cb->b", slopes, 1 - slopes)
            # The loss's gradient in the outputs is the prediction minus the target.
            if self.loss == "cross-entropy":
                slopes[labels, np.arange(len(x))] -= 1
            else:
                slopes -= labels
            slopes *= sample_weights[block]
            weight_sum += np.matmul(slopes, x, out=term)
            bias_sum += slopes.sum(1, keepdims=True)
        gradient = self.l2 * matrix
        gradient[:, :width] += weight_sum / scale
        gradient[:, width:] += bias_sum
        return gradient

    def predictions(self, outputs: Floats) -> Floats:
        """Turn a classifier's outputs ``(C, B)`` into probabilities, in place."""
        if self.loss == "cross-entropy":
            outputs -= outputs.max(0)
            np.exp(outputs, out=outputs)
            outputs /= outputs.sum(0)
        elif self.loss == "binary-logistic":
            special.expit(outputs, out=outputs)
        return outputs

    def inputs(self, drawn: NDArray[np.bool_], columns: int) -> Floats:
        """Return the drawn samples in float32; a further column is 1, for the bias."""
        rows, width = self._rows[drawn], self._inputs.shape[1]
        x = np.empty((len(rows), columns), np.float32)
        for block in _blocks(len(rows), width):
            gather_rows_as_floats(self._inputs, rows[block], x[block, :width])
        x[:, width:] = 1
        return x

    def _converted_blocks(self, dtype: torch.dtype) -> Iterator[tuple[slice, Floats]]:
        """Yield each block and its unscaled inputs, which are valid until the next."""
        width = self._inputs.shape[1]
        buffer = _aligned_zeros(_block_rows(width), width, dtype)
        for block in _blocks(len(self._rows), width):
            rows = self._rows[block]
            first, end = int(rows[0]), int(rows[-1]) + 1
            x, consecutive = buffer[: len(rows)], end - first == len(rows)
            x[:] = self._inputs[first:end] if consecutive else self._inputs[rows]
            yield block, x


class SubsampledHessian:
    """An unbiased float32 estimate of the Hessian at the last gradient's point.

    Every sample is drawn independently, in proportion to ``w_r tr S_r`` times its
    leverage, so a peer needs only the sum of these. A confidently classified sample
    adds little curvature, whereas an outlier may have all of it in some direction.

    Attributes:
        rows: The number of drawn samples.
    """

    def __init__(
        self, data: LinearPasses, matrix: Floats, rows: int, draws: np.random.Generator
    ) -> None:
        """Draw at most ``rows`` samples on average."""
        importance = data.weights * data.traces * data.leverage
        chances = np.minimum(1, rows * importance / importance.sum())
        drawn = draws.random(len(chances)) < chances
        self._l2, self._x = data.l2, data.inputs(drawn, matrix.shape[1])
        self._weights = (data.weights[drawn] / chances[drawn]).astype(np.float32)
        self.rows = len(self._x)
        # S_r = diag(a_r) - p_r p_r', where a = p for a classifier.
        self._p = data.predictions(self._outputs(matrix))
        self._a = self._p
        if data.loss == "squared-error":
            self._a, self._p = np.ones_like(self._p), np.zeros_like(self._p)

    def times(self, matrix: Floats) -> Floats:
        """Return the product with a direction ``(C, D)``."""
        direction, total = matrix.astype(np.float32), self._l2 * matrix
        for block in _blocks(*self._x.shape):
            x, a, p = self._x[block], self._a[:, block], self._p[:, block]
            outputs = direction @ x.T
            curved = a * outputs - p * (p * outputs).sum(0)
            total += (curved * self._weights[block]) @ x
        return total

    def input_moment_times(self, directions: Floats) -> Floats:
        """Multiply directions ``(k, D)`` by the mean of x x' under ``w_r tr S_r``."""
        shares = self._weights * (self._a - self._p**2).sum(0)
        weighted: Floats = self._outputs(directions) * (shares / shares.sum())
        product: NDArray[np.floating] = weighted @ self._x
        return product

    def preconditioner(
        self, basis: Floats, variance: float
    ) -> Callable[[Floats], Floats]:
        """Return an approximate inverse, which is exact within a subspace of inputs.

        ``basis`` has k orthonormal rows. In every other direction the inputs are taken
        to have the second moment ``variance``, whatever their ``S_r``.
        """
        inside = self._factor(self._outputs(basis))
        outside = self._factor(np.full((1, self.rows), np.sqrt(variance), np.float32))

        def solve(matrix: Floats) -> Floats:
            coordinates = matrix @ basis.T
            remainder = matrix - coordinates @ basis
            leading = linalg.cho_solve(inside, coordinates.ravel(), check_finite=False)
            result: Floats = linalg.cho_solve(outside, remainder, check_finite=False)
            result += leading.reshape(coordinates.shape) @ basis
            return result

        return solve

    def _factor(self, features: Floats) -> Any:
        """Return the Cholesky factor of the Hessian for the inputs ``(k, rows)``."""
        z = features * np.sqrt(self._weights)
        diagonal = linalg.block_diag(*((z * a) @ z.T for a in self._a))
        crossed = (self._p[:, None] * z).reshape(len(diagonal), self.rows)  # p (x) z
        hessian = diagonal - crossed @ crossed.T + self._l2 * np.eye(len(diagonal))
        return linalg.cho_factor(hessian, check_finite=False)

    def _outputs(self, matrix: Floats) -> Floats:
        single = matrix.astype(np.float32)
        outputs = np.empty((len(matrix), self.rows), np.float32)
        for block in _blocks(*self._x.shape):
            outputs[:, block] = single @ self._x[block].T
        return outputs
