"""The option ``legacy_aggregation``, which runs of version 0.3.0 and earlier need."""

import logging
from dataclasses import replace

from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.rounds.update_weights import weighs_updates
from dfl_unlearn.engine.trainers.client_sampling import ClientSampling
from dfl_unlearn.models.flat import FlatModel

_log = logging.getLogger(__name__)


def aggregation_has_changed(config: SimulationConfig, model: FlatModel) -> bool:
    """Return whether ``legacy_aggregation`` can affect a run or its retraining."""
    return bool(
        isinstance(config.trainer, ClientSampling)
        or config.local_layers
        or (model.statistics and weighs_updates(config))
    )


def with_legacy_aggregation(
    config: SimulationConfig, model: FlatModel
) -> SimulationConfig:
    """Return the settings with the meaning that they had up to version 0.3.0."""
    if aggregation_has_changed(config, model):
        return replace(config, legacy_aggregation=True)
    return config


def warn_of_legacy_aggregation(config: SimulationConfig) -> None:
    """Announce that a new run inherits the faults of a stored run's settings."""
    if config.legacy_aggregation:
        _log.warning(
            "config.legacy_aggregation: is True, so this run differs from FedAvg as "
            "in version 0.3.0; use replace(config, legacy_aggregation=False)"
        )
