"""Membership inference scores and divergences between predictions, on arrays.

Everything is float64 NumPy. Logarithms are natural, and their arguments are floored at
``FLOOR`` so that one confident prediction cannot make a mean infinite. A higher score
always means more likely a member.

Carlini et al. (2022) [partial], Membership inference attacks from first principles
(logit score and likelihood ratio).
"""

import numpy as np
from numpy.typing import ArrayLike

from dfl_unlearn._core import validate
from dfl_unlearn._core.array_types import Floats
from dfl_unlearn._core.stats import auc

__all__ = [
    "auc",
    "entropy",
    "jensen_shannon",
    "kullback_leibler",
    "softmax",
    "tpr_at_fpr",
    "true_class_log_odds",
]

FLOOR = 1e-20
"""Lower bound on the argument of a logarithm [code: SFRon]."""


def softmax(logits: ArrayLike) -> Floats:
    """Return the probabilities of logits, over the last axis."""
    z = np.asarray(logits, dtype=np.float64)
    weights = np.exp(z - z.max(axis=-1, keepdims=True))
    return np.asarray(weights / weights.sum(axis=-1, keepdims=True))


def entropy(probabilities: ArrayLike) -> Floats:
    """Return ``-sum_c p_c ln p_c`` in nats; shape ``(..., C)`` becomes ``(...,)``."""
    p = np.asarray(probabilities, dtype=np.float64)
    return np.asarray(-(p * _floored_log(p)).sum(axis=-1))


def true_class_log_odds(logits: ArrayLike, labels: ArrayLike) -> Floats:
    """Return ``ln(p_y / (1 - p_y))`` from logits or log-probabilities, with no floor.

    Returns:
        Shape ``(..., B)``, for logits ``(..., B, C)`` and classes y ``(B,)``.
    """
    z = np.asarray(logits, dtype=np.float64)
    y = np.asarray(labels, dtype=np.int64)
    others = np.where(np.arange(z.shape[-1]) == y[:, None], -np.inf, z)
    top = others.max(axis=-1)
    rest = np.log(np.exp(others - top[..., None]).sum(axis=-1)) + top
    return np.asarray(_gather_true_class(z, y) - rest)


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


def _gather_true_class(values: Floats, labels: ArrayLike) -> Floats:
    """Return each sample's entry for its true class, shape ``(..., B)``."""
    index = np.asarray(labels, dtype=np.int64)
    shape = (*values.shape[:-1], 1)
    taken = np.take_along_axis(values, np.broadcast_to(index[:, None], shape), axis=-1)
    return taken[..., 0]
