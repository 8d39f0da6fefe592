r"""Exact discrete Gaussian noise on a grid, from the operating system's generator.

Floating-point noise leaks: the set of possible values of ``x + noise`` depends on x,
and anyone who knows the seed can subtract the noise. Here a value is rounded to a grid
of spacing g, and integer multiples of g are added that follow the discrete Gaussian
exactly, :math:`P(n) \propto e^{-n^2/(2\sigma_g^2)}`. The sampler uses only integers and
fractions. The following is proven:

**Sampler** (Canonne, Kamath and Steinke). A Bernoulli draw with probability
  :math:`e^{-\gamma}`, :math:`\gamma \le 1`, is the parity of the first failure among
  draws with probabilities :math:`\gamma, \gamma/2, \gamma/3, \dots`. It yields the
  discrete Laplace distribution and, by rejection, the discrete Gaussian.
**Vectorization.** A Bernoulli draw with probability c compares a uniform number with c,
  bit by bit. The first 62 bits are compared with :math:`\lfloor 2^{62} c \rfloor` for
  an entire array; ties are resolved one at a time with exact fractions. For :math:`c =
  \gamma/k` the floor is :math:`\lfloor\lfloor 2^{62}\gamma\rfloor/k\rfloor` (floors of
  integer divisions nest), so nothing is ever rounded.
**Privacy cost.** Between two values that differ by an integer vector s, the Rényi
  divergence of order :math:`\alpha` is at most :math:`\alpha |s|^2/(2\sigma_g^2)`, as
  for continuous Gaussians. Completing the square leaves :math:`\sum_n
  e^{-(n-x)^2/(2\sigma_g^2)} / \sum_n e^{-n^2/(2\sigma_g^2)}`, which is at most 1 for
  every real x, since the Fourier coefficients of the numerator are positive.
**Rounding** moves each of p coordinates by at most g/2 under both datasets, so a
  sensitivity :math:`\Delta` becomes at most :math:`\Delta + g\sqrt p`.

Not covered: timing and memory side channels, and the quality of the operating system's
generator.

References:
    Canonne, Kamath and Steinke (2020), The discrete Gaussian for differential privacy.
    Mironov (2012), On significance of the least significant bits for differential
    privacy.
"""

import math
import os
from collections.abc import Callable
from fractions import Fraction

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.mechanisms import next_float_up
from dfl_unlearn.errors import (
    InvalidPrivacyParameterError,
    InvalidTypeError,
    NumericalError,
)

type RandomBytes = Callable[[int], bytes]
"""Returns the requested number of independent, uniform bytes."""

STEPS_PER_STD = 2**10
"""Minimum number of grid steps per standard deviation."""

MOST_STEPS_PER_STD = 2**40
"""Maximum number of grid steps per standard deviation that the sampler supports."""

_BITS = 62  # bits compared at once; the scaled probabilities fit an int64
_BUFFER = 2**16
_BATCH = 2**17
_LARGEST_VARIANCE = MOST_STEPS_PER_STD**2  # draws stay far below 2**63
_EXACT = 2**53


