"""A mark on modules whose run was stored by version 0.2.0 or earlier.

Such a run keeps its meaning when it is opened, resumed or retrained: the first element
of a tuple is the logits, a batch's loss is the mean of its unreduced losses, training
mode is used only for dropout, and adapters are drawn like any other layer.
"""

import copy

from torch import nn

_MARK = "_follows_earlier_rules"


def with_earlier_rules(module: nn.Module) -> nn.Module:
    """Return a marked shallow copy of a module."""
    marked = copy.copy(module)
    vars(marked)[_MARK] = True
    return marked


def follows_earlier_rules(module: nn.Module) -> bool:
    """Return whether a module has the mark."""
    return _MARK in vars(module)
