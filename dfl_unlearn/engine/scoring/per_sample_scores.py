"""Per-sample scores of many models on the same samples, in blocks of peers."""

from collections.abc import Iterator
from functools import cached_property
from hashlib import sha256
from typing import NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs, raw_bytes
from dfl_unlearn._core.progress import phase
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.target_units import squared_errors
from dfl_unlearn.engine.scoring.inference import (
    BLOCK_FLOATS,
    BLOCK_ROWS,
    Predictor,
    predicted_classes,
    row_blocks,
)
from dfl_unlearn.models.custom_targets import own_scores
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import LinearLayer


class Remembered(NamedTuple):
    """Test accuracies ``(N,)``, and logits by the first sample of their block."""

    accuracy: NDArray[np.float64]
    logits: dict[int, Tensor]


_MOST_REMEMBERED = 16
# Of all remembered evaluations of a model; the latest stay. A comparison reads two, of
# training and retraining, and each takes 40 MB for 100 peers on MNIST.
_LOGIT_BYTES = 2**27
_REMEMBERED: WeakKeyDictionary[FlatModel, dict[bytes, Remembered]] = WeakKeyDictionary()


class SampleScorer:
    """Scores models per sample: 1 or 0 in classification, else the negative error.

    ``block`` is the number of peers to score per call.
    """

    def __init__(
        self,
        model: FlatModel,
        rows: TensorBatch,
        *,
        classes: int,
        like: Tensor,
        unit: Tensor | None = None,
    ) -> None:
        """Move the samples (at least one) to the device and dtype of ``like``.

        ``unit`` is the data's ``error_unit``.
        """
        self._model, self._classes, self._unit = model, classes, unit
        self._inputs = rows.inputs.to(like.device)
        self._labels = rows.labels.to(like.device)
        self._layer: LinearLayer | None = None
        self._outputs = max(classes, 1) * max(rows.label_columns, 1)
        self.block = peers_per_block(self._outputs)
        stack = model.structure if type(model) is FlatModel else None
        softmax = stack and len(stack.layers) == 1 and stack.loss == "cross-entropy"
        if stack and softmax and like.device.type == "cpu" and not model.one_output:
            self._layer, self._dtype = stack.layers[0], like.dtype

    def __call__(self, params: Tensor) -> Tensor:
        """Return the scores of ``(n, P)`` models, shape ``(n, B)``, float64."""
        return torch.cat(list(self.blocks(params)), dim=1)

    def blocks(
        self, params: Tensor, logits: dict[int, Tensor] | None = None
    ) -> Iterator[Tensor]:
        """Yield the scores of ``(n, P)`` models on consecutive blocks of samples.

        ``logits`` receives each block's outputs under the index of its first sample.
        """
        if (own := self._model.own_score) is not None:
            yield own_scores(own, self._model, params, self._inputs, self._labels)
            return
        predict = Predictor(self._model, params)
        for rows in row_blocks(len(self._labels), len(params), self._outputs):
            out, labels = predict(self._inputs[rows]), self._labels[rows]
            if logits is not None:
                logits[rows.start] = out
            if self._classes > 0:
                yield mean_over_labels(predicted_classes(out) == labels)
            elif self._model.reads_texts:
                yield -out.double()
            else:
                yield -mean_over_labels(squared_errors(out, labels, self._unit))

    def approximate_mean_scores(self, params: Tensor) -> NDArray[np.float64]:
        """Return each model's mean score; rounding may resolve a near tie differently.

        Used for estimates. Logits are contiguous per class, so all passes vectorize.
        """
        layer, labels = self._layer, self._labels
        if layer is None:
            return self(params).mean(dim=1).cpu().numpy()
        params, rows, classes = params.detach(), len(labels), layer.weight.shape[0]
        weights = layer.weight.view(params).flatten(0, 1).numpy()
        logits = (weights @ self._transposed_inputs).reshape(len(params), classes, rows)
        if layer.bias is not None:
            logits += layer.bias.view(params).numpy()[:, :, None]
        own = logits[:, labels.numpy(), np.arange(rows)][:, None]
        # Ties go to the first class.
        later = np.arange(classes)[:, None] >= labels.numpy()
        right = ((logits < own) | ((logits == own) & later)).all(axis=1)
        return np.asarray(np.count_nonzero(right, axis=1) / rows)

    @cached_property
    def _transposed_inputs(self) -> NDArray[np.floating]:
        rows = self._inputs.reshape(len(self._inputs), -1)
        return as_float_inputs(rows, self._dtype).numpy().T.copy()


