"""Which curves lie hidden below others."""

from collections.abc import Sequence

import numpy as np
from scipy.spatial import KDTree

from dfl_unlearn.reporting.figure_data.curve_helpers import Floats

_NEAR = 0.01  # of a panel's side; about the width of a line
_HIDDEN = 0.85  # of a curve's length
_SAMPLES = 400


def covering_curves(
    curves: Sequence[Floats], *, joined: bool = True
) -> list[list[int]]:
    """Return for each curve the later ones that hide it, or [] if it can be seen.

    Args:
        curves: Finite points ``(K, 2)`` with K > 0, in fractions of the panel's width
            and height. The last curve is on top.
        joined: Whether the points are joined by lines, or are markers.

    Example:
        >>> rising, level = np.array([[0, 0], [1, 1]]), np.array([[0, 0], [1, 0]])
        >>> covering_curves([rising, level, rising])
        [[2], [], []]
    """
    points = [_along(curve) if joined else curve for curve in curves]
    trees = [KDTree(own) for own in points]
    covering = []
    for k, own in enumerate(points):
        near = {
            later: trees[later].query(own, distance_upper_bound=_NEAR)[0] < _NEAR
            for later in range(k + 1, len(points))
        }
        is_hidden = np.any([*near.values()], axis=0).mean() >= _HIDDEN
        # A curve that merely crosses this one does not count.
        above = [later for later in near if near[later].mean() > 1 - _HIDDEN]
        covering.append(above if is_hidden else [])
    return covering


def _along(curve: Floats) -> Floats:
    """Return points at equal distances along a curve."""
    steps = np.linalg.norm(np.diff(curve, axis=0), axis=1)
    lengths = np.append(0, steps.cumsum())
    wanted = np.linspace(0, lengths[-1], _SAMPLES)
    return np.stack([np.interp(wanted, lengths, values) for values in curve.T], axis=1)
