"""Rejection of inputs and targets whose size does not suit the default learning rates.

The rates cannot adapt to the samples, since they would then carry information about the
forget set. The limits are root mean squares at which training on digits, or on a
synthetic regression, began to fail.
"""

import math

import torch
from torch import Tensor

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.errors import DataError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.graph_interface import ModelOnGraph
from dfl_unlearn.models.modules.explicit_generator_dropout import dropout_enabled
from dfl_unlearn.models.ridge import RidgeHead
from dfl_unlearn.models.target_scale import initial_output_size, is_residual_loss
from dfl_unlearn.rng import RngTree

_MOST_NUMBERS = 2**20  # whose size is measured
_PROBED_SAMPLES = 32
_INPUTS, _INPUTS_WITH_MOMENTUM = 50.0, 10.0
_TARGETS, _PRIVATE_TARGETS = 100.0, 5.0
_USUAL_GRADIENT = 2.0  # norm, at the initial weights and on inputs of unit size
_USUAL_OUTPUT = 0.2  # likewise


def check_scale(data: PeerData, model: FlatModel, config: SimulationConfig) -> None:
    """Reject data on which the default local steps of ``config`` would not learn."""
    if isinstance(model, RidgeHead) or model.jacobian_bound is not None:
        return  # solved in closed form, or at a rate that follows the model's bound
    if isinstance(model, ModelOnGraph) and config.private is None:
        model.check_feature_scale()
    _check_inputs(data, model, config)
    if not data.num_classes and data.store.is_regression and not model.generates:
        _check_targets(data, model, config)


def input_size(data: PeerData, model: FlatModel) -> float:
    """Return the root mean square of the inputs; 1 for those that have no scale."""
    inputs = data.store.inputs
    # Bytes are scaled for the model, and the others may be indices.
    has_indices = isinstance(model, ModelOnGraph) or data.layout is not None
    if has_indices or data.extractor is not None or not inputs.is_floating_point():
        return 1.0
    return _root_mean_square(inputs)


def scaling_remedy(data: PeerData) -> str:
    """Return how to give the inputs unit size."""
    if data.preprocessing is not None:
        return (
            'standardize the columns with statistics="test" and enough test rows, or '
            "with statistics={column: (mean, deviation)}"
        )
    return (
        "scale pixels to the range from 0 to 1 or pass them as uint8, and read a table "
        "with PeerData.from_table, which standardizes its columns"
    )


def _root_mean_square(values: Tensor) -> float:
    some = values[:: 1 + values.numel() // _MOST_NUMBERS].double()
    return float(some.square().mean().sqrt())


def _check_inputs(data: PeerData, model: FlatModel, config: SimulationConfig) -> None:
    local, size = config.local, input_size(data, model)
    if not size > (_INPUTS_WITH_MOMENTUM if local.momentum else _INPUTS):
        return
    if local.optimizer == "adam" and data.num_classes:  # it ignores the inputs' scale
        return
    # A linear regression's rate follows the bound, and large targets dwarf its start.
    is_bounded = data.feature_bound is not None or data.norm_bound is not None
    is_linear = model.convex and not data.num_classes and config.private is None
    if is_linear and is_bounded and _root_mean_square(data.store.labels) >= size:
        return
    if model.convex or _gradient_grows_with_inputs(data, model, size):
        raise DataError(
            "data: must have inputs of about unit size for the default training, got a "
            f"root mean square of {size:.3g}; {scaling_remedy(data)}; or state a "
            'learning_rate or an optimizer, such as "adam"'
        )


def _gradient_grows_with_inputs(data: PeerData, model: FlatModel, size: float) -> bool:
    """Return False for a network that scales or normalizes its inputs itself."""
    step = max(1, len(data.store) // _PROBED_SAMPLES)
    inputs, labels = data.store.inputs[::step], data.store.labels[::step]
    params = model.initial(RngTree(0)).detach().clone().requires_grad_()

    def gradient_norm(inputs: Tensor) -> float:
        # A generator selects training mode, in which batches are normalized.
        with torch.enable_grad(), dropout_enabled(RngTree(0).torch("init")):
            loss = model.loss(params, (inputs, labels))
            return float(torch.autograd.grad(loss, params)[0].norm())

    found = gradient_norm(inputs)
    return found > max(_USUAL_GRADIENT, gradient_norm(inputs / size) * math.sqrt(size))


def _check_targets(data: PeerData, model: FlatModel, config: SimulationConfig) -> None:
    """Adam's steps, and clipped ones, have a fixed length; others grow with targets."""
    is_private = config.private is not None
    size = _root_mean_square(data.store.labels)
    limit = _PRIVATE_TARGETS if is_private else _TARGETS
    if not size > limit or (model.convex and not is_private):
        return
    if model.own_score is not None and model.own_score.name == "loss":
        return  # these targets have a meaning that only the loss knows
    inputs = data.store.inputs[:_PROBED_SAMPLES]
    own_scale = initial_output_size(model, inputs) / _USUAL_OUTPUT
    if size <= limit * own_scale or not is_residual_loss(model, inputs):
        return
    remedy = "divide them by a public constant, or read them with PeerData.from_table"
    if data.preprocessing is not None:
        remedy = "give the label a mean and a deviation in statistics"
        if not data.preprocessing.scales_targets:
            remedy = "divide the label column by a public constant"
    raise DataError(
        "data: must have targets of about unit size for the default training, got a "
        f"root mean square of {size:.3g}; {remedy}; or state a learning_rate"
    )
