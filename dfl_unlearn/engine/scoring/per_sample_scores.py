"""Per-sample scores of many models on the same samples, in blocks of peers."""

from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.func import vmap

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.engine.activation_memory import activation_bytes_per_sample
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.sequential.parameter_layout import LinearLayer

SCORE_BYTES = 2**23  # logits held at once while scoring
DEVICE_BYTES = 2**30  # on a GPU: a layer's inputs and outputs
_TELLING = 32  # parameters used to group models before a full comparison


class SampleScorer:
    """Scores models per sample: 1 or 0 in classification, else the negative error.

    ``block`` is the number of peers to score per call.
    """

    def __init__(
        self, model: FlatModel, rows: TensorBatch, *, classes: int, like: Tensor
    ) -> None:
        """Move the samples (at least one) to the device and dtype of ``like``."""
        self._model, self._classes = model, classes
        self._inputs = rows.inputs.to(like.device)
        self._labels = rows.labels.to(like.device)
        self._layer: LinearLayer | None = None
        width = max(classes, 1) * like.element_size()
        self.block = max(1, SCORE_BYTES // (len(rows) * width))
        if like.device.type == "cpu" and classes > 0 and type(model) is FlatModel:
            self._inputs = as_float_inputs(self._inputs, like.dtype)
            stack = model.structure
            if stack is None:
                self.block = 1  # they are looped over anyway
            elif len(stack.layers) == 1 and stack.loss == "cross-entropy":
                self._layer = stack.layers[0] if model.one_output is None else None

    def __call__(self, params: Tensor) -> Tensor:
        """Return the scores of ``(n, P)`` models, shape ``(n, B)``, float64."""
        if self._layer is not None:
            return (self._predict_classes(self._layer, params) == self._labels).double()
        out = _outputs_of_all_peers(self._model, params, self._inputs)
        if self._classes > 0:
            return (out.argmax(dim=2) == self._labels).double()
        if self._model.reads_texts:
            return -out.double()
        return -(out.double() - self._labels).square()

    def means(self, params: Tensor) -> NDArray[np.float64]:
        """Return the mean score of each of ``(n, P)`` models, shape ``(n,)``."""
        return self(params).mean(dim=1).cpu().numpy()

    def approximate_mean_scores(self, params: Tensor) -> NDArray[np.float64]:
        """Like ``means``, but rounding may resolve a near tie differently.

        Used for estimates. Logits are contiguous per class, so all passes vectorize.
        """
        layer, labels = self._layer, self._labels
        if layer is None:
            return self.means(params)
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
        return self._inputs.reshape(len(self._inputs), -1).numpy().T.copy()

    def _predict_classes(self, layer: LinearLayer, params: Tensor) -> Tensor:
        """Return the classes predicted by softmax regressions, shape ``(n, B)``.

        The product is that of ``predict_all``, but the logits keep its layout:
        transposing them for torch's argmax would cost half as much as the product.
        """
        rows, params = len(self._inputs), params.detach()
        weights = layer.weight.view(params).flatten(0, 1).numpy()
        logits = self._inputs.reshape(rows, -1).numpy() @ weights.T
        if layer.bias is not None:
            torch.from_numpy(logits).add_(layer.bias.view(params).flatten())
        return torch.from_numpy(logits.reshape(rows, len(params), -1).argmax(axis=2).T)


def mean_scores(
    model: FlatModel, params: Tensor, rows: TensorBatch, classes: int
) -> NDArray[np.float64]:
    """Return each peer's mean score, shape ``(N,)``; NaN if there are no samples."""
    scores = np.full(len(params), np.nan)
    if len(rows) == 0:
        return scores
    scoring = SampleScorer(model, rows, classes=classes, like=params)
    if len(params) <= scoring.block:
        return scoring.means(params)
    # Reuse the scores of equal models, as after a server round. Only for entire blocks:
    # a product of another shape may round differently, and scores are part of a run's
    # digest.
    same, seen = find_duplicate_models(params), dict[bytes, slice]()
    for begin in range(0, len(params), scoring.block):
        block = slice(begin, begin + scoring.block)
        first = seen.setdefault(same[block].tobytes(), block)
        new = first is block
        scores[block] = scoring.means(params[block]) if new else scores[first]
    return scores


def find_duplicate_models(params: Tensor) -> NDArray[np.int64]:
    """Map each peer to an earlier one with an equal model, or to itself; ``(N,)``.

    Each model is compared with the first one that agrees with it on a few coordinates.
    On a GPU nothing is compared, since each comparison would block the host.
    """
    peers = np.arange(len(params))
    if params.device.type != "cpu":
        return peers
    rows = params.detach().numpy()
    places = np.linspace(0, rows.shape[1] - 1, _TELLING).astype(np.int64)
    few = np.ascontiguousarray(rows[:, places])
    keys = few.view(f"V{_TELLING * few.itemsize}").ravel()
    _, firsts, group = np.unique(keys, return_index=True, return_inverse=True)
    same: NDArray[np.int64] = firsts[group]
    for peer in peers[same != peers]:
        if not np.array_equal(rows[peer], rows[same[peer]]):
            same[peer] = peer
    return same


def _outputs_of_all_peers(model: FlatModel, params: Tensor, inputs: Tensor) -> Tensor:
    """Return the result of ``predict_all``; on a GPU all peers form one batch."""
    if params.device.type == "cpu" or model.reads_texts:
        return model.predict_all(params, inputs)
    rows = inputs.split(model.rows_at_a_time)
    one = activation_bytes_per_sample(model, inputs[:1].cpu(), params.dtype)
    peers = max(1, DEVICE_BYTES // (2 * one * len(rows[0])))
    every = vmap(model.predict, in_dims=(0, None), chunk_size=peers)
    try:
        with torch.no_grad():
            return torch.cat([every(params, some) for some in rows], dim=1)
    except RuntimeError as error:
        if not str(error).startswith("vmap"):  # vmap lacks some operations
            raise
        return model.predict_all(params, inputs)
