r"""Randomized pairwise gossip: the two ends of a random edge train and average.

Every edge has a Poisson clock of the same rate, so a meeting multiplies the models by
:math:`W = I - \frac12 (e_i - e_j)(e_i - e_j)^\top`, whose mean is :math:`I - L / (2
|E|)` for the Laplacian L. A period has N / 2 meetings on average, which is one turn of
local steps and one message per peer. As in the paper's model, a meeting takes no time.
A peer trains whenever it meets, so its data are weighted by its degree.

References:
    Boyd, Ghosh, Prabhakar and Shah (2006), Randomized gossip algorithms.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.trainers.asynchronous.interface import (
    Event,
    EventTrainer,
    Network,
)


@trainers.register("pairwise-gossip")
@dataclass(frozen=True, kw_only=True)
class PairwiseGossip(EventTrainer):
    """Randomized pairwise gossip: the ends of a random edge train, then average.

    A straggler trains in a meeting with probability 1 / ``slowdown``.

    N peers send about N messages per period. The data of peers with a high degree count
    more.

    Example:
        >>> from dfl_unlearn import PairwiseGossip, SimulationConfig
        >>> config = SimulationConfig(rounds=50, trainer=PairwiseGossip())
    """

    ignores_weights: ClassVar[bool] = True

    def begin(self, network: Network, *, first: bool) -> None:
        """Sample the round's meetings; Poisson clocks are memoryless."""
        degrees = {
            peer: max(len(network.neighbours(peer)), 1)  # isolated peers still train
            for peer in network.members
            if network.up[peer]
        }
        total = sum(degrees.values())
        for peer, degree in degrees.items():
            rate, time = len(degrees) / 2 * degree / total, 0.0
            while (time := time - math.log1p(-network.uniform()) / rate) < 1:
                network.sleep(peer, time)

    def react(self, network: Network, event: Event) -> None:
        """Let a peer meet a random neighbour."""
        other = network.partner(event.peer)
        for peer in (event.peer, other):
            if peer is not None and network.uniform() * network.slowdown[peer] < 1:
                network.train(peer, network.models[peer])
        if other is not None:
            network.average(event.peer, other)
