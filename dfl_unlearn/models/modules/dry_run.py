"""Dry run of a custom model on a few samples, before a long run depends on it.

It exercises everything that a run needs: outputs, losses and gradients, in float32 and
float64. How a custom loss interprets a single output, and whether samples in a batch
interact, cannot be read from the code, so both are tested numerically.
"""

import logging
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from dfl_unlearn._core import validate
from dfl_unlearn.errors import (
    DflUnlearnError,
    InvalidArgumentError,
    UnsupportedModelError,
)
from dfl_unlearn.models.modules.embeddings import rejecting_non_integer_tokens
from dfl_unlearn.models.modules.explicit_generator_dropout import dropout_enabled
from dfl_unlearn.models.modules.initialization import global_generators_used
from dfl_unlearn.models.modules.jacobian_products import without_fused_attention
from dfl_unlearn.models.modules.loss_probe import probe_loss
from dfl_unlearn.models.modules.output_to_logits import Meaning, SingleOutput
from dfl_unlearn.models.modules.pretraining_assumptions import (
    updated_buffers_assumption,
)
from dfl_unlearn.rng import RngTree

if TYPE_CHECKING:
    from dfl_unlearn.models.flat import FlatModel

_log = logging.getLogger(__name__)

_ROWS = 3
_LARGE = 100.0  # scale that pushes the logits of any network outside [0, 1]
_ALIKE = 1e-3  # relative tolerance: far above rounding, far below sample mixing


