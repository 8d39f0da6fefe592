"""Membership inference scores and divergences between predictions, on arrays.

Everything is float64 NumPy. Logarithms are natural, and their arguments are floored at
``FLOOR`` so that one confident prediction cannot make a mean infinite. A higher score
always means more likely a member.

Carlini et al. (2022) [partial], Membership inference attacks from first principles
(logit score and likelihood ratio).
"""

import numpy as np
import torch
from numpy.typing import ArrayLike

from dfl_unlearn._core import validate
from dfl_unlearn._core.array_types import Floats

FLOOR = 1e-20
"""Lower bound on the argument of a logarithm [code: SFRon]."""


def softmax(logits: ArrayLike) -> Floats:
    """Return the probabilities of logits, over the last axis."""
    z = np.asarray(logits, dtype=np.float64)
    weights = np.exp(z - z.max(axis=-1, keepdims=True))
    return np.asarray(weights / weights.sum(axis=-1, keepdims=True))


def softmax_entropy(logits: ArrayLike) -> Floats:
    """Return ``-sum_c p_c ln p_c`` in nats, ``(...,)``, of logits ``(..., C)``."""
    # With d = z - max z and s = sum_c exp d_c, ln p_c = d_c - ln s.
    d = _classes_first(logits)
    d -= d.max(axis=0)
    weights = _exp(d)
    total = weights.sum(axis=0)
    surprises = np.minimum(np.log(total) - d, -np.log(FLOOR))
    return np.asarray((weights * surprises).sum(axis=0) / total)


def true_class_log_odds(logits: ArrayLike, labels: ArrayLike) -> Floats:
    """Return ``ln(p_y / (1 - p_y))`` from logits or log-probabilities, with no floor.

    Returns:
        Shape ``(..., B)``, for logits ``(..., B, C)`` and classes y ``(B,)``.
    """
    z = _classes_first(logits)
    y = np.broadcast_to(np.asarray(labels, dtype=np.int64), (1, *z.shape[1:]))
    own = np.take_along_axis(z, y, axis=0)[0]
    np.put_along_axis(z, y, -np.inf, axis=0)  # this leaves the other classes
    top = z.max(axis=0)
    return np.asarray(own - (np.log(_exp(z - top).sum(axis=0)) + top))


def tpr_at_fpr(members: ArrayLike, nonmembers: ArrayLike, fpr: float) -> Floats:
    """Return the true-positive rate at a false-positive rate of at most ``fpr``.

    The maximum over all thresholds, without interpolation; tied scores fall on the same
    side. With L non-members, a rate below 1/L allows no false positive.

    Args:
        members: Scores, shape ``(..., K)``; higher means more likely a member.
        nonmembers: Scores, shape ``(..., L)``, same leading axes.
        fpr: Allowed false-positive rate, in [0, 1].

    Returns:
        In [0, 1], shape ``(...,)``.
    """
    validate.number(at_least=0, at_most=1, fpr=fpr)
    inside = np.asarray(members, dtype=np.float64)
    outside = -np.sort(-np.asarray(nonmembers, dtype=np.float64), axis=-1)
    allowed = int(np.floor(fpr * outside.shape[-1] + 1e-9))
    if allowed == outside.shape[-1]:
        return np.ones(inside.shape[:-1])
    # The threshold is the highest non-member score that must be rejected.
    return np.asarray((inside > outside[..., allowed, None]).mean(axis=-1))


def kullback_leibler(p: ArrayLike, q: ArrayLike) -> Floats:
    """Return ``KL(p || q) = sum_c p_c ln(p_c / q_c)`` over the last axis, in nats."""
    first, second = (np.asarray(x, dtype=np.float64) for x in (p, q))
    return np.asarray(
        (first * (_floored_log(first) - _floored_log(second))).sum(axis=-1)
    )


def jensen_shannon(p: ArrayLike, q: ArrayLike) -> Floats:
    """Return the Jensen-Shannon divergence over the last axis, in [0, ln 2] nats."""
    first, second = (np.asarray(x, dtype=np.float64) for x in (p, q))
    middle = (first + second) / 2
    both = kullback_leibler(first, middle) + kullback_leibler(second, middle)
    return np.asarray(both / 2)


def _floored_log(values: Floats) -> Floats:
    return np.asarray(np.log(np.maximum(values, FLOOR)))


def _classes_first(logits: ArrayLike) -> Floats:
    """Return a copy ``(C, ...)``; sums over a short last axis are slow."""
    return np.moveaxis(np.asarray(logits), -1, 0).astype(np.float64, order="C")


def _exp(values: Floats) -> Floats:
    """Return the exponential; torch's is vectorized on more processors than NumPy's."""
    return torch.from_numpy(values).exp().numpy()
