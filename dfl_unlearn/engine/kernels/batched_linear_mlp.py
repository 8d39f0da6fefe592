"""Linear models and MLPs, with matrix products explicitly batched over peers.

Forward and backward passes of k peers are 3-D matrix products into reused buffers, in
NumPy (whose BLAS is the faster one on many CPUs), on views of the stacked parameters.
Per-sample clipping needs no per-sample gradient: a linear layer's has the norm
``|delta| * sqrt(|input|^2 + 1)``.
"""

import math
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.arrays import gather_rows_as_floats
from dfl_unlearn.engine.kernels.batch_sampling import Batch
from dfl_unlearn.engine.kernels.interface import StepRule, StoreKernel
from dfl_unlearn.models.flat import LinearLayer, LinearStack, Segment
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import (
    Activation,
    LossName,
)

Floats = NDArray[np.floating]
_FEW_OUTPUTS = 12


class StackedKernel(StoreKernel):
    """Local steps of models that are linear layers with ReLU, sigmoid or tanh."""

    skips_idle = True

    def __init__(
        self,
        stack: LinearStack,
        rule: StepRule,
        *,
        inputs: Tensor,
        labels: Tensor,
        dtype: torch.dtype,
    ) -> None:
        """Set up the kernel on the store's inputs (R, ...) and labels (R,)."""
        self._layers = stack.layers
        self._loss = stack.loss
        self._rule = rule
        self.use_store(inputs, labels)
        self._dtype = np.dtype(np.float64 if dtype == torch.float64 else np.float32)
        self._memory: dict[tuple[str, int], Floats] = {}
        self._buffers: dict[tuple[str, int, tuple[int, ...]], Floats] = {}

    def use_store(self, inputs: Tensor, labels: Tensor) -> None:
        """Make later batches index these samples."""
        self._inputs = inputs.reshape(len(inputs), -1).numpy()
        self._labels = labels.numpy()

    def step(
        self,
        params: Tensor,
        batch: Batch,
        rates: NDArray[np.float64],
        scale: NDArray[np.float64],
        velocity: Tensor | None,
    ) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Take one step of k peers in place; see ``Kernel.step``."""
        if batch.idle is not None:
            return self._step_of_some(
                ~batch.idle, params, batch, rates, scale, velocity
            )
        theta = params.numpy()
        loss, acts, deltas = self._backpropagate(theta, batch)
        if self._rule.clip_norm is not None:
            self._clip_per_sample(acts, deltas, batch.weights)
        factor = scale if velocity is not None else scale * rates
        for d in deltas:
            d *= factor.astype(self._dtype)[:, None, None]
        decay = scale * self._rule.l2 + self._rule.weight_decay
        if velocity is None:
            if decay.any():
                theta *= (1 - rates * decay).astype(self._dtype)[:, None]
        else:
            v = velocity.numpy()
            moving = rates > 0
            shrink = np.where(moving, self._rule.momentum, 1.0)
            v *= shrink.astype(self._dtype)[:, None]
            v += (decay * moving).astype(self._dtype)[:, None] * theta
        gradient = self._buffer("g", 0, theta.shape)
        self._parameter_gradients(acts, deltas, out=gradient)
        if velocity is None:
            theta -= gradient
        else:
            v += gradient
        squares = _squared_norms(gradient)
        if velocity is not None:
            theta -= rates.astype(self._dtype)[:, None] * velocity.numpy()
            return loss, np.sqrt(squares)
        # The deltas include the learning rate, which is 0 for an idle peer.
        return loss, np.sqrt(squares) / np.where(rates > 0, rates, 1.0)

    @np.errstate(all="ignore")  # a diverged model is rejected by the caller
    def gradients(self, params: Tensor, batch: Batch) -> Tensor:
        """Return the data gradients of k batches; both tensors are ``(k, P)``."""
        theta = params.numpy()
        _, acts, deltas = self._backpropagate(theta, batch)
        gradient = np.empty(theta.shape, dtype=theta.dtype)
        self._parameter_gradients(acts, deltas, out=gradient)
        return torch.from_numpy(gradient)

    def _step_of_some(
        self,
        some: NDArray[np.bool_],
        params: Tensor,
        batch: Batch,
        rates: NDArray[np.float64],
        scale: NDArray[np.float64],
        velocity: Tensor | None,
    ) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Take one step of the marked peers, on copies of their rows."""
        loss, norms = np.zeros((2, len(some)))
        if some.any():
            slots = [x.numpy() for x in (params, velocity) if x is not None]
            rows = [torch.from_numpy(slot[some]) for slot in slots]
            own = Batch(batch.index[some], batch.weights[some])
            moved = None if velocity is None else rows[1]
            loss[some], norms[some] = self.step(
                rows[0], own, rates[some], scale[some], moved
            )
            for slot, stepped in zip(slots, rows, strict=True):
                slot[some] = stepped.numpy()
        return loss, norms

    def _backpropagate(
        self, theta: Floats, batch: Batch
    ) -> tuple[NDArray[np.float64], list[Floats], list[Floats]]:
        """Return the losses, and each layer's input and output gradient."""
        k, slots = batch.index.shape
        rows, last = batch.index.reshape(-1), self._layers[-1]
        x = self._buffer("x", 0, (k * slots, self._inputs.shape[1]))
        gather_rows_as_floats(self._inputs, rows, x)
        acts: list[Floats] = [x.reshape(k, slots, -1)]
        for depth, layer in enumerate(self._layers):
            acts.append(self._forward(theta, layer, depth, acts[-1]))
        labels = self._labels[rows].reshape(k, slots)
        plain = last.activation == "none"
        slope = None if plain else activation_derivative(last.activation, acts[-1])
        loss, delta = losses_and_output_gradients(
            self._loss, acts.pop(), labels, batch.weights
        )
        if slope is not None:
            delta *= slope
        return loss, acts, self._layer_output_gradients(theta, acts, delta)

    def _parameter_gradients(
        self, acts: list[Floats], deltas: list[Floats], *, out: Floats
    ) -> None:
        """Write the gradients of all weights and biases into ``out``, ``(k, P)``."""
        for layer, d, inputs in zip(self._layers, deltas, acts, strict=True):
            weight = stacked_parameter_view(out, layer.weight)
            np.matmul(d.transpose(0, 2, 1), inputs, out=weight)
            if layer.bias is not None:
                d.sum(axis=1, out=stacked_parameter_view(out, layer.bias))

    def _forward(
        self, theta: Floats, layer: LinearLayer, depth: int, x: Floats
    ) -> Floats:
        k, slots, _ = x.shape
        out = self._buffer("z", depth, (k, slots, layer.weight.shape[0]))
        np.matmul(
            x, stacked_parameter_view(theta, layer.weight).transpose(0, 2, 1), out=out
        )
        if layer.bias is not None:
            out += stacked_parameter_view(theta, layer.bias)[:, None, :]
        if layer.activation == "relu":
            np.maximum(out, 0, out=out)
        elif layer.activation == "tanh":
            np.tanh(out, out=out)
        elif layer.activation == "sigmoid":
            out[:] = _sigmoid(out)
        return out

    def _layer_output_gradients(
        self, theta: Floats, acts: list[Floats], delta: Floats
    ) -> list[Floats]:
        """Return the gradient with respect to each layer's output, in layer order."""
        deltas = [delta]
        for depth in range(len(self._layers) - 1, 0, -1):
            layer = self._layers[depth]
            below = self._buffer("d", depth, acts[depth].shape)
            np.matmul(deltas[0], stacked_parameter_view(theta, layer.weight), out=below)
            below *= activation_derivative(
                self._layers[depth - 1].activation, acts[depth]
            )
            deltas.insert(0, below)
        return deltas

    @np.errstate(over="ignore", invalid="ignore")
    def _clip_per_sample(
        self,
        acts: list[Floats],
        deltas: list[Floats],
        weights: NDArray[np.float64],
    ) -> None:
        """Clip every sample's contribution to the clipping norm, in place."""
        assert self._rule.clip_norm is not None
        squares = np.zeros(weights.shape)
        for layer, x, d in zip(self._layers, acts, deltas, strict=True):
            size = np.einsum("kbf,kbf->kb", x, x, dtype=np.float64)
            if layer.bias is not None:
                size += 1
            squares += size * np.einsum("kbf,kbf->kb", d, d, dtype=np.float64)
        # The deltas include the sample weights; the bound is on unweighted gradients.
        bound = self._rule.clip_norm * weights
        norms = np.fmin(np.sqrt(squares), np.inf)  # NaN from overflow counts as inf
        factor = np.divide(
            bound, norms, out=np.ones_like(norms), where=norms > bound
        ).astype(self._dtype)
        for d in deltas:
            d *= factor[..., None]

    def _buffer(self, name: str, depth: int, shape: tuple[int, ...]) -> Floats:
        """Return a buffer; all shapes of one name share memory, so it stays cached."""
        key = (name, depth, shape)
        if key not in self._buffers:
            size = math.prod(shape)
            if size > len(self._memory.get((name, depth), ())):
                self._memory[name, depth] = np.empty(size, dtype=self._dtype)
                for old in [each for each in self._buffers if each[:2] == key[:2]]:
                    del self._buffers[old]
            self._buffers[key] = self._memory[name, depth][:size].reshape(shape)
        return self._buffers[key]