@dataclass(frozen=True, kw_only=True, eq=False)
class ModelDryRun:
    """A dry run of a model on a few samples.

    Unknown labels are zeros, and ``num_classes=0`` means regression.
    """

    model: "FlatModel"
    inputs: Tensor
    labels: Tensor
    num_classes: int

    @classmethod
    def of(
        cls, model: "FlatModel", inputs: Tensor, labels: Tensor | None, num_classes: int
    ) -> "ModelDryRun":
        """Select a few evenly spaced samples, from two classes if possible.

        ``inputs`` has shape ``(R, ...)``, and ``labels`` ``(R,)`` or is None.
        """
        index = torch.linspace(0, len(inputs) - 1, _ROWS).long().unique()
        if labels is None:
            kind = torch.int64 if num_classes else torch.float32
            labels = torch.zeros(len(inputs), dtype=kind)
        others = torch.nonzero(labels != labels[index[0]])[:1, 0]
        index = torch.cat([index, others]).unique()
        return cls(
            model=model,
            inputs=inputs[index],
            labels=labels[index],
            num_classes=num_classes,
        )

    @cached_property
    def _initial_params(self) -> Tensor:
        """The parameters to test with: the initial parameters for seed 0."""
        return self.model.init(RngTree(0)).float()

    def run(self) -> None:
        """Exercise every call that a run makes."""
        params = self._initial_params
        with (
            _watching_buffers(self.model) as updated,
            _watching_assignments(self.model) as caches,
        ):
            outputs = self._outputs(params)
        _note_updated_buffers(self.model, updated)
        alone = torch.cat(
            [self._outputs(params, row) for row in self._sample_slices[:2]]
        )
        self._check_batch_independence(outputs[:2], alone)
        self._check_backward_pass(params)
        if (loss := self.model._loss) is not None:
            with _suppress_warnings():
                probe_loss(loss, outputs, self.labels, self.num_classes)
            if "mean-of-sample-losses" in self.model.rules and loss.coupling:
                loss.coupling = ""
                _log.warning(
                    "loss: stays the mean of its unreduced values, with which this "
                    "run was trained; only a new run follows PyTorch"
                )
        self._check_backward_pass(params.double())
        if self.model.only_float32:
            _log.info(
                "model: has float32 constants, so it computes in float32 where a run "
                "needs float64"
            )
        self._warn_if_double_softmax(params)
        with (
            _watching_buffers(self.model) as updated,
            _watching_assignments(self.model) as assigned,
        ):
            self._try_training_mode(params)
        self.model.changing_buffers |= {*updated, *(assigned - caches)}
        if self.model.uses_training_mode:  # otherwise training mode is never used
            _note_updated_buffers(self.model, updated)
        if loss is not None and loss.random:
            self.model.notes_dropout()
        for name, before in updated.items():  # the trial must leave no trace
            self.model._buffers[name].copy_(before)

    def one_output(self) -> SingleOutput | None:
        """Infer how a custom loss reads a single output; None for several outputs."""
        params = self._initial_params
        shape = tuple(self._outputs(params).shape[1:])
        single = shape in ((), (1,))
        if self.num_classes == 0 and single:
            return SingleOutput(meaning="target", column=bool(shape))
        if self.num_classes == 2 and single:
            return SingleOutput(meaning=self.infer_output_meaning(), column=bool(shape))
        if len(shape) != 1 or single or self.num_classes == 0:
            needed = "one output" if self.num_classes == 0 else "one output per class"
            kind = f"{self.num_classes} classes" if self.num_classes else "a regression"
            remedy = (
                "labels that are numbers to be predicted must be floats, or give the "
                "data num_classes=0"
                if single
                else "change its last layer, or give classes as int64 labels"
            )
            raise InvalidArgumentError(
                f"model: must give {needed} per sample for {kind}, got outputs of "
                f"shape {shape}; {remedy}"
            )
        return None

    def _outputs(self, params: Tensor, rows: slice = slice(None)) -> Tensor:
        """Return the module's raw outputs, without gradients."""
        with torch.no_grad(), _suppress_warnings():
            return self.model.outputs(params, self.inputs[rows])

    def _check_backward_pass(self, params: Tensor) -> None:
        """Compute the loss and its gradient."""
        leaves = {
            name: part.detach().requires_grad_()
            for name, part in self.model.named(params).items()
        }
        labels = self.labels
        try:
            with _suppress_warnings():
                loss = self.model.named_batch_loss(leaves, (self.inputs, labels))
                parts = [leaves[name] for name in self.model.segments]
                torch.autograd.grad(loss, parts, allow_unused=True)
        except DflUnlearnError:
            raise
        except Exception as error:
            found = tuple(self._outputs(params).shape)
            raise InvalidArgumentError(
                f"loss: must take outputs of shape {found} and labels of shape "
                f"{tuple(labels.shape)}, {labels.dtype}, got an error "
                f"({first_error_line(error)}); {_loss_error_remedy(str(error))}"
            ) from error

    @property
    def _sample_slices(self) -> list[slice]:
        return [slice(i, i + 1) for i in range(len(self.inputs))]

    @torch.no_grad()
    def _loss_of(self, outputs: Tensor, labels: Tensor) -> Tensor:
        return self.model.module_losses(outputs, labels)

    def _check_batch_independence(self, together: Tensor, apart: Tensor) -> None:
        if not _are_alike(together, apart):
            raise InvalidArgumentError(
                "module: its outputs must be the same for a sample alone and in a "
                "batch, got different ones; in evaluation mode, layers must not "
                "average over the batch or be random: use torch's batch normalization, "
                "and dropout(x, training=self.training)"
            )

    def _try_training_mode(self, params: Tensor) -> None:
        """Note whether training mode is random, or gives other outputs.

        Only then is that mode used, since it rules out the faster kernels.
        """
        model, generator = self.model, RngTree(0).torch("dropout")
        before = generator.get_state()
        only_dropout = "training-mode-for-dropout-only" in model.rules
        inputs = self.inputs[:1] if only_dropout else torch.cat([self.inputs] * 2)

        def outputs(inputs: Tensor, *, training: bool) -> Tensor:
            mode = dropout_enabled(generator) if training else nullcontext()
            known, model.random = model.random, True
            model.draws_beyond_torch = False  # seeding would hide these draws
            try:
                with (
                    mode,
                    torch.no_grad(),
                    _suppress_warnings(),
                    without_fused_attention(),
                ):
                    return model.outputs(params.clone(), inputs)
            finally:
                model.random = known

        trained: list[Tensor] = []
        try:
            others = global_generators_used(
                lambda: trained.append(outputs(inputs, training=True))
            )
        except (DflUnlearnError, RuntimeError, ValueError, TypeError) as error:
            if only_dropout:
                return
            if isinstance(error, UnsupportedModelError) or model.uses_training_mode:
                raise
            _log.warning(
                "model: fails in training mode (%s), so it trains in evaluation mode",
                first_error_line(error),
            )
            return
        differs = not (only_dropout or model.statistics) and not _are_alike(
            trained[0], outputs(inputs, training=False)
        )
        model.draws_beyond_torch = bool(others)
        if differs or others or not torch.equal(before, generator.get_state()):
            model.notes_dropout()
        if model.statistics:
            try:
                outputs(inputs[:1], training=True)
            except ValueError:  # it expects more than one value per channel
                model.least_batch = 2

    def infer_output_meaning(self) -> Meaning:
        """Infer what a single output means to the loss, for two classes."""
        if self._outputs_are_probabilities(self._initial_params):
            return "probability"
        return "logit" if self._loss_expects_logits(self._initial_params) else "number"

    def expects_signed_labels(self) -> bool:
        """Return whether the loss depends on label times output, like the hinge."""
        outputs = self._outputs(self._initial_params, slice(0, 1))
        if outputs.numel() != 1:
            return False

        def rise(label: int) -> float:
            labels = torch.full_like(self.labels[:1], label)
            low, high = (
                float(self._loss_of(torch.full_like(outputs, z), labels))
                for z in (-0.5, 0.75)
            )
            return high - low

        try:
            return rise(0) == 0 and rise(1) < 0 < rise(-1)
        except DflUnlearnError, RuntimeError, ValueError, IndexError:
            return False

    def _outputs_are_probabilities(self, params: Tensor) -> bool:
        """Return whether the outputs are probabilities, even for large parameters."""
        ends = []
        for factor in (1.0, _LARGE, -_LARGE):
            end = self._outputs(factor * params)
            several = end.ndim == 2 and end.shape[1] > 1
            inside = bool(((end >= 0) & (end <= 1)).all())
            if not inside or (
                several and bool(((end.sum(1) - 1).abs() > _ALIKE).any())
            ):
                return False
            ends.append(end)
        return several or not torch.equal(ends[1], ends[2])

    def _loss_expects_logits(self, params: Tensor) -> bool:
        """Return whether the loss keeps falling for outputs outside [0, 1]."""
        outputs = self._outputs(params, slice(0, 1))
        edge, beyond = torch.zeros_like(outputs), torch.full_like(outputs, -1.0)
        if outputs.ndim == 2 and outputs.shape[1] > 1:
            edge[:, 0], beyond = 1.0, beyond + 1
            beyond[:, 0] = 2.0
        label = torch.zeros_like(self.labels[:1])
        try:
            at, after = (
                float(self.model.module_losses(z, label)[0]) for z in (edge, beyond)
            )
        except DflUnlearnError, RuntimeError, ValueError, IndexError:
            return False
        return 0 <= after < at

    def _warn_if_double_softmax(self, params: Tensor) -> None:
        """Warn if the model outputs probabilities but the loss expects logits."""
        if (
            self.num_classes
            and self._outputs_are_probabilities(params)
            and self._loss_expects_logits(params)
        ):
            layer, instead = (
                ("sigmoid", "one logit")
                if self._outputs(params).numel() == len(self.inputs)
                else ("softmax", "logits")
            )
            warnings.warn(
                "model: its outputs are probabilities, but the loss "
                f"({self.model.loss_name}) takes logits and applies a {layer} itself, "
                "so training is slow and predictions stay unconfident; remove the "
                f"last {layer} and return {instead}",
                UserWarning,
                stacklevel=2,
            )


