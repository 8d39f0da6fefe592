"""Probes of whether a regression model depends on the units of its targets.

They read the model, and its outputs only to tell their order of magnitude.
"""

import torch
from torch import Tensor

from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.rng import RngTree

_DRAWS = 32  # of random parameters
_STANDARD_RANGE = 2.0  # standardized targets lie on both sides of ± this
_LARGE_OUTPUT = 10.0


def takes_standardized_targets(model: FlatModel, inputs: Tensor) -> bool:
    """Return whether a model can learn standardized targets in place of the given ones.

    It cannot if it has its own metric, a loss such as Poisson's, a last activation such
    as a sigmoid, or weights or constants that give its outputs the targets' scale.
    """
    return (
        model.own_score is None
        and is_residual_loss(model, inputs)
        and initial_output_size(model, inputs) <= _LARGE_OUTPUT
        and _has_unlimited_range(model, inputs)
    )


@torch.no_grad()
def is_residual_loss(model: FlatModel, inputs: Tensor) -> bool:
    """Return whether the loss depends only on the difference of output and target."""
    if "squared-error" in (model.loss_name, model.label_loss):
        return True
    outputs = model.outputs(model.initial(RngTree(0)), inputs)
    # All values lie between 0 and 1, which every common loss accepts.
    columns = (model.label_columns,) if model.label_columns else ()
    targets = outputs.new_ones(len(inputs), *columns)
    low, high = (
        model.losses_of(torch.full_like(outputs, x), (x + 0.25) * targets)
        for x in (0.125, 0.5)
    )
    return torch.allclose(low, high)


@torch.no_grad()
def initial_output_size(model: FlatModel, inputs: Tensor) -> float:
    """Return the root mean square of the outputs before training."""
    outputs = model.outputs(model.initial(RngTree(0)), inputs)
    return float(outputs.double().square().mean().sqrt())


@torch.no_grad()
def _has_unlimited_range(model: FlatModel, inputs: Tensor) -> bool:
    """Return whether large random weights give large outputs of either sign."""
    params, generator = model.initial(RngTree(0)).clone(), RngTree(0).torch("init")
    signs = set()
    for _ in range(_DRAWS):
        params[: model.num_parameters].normal_(std=3.0, generator=generator)
        outputs = model.outputs(params, inputs)
        signs.update(outputs[outputs.abs() > _STANDARD_RANGE].sign().tolist())
        if len(signs) == 2:
            return True
    return False
