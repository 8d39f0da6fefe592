"""Models for samples with K >= 2 labels: multi-label and multi-target tasks.

Such a model has one output per label. Predictions are ``(B, K, 2)``, the logits of K
binary classifiers, or ``(B, K)`` for a regression. Scores are means over the labels.
"""

import logging

import torch
from torch import Tensor, nn

from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.losses import KnownLoss, Loss
from dfl_unlearn.models.modules.output_to_logits import Meaning
from dfl_unlearn.rng import RngTree

_log = logging.getLogger(__name__)


def inferred_loss(
    bare: FlatModel, inputs: Tensor, num_classes: int
) -> KnownLoss | Loss:
    """Return the loss for a module with one output per label."""
    loss: KnownLoss | Loss = "binary-logistic" if num_classes else "squared-error"
    if num_classes and _gives_probabilities(bare, inputs):
        loss = nn.BCELoss()
    _log.info("model: has the loss %s on each of its outputs", loss)
    return loss


def for_several_labels(
    model: FlatModel, inputs: Tensor, labels: Tensor, num_classes: int
) -> FlatModel:
    """Return the model for labels ``(R, K)``; one from the zoo gets K outputs.

    Raises:
        UnsupportedModelError: If it is of a kind that has one label per sample.
        InvalidArgumentError: If its outputs or its loss do not fit the labels.
    """
    count = labels.shape[1]
    if type(model) is not FlatModel:
        raise UnsupportedModelError(
            f"model: must support {count} labels per sample, got {model!r}, which has "
            "one; use logistic, linear, head or a neural network"
        )
    needed: KnownLoss = "binary-logistic" if num_classes else "squared-error"
    named: str = model.label_loss or model.loss_name
    if model.recipe is not None and named == "cross-entropy":
        named = "binary-logistic"
    if named not in (needed, "custom"):
        kind = "binary labels" if num_classes else "regression targets"
        raise InvalidArgumentError(
            f"loss: must be {needed} or a custom loss for {count} {kind} per sample, "
            f"got {named}; change it, or for one-hot classes give labels.argmax(1)"
        )
    if model.label_columns != count:
        model = model.with_label_columns(count, None if named == "custom" else needed)
    model.check_data(inputs, num_classes, labels)
    meaning = _output_meaning(model, inputs) if num_classes else "target"
    return model.with_output_meaning(meaning)


def _output_meaning(model: FlatModel, inputs: Tensor) -> Meaning:
    """Infer what an output means to the loss."""
    if model.label_loss is not None:
        return "logit"
    if _gives_probabilities(model, inputs):
        return "probability"
    zeros = torch.zeros(1, model.label_columns)
    try:
        at, below = (model.module_losses(zeros + z, zeros.long()) for z in (0, -1))
    except RuntimeError, ValueError:
        return "number"
    return "logit" if below < at else "number"


def _gives_probabilities(model: FlatModel, inputs: Tensor) -> bool:
    """Return whether the outputs lie in [0, 1], even for large parameters."""
    params = model.init(RngTree(0)).float()
    with torch.no_grad():
        ends = torch.stack(
            [model.outputs(k * params, inputs[:3]) for k in (1, 99, -99)]
        )
    return bool(((ends >= 0) & (ends <= 1)).all()) and not ends[1].equal(ends[2])
