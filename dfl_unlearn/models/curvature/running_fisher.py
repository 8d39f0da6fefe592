r"""Running average of the Fisher information of any neural network.

Linear layers and plain convolutions use the Kronecker product of
``models.curvature.kfac``, with large factors cut into diagonal blocks. It is stored in
its eigenbasis, so the damping can change at no cost. Every other parameter gets a
diagonal: gradients drawn from the model's predictive distribution are independent with
mean 0, so the square of their sum over a batch estimates the sum of their squares.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from math import ceil
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from dfl_unlearn.models.curvature.kronecker_preconditioner import EIGH_PRODUCTS
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.layer_hooks import MatrixLayer

_WIDEST_BLOCK = 80
_MOST_POSITIONS = 1024  # per batch and factor
_NEWEST_SHARE = 0.5  # weight of the latest batch in the average

_Call = tuple[MatrixLayer, Tensor, Tensor]


class RunningFisher:
    """An approximate Fisher information of the mean loss; call ``update`` first.

    Attributes:
        floats: Floats to all-reduce per update.
        update_cost: Cost of the last update, in per-sample gradients.
        solve_cost: Cost of one ``solve``, in the same unit.
    """

    def __init__(self, model: FlatModel) -> None:
        """Start without any batch."""
        self._model = model
        self._layers = _kronecker_factored_layers(model)
        self._factors: dict[
            MatrixLayer, tuple[_BlockDiagonalFactor, _BlockDiagonalFactor]
        ] = {}
        self._diagonal: Tensor | None = None
        self.floats = self.update_cost = self.solve_cost = 0

    def update(
        self,
        theta: Tensor,
        batch: tuple[Tensor, Tensor],
        generator: np.random.Generator,
    ) -> None:
        """Add a batch to the average, at the point ``theta`` of shape ``(P,)``."""
        rows, leaf = len(batch[1]), theta.detach().requires_grad_()
        with _record_first_input_and_output(self._layers) as calls:
            drawn = _fisher_probe_loss(self._model, leaf, batch, generator)
        whole, *slopes = torch.autograd.grad(
            drawn, [leaf, *(out for _, _, out in calls)], materialize_grads=True
        )
        squares = whole.square() / rows
        for part in self._model.named(squares).values():
            part.add_(part.mean())  # one draw may be near 0 by chance
        self._diagonal = _moving_average(self._diagonal, squares)
        forward = forming = solving = 0
        self.floats = len(theta)
        for (layer, inputs, _), slope in zip(calls, slopes, strict=True):
            read, written = (
                _input_rows(layer, inputs, generator),
                _output_gradient_rows(layer, slope),
            )
            a, g = self._factors.setdefault(
                layer, (_BlockDiagonalFactor(), _BlockDiagonalFactor())
            )
            forming += a.update(read, 1.0, generator)
            forming += g.update(written, len(written) / rows, generator)
            size = read.shape[1] * written.shape[1]
            forward += len(written) * size
            solving += 2 * size * (a.width + g.width)
            self.floats += a.floats + g.floats - size
        gradient = 3 * max(forward / rows, len(theta))  # multiplications per gradient
        self.update_cost = rows + ceil(forming / gradient)
        self.solve_cost = ceil(solving / gradient)

    def solve(self, vector: Tensor, damping: float) -> Tensor:
        """Return ``(F + damping I)^-1 vector``, shape ``(P,)``; damping > 0."""
        assert self._diagonal is not None
        result = vector / (self._diagonal + damping)
        for layer, (a, g) in self._factors.items():
            turned = g.rotate(a.rotate(layer.matrix(vector)).T)
            turned /= torch.outer(a.values, g.values).add_(damping)
            layer.write_matrix_(
                a.rotate(g.rotate(turned, back=True).T, back=True), result
            )
        return result


class _BlockDiagonalFactor:
    """A block-diagonal second moment with its eigenvalues and eigenvectors."""

    def __init__(self) -> None:
        self._moments: dict[int, Tensor] = {}
        self._bases: list[Tensor] = []
        self.values = torch.empty(0)
        self.width = self.floats = 0

    def update(self, rows: Tensor, scale: float, generator: np.random.Generator) -> int:
        """Add ``scale`` times the mean outer product; return multiplications."""
        if len(rows) > _MOST_POSITIONS:
            rows = rows[_positions(len(rows), generator)]
        parts = rows.double().tensor_split(ceil(rows.shape[1] / _WIDEST_BLOCK), dim=1)
        for k, part in enumerate(parts):
            moment = part.T @ part * (scale / len(rows))
            self._moments[k] = _moving_average(self._moments.get(k), moment)
        found = [torch.linalg.eigh(moment) for moment in self._moments.values()]
        self.values = torch.cat([values for values, _ in found]).clamp_min(0).to(rows)
        self._bases = [basis.to(rows) for _, basis in found]
        self.width = parts[0].shape[1]
        self.floats = rows.shape[1] * (self.width + 1) // 2
        return len(rows) * self.floats + EIGH_PRODUCTS * len(parts) * self.width**3

    def rotate(self, rows: Tensor, *, back: bool = False) -> Tensor:
        """Rotate rows into the eigenbasis, or ``back`` from it."""
        if len(self._bases) == 1:
            return rows @ (self._bases[0].T if back else self._bases[0])
        pairs = zip(rows.tensor_split(len(self._bases), 1), self._bases, strict=True)
        return torch.cat([part @ (u.T if back else u) for part, u in pairs], dim=1)


def _positions(count: int, generator: np.random.Generator) -> Tensor:
    """Return the indices of the rows that enter a factor."""
    if count <= _MOST_POSITIONS:
        return torch.arange(count)
    return torch.from_numpy(generator.choice(count, _MOST_POSITIONS, replace=False))


def _moving_average(old: Tensor | None, new: Tensor) -> Tensor:
    return new if old is None else old.lerp(new, _NEWEST_SHARE)


def _fisher_probe_loss(
    model: FlatModel,
    theta: Tensor,
    batch: tuple[Tensor, Tensor],
    generator: np.random.Generator,
) -> Tensor:
    """Return a random sum whose gradient's covariance is the Fisher information.

    A custom loss has no label distribution, so it gets the empirical Fisher.
    """
    custom = model.loss_name == "custom"
    out = (
        model.sample_losses(theta, batch) if custom else model.predict(theta, batch[0])
    )
    slope = torch.from_numpy(generator.choice([-1.0, 1.0], tuple(out.shape))).to(out)
    if out.ndim == 2:  # the variance becomes diag(p) - p p'
        p = out.detach().softmax(dim=1)
        slope *= p.sqrt()
        slope -= p * slope.sum(dim=1, keepdim=True)
    return (slope * out).sum()


def _kronecker_factored_layers(model: FlatModel) -> list[MatrixLayer]:
    """Return the linear and ungrouped convolutional layers with unshared weights."""
    found = []
    for name, module in model.modules():
        prefix = f"{name}." if name else ""
        weight, bias = (model.segments.get(prefix + key) for key in ("weight", "bias"))
        if weight is not None and (
            type(module) is nn.Linear
            or (type(module) is nn.Conv2d and module.groups == 1)
        ):
            found.append(
                MatrixLayer(name=name, weight=weight, bias=bias, module=module)
            )
    return found


@contextmanager
def _record_first_input_and_output(layers: list[MatrixLayer]) -> Iterator[list[_Call]]:
    """Record the input and output of the first call, if any, of each layer."""
    calls: list[_Call] = []

    def note(layer: MatrixLayer, _: nn.Module, args: Any, output: Tensor) -> Tensor:
        first = all(layer is not seen for seen, _, _ in calls)
        if first and args and output.requires_grad and output.numel():
            calls.append((layer, args[0].detach().clone(), output))
        return output.clone()  # protects ours from in-place activations

    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(
                layer.module.register_forward_hook(partial(note, layer))
            )
        yield calls


def _input_rows(
    layer: MatrixLayer, inputs: Tensor, generator: np.random.Generator
) -> Tensor:
    """Return a layer's inputs, one row per sample and position; of patches, a draw."""
    if isinstance(layer.module, nn.Conv2d):
        inputs = _drawn_patches(layer.module, inputs, generator)
    read = inputs.reshape(-1, inputs.shape[-1])
    return read if layer.bias is None else functional.pad(read, (0, 1), value=1.0)


