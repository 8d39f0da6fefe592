"""Conversion of a model name, torch module or ``FlatModel`` to a model for the data.

A registered name is built for the data's shape, a plain module gets the loss implied by
its outputs and the labels, and the meaning of a single output under a custom loss is
inferred.
"""

import copy
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.errors import (
    DflUnlearnError,
    InvalidArgumentError,
    UnsupportedModelError,
)
from dfl_unlearn.models.column_targets import with_target_shapes
from dfl_unlearn.models.custom_targets import reject_custom_targets, with_own_score
from dfl_unlearn.models.flat import FlatModel, LabelledSamples
from dfl_unlearn.models.losses import KnownLoss
from dfl_unlearn.models.modules.dry_run import (
    ModelDryRun,
    check_shapes,
    first_error_line,
    multi_input_hint,
)
from dfl_unlearn.models.modules.embeddings import EMBEDDINGS, scaled_index_column
from dfl_unlearn.models.modules.initialization import use_as_global_rng
from dfl_unlearn.models.modules.output_to_logits import accepting_first_output
from dfl_unlearn.models.modules.unwrapping import unwrap_module
from dfl_unlearn.models.multi_input import data_for_model, unpacked_layout, unpacking
from dfl_unlearn.models.multi_label import for_several_labels, inferred_loss
from dfl_unlearn.models.ridge import extractor_defaults
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree

_log = logging.getLogger(__name__)


class LabelledData(Protocol):
    """The part of ``data.peer_data.PeerData`` that is needed to build a model."""

    @property
    def store(self) -> LabelledSamples:
        """All samples."""

    @property
    def num_classes(self) -> int:
        """Number of classes; 0 is a regression."""


def as_model(given: FlatModel | str | nn.Module, data: LabelledData) -> FlatModel:
    """Return a model for the data.

    Args:
        given: A model; a registered name, built for the data's shape; or a module. A
            module starts from its own weights, and its loss is inferred from the data:
            ``cross-entropy`` for classes with one output each, ``binary-logistic`` for
            two classes and one output, ``squared-error`` for a regression. The choice
            is logged and stored in ``loss_name``.
        data: The peers' data. The parts of tuples and dicts become the arguments of a
            module; see ``models.multi_input``.

    Returns:
        The model. With a custom loss and one output per sample, it is a copy whose
        predictions have a score for each of the two classes.

    Raises:
        InvalidArgumentError: If the model does not fit the data.

    Example:
        >>> from dfl_unlearn.data.peer_data import PeerData
        >>> data = PeerData.load("gaussian-classes", peers=4)
        >>> as_model(nn.Linear(10, 3), data).loss_name
        'cross-entropy'
    """
    if getattr(data, "texts", False):
        raise InvalidArgumentError(
            "data: must be numbers to train on, got texts; encode them first, e.g. by "
            "data.with_features('all-MiniLM-L6-v2')"
        )
    labels = data.store.labels
    outputs = labels.shape[1] if labels.ndim == 2 else data.num_classes
    with accepting_first_output(given, outputs):
        return _fitted_to_data(given, data_for_model(given, data))


def _fitted_to_data(
    given: FlatModel | str | nn.Module, data: LabelledData
) -> FlatModel:
    given = unpacking(given, data)
    inputs, labels = data.store.inputs, data.store.labels
    if isinstance(given, str):
        reject_custom_targets(labels, data.num_classes, given)
        given = models.build(
            given,
            input_shape=tuple(inputs.shape[1:]),
            num_classes=data.num_classes,
            **extractor_defaults(given, data),
        )
        if labels.ndim == 1 and not given.generates:
            return given
    if isinstance(given, FlatModel) and given.generates:
        given.check_data(inputs, data.num_classes, labels)
        return given
    _reject_standardized_indices(given, data)
    plain = isinstance(given, nn.Module)
    if isinstance(given, nn.Module):
        given = _wrap_with_inferred_loss(
            given, inputs, data.num_classes, several=labels.ndim > 1
        )
    validate.of_type(
        FlatModel, why="e.g. model='logistic', or a torch module", model=given
    )
    column = getattr(data, "column_targets", False)
    given = with_target_shapes(given, data.store, data.num_classes, column=column)
    if scored := with_own_score(given, inputs, labels, data.num_classes):
        return scored
    if labels.ndim > 1:
        return for_several_labels(given, inputs, labels, data.num_classes)
    given.check_data(inputs, data.num_classes, labels)
    if not plain and type(given) is FlatModel and given.start is not None:
        _log.info(
            "model: starts from the weights of its module; "
            "FlatModel.from_module(..., start='fresh') draws new ones"
        )
    own = type(given) is FlatModel and given.recipe is None and given.structure is None
    if not own or given.loss_name not in ("custom", "binary-logistic"):
        return given
    trial = ModelDryRun.of(given, inputs, labels, data.num_classes)
    if data.num_classes == 2 and trial.expects_signed_labels():
        _log.info(
            "loss: receives the labels -1 and 1, since its gradient is zero for label 0"
        )
        given = given.with_signed_labels()
        trial = ModelDryRun.of(given, inputs, labels, data.num_classes)
    one = trial.one_output()
    if one == given.one_output:
        return given
    found = copy.copy(given)
    found.one_output = one
    return found


