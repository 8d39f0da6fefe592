"""Support for modules with float32 constants in float64 computations.

``torch.zeros`` in ``forward`` is float32 regardless of the parameters, while curvature,
influence and the final metrics use float64. Such a module is run in float32, and its
outputs are cast to the requested dtype.
"""

from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.func import functional_call

from dfl_unlearn.models.modules.activation_checkpoints import without_checkpoints
from dfl_unlearn.models.modules.explicit_generator_dropout import (
    training_mode_if_dropout,
)
from dfl_unlearn.models.modules.output_to_logits import extract_logits

_PLAIN = (torch.float32, torch.float64)


class DtypeAdapter(nn.Module):
    """Wrapper that casts a module's outputs to the dtype of its inputs.

    Attributes:
        module: A copy of the module; its parameters may be rebound to other storage.
        only_float32: Whether it has to compute in float32.
        random: Whether it runs in training mode inside ``dropout_enabled``.
        statistics: Whether that includes its batch normalization.
        beyond_torch: Whether it then draws from Python's or NumPy's global generator.
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        only_float32: bool,
        random: bool,
        statistics: bool = False,
        beyond_torch: bool = False,
    ) -> None:
        """Store the module."""
        super().__init__()
        self.module = module
        self.only_float32 = only_float32
        self.random = random
        self.statistics = statistics
        self.beyond_torch = beyond_torch

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the outputs in the dtype of the inputs."""
        if not self.random:
            return self._call_module(inputs)
        with training_mode_if_dropout(
            self.module,
            inputs.device,
            own=True,
            statistics=self.statistics,
            beyond_torch=self.beyond_torch,
        ):
            return self._call_module(inputs)

    def _call_module(self, inputs: Tensor) -> Tensor:
        if not self.only_float32:
            return cast_like(extract_logits(self.module(inputs), self.module), inputs)
        own = dict(self.module.named_parameters()) | dict(self.module.named_buffers())
        return call_in_float32(self.module, own, inputs)


@without_checkpoints()
def call_in_float32(
    module: nn.Module, named: Mapping[str, Tensor], inputs: Tensor
) -> Tensor:
    """Run a module in float32 and cast its outputs to the input dtype."""
    single = {
        name: value.float() if value.is_floating_point() else value
        for name, value in named.items()
    }
    answer = functional_call(module, single, inputs.float())
    return extract_logits(answer, module).to(inputs.dtype)


def cast_like(outputs: Tensor, like: Tensor) -> Tensor:
    """Cast outputs to the dtype of ``like``, if both are float32 or float64."""
    if outputs.dtype in _PLAIN and like.dtype in _PLAIN:
        return outputs.to(like.dtype)
    return outputs