def losses_and_output_gradients(
    loss: LossName,
    z: Floats,
    labels: NDArray[Any],
    weights: NDArray[np.floating],
) -> tuple[NDArray[np.float64], Floats]:
    """Return the weighted loss sums, ``(k,)``, and their gradient in the outputs.

    ``z``, the last layer's outputs of shape ``(k, B, out)``, is overwritten with the
    gradient. ``labels`` and the sample ``weights`` have shape ``(k, B)``.
    """
    w = weights.astype(z.dtype, copy=False)
    if loss == "cross-entropy":
        z -= _max_output(z)[..., None]
        flat = z.reshape(-1)
        at = labels.reshape(-1) + np.arange(0, z.size, z.shape[2])
        right = flat[at].reshape(labels.shape)
        np.exp(z, out=z)
        total = z.sum(axis=2)
        losses = np.log(total) - right
        z *= (w / total)[..., None]
        flat[at] -= w.reshape(-1)
    elif loss == "binary-logistic":
        logit = z[..., 0]
        y = labels.astype(z.dtype)
        losses = np.logaddexp(0, logit) - y * logit
        z[..., 0] = w * (_sigmoid(logit) - y)
    else:  # squared error
        error = z[..., 0] - labels.astype(z.dtype)
        losses = 0.5 * error**2
        z[..., 0] = w * error
    return (losses * weights).sum(axis=1).astype(np.float64), z


