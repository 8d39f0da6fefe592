"""Modules whose code has constants of one type, in runs that compute in another.

``torch.zeros`` in ``forward`` is float32 whatever the parameters are, while curvature,
influence and the figures at a run's end are float64. Such a module computes in float32
there, and what it gives has the type that was asked for.
"""

from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.func import functional_call

from dfl_unlearn.models.modules.dropout import acting
from dfl_unlearn.models.modules.single import logits_in

_PLAIN = (torch.float32, torch.float64)


class Typed(nn.Module):
    """A module whose outputs have the type of its inputs.

    Attributes:
        module: A copy of the module; its parameters may be given other memory.
        only_float32: Whether it has to compute in float32.
        random: Whether it has layers that draw while ``dropout.dropping`` lets them.
    """

    def __init__(self, module: nn.Module, *, only_float32: bool, random: bool) -> None:
        """Take the module."""
        super().__init__()
        self.module = module
        self.only_float32 = only_float32
        self.random = random

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the outputs, type of the inputs."""
        if not self.random:
            return self._called(inputs)
        with acting(self.module, inputs.device, own=True):
            return self._called(inputs)

    def _called(self, inputs: Tensor) -> Tensor:
        if not self.only_float32:
            return of_type(logits_in(self.module(inputs)), inputs)
        own = dict(self.module.named_parameters()) | dict(self.module.named_buffers())
        return in_float32(self.module, own, inputs)


def in_float32(
    module: nn.Module, named: Mapping[str, Tensor], inputs: Tensor
) -> Tensor:
    """Return a module's outputs, computed in float32.

    - inputs: Shape ``(B, ...)``, of any floating-point type.
    """
    single = {
        name: value.float() if value.is_floating_point() else value
        for name, value in named.items()
    }
    answer = functional_call(module, single, inputs.float())
    return logits_in(answer).to(inputs.dtype)


def of_type(outputs: Tensor, like: Tensor) -> Tensor:
    """Return outputs in the type of ``like``, where both are float32 or float64."""
    if outputs.dtype in _PLAIN and like.dtype in _PLAIN:
        return outputs.to(like.dtype)
    return outputs