def _drawn_patches(
    module: nn.Conv2d, images: Tensor, generator: np.random.Generator
) -> Tensor:
    """Return some flat patches that a convolution reads; the others are not copied."""
    kernel, dilation, padding = module.kernel_size, module.dilation, module.padding
    if isinstance(padding, str):
        halves = (k * d // 2 for k, d in zip(kernel, dilation, strict=True))
        padding = tuple(halves) if padding == "same" else (0, 0)
    images = images.reshape(-1, *images.shape[-3:])
    patches = functional.pad(images, (padding[1], padding[1], padding[0], padding[0]))
    for axis in (0, 1):
        span = dilation[axis] * (kernel[axis] - 1) + 1
        patches = patches.unfold(2 + axis, span, module.stride[axis])
    # A view by sample, row, column, channel and the two axes of the kernel.
    patches = patches[..., :: dilation[0], :: dilation[1]].movedim(1, 3)
    places = patches.shape[:3]
    drawn = _positions(places.numel(), generator).numpy()
    index = map(torch.from_numpy, np.unravel_index(drawn, places))
    return patches[tuple(index)].flatten(1)


def _output_gradient_rows(layer: MatrixLayer, slopes: Tensor) -> Tensor:
    """Return a layer's output gradients, one row per sample and position."""
    if isinstance(layer.module, nn.Conv2d):
        slopes = slopes.movedim(-3, -1)
    return slopes.reshape(-1, slopes.shape[-1])
