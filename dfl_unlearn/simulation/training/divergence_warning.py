"""Warning for a peer whose training diverges while its values are still finite.

A loss is compared with that of random guessing and with the initial losses, not with
its recent values, since small losses can rise tenfold from batch to batch.
"""

import logging
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.models.flat import FlatModel

_log = logging.getLogger(__name__)

_NATS = 10.0  # per-sample loss at which the true class has probability 1/22,000
_CLASSES, _NUMBERS = 3.0, 10.0  # factors on the initial loss; regression varies more
_ROWS = 8  # samples that must have such a loss; fewer may just be mislabelled


class DivergenceMonitor:
    """Monitors the losses of every round and warns at most once."""

    def __init__(
        self,
        data: PeerData,
        model: FlatModel,
        config: SimulationConfig,
        called: Callable[[int], str] = "peer {}".format,
    ) -> None:
        """Prepare for the rounds of one training; ``called`` names a peer."""
        self._config, self._called = config, called
        sizes, private = data.sizes, config.private
        self._rows = (
            np.minimum(sizes, config.local.batch_size or sizes)
            if private is None
            else private.rate * sizes
        )
        self._numbers = data.num_classes == 0 and not model.reads_texts
        labels = data.store.labels
        self._guessing = (
            float(labels.double().var(correction=0)) / 2 if self._numbers else 0.0
        )
        self._limit: float | None = None
        self._usual = np.zeros(data.n)
        self._above = np.zeros(data.n)  # consecutive samples above the limit
        self._said = False

    def update(self, done: int, loss: NDArray[np.float64]) -> None:
        """Check a round's losses, shape ``(N,)``; NaN for a peer without a batch."""
        if self._limit is not None and np.fmax.reduce(loss) <= self._limit:
            has_batch = loss <= self._limit  # the common case
            self._above[has_batch] = 0.0
            np.copyto(self._usual, loss, where=has_batch)
            return
        if self._said or np.isnan(loss).all():
            return
        if self._limit is None:
            first = float(np.nanmax(loss))
            self._limit = (
                _NUMBERS * max(first, self._guessing) or np.inf
                if self._numbers
                else max(_CLASSES * first, _NATS)
            )
        above, usual = loss > self._limit, loss <= self._limit
        self._above = np.where(usual, 0.0, self._above + above * self._rows)
        self._usual = np.where(usual, loss, self._usual)
        found = np.flatnonzero(above & (self._above >= _ROWS))
        if not len(found):
            return
        self._said = True
        peer = int(found[np.argmax(loss[found])])
        rate = self._config.local.rate(done - 1, self._config.rounds)
        _log.warning(
            "%s: loss rose from %.3g to %.3g by round %d, which is worse than "
            "random guessing; lower learning_rate (%g in that round)",
            self._called(peer),
            self._usual[peer],
            loss[peer],
            done,
            rate,
        )
