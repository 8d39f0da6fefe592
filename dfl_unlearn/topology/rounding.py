"""Recognition and repair of mixing matrices that are stochastic up to rounding."""

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import block_array, coo_array, csr_array, diags_array

NOISE = 1e-6  # error of a weight that was computed in float32
_LARGEST_CHANGE = 1e-3  # of a weight in a repair, beyond the error of the sums


def sum_tolerance(matrix: csr_array, axis: int) -> NDArray[np.float64]:
    """Return how far rounding can move each sum along an axis, shape ``(N,)``.

    Each entry adds half a unit of its last decimal, counted as the fourth, fifth or
    sixth. One more term of the fourth covers entries that were rounded to zero.
    """
    errors, values = matrix.copy(), matrix.data
    errors.data[:] = 5e-7
    for decimals in (5, 4):
        rounded = np.abs(values - values.round(decimals)) <= 1e-7 * values
        errors.data[rounded] = 0.5 * 10.0**-decimals
    return np.asarray(errors.sum(axis=axis) + 5e-5 + NOISE)


def sums_to_one(matrix: csr_array, axis: int) -> bool:
    """Return whether all sums along an axis are 1 up to rounding."""
    return bool(np.all(abs(matrix.sum(axis=axis) - 1) <= sum_tolerance(matrix, axis)))


def is_nearly_symmetric(matrix: csr_array) -> bool:
    """Return whether the zeros are symmetric, and the values up to float32 noise."""
    pattern = matrix != 0
    return not (pattern != pattern.T).nnz and abs(matrix - matrix.T).max() <= NOISE


def repair_rounding(matrix: csr_array, tolerance: float) -> csr_array | None:
    """Return the stochastic matrix of which a non-negative one is a rounded copy.

    The result is doubly stochastic if possible, and otherwise row or column stochastic.
    Zeros and symmetry are kept, and so are all values if the sums are already within
    ``tolerance`` of 1. None means that there is no such matrix.
    """
    errors = [abs(matrix.sum(axis=axis) - 1).max() for axis in (0, 1)]
    if max(errors) <= tolerance:
        return matrix
    axes = [axis for axis in (0, 1) if sums_to_one(matrix, axis)]
    if len(axes) == 2:
        balanced = _balance(matrix)
        if (
            max(abs(balanced.sum(axis=axis) - 1).max() for axis in axes) <= tolerance
            and balanced.data.min() > 0
            and abs(balanced - matrix).max() <= _LARGEST_CHANGE + max(errors)
        ):
            return balanced
        axes = [axis for axis in axes if errors[axis] <= NOISE]
    if len(axes) != 1:
        return None
    if errors[axes[0]] <= tolerance:
        return matrix
    scale = diags_array(1 / matrix.sum(axis=axes[0]))
    return csr_array(scale @ matrix if axes == [1] else matrix @ scale)


def _balance(matrix: csr_array) -> csr_array:
    """Return the entries (i, j) times 1 + a_i + b_j, so that all sums are 1.

    The sums are linear in a and b. Conjugate gradients solve for them in O(N) steps on
    a ring, where alternating normalization needs O(N^2). SciPy's solver is not used
    because the bits of its inner products depend on the BLAS and its threads.
    """
    n = matrix.shape[0]
    links = block_array([[None, matrix], [matrix.T, None]], format="csr")
    sums, sign = links.sum(axis=1), np.repeat([1.0, -1.0], n)
    residual = 1 - sums
    residual -= sign * np.mean(sign * residual)  # (a + c, b - c) changes nothing
    change, direction = np.zeros(2 * n), residual
    for _ in range(4 * n + 100):
        image = sums * direction + links @ direction
        norm, curvature = np.sum(residual**2), np.sum(direction * image)
        if abs(residual).max() <= 1e-15 or curvature <= 1e-14 * np.sum(direction**2):
            break
        change += norm / curvature * direction
        residual = residual - norm / curvature * image
        direction = residual + np.sum(residual**2) / norm * direction
    rows, columns = coo_array(matrix).coords
    balanced = matrix.copy()
    balanced.data *= 1 + change[rows] + change[n + columns]
    if is_nearly_symmetric(matrix):
        return csr_array((balanced + balanced.T) / 2)
    return balanced
