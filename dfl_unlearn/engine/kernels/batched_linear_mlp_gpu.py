"""The ``stacked`` kernel on a GPU: the products of ``batched_linear_mlp`` in torch.

Gradients are written directly to their destination. Clipping needs no per-sample
gradients, which ``vmap`` would hold for every sample of every peer.
"""

import torch
from torch import Tensor

from dfl_unlearn.engine.kernels.autograd import BatchedKernel, clipping_factors


class GpuStackedKernel(BatchedKernel):
    """Local steps of linear layers with ReLU between them."""

    def gradients(
        self, params: Tensor, x: Tensor, y: Tensor, weights: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the gradients and the losses of the batches; see the base class."""
        assert self._model.structure is not None
        layers = self._model.structure.layers
        inputs = [x.reshape(*weights.shape, -1)]
        for layer in layers:
            out = torch.bmm(inputs[-1], layer.weight.view(params).mT)
            if layer.bias is not None:
                out += layer.bias.view(params)[:, None]
            inputs.append(out.relu_() if layer.activation == "relu" else out)
        losses, last = self._losses_and_output_gradients(inputs.pop(), y)
        deltas = [last]  # per-sample loss gradients in each layer's outputs
        for layer, below in zip(layers[:0:-1], inputs[:0:-1], strict=True):
            back = torch.bmm(deltas[0], layer.weight.view(params))
            deltas.insert(0, back.mul_(below > 0))
        parts, shares = list(zip(layers, inputs, deltas, strict=True)), weights
        if self._rule.clip_norm is not None:
            squares = torch.zeros_like(weights, dtype=torch.float64)
            for layer, given, delta in parts:
                squares += (
                    _squared_norms(given) + int(layer.bias is not None)
                ) * _squared_norms(delta)
            factors = clipping_factors(squares.sqrt(), self._rule.clip_norm)
            shares = weights * factors.to(weights)
        gradient = torch.empty_like(params)
        for layer, given, delta in parts:
            weighted = delta * shares[..., None]
            torch.bmm(weighted.mT, given, out=layer.weight.view(gradient))
            if layer.bias is not None:
                torch.sum(weighted, dim=1, out=layer.bias.view(gradient))
        return gradient, (losses * weights).sum(dim=1)

    def _losses_and_output_gradients(
        self, outputs: Tensor, y: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the losses, ``(k, B)``, and their gradients in the outputs."""

        def total(outputs: Tensor) -> tuple[Tensor, Tensor]:
            each = self._model.module_losses(outputs.flatten(0, 1), y.flatten())
            return each.sum(), each

        delta, losses = torch.func.grad(total, has_aux=True)(outputs)
        return losses.view(y.shape), delta


def _squared_norms(rows: Tensor) -> Tensor:
    """Return squared norms, ``(k, B)``, in float64: small ones underflow in float32."""
    norms: Tensor = torch.linalg.vector_norm(rows, dim=2, dtype=torch.float64)
    return norms.square()
