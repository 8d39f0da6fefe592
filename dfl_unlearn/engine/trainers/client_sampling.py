r"""Client sampling: only a random subset of the peers trains in each round.

Each round draws a set S of k out of N peers without replacement. With the local update
:math:`U_j` and the peer's weight :math:`p_j`,

.. math:: x_i \leftarrow \sum_j W_{ij}\,
    \Bigl(x_j + [j \in S]\,\frac{N p_j}{\sum_{l \in S} p_l}\,U_j\Bigr).

A server thus takes the weighted mean of the sampled clients' models, as FedAvg does.
For personal layers and running statistics see ``engine.rounds.update_weights``. The
draw depends only on the seed, the round, N and k, so retraining repeats it: a peer
without samples, or one that has left, can be drawn and has the weight 0.

References:
    McMahan et al. (2017), Communication-efficient learning of deep networks from
    decentralized data.
"""

from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.trainers.interface import (
    ChunkWork,
    Form,
    Report,
    Rows,
    StatelessTrainer,
)
from dfl_unlearn.rng import RngTree


@trainers.register("client-sampling")
@dataclass(frozen=True, kw_only=True)
class ClientSampling(StatelessTrainer):
    """FedAvg with partial participation: a random subset of peers trains per round.

    A server exchanges models only with the sampled peers. On other topologies all peers
    still gossip. The others take no steps, keep their optimizer state and report the
    loss NaN.

    The weights sum to 1 over the sampled peers that have samples. The other peers cost
    no computation, unless they share a chunk with a sampled peer in the kernel ``vmap``
    or a batched GPU kernel. Retraining repeats the draws and stays exact. Guarantees
    that analyse the training rounds are rejected or become ``heuristic``.

    Attributes:
        fraction: Fraction of the peers per round, in (0, 1]; rounded to a number of
            peers, at least one.

    Example:
        >>> from dfl_unlearn import ClientSampling, PeerData, SimulationConfig, simulate
        >>> data = PeerData.load("digits", peers=10)
        >>> config = SimulationConfig(rounds=2, trainer=ClientSampling(fraction=0.3))
        >>> simulate("server", data, "logistic", config).traffic().messages.tolist()
        [6, 12]
    """

    fraction: float = 0.5

    form: ClassVar[Form] = "atc"

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.number(fraction=self.fraction, above=0, at_most=1)

    def participants(self, rng: RngTree, n: int, t: int) -> NDArray[np.bool_]:
        """Return the peers that train in a round.

        Args:
            rng: The run's random streams.
            n: Number of peers N.
            t: Round, counted from 0.

        Returns:
            A read-only mask, shape ``(N,)``.
        """
        return _draw(rng, n, max(1, round(self.fraction * n)), t)

    def before(self, rows: Rows, work: ChunkWork, t: int) -> Report:
        """Take the local steps of the sampled peers, and scale their updates."""
        return work.sampled_steps(t, rows["params"], rows)


@lru_cache(maxsize=4)  # every chunk asks for the same round
def _draw(rng: RngTree, n: int, count: int, t: int) -> NDArray[np.bool_]:
    sampled = rng.numpy("schedule", who="clients", round=t).permutation(n) < count
    sampled.setflags(write=False)
    return sampled
