"""Gradients of small convolutional networks, layer by layer and without autograd.

Most of the time is spent in pooling and the first convolution. The first convolution is
therefore a matrix product whose rows are ordered by position in the pooling window, so
that pooling is a maximum of four contiguous arrays; its inputs need no gradient. The
other convolutions use torch in channels-last format. Buffers are reused. This is twice
as fast as autograd on 28 x 28 pixels (``benchmarks/engine.py``).
"""

from typing import NamedTuple

import numpy as np
import torch
from numpy.lib.stride_tricks import as_strided
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from dfl_unlearn.engine.kernels.batched_linear_mlp import losses_and_output_gradients
from dfl_unlearn.models.sequential.convnet_recognition import ConvLayer, ConvStack

Floats = NDArray[np.floating]

_WINDOW = ((0, 0), (0, 1), (1, 0), (1, 1))


class ConvolutionGradient:
    """The gradient of one peer's batch in a convolutional network."""

    def __init__(self, stack: ConvStack, dtype: torch.dtype) -> None:
        """Store the layers; buffers are allocated on demand."""
        self._stack = stack
        self._dtype = np.dtype(np.float64 if dtype == torch.float64 else np.float32)
        self._buffers: dict[tuple[str, tuple[int, ...]], Floats] = {}

    def __call__(
        self, row: Tensor, x: Tensor, y: Tensor, weights: Tensor, out: Tensor
    ) -> float:
        """Write one peer's gradient and return its loss; see ``PeerGradient``."""
        first, *others = self._stack.layers
        image = x.reshape(len(x), *self._stack.image).numpy()
        patches = self._patches(image, first)
        passed = [self._forward_first_layer(row, first, patches)]
        for layer in others:
            passed.append(
                self._forward_conv_layer(row, layer, passed[-1].outputs, len(passed))
            )
        loss, delta = self._backprop_head(
            row, out, passed[-1].outputs, y.numpy(), weights.numpy()
        )
        for layer in reversed(others):
            spread = self._backprop_pooling(out, layer, delta, passed.pop())
            delta = _backprop_convolution(row, out, layer, spread, passed[-1].outputs)
        spread = self._backprop_pooling(out, first, delta, passed.pop())
        weight = first.weight.view(out).numpy().reshape(spread.shape[-1], -1)
        np.matmul(spread.T, patches.T, out=weight)
        return loss

    def _patches(self, image: Floats, layer: ConvLayer) -> Floats:
        """Return the input patches of the first convolution, ``(in k k, 4 B h w)``.

        Columns are ordered by position in the window, sample and pooled pixel.
        """
        count, channels, height, width = image.shape
        p, k = layer.padding, layer.weight.shape[2]
        padded = self._buffer(
            "padded", (count, channels, height + 2 * p, width + 2 * p)
        )
        padded[:, :, p : p + height, p : p + width] = image  # the padding stays 0
        b, c, i, j = padded.strides
        view = as_strided(
            padded,
            (channels, k, k, 2, 2, count, *layer.pooled(height, width)),
            (c, i, j, i, j, b, 2 * i, 2 * j),
            writeable=False,
        )
        out = self._buffer("patches", view.shape)
        np.copyto(out, view)
        return out.reshape(channels * k * k, -1)

    def _forward_first_layer(
        self, row: Tensor, layer: ConvLayer, patches: Floats
    ) -> "_LayerActivations":
        """Run the first layer, whose four window positions are each contiguous."""
        filters = layer.weight.view(row).numpy().reshape(layer.weight.shape[0], -1)
        sums = self._buffer("sums", (patches.shape[1], len(filters)))
        np.matmul(patches.T, filters.T, out=sums)
        shape = (4, -1, *layer.pooled(*self._stack.image[1:]), len(filters))
        return self._pool_and_activate(row, layer, sums, list(sums.reshape(shape)), 0)

    def _forward_conv_layer(
        self, row: Tensor, layer: ConvLayer, inputs: Floats, depth: int
    ) -> "_LayerActivations":
        """Run a later convolutional layer."""
        found = functional.conv2d(
            torch.from_numpy(inputs).permute(0, 3, 1, 2),
            _channels_last(layer, row),
            padding=layer.padding,
        )
        sums: Floats = found.permute(0, 2, 3, 1).contiguous().numpy()
        size = layer.pooled(*inputs.shape[1:3])
        return self._pool_and_activate(
            row, layer, sums, _pooling_views(sums, *size), depth
        )

    def _pool_and_activate(
        self,
        row: Tensor,
        layer: ConvLayer,
        sums: Floats,
        windows: list[Floats],
        depth: int,
    ) -> "_LayerActivations":
        """Apply max-pooling, the bias and ReLU."""
        top = self._buffer(f"top {depth}", windows[0].shape)
        np.maximum(windows[0], windows[1], out=top)
        np.maximum(top, windows[2], out=top)
        np.maximum(top, windows[3], out=top)
        outputs = self._buffer(f"outputs {depth}", top.shape)
        np.add(top, 0 if layer.bias is None else layer.bias.view(row), out=outputs)
        np.maximum(outputs, 0, out=outputs)
        return _LayerActivations(sums, windows, top, outputs)

    def _backprop_head(
        self, row: Tensor, out: Tensor, read: Floats, y: NDArray[np.int64], w: Floats
    ) -> tuple[float, Floats]:
        """Backpropagate the linear head; return the loss and its input gradient."""
        # torch flattens channels first.
        acts = [read.transpose(0, 3, 1, 2).reshape(len(read), -1)]
        layers = self._stack.head.layers
        for layer in layers:
            z = acts[-1] @ layer.weight.view(row).numpy().T
            if layer.bias is not None:
                z += layer.bias.view(row).numpy()
            acts.append(np.maximum(z, 0, out=z) if layer.activation == "relu" else z)
        loss, deltas = losses_and_output_gradients(
            self._stack.head.loss, acts.pop()[None], y[None], w[None]
        )
        delta = deltas[0]
        for depth in range(len(layers) - 1, -1, -1):
            layer = layers[depth]
            np.matmul(delta.T, acts[depth], out=layer.weight.view(out).numpy())
            if layer.bias is not None:
                delta.sum(axis=0, out=layer.bias.view(out).numpy())
            delta = delta @ layer.weight.view(row).numpy()
            if depth:
                delta *= acts[depth] > 0
        count, height, width, channels = read.shape
        images = delta.reshape(count, channels, height, width)
        return float(loss[0]), np.ascontiguousarray(images.transpose(0, 2, 3, 1))

    def _backprop_pooling(
        self, out: Tensor, layer: ConvLayer, delta: Floats, passed: "_LayerActivations"
    ) -> Floats:
        """Return the gradient of the convolution's output; write the bias gradient.

        As in torch, each window's gradient goes to its first maximum.
        """
        delta *= passed.outputs > 0
        if layer.bias is not None:
            flat = delta.reshape(-1, delta.shape[-1])
            flat.sum(axis=0, out=layer.bias.view(out).numpy())
        # Rows and columns that no window covers stay 0.
        spread = self._buffer("spread", passed.sums.shape)
        if spread.ndim == 2:
            targets = list(spread.reshape(4, *delta.shape))
        else:
            targets = _pooling_views(spread, *delta.shape[1:3])
        for place, target in zip(passed.windows[:3], targets[:3], strict=True):
            np.multiply(delta, place == passed.top, out=target)
            delta -= target
        targets[3][...] = delta
        return spread

    def _buffer(self, name: str, shape: tuple[int, ...]) -> Floats:
        """Return a reusable array, initially zero."""
        if (name, shape) not in self._buffers:
            self._buffers[name, shape] = np.zeros(shape, dtype=self._dtype)
        return self._buffers[name, shape]


