"""Copies of a run that differ from it wherever the forget set has left a trace."""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.models.held_data import ModelWithData
from dfl_unlearn.simulation.trained_run import TrainedRun, state_digest

_CHANGES = (1.0, 0.1, 0.01, 0.001)
"""Relative changes of what training has computed, the largest first."""


def other_worlds(
    run: TrainedRun, request: ResolvedRequest, *, models: bool
) -> Iterator[TrainedRun]:
    """Yield ever nearer worlds, for a protocol that declines the far ones.

    The forget set has other samples in all but the last, whose inputs move only a
    little. With ``models``, all that training has computed changes too.
    """
    draws = run.rng.torch("audit", who="second-world")
    data = _with_other_samples(run, request, draws, 1.0)
    for change in _CHANGES if models else (0.0,):
        yield _with_other_training(replace(run, data=data), draws, change)
    data = _with_other_samples(run, request, draws, _CHANGES[-1])
    yield _with_other_training(replace(run, data=data), draws, _CHANGES[-1] * models)


def with_models_exchanged(run: TrainedRun) -> TrainedRun | None:
    """Return the run in which each peer has the model of the next; None if all agree.

    A choice of the best peer is then always another, whatever it is judged by.
    """
    members, params = torch.from_numpy(run.members), run.state.params.clone()
    params[members] = params[members.roll(-1)]
    if params.equal(run.state.params):
        return None
    state = replace(run.state, params=params)
    return replace(run, state=state, digest=state_digest(state))


def _with_other_training(
    run: TrainedRun, draws: torch.Generator, change: float
) -> TrainedRun:
    """Return the run with other models, optimizer state, records and metrics."""

    def scaled(values: Tensor) -> Tensor:
        # A log-normal factor keeps variances and norms positive.
        if not values.is_floating_point():
            return values
        factors = torch.randn(values.shape, generator=draws).mul_(change).exp_()
        return values * factors.to(values)

    def scaled_array(values: NDArray[np.float64]) -> NDArray[np.float64]:
        return scaled(torch.tensor(values)).numpy()

    def moved(models: Tensor) -> Tensor:
        # A shift also changes the signs and zeros of the weights, and so any mask.
        found = scaled(models)
        weights = found[:, : run.model.num_parameters]
        shifts = torch.randn(weights.shape, generator=draws).to(weights)
        weights += change * weights.square().mean().sqrt() * shifts
        return found

    slots = {name: scaled(rows) for name, rows in run.state.slots.items()}
    state = replace(run.state, params=moved(run.state.params), slots=slots)
    personal = {
        peer: {name: scaled(values) for name, values in own.items()}
        for peer, own in run.personal.items()
    }
    if (record := run.record) is not None:
        # The checkpoint of round 0 has seen no sample.
        states = {t: moved(x) if t else x for t, x in record.checkpoints.items()}
        record = replace(record, checkpoints=states)
        if record.gradient_norms is not None:
            record = replace(record, gradient_norms=scaled_array(record.gradient_norms))
    if (history := run.history) is not None:
        history = replace(
            history,
            loss=scaled_array(history.loss),
            accuracy=scaled_array(history.accuracy),
            consensus=scaled_array(history.consensus),
        )
    return replace(
        run,
        state=state,
        personal=personal,
        record=record,
        history=history,
        digest=state_digest(state),
    )


def _with_other_samples(
    run: TrainedRun, request: ResolvedRequest, draws: torch.Generator, share: float
) -> PeerData:
    """Return the data with each forgotten sample moved towards a retained one.

    A ``share`` of 1 replaces it, and also gives it another class. A text is always
    replaced, and a graph's node keeps its inputs, which are only its public index.
    """
    data, is_forgotten = run.data, request.mask(run.data)
    gone = torch.from_numpy(np.flatnonzero(is_forgotten))
    kept = torch.from_numpy(np.flatnonzero(data.keep & ~is_forgotten))
    if not len(kept):
        return data
    others = kept[torch.randint(len(kept), gone.shape, generator=draws)]
    inputs, labels = data.store.inputs.clone(), data.store.labels.clone()
    holds_data = isinstance(run.model, ModelWithData)
    if run.model.reads_texts or (share == 1 and not holds_data):
        inputs[gone] = inputs[others]
    elif inputs.is_floating_point() and data.layout is None and not holds_data:
        inputs[gone] = inputs[gone].lerp(inputs[others], share)
    if share == 1 and request.kind != "class":  # the labels of a class are public
        is_classes = data.num_classes > 1 and not run.model.reads_texts
        following = (labels[gone] + 1) % max(data.num_classes, 1)
        labels[gone] = following if is_classes else labels[others]
    return data._replace_unchecked(store=TensorBatch(inputs, labels))