def mean_over_labels(scores: Tensor) -> Tensor:
    """Return float64 scores ``(n, B)``, given these or one per label, ``(n, B, K)``."""
    return scores.double() if scores.ndim == 2 else scores.double().mean(-1)


def peers_per_block(classes: int) -> int:
    """Return how many peers are scored together on full blocks of samples."""
    return max(1, BLOCK_FLOATS // (BLOCK_ROWS * max(classes, 1)))


def mean_scores(
    model: FlatModel,
    params: Tensor,
    rows: TensorBatch,
    classes: int,
    *,
    unit: Tensor | None = None,
    logits: dict[int, Tensor] | None = None,
) -> NDArray[np.float64]:
    """Return each peer's mean score, shape ``(N,)``; NaN if there are no samples.

    For ``logits``, see ``SampleScorer.blocks``; it stays empty unless all peers form
    one block.
    """
    if len(rows) == 0:
        return np.full(len(params), np.nan)
    scoring = SampleScorer(model, rows, classes=classes, like=params, unit=unit)
    logits = logits if len(params) <= scoring.block else None
    sums = []
    with phase("evaluating", len(params) * len(rows), unit="predictions") as progress:
        for some in params.split(scoring.block):
            sums.append(torch.zeros(len(some), dtype=torch.float64, device=some.device))
            for scores in scoring.blocks(some, logits):
                sums[-1] += scores.sum(dim=1)
                progress.advance(scores.numel())
    total: NDArray[np.float64] = torch.cat(sums).cpu().numpy()
    return total / len(rows)


def remember_accuracy(
    model: FlatModel,
    params: Tensor,
    rows: TensorBatch,
    classes: int,
    *,
    unit: Tensor | None = None,
) -> NDArray[np.float64]:
    """Return ``mean_scores``, and keep the result for ``remembered_evaluation``."""
    key = _content_key(params, rows, classes)
    if not key:
        return mean_scores(model, params, rows, classes, unit=unit)
    logits: dict[int, Tensor] = {}
    size = len(params) * rows.labels.numel() * classes * params.itemsize
    wanted = logits if size <= _LOGIT_BYTES else None
    scores = mean_scores(model, params, rows, classes, logits=wanted)
    known = _REMEMBERED.setdefault(model, {})
    known[key] = Remembered(scores.copy(), logits)
    if len(known) > _MOST_REMEMBERED:
        del known[next(iter(known))]
    held = 0
    for entry in reversed([*known.values()]):
        held += sum(block.nbytes for block in entry.logits.values())
        if held > _LOGIT_BYTES:
            entry.logits.clear()
    return scores


def remembered_evaluation(
    model: FlatModel, params: Tensor, rows: TensorBatch, classes: int
) -> Remembered | None:
    """Return what the end of training measured for these, or None; do not modify it."""
    known = _REMEMBERED.get(model)
    return known.get(_content_key(params, rows, classes)) if known else None


def _content_key(params: Tensor, rows: TensorBatch, classes: int) -> bytes:
    """Hash models and samples; empty unless all peers form one block on the CPU.

    Only then are the products those of an ``EvaluationView``, so that reusing their
    result changes no bit. One block of samples is not worth remembering.
    """
    together = params.device.type == "cpu" and len(params) <= peers_per_block(classes)
    if not (classes and together and len(rows) > BLOCK_ROWS):
        return b""
    digest = sha256(str(torch.get_num_threads()).encode())
    for tensor in (params, rows.inputs, rows.labels):
        digest.update(f"{tensor.dtype}{tuple(tensor.shape)}".encode())
        digest.update(raw_bytes(tensor))
    return digest.digest()