class _LayerActivations(NamedTuple):
    """A layer's activations from the forward pass, in channels-last format.

    Attributes:
        sums: Convolution output, ``(B, H, W, out)``; ``(4 B h w, out)`` in layer one.
        windows: The four positions of the pooling windows, views ``(B, h, w, out)``.
        top: Their maxima.
        outputs: The maxima after the bias and ReLU.
    """

    sums: Floats
    windows: list[Floats]
    top: Floats
    outputs: Floats


def _pooling_views(sums: Floats, height: int, width: int) -> list[Floats]:
    """Return views of the four positions of ``height`` x ``width`` pooling windows."""
    return [sums[:, i : 2 * height : 2, j : 2 * width : 2] for i, j in _WINDOW]


def _backprop_convolution(
    row: Tensor, out: Tensor, layer: ConvLayer, spread: Floats, inputs: Floats
) -> Floats:
    """Return a later layer's input gradient and write its weight gradient."""
    back, weight, _ = torch.ops.aten.convolution_backward(
        torch.from_numpy(spread).permute(0, 3, 1, 2),
        torch.from_numpy(inputs).permute(0, 3, 1, 2),
        _channels_last(layer, row),
        None,
        [1, 1],
        [layer.padding] * 2,
        [1, 1],
        False,
        [0, 0],
        1,
        [True, True, False],
    )
    layer.weight.view(out).copy_(weight)
    found: Floats = back.permute(0, 2, 3, 1).contiguous().numpy()
    return found


def _channels_last(layer: ConvLayer, row: Tensor) -> Tensor:
    return layer.weight.view(row).contiguous(memory_format=torch.channels_last)
