"""Bounds for Langevin unlearning: noisy descent that continues without some samples."""

import math

from dfl_unlearn._core import validate


def last_iterate_sensitivity(
    *, contraction: float, push: float, trained: int, further: int
) -> float:
    r"""Return the effective one-round sensitivity if only the last model is seen.

    .. math:: \Delta\,c^K S(c, T) / \sqrt{S(c^2, T + K)}, \qquad
        S(q, n) = \sum_{k < n} q^k.

    The final models with and without the samples are at least as hard to distinguish as
    two Gaussians this far apart (``docs/derivations.md`` D24), with equality for
    isotropic quadratics.

    Args:
        contraction: c in (0, 1], Lipschitz constant of a round without the samples.
        push: Delta > 0, the largest contribution of the samples to a round's step.
        trained: T >= 1, rounds with the samples.
        further: K >= 0, rounds without them.

    Returns:
        The sensitivity, rounded up and at least 1e-12 times ``push``.
    """
    why = "the bound does not hold for expansive rounds"
    validate.number(contraction=contraction, above=0, at_most=1, why=why)
    validate.number(push=push, above=0)
    validate.integer(trained=trained, at_least=1)
    validate.integer(further=further, at_least=0)
    left = contraction**further * _geometric_sum(math.log(contraction), trained)
    share = left / accumulated_noise_std(contraction, trained + further)
    return push * max(share * (1 + 1e-12), 1e-12)


def accumulated_noise_std(contraction: float, rounds: int) -> float:
    """Return the accumulated noise std of rounds that each add noise of std 1."""
    return math.sqrt(_geometric_sum(2 * math.log(contraction), rounds))


def _geometric_sum(log_ratio: float, terms: int) -> float:
    return math.expm1(terms * log_ratio) / math.expm1(log_ratio) if log_ratio else terms
