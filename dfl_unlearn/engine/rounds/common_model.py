"""A server's mean, which is stored once while only a few clients need a copy of it."""

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.engine.rounds.gossip_averaging import Mixer


class CommonModel:
    """Mixes sampled clients without reading or writing the rows of all N.

    After ``mix``, only the first row is valid, and stands for all. The sum keeps its N
    terms and their order, and so its bits, but all idle clients' terms read one row.

    Attributes:
        is_in_first_row: Whether the other rows are outdated.
    """

    def __init__(self, mean: Mixer) -> None:
        """Take the row that the whole mixing matrix repeats, shape ``(1, N)``."""
        self._mean = self._next_mean = mean
        self.is_in_first_row = False

    def hand_out(self, rows: Tensor, sampled: NDArray[np.bool_]) -> None:
        """Make the rows valid that a round reads: the sampled ones and an idle one."""
        self._next_mean = self._mean
        if self.is_in_first_row:
            read = np.where(sampled, np.arange(len(rows)), sampled.argmin())
            for peer in np.setdiff1d(read, 0).tolist():
                rows[peer] = rows[0]
            self._next_mean = self._mean.reading(read)

    def mix(self, rows: Tensor, out: Tensor) -> None:
        """Write the round's mean to the first row of ``out``."""
        self._next_mean(rows, out=out[:1])
        self.is_in_first_row = True

    def spread(self, rows: Tensor) -> None:
        """Make all rows valid, between two rounds."""
        if self.is_in_first_row:
            rows[1:] = rows[0]
        self.is_in_first_row = False
