"""Private training of unequal peers, in which the smallest can drown all in noise.

A step of peer i has noise of standard deviation lr nu C / (q n_i), and gossip averages
it over the peers. With weights by size, every n_i is replaced by their mean. Only the
stored sizes are read here, which private training treats as public.

The limits come from a logistic regression on digits. Its accuracy was about 0.8 with a
total noise of 0.2 on each parameter of the mean model, 0.7 with 0.3, and 0.5 with 0.6.
"""

import math

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.errors import DataError

_EXCESS = 1.5  # largest factor by which small peers may raise the noise
_HARMFUL = 0.3  # total noise on a parameter of the mean model


def needs_weights_by_size(data: PeerData) -> bool:
    """Return whether uniform weights would add far more noise than weights by size."""
    sizes = _training_sizes(data)
    return len(sizes) > 1 and _noise_excess(sizes) > _EXCESS


def check_joining_size(
    data: PeerData, config: SimulationConfig, *, size: int, rounds: int
) -> None:
    """Reject a new peer whose noise would undo what the private ``rounds`` learned."""
    private = config.private
    if private is None or config.peer_weighting != "uniform" or not size:
        return
    before = _training_sizes(data)
    after = np.append(before, size)
    step = config.local.learning_rate * private.noise_multiplier * private.clip_norm
    # The variance adds up over the rounds; as many as before are assumed to follow.
    total = step / private.rate * math.sqrt(rounds)
    old, new = (total * _mean_model_noise(sizes) for sizes in (before, after))
    if new > max(_HARMFUL, _EXCESS * old):
        raise DataError(
            "samples: must be about as many as the other peers' in private training "
            f"with uniform weights, got {size:,} against a mean of {before.mean():,.0f}"
            f", which would multiply the noise in all models by {new / old:.1f}; pass "
            'peer_weighting="size" to simulate for a new run, or merge small peers'
        )


def _training_sizes(data: PeerData) -> NDArray[np.int64]:
    return data.sizes[data.retained > 0]


def _mean_model_noise(sizes: NDArray[np.int64]) -> float:
    """Return the deviation of the mean of independent noises of deviation 1 / n_i."""
    return float(np.linalg.norm(1 / sizes)) / len(sizes)


def _noise_excess(sizes: NDArray[np.int64]) -> float:
    """Return the noise with uniform weights, divided by that with weights by size."""
    return _mean_model_noise(sizes) * float(sizes.mean()) * math.sqrt(len(sizes))
