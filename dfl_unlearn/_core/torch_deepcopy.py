"""Support for deep copies of torch modules."""

from typing import Any

from torch import Tensor, nn


def detached_attributes(module: nn.Module) -> dict[int, Any]:
    """Return a memo for ``deepcopy`` with substitutes for the tensors that it rejects.

    These are results of a computation that a layer keeps, such as a pruned weight.
    """
    return {
        id(each): each.detach().clone()
        for layer in module.modules()
        for value in vars(layer).values()
        for each in (value if isinstance(value, list) else [value])
        if isinstance(each, Tensor) and not each.is_leaf
    }
