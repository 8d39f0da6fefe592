"""The ``loop`` kernel with images in channels-last memory format.

Torch vectorizes max-pooling and grouped convolutions only in this format. Its other
layers preserve the format of their input.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from dfl_unlearn.engine.kernels.autograd import ModuleGradient

_POOLS = {functional.max_pool2d, functional.max_pool2d_with_indices, torch.max_pool2d}
# These draw random numbers in memory order.
_DRAWS = {functional.dropout, functional.alpha_dropout, torch.dropout}


class ChannelsLastGradient(ModuleGradient):
    """The gradient of one peer's batch, with images in channels-last format."""

    gains = False
    """Whether a call used a layer that is much faster in this format."""

    def _outputs(self, x: Tensor) -> Tensor:
        with _ChannelsLastMode() as mode:
            outputs = super()._outputs(x)
        self.gains = mode.gains
        return outputs


class _ChannelsLastMode(TorchFunctionMode):
    """Converts convolution inputs to channels-last, transparently to the module."""

    gains = False

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        x = args[0] if args else None
        if isinstance(x, Tensor) and x.ndim == 4:
            if func is torch.conv2d:
                self.gains |= args[6:] > (1,)
                # Not ``contiguous``, which keeps the strides of single-channel images.
                x = x.permute(0, 2, 3, 1)
                x = x.reshape(-1).view(x.shape).permute(0, 3, 1, 2)
            elif func in _POOLS:
                self.gains |= not x.is_contiguous()
            elif func in _DRAWS or func is Tensor.view:
                x = x.contiguous()
            args = x, *args[1:]
        return func(*args, **(kwargs or {}))
