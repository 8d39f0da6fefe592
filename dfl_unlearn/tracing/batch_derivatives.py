r"""Batched gradients and Hessian-vector products of the peers' batch losses.

For k peers with parameters :math:`x_i`, directions :math:`v_i` and sample weights
:math:`w`, :math:`\kappa` (sums over a batch, float64):

.. math::
   g_i = \sum_r w_{ir} \nabla\ell_r(x_i), \qquad
   p_i = \sum_r w_{ir} \nabla^2\ell_r(x_i)\, v_i + \kappa_{ir} \nabla\ell_r(x_i).

Linear models and MLPs have closed forms, with all peers of a chunk in one product;
other models differentiate :math:`g \cdot v` once more, batched by ``vmap``.
"""

from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.func import grad, vmap

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.engine.kernels.augmentation import Augmentation
from dfl_unlearn.engine.kernels.batch_sampling import Batch
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel, LinearLayer
from dfl_unlearn.models.loop_fallback import batched_or_looped
from dfl_unlearn.models.modules.jacobian_products import without_fused_attention
from dfl_unlearn.tracing.perceptron_tangents import PerceptronTangents


@dataclass(frozen=True, kw_only=True, eq=False)
class BatchDerivatives:
    """Derivatives of the data term for one batch of k peers; float64, ``(k, P)``.

    Attributes:
        gradient: Gradient of the batch loss.
        product: Its tangent: the Hessian times the direction, plus the gradient of the
            traced samples' part of the loss.
    """

    gradient: Tensor
    product: Tensor


