"""An optimizer step that names a hyperparameter which overflows."""

from typing import Any

import torch

from dfl_unlearn.errors import NumericalError


def step_optimizer(optimizer: torch.optim.Optimizer, *closure: Any) -> None:
    """Take a step; raise NumericalError if a factor exceeds the parameters' dtype."""
    try:
        optimizer.step(*closure)
    except RuntimeError as error:
        if "without overflow" not in str(error):
            raise
        group = optimizer.param_groups[0]
        numbers = {key: x for key, x in group.items() if isinstance(x, int | float)}
        key = max(numbers, key=numbers.__getitem__)
        raise NumericalError(
            f"{'learning_rate' if key == 'lr' else key}: must give a finite step in "
            f"{group['params'][0].dtype}, got {numbers[key]:g}; lower it"
        ) from error
