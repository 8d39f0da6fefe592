"""Built-in and custom losses, evaluated per sample and per batch.

Common PyTorch code works unchanged: losses with any reduction, float32
constants such as class weights, and losses that need float labels.
"""

import copy
import logging
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, cast, get_args

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from dfl_unlearn._core import validate
from dfl_unlearn._core.signatures import signature
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidTypeError,
    UnsupportedModelError,
)
from dfl_unlearn.models.captured_values import captured_arrays
from dfl_unlearn.models.modules.explicit_generator_dropout import (
    dropout_enabled,
    dropout_generator,
)
from dfl_unlearn.models.modules.initialization import drawing_from
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import LossName
from dfl_unlearn.rng import RngTree

Loss = Callable[[Tensor, Tensor], Tensor]
KnownLoss = Literal["cross-entropy", "binary-logistic", "squared-error"]

_log = logging.getLogger(__name__)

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
_UNUSED_INDEX = -100  # torch's default ``ignore_index``, which no class has

_Cast = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]


def _uncast(outputs: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    return outputs, labels


def _with_float_labels(outputs: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """Cast for a loss that needs the classes 0 and 1 as floats."""
    return outputs, labels.to(outputs)


def _in_float32(outputs: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """Cast for a function with float32 constants; class indices stay integers."""
    if labels.is_floating_point():
        labels = labels.float()
    return outputs.float(), labels


def _all_in_float32(outputs: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """Cast for a function with float32 constants that also needs float labels."""
    return outputs.float(), labels.float()


def _with_float64_outputs(outputs: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """Cast for a function with float64 constants, such as weights from NumPy."""
    return outputs.double(), labels


# The casts of a custom loss's arguments, in the order in which they are tried.
_CASTS: tuple[_Cast, ...] = (
    _uncast,
    _with_float_labels,
    _in_float32,
    _all_in_float32,
    _with_float64_outputs,
)


def resolve_loss(loss: KnownLoss | Loss) -> tuple[LossName, CustomLoss | None]:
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
    if isinstance(loss, nn.Module) and any(p.requires_grad for p in loss.parameters()):
        _log.warning(
            "loss: has parameters, which stay as they are; to train them, move them "
            "into the module"
        )
    name = _builtin_loss_name(loss)
    if name is None:
        return "custom", CustomLoss(loss)
    return name, None


def builtin_per_sample_losses(
    name: LossName, outputs: Tensor, labels: Tensor
) -> Tensor:
    """Return a built-in loss per sample, for outputs ``(B, C)`` or ``(B,)``."""
    if name == "cross-entropy":
        return F.cross_entropy(outputs, labels, reduction="none")
    if name == "binary-logistic":
        # log(1 + exp(-s z)), with the sign s = 2 y - 1 of the label y in {0, 1}.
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


@dataclass(frozen=True)
class OwnScore:
    """How a model with custom targets is scored; ``metric`` is None for its loss.

    With ``of_classes``, the labels are classes, and each sample has its own loss.
    """

    name: Literal["accuracy", "loss", "metric"]
    metric: Loss | None = None
    of_classes: bool = False


def seeded_draws(device: torch.device) -> AbstractContextManager[None]:
    """Seed a loss or metric: from the step in training, else always in the same way."""
    return drawing_from(_generator_of_draws(), device, beyond_torch=True)


def _generator_of_draws() -> torch.Generator:
    return dropout_generator() or RngTree(0).torch("dropout")


class CustomLoss:
    """A custom loss, of single samples and of a batch, for any floating-point type.

    Attributes:
        signed: Whether it expects -1 and 1 for the classes 0 and 1.
        column: Whether it receives labels ``(B,)`` as ``(B, 1)``.
        reduction: That of a torch loss, unless it is the plain mean.
        coupling: Why training calls ``of_batch``; "" if that is the mean over the
            samples. ``models.modules.loss_probe`` decides.
        one_at_a_time: Whether a sample's loss is that of a batch of this sample alone,
            since the loss has no unreduced form.
        needs_pairs: Whether it only compares samples, so that one alone has no loss.
        random: Whether it draws from a global generator; see ``seeded_draws``.
    """

    signed = False
    column = False
    reduction: str | None = None
    coupling = ""
    one_at_a_time = False
    needs_pairs = False
    random = False
    _reduced: CustomLoss | None = None

    def __init__(self, loss: Loss, *, as_given: bool = False) -> None:
        """Store the loss; a torch loss is also copied with its reduction disabled."""
        self._loss = _adapted(loss, reduce=as_given)
        self._moved: dict[tuple[torch.dtype, torch.device], Loss] = {}
        self._way: dict[tuple[torch.dtype, torch.dtype], int] = {}  # index in _CASTS
        has_disabled_reduction = not as_given and self._loss is not loss
        if has_disabled_reduction:
            self._reduced = CustomLoss(loss, as_given=True)
            if _has_special_reduction(loss):
                self.reduction = cast(Any, loss).reduction

    @property
    def given(self) -> Loss:
        """The user's loss, with its own reduction."""
        loss = (self._reduced or self)._loss
        return loss.loss if isinstance(loss, _FloatTargetLoss) else loss

    @property
    def holders(self) -> object:
        """What may hold its constants: the loss module, or a partial's arguments."""
        loss = self._loss
        if isinstance(loss, partial):
            return {"args": loss.args, **loss.keywords}
        return loss

    @property
    def captured(self) -> dict[str, object]:
        """The arrays that the loss function or object reaches, by their paths."""
        return captured_arrays(self._loss)

    @property
    def of_numbers(self) -> bool:
        """Whether it is a torch loss that compares each output with its own target."""
        return isinstance(self._loss, _FloatTargetLoss)

    @property
    def of_classes(self) -> bool:
        """Whether it is a torch loss whose label k selects output k."""
        return type(self._loss) in (nn.CrossEntropyLoss, nn.NLLLoss)

    def divisor_terms(self, labels: Tensor) -> Tensor | None:
        """Return the labels' class weights if it divides by their sum, else None."""
        indices = labels.ndim == 1 and not labels.is_floating_point()
        if not (self.of_classes and indices and self.reduction == "mean"):
            return None
        loss: Any = self._loss
        counted = labels != loss.ignore_index
        terms: Tensor = counted.double()
        if loss.weight is not None:
            terms[counted] = loss.weight.detach().to(terms)[labels[counted]]
        return terms

    def unreduced(self) -> CustomLoss:
        """Return a copy that trains by the mean of the unreduced losses."""
        loss = copy.copy(self)
        loss.coupling = ""
        return loss

    def raw(self, outputs: Tensor, labels: Tensor, *, reduce: bool = False) -> Tensor:
        """Return what the loss returns, with its own reduction only if ``reduce``."""
        loss = self._reduced if reduce and self._reduced else self
        if self.column and labels.ndim == 1:
            labels = labels[:, None]
        if self.signed:
            labels = 2 * labels - 1
        with seeded_draws(outputs.device) if self.random else nullcontext():
            values = loss._call_with_dtype_fallbacks(outputs, labels)
        if not isinstance(values, Tensor):
            raise InvalidArgumentError(
                f"loss: must return a tensor, got {type(values).__name__}; return the "
                "loss itself, without .item()"
            )
        return values.to(outputs.dtype)

    def of_batch(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the loss of a batch as a PyTorch loop computes it, shape ``()``."""
        return self.raw(outputs, labels, reduce=True).mean()

    def __call__(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the per-sample losses ``(B,)`` in the outputs' dtype."""
        self.check_single_samples()
        if self.one_at_a_time:
            return self.of_single_samples(outputs, labels)
        losses = self.raw(outputs, labels)
        rows = tuple(labels.shape[:1])
        shape = tuple(losses.shape)
        if losses.ndim == 0:  # the loss has reduced the batch itself
            return self.of_single_samples(outputs, labels)
        if shape == (*rows, 1):  # a column, as from a model with one output
            return losses[:, 0]
        if labels.ndim > 1 and shape == labels.shape:  # one loss per label
            return losses.flatten(1).mean(1)
        if shape != rows:
            raise InvalidArgumentError(
                f"loss: must return one value, or one per sample, shape {rows}, got "
                f"{shape} of outputs {tuple(outputs.shape)} and labels "
                f"{tuple(labels.shape)}; give outputs and labels the same shape, e.g. "
                "with outputs.squeeze(-1), and take the mean over all dimensions but "
                "the batch"
            )
        return losses

    def check_single_samples(self) -> None:
        """Reject a loss that gives a sample alone no gradient."""
        if self.needs_pairs:
            raise UnsupportedModelError(
                "loss: must be defined for a single sample where per-sample losses or "
                "gradients are needed, got one that only compares the samples of a "
                "batch; train without clipping, and use retrain, fine-tune or rr-du"
            )

    def of_single_samples(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the losses ``(B,)`` of batches that hold one sample each."""

        def alone(output: Tensor, label: Tensor) -> Tensor:
            return self.of_batch(output[None], label[None])

        if not len(labels):
            return outputs.new_zeros(0)
        if self.random:  # one generator for the loop, so that samples draw differently
            with dropout_enabled(_generator_of_draws()):
                return torch.stack(list(map(alone, outputs, labels, strict=True)))
        try:
            losses: Tensor = torch.func.vmap(alone)(outputs, labels)
        except RuntimeError, TypeError, ValueError:  # the loop repeats a real error
            return torch.stack(list(map(alone, outputs, labels, strict=True)))
        return losses

    def _call_with_dtype_fallbacks(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the loss, called with the first combination of dtypes that works.

        Its constants may be float32 only, and its targets may have to be floats. The
        working combination is cached for the dtypes of the arguments.

        Raises:
            RuntimeError: If no combination works.
        """
        dtypes = outputs.dtype, labels.dtype
        if labels.is_floating_point():
            labels = labels.to(outputs)
        if dtypes in self._way:
            return self._call_after(_CASTS[self._way[dtypes]], outputs, labels)
        errors: list[RuntimeError] = []
        for number, cast_arguments in enumerate(_CASTS):
            try:
                values = self._call_after(cast_arguments, outputs, labels)
            except RuntimeError as error:
                # Only the first error is the user's; a cast can provoke any other.
                if not errors and not is_dtype_error(error):
                    raise
                errors.append(error)
            else:
                self._way[dtypes] = number
                return values
        raise errors[0]

    def _call_after(
        self, cast_arguments: _Cast, outputs: Tensor, labels: Tensor
    ) -> Tensor:
        """Return the loss of the cast arguments, with its constants in their dtype."""
        outputs, labels = cast_arguments(outputs, labels)
        return self._loss_with_cast_constants(outputs)(outputs, labels)

    def _loss_with_cast_constants(self, outputs: Tensor) -> Loss:
        """Return the loss, with its constants cast to the outputs' dtype and device."""
        if not isinstance(self._loss, nn.Module):
            return self._loss
        key = outputs.dtype, outputs.device
        if key not in self._moved:
            loss = copy.deepcopy(self._loss)
            self._moved[key] = loss.to(outputs.device, outputs.dtype)
        return self._moved[key]


def is_dtype_error(error: Exception) -> bool:
    """Return whether a torch error is about mismatched dtypes.

    PyTorch has no class for them, so only the message tells, e.g. "must have the same
    dtype". Retrying after every ``RuntimeError`` is no alternative: a lack of memory
    would then silently turn a certificate's float64 computation into a float32 one.
    """
    return "type" in str(error)


def _has_special_reduction(loss: Loss) -> bool:
    """Return whether a torch loss reduces a batch, and not by the plain mean."""
    reduction = getattr(loss, "reduction", "none")
    if reduction == "none":
        return False
    # With either of these, torch's mean may not divide by the number of samples.
    has_weights = getattr(loss, "weight", None) is not None
    ignores_a_class = getattr(loss, "ignore_index", None) not in (None, _UNUSED_INDEX)
    return reduction != "mean" or has_weights or ignores_a_class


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


def _adapted(loss: Loss, *, reduce: bool) -> Loss:
    """Return a copy of a torch loss, with its reduction if ``reduce``; others as is."""
    if isinstance(loss, nn.Module) and hasattr(loss, "reduction"):
        own = copy.deepcopy(loss).eval()
        if not reduce:  # third-party losses follow torch's reduction names
            own.reduction = cast(Any, "none")
        if isinstance(own, _OF_NUMBERS):
            return _FloatTargetLoss(own)
        return own
    is_torch_function = getattr(F, getattr(loss, "__name__", ""), None) is loss
    if is_torch_function and "reduction" in signature(loss).parameters and not reduce:
        return partial(cast(Any, loss), reduction="none")
    return loss


class _FloatTargetLoss(nn.Module):
    """Adapter for a torch loss that needs float targets in the outputs' shape."""

    def __init__(self, loss: nn.Module) -> None:
        """Store the loss."""
        super().__init__()
        self.loss = loss

    def forward(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the loss."""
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