def treats_labels_as_classes(
    given: FlatModel | str | nn.Module, inputs: Tensor, *, values: tuple[int, ...]
) -> bool:
    """Return whether a model can only interpret these label values as classes."""
    binary = values in ((0, 1), (-1, 1))
    if isinstance(given, str):
        return given == "logistic" or (given in ("head", "ridge-head") and binary)
    # ``as_model`` reports any mismatch.
    with suppress(DflUnlearnError), accepting_first_output(given, len(values)):
        if isinstance(given, nn.Module):
            found = _wrap_with_inferred_loss(
                given, inputs, len(values), say=lambda *_: None
            )
            return found.loss_name != "binary-logistic"  # one output may be a target
        if type(given) is not FlatModel or given.loss_name == "squared-error":
            return False
        check_shapes(given, inputs, len(values))
        if given.loss_name != "custom":
            return True
        trial = ModelDryRun.of(given, inputs, None, len(values))
        if (one := trial.one_output()) is None:
            return given.outputs(given.init(RngTree(0)), inputs[:1]).numel() == len(
                values
            )
        return binary and (one.meaning != "number" or trial.expects_signed_labels())
    return False


def outputs_for_classes(
    given: FlatModel | nn.Module, inputs: Tensor, least: int
) -> int:
    """Return a classifier's number of outputs if it has at ``least`` so many, or 0."""
    with suppress(DflUnlearnError), accepting_first_output(given, least):
        if isinstance(given, nn.Module):
            given = _wrap_with_inferred_loss(given, inputs, least, say=lambda *_: None)
        check_shapes(given, inputs, least)
        with torch.no_grad():
            outputs = given.outputs(torch.zeros(given.size), inputs[:1])
        if outputs.ndim == 2 and outputs.shape[1] >= least:
            return outputs.shape[1]
    return 0


def _reject_standardized_indices(given: object, data: LabelledData) -> None:
    """Reject a module that looks up an embedding by a standardized table column."""
    table = getattr(data, "preprocessing", None)
    module = next(given.modules())[1] if isinstance(given, FlatModel) else given
    raw = getattr(data, "extractor", None) is None
    if table is None or not raw or not isinstance(module, nn.Module):
        return
    if not any(isinstance(layer, EMBEDDINGS) for layer in module.modules()):
        return
    scaled = table.scaled_integer_columns(data.store.inputs)
    with use_as_global_rng(RngTree(0).torch("init")):
        name = scaled and scaled_index_column(module, data.store.inputs, scaled)
    if name:
        raise InvalidArgumentError(
            "model: must get unscaled indices for its embedding, got the column "
            f"{validate.safe_repr(name)}, which the table standardizes; give "
            'from_table statistics="none", or statistics={column: (mean, deviation)} '
            "for the other columns only"
        )


def _accepts_inputs(module: nn.Module, inputs: Tensor) -> bool:
    """Return whether a module accepts a batch of two samples."""
    try:
        with torch.no_grad(), use_as_global_rng(RngTree(0).torch("init")):
            copy.deepcopy(module).eval()(as_float_inputs(inputs[:2], torch.float32))
    except Exception:
        return False
    return True


