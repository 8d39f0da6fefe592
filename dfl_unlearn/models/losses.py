"""Built-in and custom losses, evaluated per sample.

Common PyTorch code works unchanged: loss modules with a mean reduction, float32
constants such as class weights, and losses that need float labels.
"""

import copy
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from inspect import signature
from typing import Any, Literal, cast, get_args

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError, InvalidTypeError
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import LossName

Loss = Callable[[Tensor, Tensor], Tensor]
KnownLoss = Literal["cross-entropy", "binary-logistic", "squared-error"]

# Losses whose targets are floats in the shape of the outputs.
_OF_NUMBERS = (
    nn.BCELoss,
    nn.BCEWithLogitsLoss,
    nn.HuberLoss,
    nn.L1Loss,
    nn.MSELoss,
    nn.SmoothL1Loss,
    nn.SoftMarginLoss,
)


def resolve_loss(loss: KnownLoss | Loss) -> "tuple[LossName, CustomLoss | None]":
    """Return the name of a loss, and a wrapper if it is ``custom``, else None.

    A function or torch module that equals a built-in loss with torch's defaults gets
    its name.

    Raises:
        InvalidTypeError: If a class is passed instead of an instance.
    """
    if not callable(loss):
        validate.one_of(get_args(KnownLoss), loss=loss)
        return loss, None
    if isinstance(loss, type):
        raise InvalidTypeError(
            f"loss: must be a function or an instance, got the class {loss.__name__}; "
            f"write {loss.__name__}()"
        )
    name = _builtin_loss_name(loss)
    return ("custom", CustomLoss(loss)) if name is None else (name, None)


def builtin_per_sample_losses(
    name: LossName, outputs: Tensor, labels: Tensor
) -> Tensor:
    """Return a built-in loss per sample, for outputs ``(B, C)`` or ``(B,)``."""
    if name == "cross-entropy":
        return F.cross_entropy(outputs, labels, reduction="none")
    if name == "binary-logistic":
        return -F.logsigmoid((2 * labels - 1).to(outputs) * outputs)
    return 0.5 * (outputs - labels.to(outputs)) ** 2


