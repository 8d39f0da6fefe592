"""The search spaces that protocols declare for ``tune``.

A space maps a hyperparameter, dotted if it is nested, to a list of choices or to a
range ``{"low": a, "high": b, "log": True}``, as in a random sweep. A range gives
integers if both of its ends are integers.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

SearchValues = Sequence[Any] | Mapping[str, Any]
SearchSpace = Mapping[str, SearchValues]


def log_range(low: float, high: float) -> SearchValues:
    """Return the log-uniform range between two positive numbers."""
    return {"low": low, "high": high, "log": True}


@dataclass(frozen=True, kw_only=True)
class SearchScale:
    """What a protocol's method ``search_space(scale)`` may fit its ranges to.

    Attributes:
        rounds: Rounds of training, which cost as much as ``retrain``.
        batches: The mini-batches that cost as much.
        learning_rate: The initial learning rate of training.
        strong_convexity: The model's ``l2`` if it is convex, and otherwise 0.
        closed_form: Whether the model is a ``ridge-head``, which needs no solver.
        max_cost: The budget as a fraction of the gradients of ``retrain``, or None.
            Of several limits, it is the lowest.
        classifies: Whether the model is scored by its accuracy.

    Example:
        >>> from dfl_unlearn import SearchScale
        >>> scale = SearchScale(rounds=300, batches=900, learning_rate=1, max_cost=0.2)
        >>> scale.affordable(scale.rounds)
        {'low': 20, 'high': 60, 'log': False}
    """

    rounds: int
    batches: int
    learning_rate: float
    strong_convexity: float = 0.0
    closed_form: bool = False
    max_cost: float | None = None
    classifies: bool = False

    def affordable(self, total: float, share: float = 1.0) -> SearchValues:
        """Return a range of counts, e.g. of rounds, that the budget pays for.

        Args:
            total: The count that costs as much as ``retrain``.
            share: The fraction of the budget to spend on it.

        Returns:
            From a third of the affordable count to all of it. Without a budget, from a
            fiftieth of ``share * total`` to all of that, log-uniformly.
        """
        unlimited = self.max_cost is None
        high = max(1, math.floor(share * (self.max_cost or 1.0) * total + 1e-9))
        low = max(1, high // (50 if unlimited else 3))
        return {"low": low, "high": high, "log": unlimited} if low < high else [high]