def _with_channel_dimension(module: nn.Module) -> nn.Module:
    """Return a copy that reads (H, W) images as (1, H, W); names are unchanged."""
    found = copy.deepcopy(module)
    found.register_forward_pre_hook(_add_channel)
    return found


def adds_channel(hook: object) -> bool:
    """Return whether a forward pre-hook is that of ``_with_channel_dimension``."""
    return hook is _add_channel


def _add_channel(_: nn.Module, given: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return given[0].unsqueeze(1), *given[1:]


def _wrap_with_inferred_loss(
    module: nn.Module,
    inputs: Tensor,
    num_classes: int,
    *,
    several: bool = False,
    say: Callable[..., None] = _log.info,
) -> FlatModel:
    """Wrap a module with the loss implied by its outputs and the labels."""
    module = unwrap_module(module)
    image = inputs.ndim == 3 and not _accepts_inputs(module, inputs)
    if image and _accepts_inputs(_with_channel_dimension(module), inputs):
        module = _with_channel_dimension(module)
        say(
            "model: adding a channel dimension to samples of shape %s",
            tuple(inputs.shape[1:]),
        )
    try:
        if any(map(is_lazy, module.parameters())):  # the first call sets the sizes
            module = copy.deepcopy(module)
            with torch.no_grad(), use_as_global_rng(RngTree(0).torch("init")):
                module.eval()(as_float_inputs(inputs[:2], torch.float32))
        # Any loss will do for inspecting the outputs.
        bare = FlatModel.from_module(module, lambda outputs, _: outputs, saw="no_data")
        with torch.no_grad():
            found = bare.outputs(bare.init(RngTree(0)), inputs[:2])
    except UnsupportedModelError:
        raise
    except Exception as error:
        if layout := unpacked_layout(module):
            raise InvalidArgumentError(
                f"model: must take the inputs {layout}, got a {type(module).__name__} "
                f"that fails on them ({first_error_line(error)}); give each input the "
                "name, shape and dtype that forward needs, and images as floats"
            ) from error
        remedy = multi_input_hint(error) or (
            "give its first layer the data's shape, e.g. nn.Flatten() before "
            "nn.Linear, or nn.Unflatten(1, (1, 8, 8)) before nn.Conv2d"
        )
        raise InvalidArgumentError(
            f"model: must take inputs of shape {tuple(inputs.shape[1:])}, got a "
            f"{type(module).__name__} made for others ({first_error_line(error)}); "
            f"{remedy}"
        ) from error
    if several:
        return FlatModel.from_module(module, inferred_loss(bare, inputs, num_classes))
    shape = tuple(found.shape[1:])
    single = shape in ((), (1,))
    loss: KnownLoss = "cross-entropy"
    if single and num_classes in (0, 2):
        loss = "binary-logistic" if num_classes else "squared-error"
    labels = f"{num_classes} classes" if num_classes else "numbers"
    if (num_classes == 0 and not single) or (
        loss == "cross-entropy" and (len(shape) != 1 or shape[0] < num_classes)
    ):
        needed = f"{num_classes} outputs" if num_classes else "one output"
        raise InvalidArgumentError(
            f"model: must give {needed} per sample for labels that are {labels}, got "
            f"outputs of shape {shape}; change its last layer, or the labels' type: "
            "classes are int64, targets of a regression are floats, unless you give "
            "the data num_classes=0"
        )
    if loss == "binary-logistic":
        trial = ModelDryRun.of(bare, inputs, None, num_classes)
        if trial.infer_output_meaning() == "probability":
            say(
                "model: %s with nn.BCELoss(), since it gives one probability for 2 "
                "classes; it starts from its own weights",
                type(module).__name__,
            )
            return FlatModel.from_module(module, nn.BCELoss())
    say(
        "model: %s with the loss %s, since labels are %s and a sample has %s; it "
        "starts from its own weights",
        type(module).__name__,
        loss,
        labels,
        "one output" if single else f"{shape[0]} outputs",
    )
    return FlatModel.from_module(module, loss)


def is_custom_module(model: FlatModel) -> bool:
    """Return whether a model wraps a user's module, which no recipe rebuilds."""
    return (type(model) is FlatModel or model.generates) and model.recipe is None
