"""Support for modules with float32 constants in float64 computations.

``torch.zeros`` in ``forward`` is float32 regardless of the parameters, while curvature,
influence and the final metrics use float64. Such a module is run in float32, and its
outputs are cast to the requested dtype.
"""

from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.func import functional_call

from dfl_unlearn.models.modules.dropout import acting
from dfl_unlearn.models.modules.single import logits_in

_PLAIN = (torch.float32, torch.float64)


class Typed(nn.Module):
    """Wrapper that casts a module's outputs to the dtype of its inputs.

    Attributes:
        module: A copy of the module; its parameters may be rebound to other storage.
        only_float32: Whether it has to compute in float32.
        random: Whether it has layers that draw random numbers inside
            ``dropout.dropping``.
    """

    def __init__(self, module: nn.Module, *, only_float32: bool, random: bool) -> None:
        """Store the module."""
        super().__init__()
        self.module = module
        self.only_float32 = only_float32
        self.random = random

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the outputs in the dtype of the inputs."""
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
    """Run a module in float32 and cast its outputs to the input dtype."""
    single = {
        name: value.float() if value.is_floating_point() else value
        for name, value in named.items()
    }
    answer = functional_call(module, single, inputs.float())
    return logits_in(answer).to(inputs.dtype)


def of_type(outputs: Tensor, like: Tensor) -> Tensor:
    """Cast outputs to the dtype of ``like``, if both are float32 or float64."""
    if outputs.dtype in _PLAIN and like.dtype in _PLAIN:
        return outputs.to(like.dtype)
    return outputs