def discrete_gaussian(
    variance: Fraction | int, size: int, *, random_bytes: RandomBytes = os.urandom
) -> NDArray[np.int64]:
    r"""Draw integers with probability proportional to :math:`e^{-n^2/(2 v)}`, exactly.

    Args:
        variance: v, a fraction in (0, 2**80]. The distribution's own variance is a
            little less (by less than a millionth from v = 1 on).
        size: Number of draws.
        random_bytes: Source of uniform bytes. Only the operating system's generator is
            fit for a release; others are for tests.

    Returns:
        Independent draws, shape ``(size,)``; not reproducible with ``os.urandom``.

    Raises:
        InvalidTypeError: If the variance is a float; its square root is not exact.
        InvalidPrivacyParameterError: If the variance is out of range.

    Example:
        >>> discrete_gaussian(Fraction(25, 4), 3).shape
        (3,)
    """
    if not isinstance(variance, Fraction | int) or isinstance(variance, bool):
        raise InvalidTypeError(
            "variance: must be a Fraction or an int, got "
            f"{type(variance).__name__}; write Fraction(noise_std) ** 2 for the square "
            "of a float"
        )
    if not 0 < variance <= _LARGEST_VARIANCE:
        raise InvalidPrivacyParameterError(
            "variance: must be above 0 and at most 2**80, got "
            f"{validate.safe_repr(variance)}; use a coarser grid"
        )
    validate.integer(at_least=0, size=size)
    words = _RandomWords(random_bytes)  # per call: a fork would copy a shared buffer
    found = [np.empty(0, dtype=np.int64)]
    missing = size
    while missing > 0:
        # For large variances 3 of 4 proposals are accepted; the surplus is dropped.
        batch = _accepted_gaussian_draws(
            words, variance, min(_BATCH, missing * 4 // 3 + 64)
        )
        found.append(batch[:missing])
        missing -= len(found[-1])
    return np.concatenate(found)


def grid_spacing_for(noise_std: float) -> float:
    """Return the largest power of two that is at most a 1024th of the noise."""
    validate.number(error=InvalidPrivacyParameterError, above=0, noise_std=noise_std)
    # noise_std = mantissa * 2**exponent with a mantissa in [1/2, 1).
    exponent = math.frexp(noise_std)[1] - 1
    exponent -= STEPS_PER_STD.bit_length() - 1
    if exponent < -1022:
        raise NumericalError(
            f"noise_std: must be at least 2**-1012 for a grid below it, got "
            f"{noise_std!r}; rescale the value"
        )
    return math.ldexp(1.0, exponent)


def grid_sensitivity(sensitivity: float, grid: float, coordinates: int) -> float:
    r"""Return the sensitivity after rounding to a grid.

    It is :math:`\Delta + g\sqrt p`, rounded up, or 0 if the sensitivity is 0.
    """
    if sensitivity == 0:
        return 0.0
    return next_float_up(
        sensitivity + next_float_up(grid * next_float_up(math.sqrt(coordinates)))
    )


def to_grid(value: NDArray[np.float64], grid: float) -> NDArray[np.int64]:
    """Convert finite values to integer grid steps, rounding half to even."""
    with np.errstate(over="ignore"):
        steps = np.rint(value / grid)
    _check_steps_fit_float64(steps, grid)
    return steps.astype(np.int64)


def from_grid(steps: NDArray[np.int64], grid: float) -> NDArray[np.float64]:
    """Convert integer grid steps to float64 values, exactly."""
    _check_steps_fit_float64(steps, grid)
    with np.errstate(over="ignore"):
        value = steps.astype(np.float64) * grid
    if not np.isfinite(value).all():
        raise NumericalError(
            f"grid: must keep the released value finite, got {grid!r} and an overflow; "
            "rescale the value"
        )
    return value


def discrete_gaussian_grid_noise(
    shape: tuple[int, ...],
    noise_std: float,
    grid: float,
    *,
    random_bytes: RandomBytes = os.urandom,
) -> NDArray[np.int64]:
    """Draw discrete Gaussian noise in integer grid steps.

    ``noise_std`` is in the value's units and is treated as an exact fraction.
    """
    variance = (Fraction(noise_std) / Fraction(grid)) ** 2
    draws = discrete_gaussian(variance, math.prod(shape), random_bytes=random_bytes)
    return draws.reshape(shape)


class _RandomWords:
    """Uniform 64-bit words, from bytes fetched 64 KiB at a time."""

    def __init__(self, random_bytes: RandomBytes) -> None:
        self._random_bytes = random_bytes
        self._kept = np.empty(0, dtype=np.uint64)

    def take(self, count: int, bits: int) -> NDArray[np.int64]:
        """Return ``count`` uniform integers of ``bits`` bits, at most 63."""
        parts = []
        missing = count
        while missing > len(self._kept):
            parts.append(self._kept)
            missing -= len(self._kept)
            self._kept = np.frombuffer(self._random_bytes(_BUFFER), dtype="<u8")
        parts.append(self._kept[:missing])
        self._kept = self._kept[missing:]
        words = np.concatenate(parts) >> np.uint64(64 - bits)
        return words.astype(np.int64)


class _RationalArray:
    r"""An array of exact rationals :math:`\gamma = a / b` in [0, 1].

    ``floors`` holds :math:`\lfloor 2^{62} \gamma \rfloor`.
    """

    def __init__(self, numerators: list[int], which: NDArray[np.intp], b: int) -> None:
        """Set element i to ``numerators[which[i]] / b``."""
        self._numerators, self._which, self._b = numerators, which, b
        floors = [(a << _BITS) // b for a in numerators]
        self.floors = np.array(floors, dtype=np.int64)[which]

    def exact(self, place: int) -> Fraction:
        """Return one element as a fraction."""
        return Fraction(self._numerators[self._which[place]], self._b)


def _accepted_gaussian_draws(
    words: _RandomWords, variance: Fraction | int, tries: int
) -> NDArray[np.int64]:
    """Return the accepted draws out of ``tries`` proposals (algorithm 3)."""
    p, q = variance.numerator, variance.denominator
    t = math.isqrt(p // q) + 1
    drawn = _sample_discrete_laplace(words, t, tries)
    # Accept with probability exp(-gamma), gamma = (|y| - v/t)^2 / (2 v) = a / b.
    sizes, which = np.unique(np.abs(drawn), return_inverse=True)
    b = 2 * p * q * t * t
    parts = [divmod((y * t * q - p) ** 2, b) for y in sizes.tolist()]
    # One Bernoulli(exp(-1)) draw per unit of gamma, and one for the remainder.
    whole = np.array([one for one, _ in parts], dtype=np.int64)[which]
    alive = np.ones(tries, dtype=np.bool_)
    while (trial := np.flatnonzero(alive & (whole > 0))).size:
        alive[trial] = _bernoulli_exp_minus_one(words, len(trial))
        whole[trial] -= 1
    live = np.flatnonzero(alive)
    rest = _RationalArray([part for _, part in parts], which[live], b)
    return drawn[live[_bernoulli_exp(words, rest)]]


def _sample_discrete_laplace(
    words: _RandomWords, t: int, size: int
) -> NDArray[np.int64]:
    """Draw integers with probability proportional to exp(-|n|/t) (algorithm 2)."""
    found = [np.empty(0, dtype=np.int64)]
    missing = size
    while missing > 0:
        below = _sample_uniform(words, t, missing * 7 // 4 + 16)
        values, which = np.unique(below, return_inverse=True)
        passed = _bernoulli_exp(words, _RationalArray(values.tolist(), which, t))
        drawn = below[passed] + t * _sample_geometric(words, int(passed.sum()))
        sign = 1 - 2 * words.take(len(drawn), 1)
        drawn = (sign * drawn)[(drawn != 0) | (sign > 0)]  # zero has one sign only
        found.append(drawn[:missing])
        missing -= len(found[-1])
    return np.concatenate(found)


def _sample_uniform(words: _RandomWords, t: int, tries: int) -> NDArray[np.int64]:
    """Return the accepted uniform draws in 0 .. t-1 out of ``tries`` proposals."""
    drawn = words.take(tries, max(1, (t - 1).bit_length()))
    return drawn[drawn < t]


def _sample_geometric(words: _RandomWords, size: int) -> NDArray[np.int64]:
    """Count the Bernoulli(1/e) successes before the first failure, per element."""
    count = np.zeros(size, dtype=np.int64)
    live = np.arange(size)
    while live.size:
        live = live[_bernoulli_exp_minus_one(words, len(live))]
        count[live] += 1
    return count


def _bernoulli_exp_minus_one(words: _RandomWords, size: int) -> NDArray[np.bool_]:
    """Draw Bernoulli(exp(-1)) variables."""
    return _bernoulli_exp(words, _RationalArray([1], np.zeros(size, dtype=np.intp), 1))


def _bernoulli_exp(words: _RandomWords, gamma: _RationalArray) -> NDArray[np.bool_]:
    r"""Draw a Bernoulli(:math:`e^{-\gamma}`) variable per element (algorithm 1)."""
    won = np.empty(len(gamma.floors), dtype=np.bool_)
    live = np.arange(len(won))
    k = 1
    while live.size:
        floors = gamma.floors[live] // k
        drawn = words.take(len(live), _BITS)
        more = drawn < floors
        for at in np.flatnonzero(drawn == floors).tolist():
            more[at] = _resolve_tie(words, gamma.exact(int(live[at])) / k)
        won[live[~more]] = k % 2 == 1
        live = live[more]
        k += 1
    return won


def _resolve_tie(words: _RandomWords, chance: Fraction) -> bool:
    """Return whether a uniform number is below a probability after a tie."""
    while True:
        chance = chance * 2**_BITS
        chance -= math.floor(chance)
        if chance == 0:
            return False
        drawn = int(words.take(1, _BITS)[0])
        floor: int = math.floor(chance * 2**_BITS)
        if drawn != floor:
            return drawn < floor


def _check_steps_fit_float64(
    steps: NDArray[np.float64] | NDArray[np.int64], grid: float
) -> None:
    if not (np.abs(steps) < _EXACT).all():
        raise NumericalError(
            f"value: must be below 2**53 steps of the grid {grid!r}, got "
            f"{float(np.abs(steps).max()):.3g}; nothing was sent: use more noise or "
            "rescale the value"
        )
