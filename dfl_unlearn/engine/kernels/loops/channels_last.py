"""The kernel ``loop`` with images whose channels lie last in memory.

Torch's max-pooling and grouped convolutions work on whole vectors only in that order.
Its other layers keep the order that they are given.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from dfl_unlearn.engine.kernels.autograd import ModuleGradient

_POOLS = {functional.max_pool2d, functional.max_pool2d_with_indices, torch.max_pool2d}
# These draw in the order of memory.
_DRAWS = {functional.dropout, functional.alpha_dropout, torch.dropout}


class ChannelsLastGradient(ModuleGradient):
    """The gradient of one peer's batch, by the module with images in that order."""

    gains = False
    """Whether a call has met a layer that is much faster for it."""

    def _outputs(self, x: Tensor) -> Tensor:
        with _ChannelsLast() as mode:
            outputs = super()._outputs(x)
        self.gains = mode.gains
        return outputs


class _ChannelsLast(TorchFunctionMode):
    """Turns the images that convolutions read, and hides that from the module."""

    gains = False

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        x = args[0] if args else None
        if isinstance(x, Tensor) and x.ndim == 4:
            if func is torch.conv2d:
                self.gains |= args[6:] > (1,)
                # Not ``contiguous``, which leaves the strides of one channel alone.
                x = x.permute(0, 2, 3, 1)
                x = x.reshape(-1).view(x.shape).permute(0, 3, 1, 2)
            elif func in _POOLS:
                self.gains |= not x.is_contiguous()
            elif func in _DRAWS or func is Tensor.view:
                x = x.contiguous()
            args = x, *args[1:]
        return func(*args, **(kwargs or {}))
