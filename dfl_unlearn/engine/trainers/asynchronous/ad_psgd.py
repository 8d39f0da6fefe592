r"""Asynchronous decentralized parallel SGD (AD-PSGD): no peer waits for another.

Peer i reads its model :math:`\hat x` and trains on it at its own speed, while others
may average with it. It then averages with a random neighbour j and adds its stale
update:

.. math:: x_i, x_j \leftarrow \tfrac12 (x_i + x_j), \qquad
          x_i \leftarrow x_i + L_i(\hat x) - \hat x.

Averaging is atomic, as the paper assumes, so the topology need not be bipartite. A fast
peer takes more steps, so its data have more weight.

References:
    Lian, Zhang, Zhang and Liu (2018), Asynchronous decentralized parallel stochastic
    gradient descent.
"""

from dataclasses import dataclass
from typing import ClassVar

from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.trainers.asynchronous.interface import (
    Event,
    EventTrainer,
    Network,
)


@trainers.register("ad-psgd")
@dataclass(frozen=True, kw_only=True)
class AdPsgd(EventTrainer):
    """AD-PSGD: stale gradients at each peer's own speed, with pairwise averaging.

    Speeds come from ``SimulationConfig.clock``; ``period_s`` only divides time into
    rounds.

    Each peer averages with a neighbour and applies its stale update. N peers send about
    2N messages per period, and the data of fast peers count more.

    Example:
        >>> from dfl_unlearn import AdPsgd, NetworkClock, SimulationConfig
        >>> clock = NetworkClock(speed_spread=0.5)
        >>> config = SimulationConfig(trainer=AdPsgd(), clock=clock)
    """

    ignores_weights: ClassVar[bool] = True

    def begin(self, network: Network, *, first: bool) -> None:
        """Start each peer at a random time within its first turn."""
        for peer in network.members if first else ():
            network.sleep(peer, network.uniform() * network.pace(peer))

    def react(self, network: Network, event: Event) -> None:
        """End a peer's turn and begin its next."""
        peer, own = event.peer, network.models[event.peer]
        if event.model is not None:
            if (other := network.partner(peer)) is not None:
                network.average(peer, other)
            network.blend(own, event.model, keep=1, take=1)
        change = network.copy(own, event.model)
        network.train(peer, change)
        network.blend(change, own, keep=1, take=-1)
        network.sleep(peer, network.pace(peer), model=change)
