"""The constants of a model's loss; see ``FlatModel.constants``."""

import math
from collections.abc import Mapping
from dataclasses import replace

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.models.losses import KnownLoss
from dfl_unlearn.models.sequential.convex_loss_constants import (
    clipped_gradient_bound,
    convex_constants,
)


def constants_without_convexity(clip_norm: float | None) -> Mapping[str, Assumption]:
    """Return the only constant that holds for any model: the bound of clipping."""
    if clip_norm is None:
        return {}
    return {"gradient_bound": clipped_gradient_bound(clip_norm)}


def constants_over_labels(
    loss: KnownLoss,
    l2: float,
    radius: float,
    clip_norm: float | None,
    columns: int,
    *,
    is_mean: bool,
) -> Mapping[str, Assumption]:
    """Return the constants of a linear model with K labels per sample.

    The Hessian is block diagonal with one block per label, so the smoothness and
    the Hessian-Lipschitz constant of a single output hold. The gradient has K such
    parts, and so sqrt(K) times the norm. A mean divides the data term by K.
    Clipped gradients are not those of a convex function.
    """
    found = convex_constants(loss, l2, radius)
    slope = math.inf
    if bound := found.get("gradient_bound"):
        power = -0.5 if is_mean else 0.5
        slope = float(bound.value) * columns**power
        note = f"{bound.note}; L times K^{power:g} for K = {columns}"
        found["gradient_bound"] = replace(bound, value=slope, note=note)
    if clip_norm is not None and clip_norm < slope:
        return constants_without_convexity(clip_norm)
    return found
