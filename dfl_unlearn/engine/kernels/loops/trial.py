"""A step on made-up rows: does a kernel give a user's module the loop's gradient?"""

import torch
from torch import Tensor

from dfl_unlearn._base import validate
from dfl_unlearn._base.arrays import as_features
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.engine.kernels.autograd import BatchedKernel, ModuleGradient
from dfl_unlearn.engine.kernels.contract import StepRule
from dfl_unlearn.engine.kernels.loops.attention import AttentionGradient
from dfl_unlearn.engine.kernels.loops.channels_last import ChannelsLastGradient
from dfl_unlearn.engine.kernels.loops.recurrent import RecurrentGradient
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.dropout import dropping, dropping_by_turns
from dfl_unlearn.rng import RngTree

LOOPS: dict[str, type[ModuleGradient]] = {
    "recurrent": RecurrentGradient,
    "attention": AttentionGradient,
    "channels-last": ChannelsLastGradient,
}
"""Kernels that are the loop with some of torch's calls exchanged."""

_ROUNDING = 1e-3  # of a gradient's norm; more is no rounding
_ROWS = 2
_CAUSES = {
    "channels-last": ", as with a module that writes into a view of an image",
    "vmap": ", as with dropout on numbers that lie in another order for many peers",
}


def tried(name: str, data: PeerData, model: FlatModel) -> bool:
    """Tell whether a kernel met a layer that it is faster at.

    - name: One of ``LOOPS``, or ``vmap``.
    - raises UnsupportedModelError: If its step fails, or is not that of the loop.
    """
    x = data.store.inputs[:1]
    x = as_features(x.new_zeros((_ROWS, *x.shape[1:])), torch.float32)
    if x.is_floating_point():
        x.uniform_(generator=RngTree(0).torch("init"))
    y, row = data.store.labels.new_zeros(_ROWS), model.init(RngTree(0)).float()
    try:
        if name == "vmap":
            other, gains = _of_a_second_peer(model, row, x, y), True
        else:
            step = LOOPS[name](model, row)
            other, gains = _gradient(step, row, x, y), getattr(step, "gains", True)
        idle = name == "attention" and not gains
        usual = other if idle else _gradient(ModuleGradient(model, row), row, x, y)
    except Exception as error:  # of the user's module, which may need real rows
        if name == "vmap" and "random operation" in str(error):
            raise UnsupportedModelError(
                "kernel: must be another one for a model with random layers other than "
                "nn.Dropout, got 'vmap'; use auto"
            ) from error
        raise UnsupportedModelError(
            f"kernel: must pass a step on made-up rows, got {name!r}, with which the "
            f"module raises {validate.show(error)}; use auto"
        ) from error
    if idle:
        raise UnsupportedModelError(
            "kernel: must be another one unless the model trains through "
            "scaled_dot_product_attention, or nn.MultiheadAttention with "
            "need_weights=False, got 'attention'; use auto"
        )
    if not (other - usual).norm() <= _ROUNDING * usual.norm():
        raise UnsupportedModelError(
            f"kernel: must give the gradient that 'loop' gives, got {name!r}, which "
            f"does not{_CAUSES.get(name, '')}; use auto"
        )
    return gains


def _gradient(step: ModuleGradient, row: Tensor, x: Tensor, y: Tensor) -> Tensor:
    found = torch.empty_like(row)
    with torch.enable_grad(), dropping(torch.Generator()):
        step(row, x, y, row.new_ones(_ROWS), found)
    return found


def _of_a_second_peer(model: FlatModel, row: Tensor, x: Tensor, y: Tensor) -> Tensor:
    """Return what ``_gradient`` does, found together with another peer's."""
    rule = StepRule(l2=0.0, weight_decay=0.0, momentum=0.0, clip_norm=None)
    kernel = BatchedKernel(model, rule, inputs=x, labels=y, dtype=row.dtype)
    twice = (torch.stack([part, part]) for part in (row, x, y, row.new_ones(_ROWS)))
    with dropping_by_turns([RngTree(0).torch("dropout"), torch.Generator()]):
        return kernel.gradients(*twice)[0][1]
