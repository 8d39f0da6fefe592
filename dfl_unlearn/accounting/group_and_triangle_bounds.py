r"""Group privacy and the triangle inequality for plain (epsilon, delta) guarantees.

Both are loose: deriving the sensitivity of the entire forget set, or adding RDP curves,
is tighter wherever it is possible. Both follow from applying the definition
:math:`P(E) \le e^{\varepsilon} Q(E) + \delta` repeatedly.
"""

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidPrivacyParameterError


def group_privacy(epsilon: float, delta: float, k: int) -> tuple[float, float]:
    r"""Return the guarantee for k samples from the guarantee for one.

    The fallback when nothing but (epsilon, delta) is known; deriving the sensitivity
    for the whole set is far tighter.

    The result is :math:`(k\varepsilon,\ \delta\sum_{j<k} e^{j\varepsilon})`.
    """
    _check_epsilon_delta(epsilon, delta)
    validate.integer(at_least=1, k=k)
    with np.errstate(over="ignore"):
        factor = float(np.exp(epsilon * np.arange(k)).sum())
    return k * epsilon, min(1.0, delta * factor) if delta else 0.0


def dp_triangle_inequality(
    first: tuple[float, float], second: tuple[float, float]
) -> tuple[float, float]:
    r"""Return the guarantee between two distributions that are close to a third.

    Both arguments are (epsilon, delta) pairs that hold in both directions.

    Returns:
        :math:`(\varepsilon_1 + \varepsilon_2,\ \max(\delta_1 + e^{\varepsilon_1}
        \delta_2,\ \delta_2 + e^{\varepsilon_2}\delta_1))`, valid in both directions.
    """
    _check_epsilon_delta(*first)
    _check_epsilon_delta(*second)
    delta = max(_chained_delta(first, second), _chained_delta(second, first))
    return first[0] + second[0], min(1.0, delta)


def _chained_delta(near: tuple[float, float], far: tuple[float, float]) -> float:
    with np.errstate(over="ignore"):
        return near[1] + (float(np.exp(near[0])) * far[1] if far[1] else 0.0)


def _check_epsilon_delta(epsilon: float, delta: float) -> None:
    validate.number(error=InvalidPrivacyParameterError, at_least=0, epsilon=epsilon)
    validate.number(
        error=InvalidPrivacyParameterError, at_least=0, at_most=1, delta=delta
    )