def activation_derivative(activation: Activation, out: Floats) -> NDArray[Any]:
    """Return the derivative of an activation, given its output."""
    if activation == "relu":
        return out > 0
    return out * (1 - out) if activation == "sigmoid" else 1 - out * out


def _max_output(z: Floats) -> Floats:
    """Return the largest output of every sample, shape ``(k, B)``.

    NumPy's reduction over a short last axis takes four times as long.
    """
    if z.shape[2] > _FEW_OUTPUTS:
        return np.asarray(z.max(axis=2))
    outputs = z.reshape(-1, z.shape[2]).T.copy()
    return np.asarray(outputs.max(axis=0)).reshape(z.shape[:2])


def stacked_parameter_view(theta: Floats, segment: Segment) -> Floats:
    """Return one parameter of all peers as a view, ``(k, *shape)``."""
    part = theta[:, segment.offset : segment.offset + segment.size]
    return part.reshape(len(theta), *segment.shape)  # splitting an axis never copies


def _squared_norms(gradient: Floats) -> NDArray[np.float64]:
    """Return the squared norm of each peer's part, shape ``(k,)``."""
    flat = gradient.reshape(len(gradient), 1, -1)
    products: Floats = np.matmul(flat, flat.transpose(0, 2, 1))
    return products[:, 0, 0].astype(np.float64)


def _sigmoid(z: Floats) -> Floats:
    smaller = np.exp(-np.abs(z))
    result: Floats = np.where(z >= 0, 1 / (1 + smaller), smaller / (1 + smaller))
    return result
