"""What noisy descent leaves of rows that took part in its first rounds only."""

import math

from dfl_unlearn._base import validate


def langevin_shift(
    *, contraction: float, push: float, trained: int, further: int
) -> float:
    r"""Return the shift that one round's noise has to hide from who sees the end only.

    .. math:: \Delta\,c^K S(c, T) / \sqrt{S(c^2, T + K)}, \qquad
        S(q, n) = \sum_{k < n} q^k.

    The last models of both worlds are as hard to tell apart as two Gaussians that lie
    this far apart (``docs/derivations.md`` D24); isotropic quadratics have equality.

    Args:
        contraction: c in (0, 1], Lipschitz constant of a round without the rows.
        push: Delta > 0, the most that the rows add to a round's step.
        trained: T >= 1, rounds with the rows.
        further: K >= 0, rounds without them.

    Returns:
        The shift, rounded up, and never below 1e-12 of ``push``.
    """
    why = "the formula is no bound for rounds that expand"
    validate.number(contraction=contraction, above=0, at_most=1, why=why)
    validate.number(push=push, above=0)
    validate.integer(trained=trained, at_least=1)
    validate.integer(further=further, at_least=0)
    left = contraction**further * _geometric(math.log(contraction), trained)
    share = left / gathered_noise(contraction, trained + further)
    return push * max(share * (1 + 1e-12), 1e-12)


def gathered_noise(contraction: float, rounds: int) -> float:
    """Return the deviation that rounds with noise of deviation 1 leave together."""
    return math.sqrt(_geometric(2 * math.log(contraction), rounds))


def _geometric(log_ratio: float, terms: int) -> float:
    return math.expm1(terms * log_ratio) / math.expm1(log_ratio) if log_ratio else terms
