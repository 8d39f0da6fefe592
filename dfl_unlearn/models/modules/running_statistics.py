"""The running statistics of normalization layers, as the end of the flat vector.

Stored there, they are averaged, sent, checkpointed and compared like parameters. They
have no gradient: a forward pass in training mode replaces them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.instancenorm import _InstanceNorm

from dfl_unlearn.models.sequential.layout_and_mlp_recognition import Segment

WITHOUT_BUFFERS = "_apply_instance_norm"
"""The method that ``ignore_unused_statistics`` overrides in a layer."""
_MEAN, _VARIANCE, _COUNT = "running_mean", "running_var", "num_batches_tracked"
_COUNT_UNIT = 2.0**-20  # exact, and keeps the counts out of distances between models


@dataclass(frozen=True)
class RunningStatistics:
    """The position of each running statistic; false if there are none."""

    segments: Mapping[str, Segment] = field(default_factory=dict)

    @classmethod
    def of(cls, module: nn.Module, offset: int) -> RunningStatistics:
        """Place a module's running statistics one after the other, from ``offset``."""
        segments = {}
        for name, buffer in module.named_buffers():
            path, _, kind = name.rpartition(".")
            layer = module.get_submodule(path)
            normalizes = isinstance(layer, _BatchNorm | _InstanceNorm)
            tracks = normalizes and WITHOUT_BUFFERS not in vars(layer)
            if tracks and kind in (_MEAN, _VARIANCE, _COUNT):
                segments[name] = Segment(offset, tuple(buffer.shape))
                offset += buffer.numel()
        return cls(segments)

    def __len__(self) -> int:
        """Return the number of entries in the flat vector."""
        return sum(segment.size for segment in self.segments.values())

    def read(
        self, named: Mapping[str, Tensor], dtype: torch.dtype
    ) -> dict[str, Tensor]:
        """Return copies of the entries of ``named`` as the module's buffers.

        Averaging makes counts fractional, and compression or noise can make a variance
        negative.
        """
        buffers = {}
        for name in self.segments:
            value = named[name].detach()
            if name.endswith(_COUNT):
                buffers[name] = (value / _COUNT_UNIT).round().clamp(min=0).long()
            elif name.endswith(_VARIANCE):
                buffers[name] = value.clamp(min=0).to(dtype)
            else:
                buffers[name] = value.to(dtype, copy=True)
        return buffers

    def entries(self, buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return a module's buffers as entries of the flat vector; see ``read``."""
        return {
            name: buffers[name].detach() * (_COUNT_UNIT if name.endswith(_COUNT) else 1)
            for name in self.segments
        }

    def write(self, buffers: Mapping[str, Tensor], named: Mapping[str, Tensor]) -> None:
        """Store a module's buffers in the views ``named`` of a flat vector."""
        for name, value in self.entries(buffers).items():
            named[name].data.copy_(value)  # a pending backward pass does not read them


def layers_with_unused_statistics(module: nn.Module) -> list[_InstanceNorm]:
    """Return the instance normalizations whose tracking was switched off later."""
    layers = (layer for layer in module.modules() if isinstance(layer, _InstanceNorm))
    return [
        x for x in layers if not x.track_running_stats and x.running_mean is not None
    ]


def ignore_unused_statistics(module: nn.Module) -> None:
    """Make those layers' buffers constants; torch would update but never read them."""
    for layer in layers_with_unused_statistics(module):
        vars(layer)[WITHOUT_BUFFERS] = partial(_normalize_instances, layer)


def _normalize_instances(layer: _InstanceNorm, inputs: Tensor) -> Tensor:
    return nn.functional.instance_norm(
        inputs, weight=layer.weight, bias=layer.bias, eps=layer.eps
    )
