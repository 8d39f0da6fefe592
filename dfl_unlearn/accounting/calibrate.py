"""Noise calibration for a sequence of Poisson-subsampled Gaussian steps."""

import math
from collections.abc import Callable
from functools import partial

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.mechanisms import SampledGaussianMechanism
from dfl_unlearn.accounting.rdp import rdp_curve_of
from dfl_unlearn.accounting.rdp_conversion import (
    DEFAULT_ORDERS,
    EpsilonResult,
    rdp_to_epsilon,
)
from dfl_unlearn.accounting.sampled_gaussian import rdp_sampled_gaussian
from dfl_unlearn.errors import InvalidPrivacyParameterError, NumericalError

_WHOLE = tuple(order for order in DEFAULT_ORDERS if order == int(order))
_NEAR = 4  # orders on either side of the best one that a refinement searches
_WIDTH = 1e-10
_LEAST, _MOST = 1e-6, 1e12


def noise_multiplier_for(
    epsilon: float, delta: float, rate: float = 1.0, steps: int = 1
) -> float:
    """Return the noise multiplier that makes all steps (epsilon, delta)-private.

    The result is verified with the accountant, so a ``SampledGaussianMechanism`` with
    this noise fits a budget of ``epsilon`` at ``delta``. For a single Gaussian release
    without subsampling, ``gaussian_noise_std`` gives less noise.

    Args:
        epsilon: Above 0.
        delta: In (0, 1).
        rate: Poisson sampling rate, in [0, 1].
        steps: Number of steps, at least 1.

    Returns:
        Noise std over sensitivity, rounded up, within about 1e-9 of the smallest value
        that the RDP bound accepts; 0 if the rate is 0.

    Raises:
        InvalidPrivacyParameterError: If an argument is outside its range.
        NumericalError: If no multiplier up to 1e12 is enough.

    Example:
        >>> round(noise_multiplier_for(2.1013652717, 1e-5, rate=0.01, steps=1000), 7)
        1.0
    """
    wrong = InvalidPrivacyParameterError
    validate.number(error=wrong, above=0, epsilon=epsilon)
    validate.number(error=wrong, above=0, below=1, delta=delta)
    validate.number(error=wrong, at_least=0, at_most=1, rate=rate)
    validate.integer(error=wrong, at_least=1, steps=steps)
    if rate == 0:
        return 0.0

    def enough(orders: list[float], noise: float) -> bool:
        """Return whether an order suffices; if so, drop those that do not.

        A search goes on below a sufficient noise, where they would fail again.
        """
        values = steps * rdp_sampled_gaussian(orders, rate, noise)
        if rdp_to_epsilon(orders, values, delta).epsilon > epsilon:
            return False
        orders[:] = [
            order
            for order, value in zip(orders, values, strict=True)
            if rdp_to_epsilon([order], [value], delta).epsilon <= epsilon
        ]
        return True

    # Integer orders are cheap and give an upper bound; fractional ones are tried only
    # around the current best order. Fewer orders never give less noise.
    noise = _bisect_noise(partial(enough, list(_WHOLE)), start=1.0)
    for _ in range(10):
        best = _guarantee(rate, noise, steps, delta).order
        at = DEFAULT_ORDERS.index(best)
        near = DEFAULT_ORDERS[max(0, at - _NEAR) : at + _NEAR + 1]
        if not enough(list(near), noise * (1 - 1e-9)):
            break
        noise = _bisect_noise(partial(enough, list(near)), start=noise)
    while _guarantee(rate, noise, steps, delta).epsilon > epsilon:
        noise *= 1 + _WIDTH
    return noise


def _guarantee(rate: float, noise: float, steps: int, delta: float) -> EpsilonResult:
    mechanism = SampledGaussianMechanism(rate=rate, noise_multiplier=noise, steps=steps)
    return rdp_curve_of(mechanism).to_epsilon(delta)


def _bisect_noise(enough: Callable[[float], bool], *, start: float) -> float:
    """Return the smallest sufficient noise, by bisection on a log scale."""
    high = start
    while not enough(high):
        high *= 2
        if high > _MOST:
            raise NumericalError(
                f"noise_multiplier: must be at most {_MOST:g}, got more for this "
                "guarantee; ask for a larger epsilon or delta"
            )
    low = high / 2
    while low > _LEAST and enough(low):
        low, high = low / 2, low
    while high > low * (1 + _WIDTH):
        middle = math.sqrt(low) * math.sqrt(high)
        if enough(middle):
            high = middle
        else:
            low = middle
    return high
