"""Whether the retain set contradicts the forget set's labels, judged without training.

Each forgotten sample is predicted from its nearest retained samples. Retained samples
of the same classes are predicted in the same way, as a control. If only the forget set
is predicted badly, then a model that fits it has learned that from the forget set.
"""

import math

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.stratified_samples import stratified, stratified_index
from dfl_unlearn.data.target_units import error_unit, squared_errors

_NEIGHBOURS = 5
_MOST_SAMPLES = 2048  # of each set
_MOST_VALUES = 4_000_000  # samples * input size
_STANDARD_ERRORS = 4
_ACCURACY_RATIO = 0.7  # of the control's
_ERROR_RATIO = 5


def contradicted_score(data: PeerData, forgotten: NDArray[np.bool_]) -> float:
    """Return the neighbours' forget accuracy or MSE if clearly bad, and else NaN."""
    size = min(_MOST_SAMPLES, _MOST_VALUES // max(data.store.inputs[0].numel(), 1))
    forget = stratified(data.store, forgotten, size)
    index = stratified_index(data.store, data.keep & ~forgotten, size)
    retain = TensorBatch(data.store.inputs[index], data.store.labels[index])
    if len(retain) < 10 * _NEIGHBOURS or len(forget) < _NEIGHBOURS:
        return math.nan
    unit = error_unit(data)
    scores = _neighbour_scores(forget, retain, unit)
    control = _neighbour_scores(retain, retain, unit, _related(data, index))
    score = float(scores.mean())
    if data.num_classes:
        counts = retain.labels.bincount(minlength=data.num_classes).clamp_min(1)
        by_class = retain.labels.bincount(control, data.num_classes) / counts
        usual = float(by_class[forget.labels].mean())
        is_bad = score < _ACCURACY_RATIO * usual
    else:
        usual = float(control.mean())
        is_bad = score > _ERROR_RATIO * usual
    standard_error = float(max(scores.std(), control.std())) / math.sqrt(len(forget))
    is_clear = abs(score - usual) > _STANDARD_ERRORS * standard_error
    return score if is_bad and is_clear else math.nan


def _related(data: PeerData, index: Tensor) -> Tensor:
    """Return which pairs of samples belong to one peer, or to one record.

    These resemble each other and are forgotten together, so the control must not
    predict one from the other.
    """
    related = np.eye(len(index), dtype=np.bool_)
    for groups in (data.owner, data.ids):
        if groups is not None:
            _, codes = np.unique(np.asarray(groups)[index.numpy()], return_inverse=True)
            if codes.any():
                related |= codes[:, None] == codes
    return torch.from_numpy(related)


def _neighbour_scores(
    samples: TensorBatch,
    retain: TensorBatch,
    unit: Tensor | None,
    excluded: Tensor | None = None,
) -> Tensor:
    """Return each sample's share of neighbours with its label, or its squared error."""
    inputs = (
        batch.inputs.reshape(len(batch), -1).float() for batch in (samples, retain)
    )
    distances = torch.cdist(next(inputs), next(inputs))
    if excluded is not None:
        distances[excluded] = math.inf
    labels = retain.labels[distances.topk(_NEIGHBOURS, largest=False).indices]
    if samples.is_regression:
        return squared_errors(labels.double().mean(dim=1), samples.labels, unit)
    return (labels == samples.labels[:, None]).double().mean(dim=1)
