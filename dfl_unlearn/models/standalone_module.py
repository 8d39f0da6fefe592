"""Conversion of a parameter vector to an ordinary PyTorch module."""

import copy

import torch
from torch import Tensor, nn

from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.embeddings import restore_sparse_gradients


def standalone_module(model: FlatModel, params: Tensor) -> nn.Module:
    """Return a copy of a model's module with ``params``, ``(P,)``, in their dtype."""
    module = copy.deepcopy(next(model.modules())[1])
    dtype = torch.float32 if model.only_float32 else params.dtype
    if any(weight.dtype != dtype for weight in module.parameters()):
        module = module.to(dtype)
    values = model.named(params)
    with torch.no_grad():
        for name, weight in module.named_parameters():
            weight.copy_(values[name])
        for name, value in model.statistics.read(values, dtype).items():
            module.get_buffer(name).copy_(value)
    restore_sparse_gradients(module)
    return module.eval()
