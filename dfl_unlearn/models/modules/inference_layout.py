"""Memory layout and batch size for the inference of convolutional networks on a CPU."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

_CACHED_FLOATS = 2**21  # outputs of the widest convolution on one batch
_FEWEST_ROWS = 8


class InferenceLayout(NamedTuple):
    """The memory format of convolution weights, and the samples per forward pass."""

    weights: torch.memory_format
    rows: int


def inference_layout(
    module: nn.Module, trial: Callable[[torch.memory_format], Any], most_rows: int
) -> InferenceLayout:
    """Choose channels-last and a batch that fits the cache, if there are convolutions.

    ``trial`` runs the module on two samples. Channels-last is not used with group
    normalization, which it slows down, or if the module calls ``view`` on an image.
    """
    convolutions = [part for part in module.modules() if isinstance(part, nn.Conv2d)]
    if not convolutions:
        return InferenceLayout(torch.contiguous_format, most_rows)
    sizes = [1]

    def note(layer: nn.Module, inputs: Any, output: Tensor) -> None:
        sizes.append(output.numel() // 2)

    normalizes = any(isinstance(part, nn.GroupNorm) for part in module.modules())
    weights = torch.contiguous_format if normalizes else torch.channels_last
    handles = [layer.register_forward_hook(note) for layer in convolutions]
    try:
        trial(weights)
    except RuntimeError:  # any other cause raises again in the real call
        weights = torch.contiguous_format
    finally:
        for handle in handles:
            handle.remove()
    rows = 1 << (max(_FEWEST_ROWS, _CACHED_FLOATS // max(sizes)).bit_length() - 1)
    return InferenceLayout(weights, min(rows, most_rows))
