"""The global objective that the peers minimize jointly."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.progress import phase
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.record.training_record import DeferredResidual
from dfl_unlearn.engine.rounds.local_training import peer_objective_weights
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.flat import FlatModel


def network_objective(model: FlatModel, data: PeerData, weighting: str) -> Objective:
    """Return the global objective F = sum_i p_i f_i over the retained samples.

    Each sample of peer i has weight ``p_i / n_i``, where n_i is the divisor of the
    peer's mean (see ``PeerData.counted``). A peer without samples has p_i = 0. See
    ``peer_objective_weights`` for ``weighting``.
    """
    return Objective(
        model=model,
        inputs=data.store.inputs,
        labels=data.store.labels,
        weights=objective_sample_weights(data, weighting),
    )


def training_residual(
    model: FlatModel, data: PeerData, weighting: str, state: PeerState
) -> Mapping[int, float]:
    """Return the state's round -> gradient norm of F at the mean of its models.

    Certificates use it only for convex models. For the others it is computed when it is
    read, since a float64 pass over all samples can take longer than their training.
    """
    measure = partial(_gradient_norm, model, data, weighting, state.mean())
    if model.convex:
        return {state.round: measure()}
    return DeferredResidual(state.round, measure)


def _gradient_norm(
    model: FlatModel, data: PeerData, weighting: str, theta: Tensor
) -> float:
    objective = replace(network_objective(model, data, weighting), reused=False)
    with phase("measuring the training residual"):
        return float(objective.gradient(theta).norm())


def objective_sample_weights(data: PeerData, weighting: str) -> NDArray[np.float64]:
    """Return every stored sample's weight in F, shape ``(R,)``; 0 if forgotten."""
    share = peer_objective_weights(data, weighting) / data.n
    counted = data.count_by_peer(data.counted)
    per_row = np.repeat(share / np.maximum(counted, 1), data.sizes)
    return np.where(data.keep, per_row, 0.0)
