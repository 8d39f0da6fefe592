"""Activation memory per sample, held between the forward and the backward pass."""

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from dfl_unlearn.models.flat import FlatModel


def activation_bytes_per_sample(
    model: FlatModel, inputs: Tensor, dtype: torch.dtype
) -> int:
    """Return the bytes that autograd saves for one sample, measured by a forward pass.

    This is also an upper bound on the memory of one layer when no gradient is needed.
    It counts the layers' inputs and outputs, not the parameters, and is at least 1.
    ``inputs`` is one sample on the CPU, shape ``(1, ...)``.
    """
    params = torch.zeros(model.size, dtype=dtype, requires_grad=True)
    kept = {}

    def note(saved: Tensor) -> Tensor:
        kept[saved.untyped_storage().data_ptr()] = saved.nbytes
        return saved

    with torch.enable_grad(), saved_tensors_hooks(note, lambda saved: saved):
        outputs = model.predict(params, inputs)
    kept.pop(params.untyped_storage().data_ptr(), None)
    return sum(kept.values()) + outputs.nbytes
