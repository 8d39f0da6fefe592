"""Where the peers' weights apply: to gradients or updates, and to which entries.

Mixing gives all peers the same weight, so a peer scales its own work by w_i = N p_i. If
only a set S of k peers with samples trains, it uses w_i k / sum_S w, which has the mean
1 over S, and then scales its update by N / k. The mean model thus moves by FedAvg's
sum_S p_i U_i / sum_S p_i.

These factors only prepare a mean, so personal layers never get them. Running statistics
get them only if mixing forms the exact mean, which is then a convex combination of the
peers' statistics. Elsewhere a factor above 1 could make a variance negative.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.personal_layers import unaveraged_layer_slices
from dfl_unlearn.engine.trainers.client_sampling import ClientSampling
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.topology.graph import Topology, TopologySchedule


class UpdateWeights:
    """The factors on the local work of a run's peers.

    Attributes:
        on_updates: Whether the weights scale updates rather than gradients.
        personal: The entries of a gradient that the unequal weights must not scale.
        normalizes: Whether the weights depend on the sampled clients.
    """

    def __init__(
        self,
        weights: NDArray[np.float64],
        model: FlatModel,
        config: SimulationConfig,
        *,
        exact_mean: bool = False,
    ) -> None:
        """Take the weights w of all N peers; see also ``forms_exact_mean``."""
        self._weights = weights
        self.on_updates = weighs_updates(config)
        self.personal: list[slice] = []
        self._unscaled: list[slice] = []
        self.normalizes = False
        if "scaled-aggregation" in model.rules:
            return
        self._unscaled = unaveraged_layer_slices(model, config)
        if (weights != weights[0]).any():
            self.personal = list(self._unscaled)
            self.normalizes = isinstance(config.trainer, ClientSampling)
        if config.peer_weighting == "uniform" and (self.personal or self.normalizes):
            self.on_updates = True  # the mean over the peers that have samples
        if model.statistics and not exact_mean:
            self._unscaled.append(slice(model.num_parameters, None))

    def normalization(self, sampled: NDArray[np.bool_]) -> float:
        """Return the factor k / sum_S w on the weights, given the mask of S."""
        weights = self._weights[sampled]
        if not weights.any():
            return 1.0
        return float(np.count_nonzero(weights) / weights.sum())

    def sampling_factor(self, sampled: NDArray[np.bool_]) -> float:
        """Return the factor N / k on the updates, given the mask of S."""
        if not self.normalizes:
            return len(sampled) / int(sampled.sum())
        training = int(np.count_nonzero(self._weights[sampled]))
        return float(self._weights.sum()) / max(training, 1)

    def of_round(self, sampled: NDArray[np.bool_]) -> NDArray[np.float64]:
        """Return the peers' weights in a round, divided by the usual N / k."""
        if not self.normalizes:
            return self._weights
        factor = self.normalization(sampled) * self.sampling_factor(sampled)
        return self._weights * factor * float(sampled.mean())

    @contextmanager
    def keeping_unscaled_entries(self, params: Tensor) -> Iterator[None]:
        """Undo changes to the entries of ``(k, P)`` rows that get no factor."""
        saved = [(part, params[:, part].clone()) for part in self._unscaled]
        yield
        for part, values in saved:
            params[:, part] = values


def forms_exact_mean(
    config: SimulationConfig, network: TopologySchedule | None
) -> bool:
    """Return whether every round ends with the mean of all models at every peer."""
    trainer = config.trainer
    averages = trainer.form == "atc" and "params" in trainer.mixed
    if not averages or TrainerSupport(trainer).combine or config.faults.unreliable:
        return False
    if not isinstance(network, Topology):
        return False
    n = len(network.members)
    return network.server or bool(np.isclose(network.weights.data, 1 / n).sum() == n**2)


def weighs_updates(config: SimulationConfig) -> bool:
    """Return whether a peer's weight scales its update instead of its gradients."""
    # Steps in external code have no gradient to weight.
    return config.peer_weighting == "updates" or not config.local.known


def depends_on_scaling(config: SimulationConfig, model: FlatModel) -> bool:
    """Return whether the rule ``scaled-aggregation`` would affect a run."""
    return bool(
        isinstance(config.trainer, ClientSampling)
        or config.local_layers
        or (model.statistics and weighs_updates(config))
    )
