"""Effective mixing matrices of rounds with faults, for recursions over the rounds."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

# Number of rounds to buffer; engine.failures.plan allows a delay of up to 64 rounds.
_OLDEST = 65


@dataclass(frozen=True, kw_only=True, eq=False)
class RoundWeights:
    """The effective weights of one round.

    ``by_age`` holds the ``(N, N)`` weights on models that are 0, 1, ... rounds old;
    their sum is row-stochastic. ``works`` masks the peers that took local steps.
    """

    by_age: tuple[csr_array, ...]
    works: NDArray[np.bool_]


Mixing = Callable[[int], RoundWeights]
"""Training round, counted from 0 -> its effective weights."""


class DelayedMixer:
    """Mixes one row per peer, buffering earlier rounds for delayed messages."""

    def __init__(self) -> None:
        """Start with empty buffers."""
        self._sent: list[NDArray[np.float64]] = []

    def mix(self, now: RoundWeights, sent: NDArray[np.float64]) -> NDArray[np.float64]:
        """Buffer ``sent``, ``(N,)`` or ``(N, K)``, and return the weighted sums."""
        self._sent = [sent, *self._sent][:_OLDEST]
        total: NDArray[np.float64] = np.zeros_like(sent)
        for weights, rows in zip(now.by_age, self._sent, strict=False):
            total += weights @ rows
        return total