@dataclass(frozen=True)
class LossOverLabels:
    """A built-in loss of one output, summed or averaged over K labels per sample."""

    name: LossName
    mean: bool

    def __call__(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the losses ``(B,)`` of outputs and labels ``(B, K)``."""
        losses = builtin_per_sample_losses(self.name, outputs, labels)
        return losses.mean(-1) if self.mean else losses.sum(-1)


class CustomLoss:
    """Wrapper of a custom loss that handles mismatched dtypes.

    ``signed`` says whether it expects -1 and 1 for the classes 0 and 1.
    """

    signed = False

    def __init__(self, loss: Loss) -> None:
        """Store the loss; a torch loss is copied with its reduction disabled."""
        self._loss = _without_reduction(loss)
        self._moved: dict[tuple[torch.dtype, torch.device], Loss] = {}
        self._way: dict[torch.dtype, int] = {}

    @property
    def holders(self) -> object:
        """What may hold its constants: the loss module, or a partial's arguments."""
        loss = self._loss
        if isinstance(loss, partial):
            return {"args": loss.args, **loss.keywords}
        return loss

    def __call__(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the per-sample losses ``(B,)`` in the outputs' dtype."""
        losses = self._call_with_dtype_fallbacks(
            outputs, 2 * labels - 1 if self.signed else labels
        )
        rows = tuple(labels.shape[:1])
        shape = tuple(losses.shape) if isinstance(losses, Tensor) else "no tensor"
        if shape == (*rows, 1):
            return losses[:, 0].to(outputs.dtype)
        if labels.ndim == 2 and shape == labels.shape:  # one loss per label
            return losses.mean(1).to(outputs.dtype)
        if shape != rows:
            remedy = "leave out the mean or sum over the batch (reduction='none')"
            if len(shape) > 1:
                remedy = (
                    "give outputs and labels the same shape, e.g. with "
                    "outputs.squeeze(-1), and take the mean over all dimensions but "
                    "the batch"
                )
            raise InvalidArgumentError(
                f"loss: must return one value per sample, shape {rows}, got {shape} of "
                f"outputs {tuple(outputs.shape)} and labels {tuple(labels.shape)}; "
                f"{remedy}"
            )
        return losses.to(outputs.dtype)

    def _call_with_dtype_fallbacks(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the loss, called with the first combination of dtypes that works.

        Its constants may be float32 only, and its targets may have to be floats. The
        working combination is cached per output dtype.

        Raises:
            RuntimeError: If no combination works.
        """
        kind = outputs.dtype
        if labels.is_floating_point():
            labels = labels.to(outputs)
        ways: list[Callable[[], Tensor]] = [
            lambda: self._loss_with_cast_constants(outputs)(outputs, labels),
            lambda: self._loss_with_cast_constants(outputs)(
                outputs, labels.to(outputs)
            ),
            lambda: self._in_float32(outputs, labels),
            lambda: self._in_float32(outputs, labels.float()),
            lambda: self._loss_with_cast_constants(outputs.double())(
                outputs.double(), labels
            ),
        ]
        if kind in self._way:
            return ways[self._way[kind]]()
        first: RuntimeError | None = None
        for number, way in enumerate(ways):
            try:
                found = way()
            except RuntimeError as error:
                if first is None and not is_dtype_error(error):
                    raise
                first = first or error
            else:
                self._way[kind] = number
                return found
        assert first is not None
        raise first

    def _in_float32(self, outputs: Tensor, labels: Tensor) -> Tensor:
        labels = labels.float() if labels.is_floating_point() else labels
        return self._loss_with_cast_constants(outputs.float())(outputs.float(), labels)

    def _loss_with_cast_constants(self, outputs: Tensor) -> Loss:
        """Return the loss, with its constants cast to the outputs' dtype and device."""
        if not isinstance(self._loss, nn.Module):
            return self._loss
        key = outputs.dtype, outputs.device
        if key not in self._moved:
            self._moved[key] = copy.deepcopy(self._loss).to(outputs.device, key[0])
        return self._moved[key]


def is_dtype_error(error: Exception) -> bool:
    """Return whether a torch error is about mismatched dtypes."""
    return "type" in str(error)


def _builtin_loss_name(loss: Loss) -> KnownLoss | None:
    """Return the name of the built-in loss that a torch loss equals, if any."""
    if loss is F.cross_entropy:
        return "cross-entropy"
    if loss is F.binary_cross_entropy_with_logits:
        return "binary-logistic"
    if type(loss) not in (nn.CrossEntropyLoss, nn.BCEWithLogitsLoss):
        return None
    module = cast(Any, loss)
    if module.reduction != "mean" or module.weight is not None:
        return None
    if isinstance(module, nn.BCEWithLogitsLoss):
        return "binary-logistic" if module.pos_weight is None else None
    plain = module.label_smoothing == 0 and module.ignore_index < 0
    return "cross-entropy" if plain else None


def _without_reduction(loss: Loss) -> Loss:
    """Return a torch loss without its batch reduction; others unchanged."""
    if isinstance(loss, nn.Module) and hasattr(loss, "reduction"):
        found = copy.deepcopy(
            loss
        ).eval()  # third-party losses follow torch's reduction names
        found.reduction = cast(Any, "none")
        return _FloatTargetLoss(found) if isinstance(found, _OF_NUMBERS) else found
    name = getattr(loss, "__name__", "")
    if getattr(F, name, None) is loss and "reduction" in signature(loss).parameters:
        return partial(cast(Any, loss), reduction="none")
    return loss


class _FloatTargetLoss(nn.Module):
    """Adapter for a torch loss that needs float targets in the outputs' shape."""

    def __init__(self, loss: nn.Module) -> None:
        """Store the loss."""
        super().__init__()
        self.loss = loss

    def forward(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the unreduced loss."""
        targets = labels.to(outputs)
        if isinstance(self.loss, nn.SoftMarginLoss):
            targets = 2 * targets - 1  # it expects the labels -1 and 1
        if outputs.numel() == labels.numel():
            targets = targets.reshape(outputs.shape)
        if targets.shape != outputs.shape:
            raise InvalidArgumentError(
                f"loss: must get one output per sample for {type(self.loss).__name__}, "
                f"got outputs {tuple(outputs.shape)} and labels {tuple(labels.shape)}; "
                "use one output, or nn.CrossEntropyLoss() for one per class"
            )
        found: Tensor = self.loss(outputs, targets)
        return found
