r"""Group privacy of the Poisson-subsampled Gaussian mechanism.

Let :math:`V_1` be the RDP of all steps for one sample. Two bounds hold for a group of m
samples, in both directions, and the smaller one is taken at every order.

*Joint sampling*: the group changes a step by at most m clipping norms, and changes it
at all only with probability :math:`1 - (1 - q)^m`:

.. math:: T\,v\bigl(1 - (1 - q)^m,\; \nu / m\bigr).

The output is a mixture over the sampled subsets of the group. The moments
:math:`\mathbb{E}[r^\alpha]` and :math:`\mathbb{E}[r^{1 - \alpha}]` are convex in the
density ratio r, so a mixture costs at most its worst component. They grow with the
shift, since the ratio of a Gaussian and its shifted copy is a martingale in the squared
shift. The bound is exact for :math:`q = 1`.

*Halving*: the dataset with half of the group is intermediate between those with all and
none of it, so by the weak triangle inequality (``docs/derivations.md`` D3)

.. math:: V_m(\alpha) \le \frac{\alpha - 1/2}{\alpha - 1}\,
    V_{\lceil m/2 \rceil}(2\alpha) + V_{\lfloor m/2 \rfloor}(2\alpha - 1)

For small sampling rates this is far smaller: at rate 0.05, noise 4, 100 steps and 8
samples, epsilon is 5.5 instead of 100. The rule :math:`\alpha\varepsilon / m`,
sometimes quoted for groups, is not a valid bound and is not used.

References:
    Mironov (2017) [partial], Rényi differential privacy (groups and the weak triangle
    inequality).
"""

import math
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.mechanisms import SampledGaussianMechanism
from dfl_unlearn.accounting.rdp import RdpCurve, rdp_curve_of
from dfl_unlearn.accounting.rdp_conversion import DEFAULT_ORDERS
from dfl_unlearn.accounting.sampled_gaussian import rdp_sampled_gaussian

_HIGHEST = 2.0**20  # higher orders are not computed; infinity is a valid bound
_WHOLE_ABOVE = 11.0  # fractional orders above are raised to the next integer
_ULPS = 1 + 32 * float(np.finfo(np.float64).eps)

Values = NDArray[np.float64]


def group_curve(
    mechanism: SampledGaussianMechanism,
    size: int,
    orders: Sequence[float] = DEFAULT_ORDERS,
) -> RdpCurve:
    """Return the RDP curve of all steps of a mechanism for a group of samples.

    The ``size`` samples are added or removed together, drawn independently, and must
    all enter this mechanism's sum. Samples of other peers have separate noise and
    separate curves, which add up. The curve has the mechanism's neighbouring relation.

    Example:
        >>> steps = SampledGaussianMechanism(rate=0.05, noise_multiplier=4, steps=100)
        >>> [round(group_curve(steps, m).to_epsilon(1e-5).epsilon, 2) for m in (1, 8)]
        [0.51, 5.51]
    """
    validate.integer(at_least=1, size=size)
    return _group_curve(mechanism, size, tuple(orders))


@lru_cache(maxsize=32)  # a request is checked twice before it is certified
def _group_curve(
    mechanism: SampledGaussianMechanism, size: int, orders: tuple[float, ...]
) -> RdpCurve:
    one = rdp_curve_of(mechanism, orders)
    if size == 1:
        return one
    if one.gaussian_like:
        return one.group(size)
    alpha = np.array(one.orders)
    return RdpCurve(
        orders=one.orders,
        values=np.minimum(
            _joint_sampling_bound(mechanism, size, alpha),
            _halving_bound(mechanism, size, alpha),
        ),
        adjacency=mechanism.adjacency,
        description=f"group of {size}: {one.description}",
        normalize=True,
    )


def _joint_sampling_bound(
    mechanism: SampledGaussianMechanism, size: int, alpha: Values
) -> Values:
    """Return the joint-sampling bound."""
    joins = -math.expm1(size * math.log1p(-mechanism.rate)) * (1 + 1e-14)
    noise = mechanism.noise_multiplier / size * (1 - 1e-15)
    step = rdp_sampled_gaussian(alpha, min(1.0, joins), noise)
    return mechanism.steps * step * _ULPS


def _halving_bound(
    mechanism: SampledGaussianMechanism, size: int, alpha: Values
) -> Values:
    """Return the halving bound; orders are only rounded up, which is valid."""
    known: dict[tuple[int, int], Values] = {}

    def at(m: int, level: int) -> Values:
        if (m, level) not in known:
            order = alpha * 2.0**level
            if m == 1:
                known[m, level] = _single_sample_rdp(mechanism, order)
            else:
                factor = (order - 0.5) / (order - 1)
                more, less = at(-(-m // 2), level + 1), at(m // 2, level + 1)
                known[m, level] = (factor * more + less) * _ULPS
        return known[m, level]

    return at(size, 0)


def _single_sample_rdp(mechanism: SampledGaussianMechanism, order: Values) -> Values:
    """Return the RDP of all steps for one sample, at arbitrary orders."""
    order = np.where(order > _WHOLE_ABOVE, np.ceil(order), order)
    values = np.full_like(order, np.inf)
    fits = order <= _HIGHEST
    step = rdp_sampled_gaussian(order[fits], mechanism.rate, mechanism.noise_multiplier)
    values[fits] = mechanism.steps * step * _ULPS
    return values
