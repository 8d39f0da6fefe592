"""Tracing of the inputs and outputs of linear and convolutional layers."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel, Segment
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import has_forward_hooks


@dataclass(frozen=True, kw_only=True, eq=False)
class MatrixLayer:
    """A layer that applies one matrix at one or more positions of a sample.

    ``weight`` is ``(out, in)`` once flattened, and ``bias`` ``(out,)``. The root module
    has an empty name.
    """

    name: str
    weight: Segment
    bias: Segment | None
    module: nn.Linear | nn.Conv2d

    def positions(self, inputs: Tensor) -> Tensor:
        """Return the inputs by position, ``(B, T, in)``, plus a 1 if there is a bias.

        ``inputs`` is ``(B, ..., in)`` for a linear layer and ``(B, C, H, W)`` for a
        convolution.
        """
        if isinstance(self.module, nn.Conv2d):
            padding = self.module.padding
            assert not isinstance(
                padding, str
            )  # rejected by ``linear_and_conv_layers``
            read = functional.unfold(
                inputs,
                self.module.kernel_size,
                self.module.dilation,
                padding,
                self.module.stride,
            ).transpose(1, 2)
        else:
            read = inputs.reshape(len(inputs), -1, inputs.shape[-1])
        return read if self.bias is None else functional.pad(read, (0, 1), value=1.0)

    def outputs_by_position(self, outputs: Tensor) -> Tensor:
        """Return outputs, or their derivatives, by position: ``(B, T, out)``."""
        if isinstance(self.module, nn.Conv2d):
            return outputs.flatten(2).transpose(1, 2)
        return outputs.reshape(len(outputs), -1, outputs.shape[-1])

    def matrix(self, vectors: Tensor) -> Tensor:
        """Return [weight, bias] of flat vectors, ``(..., out, in (+ 1))``."""
        weight = self.weight.view(vectors).flatten(vectors.ndim)
        if self.bias is None:
            return weight
        return torch.cat([weight, self.bias.view(vectors)[..., None]], dim=-1)

    def write_matrix_(self, matrix: Tensor, vectors: Tensor) -> None:
        """Write a matrix into flat vectors ``(..., P)``; inverts ``matrix``."""
        if self.bias is not None:
            self.bias.view(vectors).copy_(matrix[..., -1])
            matrix = matrix[..., :-1]
        place = self.weight.view(vectors)
        place.copy_(matrix.reshape(place.shape))


def linear_and_conv_layers(
    model: FlatModel, *, skip_others: bool = False
) -> tuple[MatrixLayer, ...]:
    """Return the layers with parameters; all must be linear or plain convolutions.

    With ``skip_others``, other layers are skipped instead.

    Raises:
        UnsupportedModelError: Naming the first unsupported layer with parameters.
    """
    found = []
    for name, layer in model.modules():
        own = [key for key, _ in layer.named_parameters(recurse=False)]
        if not own:
            continue
        objection = _unsupported_reason(model, name, layer, own)
        if objection and skip_others:
            continue
        if objection:
            raise UnsupportedModelError(
                f"module: layer {name or 'itself'!r} must be an nn.Linear or an "
                "nn.Conv2d with unshared parameters, one group and numeric zero "
                f"padding, got {objection}; use curvature='block' or 'diag_fisher'"
            )
        assert isinstance(layer, nn.Linear | nn.Conv2d)
        prefix = f"{name}." if name else ""
        found.append(
            MatrixLayer(
                name=name,
                weight=model.segments[f"{prefix}weight"],
                bias=model.segments.get(f"{prefix}bias"),
                module=layer,
            )
        )
    return tuple(found)


def _unsupported_reason(
    model: FlatModel, name: str, layer: nn.Module, own: list[str]
) -> str:
    """Return why a layer is unsupported, or "" if it is supported."""
    prefix = f"{name}." if name else ""
    kind = type(layer).__name__
    if type(layer) is not nn.Linear and type(layer) is not nn.Conv2d:
        return kind
    if has_forward_hooks(layer):
        return f"{kind} with hooks"
    if any(f"{prefix}{key}" not in model.segments for key in own):
        return f"{kind} that shares its parameters"
    if isinstance(layer, nn.Conv2d):
        if layer.groups != 1:
            return f"{kind} with groups={layer.groups}"
        if layer.padding_mode != "zeros" or isinstance(layer.padding, str):
            return f"{kind} with padding={layer.padding!r} of {layer.padding_mode}"
    return ""


@contextmanager
def record_layer_inputs_outputs(
    layers: tuple[MatrixLayer, ...],
) -> Iterator[dict[str, tuple[Tensor, Tensor]]]:
    """Record the inputs and outputs of layers during one forward pass.

    Yields:
        Layer name to (inputs, outputs) of the model's one call; outputs are part of
        its graph.

    Raises:
        UnsupportedModelError: If the call uses a layer twice, or not at all.
    """
    calls: dict[str, tuple[Tensor, Tensor]] = {}

    def note(name: str) -> Callable[[nn.Module, Any, Tensor], Tensor]:
        def hook(module: nn.Module, args: Any, output: Tensor) -> Tensor:
            if name in calls:
                raise UnsupportedModelError(_call_count_message(name, "twice"))
            calls[name] = (args[0].detach().clone(), output)
            # Pass on a copy, so that an in-place activation does not change ours.
            return output.clone()

        return hook

    handles = [layer.module.register_forward_hook(note(layer.name)) for layer in layers]
    try:
        yield calls
    finally:
        for handle in handles:
            handle.remove()
    for layer in layers:
        if layer.name not in calls:
            raise UnsupportedModelError(_call_count_message(layer.name, "never"))


def _call_count_message(name: str, how: str) -> str:
    return (
        f"module: layer {name or 'itself'!r} must be used once per call for "
        f"layer-wise curvature, got {how}; use curvature='block'"
    )