def _are_alike(first: Tensor, second: Tensor) -> bool:
    """Return whether outputs agree up to rounding; NaN is left to training."""
    if first.shape != second.shape or not first.numel():
        return first.shape == second.shape
    size = max(float(second.abs().max()), 1e-6)
    return not float((first - second).abs().max()) > _ALIKE * size


def check_shapes(model: "FlatModel", inputs: Tensor, num_classes: int) -> None:
    """Check that a model accepts the inputs and that its outputs fit the labels.

    ``inputs`` has shape ``(R, ...)``; only the first sample is used.
    """
    try:
        with (
            torch.no_grad(),
            rejecting_non_integer_tokens(),
            _watching_buffers(model) as updated,
        ):
            found = model.outputs(torch.zeros(model.size), inputs[:1])
    except DflUnlearnError as error:  # about the output shape; includes a remedy
        raise InvalidArgumentError(str(error)) from error
    except Exception as error:
        remedy = multi_input_hint(error) or "build it for the data's shape"
        raise InvalidArgumentError(
            f"model: must take inputs of shape {tuple(inputs.shape[1:])}, got one "
            f"made for others ({first_error_line(error)}); {remedy}"
        ) from error
    _note_updated_buffers(model, updated)
    if model.loss_name == "custom":
        return
    classes = found.shape[1] if found.dim() == 2 else 0
    if model.loss_name == "binary-logistic":
        classes = 2
    if classes < num_classes or bool(classes) != bool(num_classes):
        needed, got = (
            f"{count} classes" if count else "a regression"
            for count in (num_classes, classes)
        )
        raise InvalidArgumentError(
            f"model: must be for {needed} like the data, got one for {got}; build it "
            f"with num_classes={num_classes} (labels that are classes are int64, those "
            "of a regression floats, unless you give the data num_classes=0)"
        )


