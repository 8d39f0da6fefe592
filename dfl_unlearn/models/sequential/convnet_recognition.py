"""Recognition of small convolutional networks, whose derivatives are written out."""

from collections.abc import Mapping

from torch import Tensor, nn

from dfl_unlearn.models.sequential.layout_and_mlp_recognition import (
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


def is_plain_cnn(
    module: nn.Module, segments: Mapping[str, Segment], loss: LossName
) -> bool:
    """Recognize ``reshape (Conv2d MaxPool2d(2) ReLU)+ Flatten Linear (ReLU Linear)*``.

    ReLU and pooling commute, so either order is accepted. The reshape is ``AsImage`` or
    ``nn.Unflatten``, and the loss is a built-in one.
    """
    if type(module) is not nn.Sequential or len(module) < 6 or repeats_a_layer(module):
        return False
    (_, reshape), *rest = module.named_children()
    if type(reshape) not in (AsImage, nn.Unflatten) or not _is_block(rest, segments):
        return False
    while _is_block(rest, segments):
        del rest[:3]
    return (
        not any(map(has_forward_hooks, module.modules()))
        and recognize_linear_layers(rest, segments, loss) is not None
        and isinstance(rest[0][1], nn.Flatten)
    )


def _is_block(
    layers: list[tuple[str, nn.Module]], segments: Mapping[str, Segment]
) -> bool:
    """Return whether layers begin with a plain convolution, max-pooling and ReLU."""
    if len(layers) < 3:
        return False
    (name, conv), *after = layers[:3]
    return (
        type(conv) is nn.Conv2d
        and conv.stride == conv.dilation == (1, 1)
        and conv.groups == 1
        and conv.padding_mode == "zeros"
        and conv.kernel_size[0] == conv.kernel_size[1]
        and not isinstance(conv.padding, str)
        and conv.padding[0] == conv.padding[1]
        and f"{name}.weight" in segments  # and so not shared with an earlier layer
        and (conv.bias is None or f"{name}.bias" in segments)
        and _is_pool_and_relu([layer for _, layer in after])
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
