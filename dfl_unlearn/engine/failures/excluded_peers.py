"""Rounds in which some peers are excluded from mixing as if they were down.

A peer that has not yet received the correction for a forget request neither sends nor
receives models. All other faults of those rounds are unchanged.
"""

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.engine.failures.plan_realization import FaultRealization, RoundFaults


class FaultsWithExcludedPeers(FaultRealization):
    """A fault realization in which some peers are down from a given round on.

    Crashed peers are excluded too, because the protocol sends them the corrected model
    again. Nothing sent before the first round is delivered.
    """

    def __init__(
        self, draws: FaultRealization, excluded: NDArray[np.bool_], since: int
    ) -> None:
        """Exclude the peers in the mask ``excluded``, shape ``(N,)``."""
        super().__init__(draws.plan, draws.schedule, draws._rng, since=since)
        self._whole, self._excluded = draws, excluded

    def at(self, t: int) -> RoundFaults:
        """Return the faults of round t with the excluded peers down."""
        found = self._whole.at(t)
        away = self._excluded | found.crashed
        up = found.up & ~away
        if t < self.since:
            up = np.zeros_like(up)
        mass = None if found.mass is None else np.ones(self.n)
        return replace(
            found,
            up=up,
            crashed=np.zeros_like(found.crashed),
            works=found.works & up,
            mass=mass,
            draws=self,
        )
