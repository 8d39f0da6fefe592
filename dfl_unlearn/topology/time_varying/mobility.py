"""Mobile peers that move in the unit square and communicate with those in range.

This is the random waypoint model, except that every leg has the same duration instead
of a random speed. The positions in any round can therefore be computed without the
earlier rounds, and the mean speed does not decay.

References:
    Johnson and Maltz (1996), Dynamic source routing in ad hoc wireless networks.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import MAX_ROUNDS
from dfl_unlearn.topology.schedules import schedules
from dfl_unlearn.topology.simple_graph import check_graph_size
from dfl_unlearn.topology.time_varying.base import RandomNetwork
from dfl_unlearn.topology.time_varying.round_topology import Pairs


@schedules.register("mobility")
@dataclass(frozen=True, kw_only=True)
class Mobility(RandomNetwork):
    """Move between random waypoints, and average with the peers in range.

    Attributes:
        radius: Communication range; the square has side 1. None is ``1 / sqrt(n)``,
            which gives about four neighbours.
        travel: Rounds from one waypoint to the next, at least 1.
        pause: Rounds of rest at each waypoint.

    Example:
        >>> from dfl_unlearn import Mobility
        >>> Mobility(n=20).positions(3).shape
        (20, 2)
    """

    radius: float | None = None
    travel: int = 20
    pause: int = 0

    def __post_init__(self) -> None:
        """Check the fields."""
        super().__post_init__()
        validate.integer(travel=self.travel, at_least=1, at_most=MAX_ROUNDS)
        validate.integer(pause=self.pause, at_least=0, at_most=MAX_ROUNDS)
        if self.radius is not None:
            validate.number(
                radius=self.radius, above=0, at_most=2, why="the square has side 1"
            )
            near = min(1.0, math.pi * self.radius**2)
            check_graph_size(self.n, near * self.n**2 / 2, source="radius")

    def positions(self, t: int) -> NDArray[np.float64]:
        """Return the peers' positions in round ``t``, shape ``(N, 2)``, in [0, 1]."""
        self._check_peer_count_set()
        period, peers = self.travel + self.pause, np.arange(self.n)
        way, since = divmod(t, period)
        places = np.stack([self.draws(way + k).random((self.n, 2)) for k in (1, 2, 3)])
        # Each peer has a random phase, so that they do not all turn at once.
        later, gone = np.divmod(since + period * self.draws(0).random(self.n), period)
        start, goal = (places[later.astype(np.int64) + k, peers] for k in (0, 1))
        share = np.minimum(gone / self.travel, 1.0)[:, None]
        return np.asarray(start + share * (goal - start))

    def network(self, t: int) -> Pairs:
        """Return the pairs that are in range in round ``t``."""
        from scipy.spatial import KDTree

        tree = KDTree(self.positions(t))
        radius = self.radius or 1 / math.sqrt(self.n)
        return np.asarray(tree.query_pairs(radius, output_type="ndarray"))