@contextmanager
def _watching_buffers(model: "FlatModel") -> Iterator[dict[str, Tensor]]:
    """Yield a dict that receives the old values of the buffers that a block changes."""
    buffers = {} if model.reads_texts else model._buffers  # too large to copy
    before = {k: v.clone() for k, v in buffers.items() if v.layout == torch.strided}
    updated: dict[str, Tensor] = {}
    yield updated
    for name, old in before.items():
        if not torch.allclose(buffers[name], old, rtol=0, atol=0, equal_nan=True):
            updated[name] = old


@contextmanager
def _watching_assignments(model: "FlatModel") -> Iterator[set[str]]:
    """Yield a set that receives the buffers to which ``forward`` assigns a new tensor.

    Such an assignment is undone when the call returns, so hooks must observe it.
    """
    before: dict[str, Tensor] = {}
    assigned: set[str] = set()

    def remember(module: nn.Module, inputs: object) -> None:
        before.update(module.named_buffers())

    def compare(module: nn.Module, inputs: object, outputs: object) -> None:
        after = dict(module.named_buffers())
        assigned.update(x for x in model._buffers if after.get(x) is not before.get(x))

    with (
        model._module.register_forward_pre_hook(remember),
        model._module.register_forward_hook(compare),
    ):
        yield assigned


def _note_updated_buffers(model: "FlatModel", updated: dict[str, Tensor]) -> None:
    """Void the guarantees of a model whose buffers remember the samples it ran on."""
    if not updated:
        return
    model.changing_buffers |= set(updated)
    model.condition = model._constants = updated_buffers_assumption(list(updated))


@contextmanager
def _suppress_warnings() -> Iterator[None]:
    """Suppress warnings from user code; training will emit them again."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


def first_error_line(error: Exception) -> str:
    """Return the sanitized first line of an error message."""
    lines = str(error).splitlines() or [type(error).__name__]
    return validate.strip_control_chars(lines[0])[:200]


def multi_input_hint(error: Exception) -> str:
    """Return a remedy if a module needs several inputs, else ""."""
    if isinstance(error, TypeError) and "required positional" in str(error):
        return (
            "for several inputs give samples as ((a, b), label), or use SeveralInputs("
            "module, shape, shape) from dfl_unlearn.models.multi_input"
        )
    return ""


def _loss_error_remedy(text: str) -> str:
    if "between 0 and 1" in text:
        return "the outputs are logits: use nn.BCEWithLogitsLoss()"
    if " size" in text or "shape" in text:
        return "a column (B, 1) becomes (B,) by outputs.squeeze(-1)"
    return "classes are int64, targets of a regression are floats"
