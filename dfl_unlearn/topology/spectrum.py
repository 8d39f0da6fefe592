"""Eigenvalues of mixing matrices, which determine how fast gossip converges."""

import contextlib
import math
from typing import Literal

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array
from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigs, eigsh

from dfl_unlearn.errors import NumericalError, SolverNotConvergedError
from dfl_unlearn.rng import RngTree

DENSE_LIMIT = 2000  # dense eigensolver up to this many peers, Lanczos above

_STOPPED = (
    "spectral_gap: the eigenvalue iteration for {} peers stopped before it converged; "
    f"use a topology with a larger gap or at most {DENSE_LIMIT} peers"
)


def slem(weights: csr_array | NDArray[np.float64]) -> float:
    """Return the second largest eigenvalue modulus (SLEM) of a stochastic matrix.

    Uses a dense solver up to 2000 peers, and above that Lanczos or Arnoldi iteration
    with a fixed start vector.

    The result is in [0, 1], and 0 for a single peer.

    Raises:
        SolverNotConvergedError: If the iteration for more than 2000 peers stops early.
    """
    matrix = csr_array(weights)
    n = matrix.shape[0]
    if n == 1:
        return 0.0
    if is_symmetric(matrix):
        return min(1.0, max(map(abs, second_and_last_eigenvalues(matrix))))
    if n <= DENSE_LIMIT:
        values = np.linalg.eigvals(matrix.toarray())
    else:
        try:
            values = eigs(matrix, k=2, v0=_start_vector(n), return_eigenvectors=False)
        except ArpackNoConvergence as error:
            raise SolverNotConvergedError(_STOPPED.format(n)) from error
    return min(1.0, float(np.sort(np.abs(values))[-2]))


def is_symmetric(weights: csr_array) -> bool:
    """Return whether W equals its transpose up to rounding."""
    return bool(abs(weights - weights.T).max() <= 1e-12)


def is_normal_matrix(weights: csr_array) -> bool:
    """Return whether W commutes with its transpose up to rounding (e.g. circulant)."""
    return bool(abs(weights @ weights.T - weights.T @ weights).max() <= 1e-12)


def mixing_rounds_from_rate(rate: float, tolerance: float) -> int:
    """Return the smallest t >= 1 with rate^t <= tolerance.

    ``rate`` is in [0, 1] and ``tolerance`` in (0, 1).

    Raises:
        NumericalError: If the rate is 1 in double precision.
    """
    if rate <= tolerance:
        return 1
    if rate == 1.0:
        raise NumericalError(
            "mixing_rounds: the spectral gap must be representable in double "
            "precision, got 0; use a smaller network or larger weights"
        )
    t = max(1, math.floor(math.log(tolerance) / math.log(rate)) - 1)
    while rate**t > tolerance:
        t += 1
    return t


def mixing_rounds_from_powers(deviation: NDArray[np.float64], tolerance: float) -> int:
    """Return the smallest t >= 1 with ||D^t||_2 <= tolerance, by binary lifting.

    ``deviation`` is the dense D = W - J of a doubly stochastic W, so the norms of its
    powers never grow. ``tolerance`` is in (0, 1).
    """
    squares = [deviation]
    while np.linalg.norm(squares[-1], 2) > tolerance:
        squares.append(squares[-1] @ squares[-1])
    t, power = 0, np.eye(len(deviation))
    for k in range(len(squares) - 2, -1, -1):
        longer = power @ squares[k]
        if np.linalg.norm(longer, 2) > tolerance:
            t, power = t + 2**k, longer
    return t + 1


def second_and_last_eigenvalues(matrix: csr_array) -> tuple[float, float]:
    """Return the second largest and the smallest eigenvalue of W, in this order.

    W is symmetric and stochastic, with at least two rows.
    """
    n = matrix.shape[0]
    if n <= DENSE_LIMIT:
        values = np.linalg.eigvalsh(matrix.toarray())
        return float(values[-2]), float(values[0])
    deflated = LinearOperator(
        matrix.shape, matvec=lambda x: matrix @ x - x.mean(), dtype=np.float64
    )  # W - J, whose largest eigenvalue is the second largest of W
    lower = 2.0 * matrix.diagonal().min() - 1.0  # Gershgorin lower bound
    second = _sparse_extreme_eigenvalue(
        deflated, matrix, which="LA", shift=1.0 + 1e-9, skip=1
    )
    smallest = _sparse_extreme_eigenvalue(
        matrix, matrix, which="SA", shift=lower - 1e-9, skip=0
    )
    return second, smallest


def _sparse_extreme_eigenvalue(
    operator: csr_array | LinearOperator,
    matrix: csr_array,
    *,
    which: Literal["LA", "SA"],
    shift: float,
    skip: int,
) -> float:
    """Return an extreme eigenvalue by Lanczos, falling back to shift-invert."""
    # Lanczos needs a gap at the end of the spectrum, which rings, paths and tori lack.
    # Their factorisations stay sparse, so shift-invert finds the eigenvalue nearest to
    # a shift just outside the spectrum, after `skip` known ones.
    n = matrix.shape[0]
    options = {"v0": _start_vector(n), "return_eigenvectors": False}
    with contextlib.suppress(ArpackNoConvergence):
        return float(
            eigsh(operator, k=1, which=which, ncv=64, maxiter=20, **options)[0]
        )
    try:
        found = eigsh(matrix, k=1 + skip, sigma=shift, **options)
    except ArpackNoConvergence as error:
        raise SolverNotConvergedError(_STOPPED.format(n)) from error
    return float(found.min() if which == "LA" else found.max())


def _start_vector(n: int) -> NDArray[np.float64]:
    return RngTree("lanczos").numpy("topology").standard_normal(n)
