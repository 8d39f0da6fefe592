"""Parameter positions in the flat vector, and recognition of linear layer stacks."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import prod
from typing import Literal

from torch import Tensor, nn

Activation = Literal["relu", "sigmoid", "tanh", "none"]
LossName = Literal["cross-entropy", "binary-logistic", "squared-error", "custom"]

_ACTIVATIONS: dict[type, Activation] = {
    nn.ReLU: "relu",
    nn.Sigmoid: "sigmoid",
    nn.Tanh: "tanh",
}


@dataclass(frozen=True)
class Segment:
    """One parameter's position in the flat vector; linear weights are (out, in)."""

    offset: int
    shape: tuple[int, ...]

    @property
    def size(self) -> int:
        """Number of entries."""
        return prod(self.shape)

    def view(self, params: Tensor) -> Tensor:
        """Return a view ``(..., *shape)`` of flat vectors ``(..., P)``."""
        part = params[..., self.offset : self.offset + self.size]
        if len(self.shape) == 1:
            return part
        return (
            part.view(*params.shape[:-1], *self.shape) if self.shape else part[..., 0]
        )


@dataclass(frozen=True, kw_only=True)
class LinearLayer:
    """``activation(x @ weight.T + bias)``, with a weight of shape (out, in)."""

    weight: Segment
    bias: Segment | None
    activation: Activation


@dataclass(frozen=True, kw_only=True)
class LinearStack:
    """Linear layers with ReLU between them, on flattened inputs, and a built-in loss.

    The last layer has no activation. For other activations see
    ``recognize_perceptron``.
    """

    layers: tuple[LinearLayer, ...]
    loss: LossName


def recognize_linear_stack(
    module: nn.Module, segments: Mapping[str, Segment], loss: LossName
) -> LinearStack | None:
    """Recognize ``[Flatten] Linear (ReLU Linear)*`` with a built-in loss, or None."""
    if has_forward_hooks(module) or repeats_a_layer(module):
        return None
    children = (
        list(module.named_children())
        if type(module) is nn.Sequential
        else [("", module)]
    )
    return recognize_linear_layers(children, segments, loss)


def repeats_a_layer(module: nn.Module) -> bool:
    """Return whether a sequence holds a layer twice, which ``named_children`` hides."""
    return type(module) is nn.Sequential and len(set(module)) < len(module)


def recognize_perceptron(
    module: nn.Module, segments: Mapping[str, Segment], loss: LossName
) -> LinearStack | None:
    """Recognize linear layers followed by ReLU, sigmoid or tanh, including the last.

    Only the stacked kernel supports these; no theoretical constant holds for them.
    """
    if type(module) is not nn.Sequential or any(
        map(has_forward_hooks, module.modules())
    ):
        return None
    children = list(module.named_children())
    if repeats_a_layer(module):
        return None
    kinds = [_ACTIVATIONS[type(m)] for m in module if type(m) in _ACTIVATIONS]
    plain = [(k, nn.ReLU() if type(m) in _ACTIVATIONS else m) for k, m in children]
    if plain and isinstance(plain[-1][1], nn.ReLU):
        plain.pop()
    else:
        kinds.append("none")
    stack = recognize_linear_layers(plain, segments, loss)
    if stack is None:
        return None
    pairs = zip(stack.layers, kinds, strict=True)
    return replace(stack, layers=tuple(replace(a, activation=b) for a, b in pairs))


def recognize_linear_layers(
    children: Sequence[tuple[str, nn.Module]],
    segments: Mapping[str, Segment],
    loss: LossName,
) -> LinearStack | None:
    """Apply ``recognize_linear_stack`` to a list of named modules."""
    children = list(children)
    if children and isinstance(children[0][1], nn.Flatten):
        flatten = children.pop(0)[1]
        assert isinstance(flatten, nn.Flatten)
        if (flatten.start_dim, flatten.end_dim) != (1, -1) or has_forward_hooks(
            flatten
        ):
            return None
    if loss == "custom" or len(children) % 2 == 0:
        return None
    layers = []
    for i, (name, child) in enumerate(children):
        if has_forward_hooks(child) or type(child) is not (
            nn.ReLU if i % 2 else nn.Linear
        ):
            return None
        if i % 2:
            continue
        prefix = f"{name}." if name else ""
        if f"{prefix}weight" not in segments:  # shared with an earlier layer
            return None
        bias = getattr(child, "bias", None)
        if bias is not None and f"{prefix}bias" not in segments:
            return None
        layers.append(
            LinearLayer(
                weight=segments[f"{prefix}weight"],
                bias=None if bias is None else segments[f"{prefix}bias"],
                activation="none" if i == len(children) - 1 else "relu",
            )
        )
    if loss != "cross-entropy" and layers[-1].weight.shape[0] != 1:
        return None
    return LinearStack(layers=tuple(layers), loss=loss)


def has_forward_hooks(module: nn.Module) -> bool:
    """Return whether a module has forward hooks."""
    return bool(module._forward_hooks or module._forward_pre_hooks)
