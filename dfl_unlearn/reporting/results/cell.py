"""The mean and standard deviation of a quantity over seeds and requests."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

LARGEST = ("epsilon-spent",)
"""Metrics that are bounds, and so are aggregated by maximum instead of mean."""


@dataclass(frozen=True, kw_only=True)
class Cell:
    """Mean and sample standard deviation of the ``count`` finite of ``total`` values.

    Either is NaN if there are too few. For a bound, ``mean`` is the maximum.
    """

    mean: float
    std: float
    count: int
    total: int

    @property
    def spread(self) -> float | None:
        """``std`` for an error bar; None if there is none."""
        return self.std if math.isfinite(self.std) else None

    @classmethod
    def of(cls, values: Sequence[float], metric: str = "") -> Cell:
        """Return the cell of a metric's values; all tables and figures use this."""
        finite = [value for value in values if math.isfinite(value)]
        count, mean, std = len(finite), math.nan, math.nan
        if len(values) == 1:  # it stays as it is, even if it is infinite
            mean = values[0]
        elif metric in LARGEST:
            mean = float(np.max(values))
        elif count > 1 and len(set(finite)) == 1:  # rounding must not give a spread
            mean, std = float(finite[0]), 0.0
        elif count:
            mean = math.fsum(finite) / count
            if count > 1:
                std = math.hypot(*(x - mean for x in finite)) / math.sqrt(count - 1)
        return cls(mean=mean, std=std, count=count, total=len(values))


NO_VALUE = Cell(mean=math.nan, std=math.nan, count=0, total=0)
