"""Recognition of small convolutional networks, for hand-written kernels."""

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor, nn

from dfl_unlearn.models.sequential.layout_and_mlp_recognition import (
    LinearStack,
    LossName,
    Segment,
    has_forward_hooks,
    recognize_linear_layers,
    repeats_a_layer,
)


class AsImage(nn.Module):
    """Reshape every sample to (C, H, W)."""

    def __init__(self, shape: tuple[int, int, int]) -> None:
        """Store the shape."""
        super().__init__()
        self.shape = shape

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the inputs reshaped, ``(B, C, H, W)``."""
        return inputs.reshape(len(inputs), *self.shape)


@dataclass(frozen=True, kw_only=True)
class ConvLayer:
    """``relu(max_pool(conv(x, weight, padding) + bias))`` with windows of 2 x 2.

    ``weight`` is ``(out, in, k, k)``, ``bias`` ``(out,)``, and the padding is zeros.
    """

    weight: Segment
    bias: Segment | None
    padding: int

    def pooled(self, height: int, width: int) -> tuple[int, int]:
        """Return height and width of the outputs for those of the inputs."""
        added = 2 * self.padding - self.weight.shape[2] + 1
        return (height + added) // 2, (width + added) // 2


@dataclass(frozen=True, kw_only=True)
class ConvStack:
    """Convolutions with max-pooling and ReLU, then linear layers and a built-in loss.

    ``image`` is the (C, H, W) of one input.
    """

    image: tuple[int, int, int]
    layers: tuple[ConvLayer, ...]
    head: LinearStack


def recognize_conv_stack(
    module: nn.Module, segments: Mapping[str, Segment], loss: LossName
) -> ConvStack | None:
    """Recognize ``reshape (Conv2d MaxPool2d(2) ReLU)+ Flatten Linear (ReLU Linear)*``.

    ReLU and pooling commute, so either order is accepted. The reshape is ``AsImage`` or
    ``nn.Unflatten`` and gives the image size. Return None for any other structure or a
    ``custom`` loss.
    """
    children = list(module.named_children())
    if (
        type(module) is not nn.Sequential
        or has_forward_hooks(module)
        or len(children) < 6
    ):
        return None
    if repeats_a_layer(module) or any(
        has_forward_hooks(child) for _, child in children
    ):
        return None
    image = _reshape_target(children.pop(0)[1])
    layers = []
    while len(children) > 2 and type(children[0][1]) is nn.Conv2d:
        (name, conv), *after = children[:3]
        del children[:3]
        assert isinstance(conv, nn.Conv2d)
        layer = _recognize_conv_layer(name, conv, segments)
        if layer is None or not _is_pool_and_relu([child for _, child in after]):
            return None
        layers.append(layer)
    head = recognize_linear_layers(children, segments, loss)
    if image is None or not layers or head is None:
        return None
    if not isinstance(children[0][1], nn.Flatten):
        return None
    return ConvStack(image=image, layers=tuple(layers), head=head)


def _reshape_target(reshape: nn.Module) -> tuple[int, int, int] | None:
    if type(reshape) is AsImage:
        return reshape.shape
    if type(reshape) is nn.Unflatten and reshape.dim in (1, -1):
        shape = tuple(reshape.unflattened_size)
        if len(shape) == 3 and min(shape) > 0:
            return int(shape[0]), int(shape[1]), int(shape[2])
    return None


def _recognize_conv_layer(
    name: str, conv: nn.Conv2d, segments: Mapping[str, Segment]
) -> ConvLayer | None:
    """Recognize a square convolution with stride 1 and unshared parameters."""
    padding = conv.padding
    plain = (
        conv.stride == (1, 1)
        and conv.dilation == (1, 1)
        and conv.groups == 1
        and conv.padding_mode == "zeros"
        and conv.kernel_size[0] == conv.kernel_size[1]
        and not isinstance(padding, str)
        and padding[0] == padding[1]
    )
    own = f"{name}.weight" in segments and (
        conv.bias is None or f"{name}.bias" in segments
    )
    if not plain or not own:
        return None
    return ConvLayer(
        weight=segments[f"{name}.weight"],
        bias=None if conv.bias is None else segments[f"{name}.bias"],
        padding=int(padding[0]),
    )


def _is_pool_and_relu(after: list[nn.Module]) -> bool:
    pool, relu = sorted(after, key=lambda child: type(child) is nn.ReLU)
    return (
        type(relu) is nn.ReLU
        and type(pool) is nn.MaxPool2d
        and pool.kernel_size in (2, (2, 2))
        and pool.stride in (2, (2, 2))
        and pool.padding in (0, (0, 0))
        and pool.dilation in (1, (1, 1))
        and not pool.return_indices
        and not pool.ceil_mode
    )