class BatchLoss:
    """The data term of a model's loss on the samples of one store."""

    def __init__(
        self, model: FlatModel, store: TensorBatch, dtype: torch.dtype = torch.float64
    ) -> None:
        """Prepare the derivatives; ``dtype`` applies only to ``perceptron``."""
        self._class_weights: Tensor | None = None  # of each sample in the store
        if model.coupling and not model.statistics and model._loss is not None:
            self._class_weights = model._loss.divisor_terms(store.labels)
        if model.coupling and self._class_weights is None:
            raise UnsupportedModelError(
                "model: must treat the samples of a batch independently when training "
                f"is differentiated, got {model.coupling}; measure influence by "
                "retraining, or use batch_norm='replace' and a loss with "
                "reduction='none'"
            )
        if model.generates:
            raise UnsupportedModelError(
                "model: must draw no noise when training is differentiated, got an "
                "image generator; use mode='mixing_power' or 'leave_out'"
            )
        if model.random:
            raise UnsupportedModelError(
                "model: must have no dropout when training is differentiated, got a "
                "model that was trained with dropout; train with a dropout rate of 0"
            )
        if self._class_weights is not None:
            # The loss caches its float64 copy, which must not be made inside ``grad``.
            zeros = torch.zeros(model.size, dtype=torch.float64)
            model.sample_losses(zeros, (store.inputs[:1], store.labels[:1]))
        self._model = model
        self._store = store
        structure = model.structure
        linear = structure is not None and len(structure.layers) == 1
        self._layer = structure.layers[0] if structure and linear else None
        stack = model.perceptron
        self.perceptron = PerceptronTangents(stack, store, dtype) if stack else None

    def at(
        self,
        params: Tensor,
        direction: Tensor,
        index: NDArray[np.int64],
        weights: NDArray[np.float64],
        chosen: NDArray[np.float64],
        augmentation: Augmentation | None = None,
    ) -> BatchDerivatives:
        """Return the gradient and its tangent.

        ``params`` and ``direction`` are float64, ``(k, P)``. The sample indices in the
        store and their ``weights`` in the loss and in its ``chosen`` (traced) part have
        shape ``(k, B)``.
        """
        # Stored certificates of linear models depend on the bits of the form below.
        if self.perceptron is not None and self._layer is None:
            pairs = self.perceptron.pack("point", params, direction, slice(None))
            with np.errstate(over="ignore", invalid="ignore"):
                batch = Batch(index, weights, augmentation)
                pairs = self.perceptron.gradients(pairs, batch, chosen)
            both = params.new_empty(2, *params.shape)
            for half, flat in enumerate(both):
                self.perceptron.unpack_(pairs, half, flat, slice(None))
            return BatchDerivatives(gradient=both[0], product=both[1])
        k, slots = index.shape
        rows = torch.from_numpy(index.reshape(-1))
        x = as_float_inputs(self._store.inputs[rows], torch.float64)
        x = x if augmentation is None else augmentation(x)
        x = x.reshape(k, slots, *x.shape[1:])
        y = self._store.labels[rows].reshape(k, slots, *self._store.labels.shape[1:])
        if y.is_floating_point():
            y = y.double()
        w, c = torch.from_numpy(weights), torch.from_numpy(chosen)
        if self._class_weights is not None:
            w, c = _weighted_mean(w, c, self._class_weights[rows].view(k, slots))
        if self._layer is not None:
            x = x.reshape(k, slots, -1)
            return self._closed_form_derivatives(
                self._layer, params, direction, x, y, w, c
            )
        arguments = params, direction, x, y, w, c

        def looped() -> dict[str, Tensor]:
            each = list(map(self._autograd_derivatives, *arguments, strict=True))
            return {key: torch.stack([one[key] for one in each]) for key in each[0]}

        batched = partial(vmap(self._autograd_derivatives), *arguments)
        with without_fused_attention():
            return BatchDerivatives(**batched_or_looped(self._model, batched, looped))

    def _autograd_derivatives(
        self, row: Tensor, v: Tensor, x: Tensor, y: Tensor, w: Tensor, c: Tensor
    ) -> dict[str, Tensor]:
        def loss(p: Tensor) -> tuple[Tensor, Tensor]:
            losses = self._model.sample_losses(p, (x, y))
            return losses @ w, losses @ c

        def along(p: Tensor) -> tuple[Tensor, Tensor]:
            g, traced = grad(loss, has_aux=True)(p)
            return g @ v + traced, g

        product, g = grad(along, has_aux=True)(row)
        return {"gradient": g, "product": product}

    def _closed_form_derivatives(
        self,
        layer: LinearLayer,
        params: Tensor,
        direction: Tensor,
        x: Tensor,
        y: Tensor,
        w: Tensor,
        c: Tensor,
    ) -> BatchDerivatives:
        """Return the closed forms; x is ``(k, B, F)``, y, w and c are ``(k, B)``."""

        def outputs(vector: Tensor) -> Tensor:
            z = x @ layer.weight.view(vector).transpose(1, 2)
            return z if layer.bias is None else z + layer.bias.view(vector)[:, None]

        def collect(outer: Tensor) -> Tensor:
            total = torch.zeros_like(params)
            layer.weight.view(total).copy_(outer.transpose(1, 2) @ x)
            if layer.bias is not None:
                layer.bias.view(total).copy_(outer.sum(1))
            return total

        z, u = outputs(params), outputs(direction)
        if self._model.loss_name == "cross-entropy":
            p = z.softmax(dim=2)
            error = p.clone()
            at = y[..., None]
            error.scatter_(2, at, error.gather(2, at) - 1)
            change = p * (u - (p * u).sum(dim=2, keepdim=True))
        elif self._model.loss_name == "binary-logistic":
            p = z.sigmoid()
            error, change = p - y[..., None], p * (1 - p) * u
        else:  # squared error
            error, change = z - y[..., None], u
        return BatchDerivatives(
            gradient=collect(error * w[..., None]),
            product=collect(change * w[..., None] + error * c[..., None]),
        )


def _weighted_mean(
    weights: Tensor, tangent: Tensor, class_weights: Tensor
) -> tuple[Tensor, Tensor]:
    """Return the weights of the unreduced losses in torch's mean, and their tangent.

    With class weights a, training minimizes ``s * sum(w * loss)`` for the factor
    ``s = sum(w) / sum(w * a)``. By the quotient rule, ``s' = sum(w' * (1 - s * a)) /
    sum(w * a)``. All shapes are ``(k, B)``.
    """
    divisor = (weights * class_weights).sum(1, keepdim=True)
    divisor = torch.where(divisor > 0, divisor, 1.0)  # a batch of padding
    factor = weights.sum(1, keepdim=True) / divisor
    slope = (tangent * (1 - factor * class_weights)).sum(1, keepdim=True) / divisor
    return factor * weights, factor * tangent + slope * weights
