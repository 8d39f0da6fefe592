r"""Per-sample gradients, with labels from the data or from the model.

The empirical Fisher information takes each sample's gradient at its true label; the
true Fisher takes the expectation over labels drawn from the model, :math:`E_{y \sim
p_\theta}[g(y) g(y)^\top]`. Here that expectation is exact: a sample appears once per
class, weighted by the class probability. A regression has unit variance, so one
pseudo-label at distance 1 from the prediction gives the same outer product. For the
built-in losses the true Fisher information is the Gauss-Newton matrix (Martens, *New
insights and perspectives on the natural gradient method*, 2020).
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Literal

import torch
from torch import Tensor

from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.layers import MatrixLayer, matrix_layers, traced

if TYPE_CHECKING:
    from dfl_unlearn.curvature.operators import Objective

Labels = Literal["data", "model"]

PART_ROWS = 64  # samples whose gradients are in memory at once


def check_labels(model: FlatModel, labels: Labels) -> None:
    """Reject ``labels="model"`` for a custom loss, which has no distribution."""
    if labels == "model" and model.loss_name == "custom":
        raise UnsupportedModelError(
            "loss: must be cross-entropy, binary-logistic or squared-error where "
            "labels are drawn from the model, got 'custom'; use "
            "curvature='empirical_fisher' or 'exact_cg'"
        )


def label_law(model: FlatModel, outputs: Tensor) -> list[tuple[Tensor, Tensor]]:
    """Return each label of the predictive distribution with its probability.

    Args:
        model: The model, see ``check_labels``.
        outputs: Result of ``predict``, ``(B, C)``, or ``(B,)`` for a regression.

    Returns:
        Pairs of labels and probabilities, both ``(B,)``; the probabilities of a sample
        sum to 1.
    """
    outputs = outputs.detach()
    if model.loss_name == "squared-error":
        return [(outputs + 1, torch.ones_like(outputs))]
    law = outputs.softmax(dim=1)
    whole = torch.ones(len(outputs), dtype=torch.int64)
    return [(c * whole, law[:, c]) for c in range(law.shape[1])]


class PerSample:
    """Per-sample gradients of the data term at one point.

    A model of linear layers and plain convolutions needs one backward pass to its layer
    outputs: a sample's weight gradient is the sum over positions of the outer products
    of output gradient and input. Other models are differentiated per sample with
    ``vmap``.
    """

    def __init__(self, model: FlatModel, theta: Tensor) -> None:
        """Store the model and the point, shape ``(P,)`` float64."""
        self._model = model
        self._theta = theta.detach()
        try:
            self._layers = matrix_layers(model)
        except UnsupportedModelError:
            self._layers = ()

    def gradients(self, x: Tensor, y: Tensor) -> Tensor:
        """Return the gradients ``(B, P)`` for float64 inputs ``(B, ...)``."""
        found = self._layer_values(x, y)
        if not found:
            return self._one_by_one(x, y)
        total = torch.empty((len(x), len(self._theta)), dtype=torch.float64)
        for layer, read, slope in found:
            layer.put_(slope.transpose(1, 2) @ read, total)
        return total

    def squares(self, x: Tensor, y: Tensor, weights: Tensor) -> Tensor:
        """Return the weighted sum of squared per-sample gradients, ``(P,)``."""
        found = self._layer_values(x, y)
        if not found:
            return weights @ self._one_by_one(x, y).square_()
        total = torch.empty_like(self._theta)
        for layer, read, slope in found:
            if read.shape[1] == 1:  # the square of an outer product factorizes
                outer = slope[:, 0].square() * weights[:, None]
                square = outer.T @ read[:, 0].square()
            else:
                each = (slope.transpose(1, 2) @ read).square_()
                square = torch.tensordot(weights, each, dims=1)
            layer.put_(square, total)
        return total

    def _layer_values(
        self, x: Tensor, y: Tensor
    ) -> list[tuple[MatrixLayer, Tensor, Tensor]]:
        """Return each layer's inputs and output gradients; empty if unsupported."""
        if not self._layers:
            return []
        leaf = self._theta.detach().requires_grad_()
        try:
            with traced(self._layers) as calls:
                losses = self._model.sample_losses(leaf, (x, y))
        except UnsupportedModelError:  # a layer is not called exactly once
            self._layers = ()
            return []
        slopes = torch.autograd.grad(
            losses.sum(),
            [calls[layer.name][1] for layer in self._layers],
            materialize_grads=True,
        )
        return [
            (layer, layer.positions(calls[layer.name][0]), layer.written(slope))
            for layer, slope in zip(self._layers, slopes, strict=True)
        ]

    def _one_by_one(self, x: Tensor, y: Tensor) -> Tensor:
        if self._model.reads_texts:  # transformers models do not support vmap
            return torch.stack(
                [self._alone(x[k, None], y[k, None]) for k in range(len(x))]
            )

        def sample_loss(p: Tensor, x: Tensor, y: Tensor) -> Tensor:
            return self._model.sample_losses(p, (x[None], y[None]))[0]

        found: Tensor = torch.func.vmap(torch.func.grad(sample_loss), (None, 0, 0))(
            self._theta, x, y
        )
        return found

    def _alone(self, x: Tensor, y: Tensor) -> Tensor:
        leaf = self._theta.clone().requires_grad_()
        loss = self._model.sample_losses(leaf, (x, y)).sum()
        return torch.autograd.grad(loss, leaf)[0]


def sample_gradients(
    objective: "Objective", theta: Tensor, labels: Labels
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield per-sample gradients, a few samples at a time.

    Args:
        objective: Provides the samples; the l2 term is omitted.
        theta: The point, shape ``(P,)`` float64.
        labels: Source of the labels.

    Yields:
        Gradients ``(B, P)`` and weights ``(B,)``, float64; the sum of weighted outer
        products over all of them is the Fisher information of the data term.
    """
    model = objective.model
    check_labels(model, labels)
    per_sample = PerSample(model, theta)
    for x, y, w in row_parts(objective):
        pairs = [(y, torch.ones_like(w))]
        if labels == "model":
            with torch.no_grad():
                pairs = label_law(model, model.predict(theta, x))
        for label, share in pairs:
            yield per_sample.gradients(x, label), w * share


def row_parts(objective: "Objective") -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yield float64 inputs, labels and weights of at most 64 samples at a time."""
    for x, y, w in objective._chunks:
        for part in torch.arange(len(x)).split(PART_ROWS):
            yield x[part], y[part], w[part]
