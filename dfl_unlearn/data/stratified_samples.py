"""Small subsets of samples that are evenly spaced by label, also with a trigger."""

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.peer_data import PeerData


def triggered_samples(data: PeerData, most: int) -> TensorBatch | None:
    """Return triggered test samples of other classes, labelled as the target."""
    backdoor, ready = data.backdoor, data.triggered
    if backdoor is None:
        return None
    test = data.test if ready is None else ready
    some = stratified(test, test.labels.numpy() != backdoor.target, most)
    if not len(some):
        return None
    inputs = backdoor.trigger.apply(some.inputs) if ready is None else some.inputs
    return TensorBatch(inputs, torch.full_like(some.labels, backdoor.target))


def stratified(batch: TensorBatch, among: NDArray[np.bool_], most: int) -> TensorBatch:
    """Return at most ``most`` of the marked samples, evenly spaced by label."""
    index = stratified_index(batch, among, most)
    return TensorBatch(batch.inputs[index], batch.labels[index])


def stratified_index(batch: TensorBatch, among: NDArray[np.bool_], most: int) -> Tensor:
    """Return the indices of the samples of ``stratified``."""
    index = torch.from_numpy(np.flatnonzero(among))
    if batch.labels.ndim == 1:
        index = index[batch.labels[index].argsort(stable=True)]
    return evenly_spaced(index, most)


def evenly_spaced(index: Tensor, most: int) -> Tensor:
    """Return at most ``most`` evenly spaced entries."""
    return (
        index if len(index) <= most else index[torch.arange(most) * len(index) // most]
    )
