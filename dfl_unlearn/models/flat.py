"""A module and its loss as pure functions of one flat parameter vector.

One peer's parameters are a ``(P,)`` vector in torch's parameter order; those of all
peers are one ``(N, P)`` tensor. The running statistics of batch normalization follow
the parameters in that vector. The module only defines the architecture and holds no
state that training changes.
"""

import copy
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cached_property
from typing import Any, Protocol, cast, get_args

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import (
    InvalidArgumentError,
    MissingInputError,
    UnsupportedModelError,
)
from dfl_unlearn.models.loss_constants import (
    constants_over_labels,
    constants_without_convexity,
)
from dfl_unlearn.models.losses import (
    CustomLoss,
    KnownLoss,
    Loss,
    LossOverLabels,
    OwnScore,
    builtin_per_sample_losses,
    is_dtype_error,
    resolve_loss,
)
from dfl_unlearn.models.modules.activation_checkpoints import without_checkpoints
from dfl_unlearn.models.modules.adapters import has_adapter_from_base
from dfl_unlearn.models.modules.batch_norm_replacement import (
    with_group_norm_for_batch_norm,
)
from dfl_unlearn.models.modules.byte_inputs import remove_byte_hooks
from dfl_unlearn.models.modules.dry_run import ModelDryRun, check_shapes
from dfl_unlearn.models.modules.embeddings import add_token_cast_hooks
from dfl_unlearn.models.modules.explicit_generator_dropout import (
    Dropout,
    dropout_generator,
    training_mode_if_dropout,
    updates_statistics,
)
from dfl_unlearn.models.modules.float64_support import (
    DtypeAdapter,
    call_in_float32,
    cast_like,
)
from dfl_unlearn.models.modules.inference_layout import (
    InferenceLayout,
    inference_layout,
)
from dfl_unlearn.models.modules.initialization import (
    Start,
    frozen_params_to_buffers,
    module_initial_params,
    reset_parameters,
)
from dfl_unlearn.models.modules.output_to_logits import (
    Meaning,
    SingleOutput,
    extract_logits,
    has_selected_logits,
    select_logits,
)
from dfl_unlearn.models.modules.pretraining_assumptions import (
    Saw,
    coupled_samples_assumption,
    dropout_assumption,
    existing_weights_assumption,
    with_initial_weights_assumption,
)
from dfl_unlearn.models.modules.rules import (
    ModuleRule,
    Rule,
    rules_of,
    with_module_rules,
)
from dfl_unlearn.models.modules.running_statistics import (
    WITHOUT_BUFFERS,
    RunningStatistics,
    ignore_unused_statistics,
)
from dfl_unlearn.models.modules.unwrapping import unwrap_module
from dfl_unlearn.models.modules.validation import (
    BatchNorm,
    check_module_supported,
    has_dropout,
    untrained_batch_norm_layers,
)
from dfl_unlearn.models.modules.vmap_recurrent import add_initial_state_hooks
from dfl_unlearn.models.sequential.batched_prediction import peer_outputs_on_same_inputs
from dfl_unlearn.models.sequential.convex_loss_constants import convex_constants
from dfl_unlearn.models.sequential.convnet_recognition import is_plain_cnn
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import (
    LinearLayer,
    LinearStack,
    LossName,
    Segment,
    has_forward_hooks,
    recognize_linear_stack,
    recognize_perceptron,
)
from dfl_unlearn.models.state_dicts import (
    check_constants,
    check_names_and_shapes,
    state_dict_with,
)
from dfl_unlearn.rng import RngTree

__all__ = ["FlatModel", "LinearLayer", "LinearStack", "Loss", "Segment"]

_log = logging.getLogger(__name__)


class LabelledSamples(Protocol):
    """Anything with inputs and labels, such as a peer's ``TensorBatch``."""

    @property
    def inputs(self) -> Tensor:
        """Shape ``(B, ...)``."""

    @property
    def labels(self) -> Tensor:
        """Shape ``(B,)``."""


Batch = tuple[Tensor, Tensor] | LabelledSamples


class Code:
    """Stands for the module and the loss of a model, and of its shallow copies."""


class FlatModel:
    """A model as pure functions of a flat parameter vector.

    Create one with ``from_module`` or from the zoo. Every method uses the dtype and
    device of the parameters it is given; uint8 inputs are scaled to floats in [0, 1].

    Training differs from plain PyTorch as follows:

    - All parameters share one learning rate and weight decay. Unused ones have the
      gradient 0, so weight decay shrinks them. Sparse embeddings get dense gradients.
    - ``clip_norm`` bounds the gradient of each sample, not of the batch.
    - Shuffling and dropout draw from the run's seed, by peer and round. A dataset's
      random transforms are drawn once, with a warning.
    - Forgotten samples make their batches smaller, and an empty batch still applies
      momentum and weight decay. A batch that gives batch normalization one value per
      channel counts as empty, with a warning.
    - ``num_batches_tracked`` is averaged and then rounded. A negative running variance,
      as after compression, is read as 0.
    - Training calls ``train()``, also on layers that you put in evaluation mode;
      override it, or use ``batch_norm="freeze"``.
    - Other buffers that ``forward`` changes are neither averaged nor stored, and the
      parameters of a loss are constants. Both give a warning.
    - The loss receives only the logits, without auxiliary outputs. ``squared-error`` is
      half of ``nn.MSELoss()``.
    - For outputs ``(B, 1)`` and targets ``(B,)``, torch's losses get equal shapes, and
      a function that broadcasts them is rejected or gets a warning. Targets ``(n, 1)``
      reach your loss and metric as a column, unless a trial shows that they expect
      ``(B,)``.
    - ``start="fresh"`` initializes layers by ``reset_parameters``, not by your
      constructor, and peft adapters as configured. It keeps adapters that were cut from
      the base weights, as in PiSSA, with a warning.
    - Activations are kept despite activation checkpointing.

    ``tests/models/test_as_in_pytorch.py`` compares a round with plain PyTorch on models
    of torchvision, timm, transformers and peft. Their updates and buffers agree within
    1e-4 of their norm.

    Attributes:
        size: P, the number of parameters and running statistics.
        segments: Position of each named parameter in the vector, in torch's order.
        statistics: The running statistics, which follow them; false if there are none.
        least_batch: Fewest samples of a training step: 2 if batch normalization would
            see one value per channel in a single sample, else 1.
        l2: Weight lambda of the term ``(lambda/2) ||params||^2`` in ``loss``.
        loss_name: ``cross-entropy``, ``binary-logistic`` (one logit z, labels 0 and
            1), ``squared-error`` (``(z - y)^2 / 2``) or ``custom``.
        recipe: The zoo's name and arguments, from which a stored run rebuilds the
            model; None for custom modules.
        code: An object that only models with this very module and loss share.
        structure: The layers, if the module is a stack of linear layers and ReLUs with
            a built-in loss; else None.
        is_plain_cnn: Whether convolutions with max-pooling precede such layers.
        feature_layer: Name of the layer whose input is the feature vector, or None.
        drops: Whether it has dropout, which is active only in training steps.
        random: Whether the dropout comes from torch or from the module's own code, or
            that code computes other outputs in training mode.
        replaced: Names of layers that ``batch_norm="replace"`` replaced.
        saw: The provenance of the module's values, as stated to ``from_module``.
        start: Initial parameters, shape ``(P,)``; None if they are drawn at random, as
            in the zoo.
        one_output: Interpretation of a single output per sample, for binary
            classification or a custom loss; see ``models.as_model``.
        label_columns: The number K of labels per sample if there are several, else 0;
            see ``models.multi_label``. ``loss_name`` is then ``custom``.
        label_loss: The built-in loss of each of those labels, or None.
        metric: The user's metric; see ``from_module``.
        own_score: How it is scored if its outputs are no predictions of the targets;
            see ``models.custom_targets``.
        only_float32: Whether the module's code can compute only in float32.
        recast: Whether its outputs have a different dtype than its inputs.
        zero_start: Whether ``init`` returns zeros; for models that need no symmetry
            breaking, such as linear ones.
        rows_at_a_time: Largest number of samples per forward pass where memory matters.
        reads_texts: Whether inputs represent documents, as in ``language``.
        generates: Whether it is an ``ImageGenerator``, whose labels are inputs.
        cpu_only: Name of the model family in the error that rejects a GPU; "" if GPUs
            are supported.
        jacobian_bound: Public bound on the norm of the Jacobian of the outputs, which
            the model enforces for all inputs; or None.
        mix_block: Custom function that mixes peers' parameters ``(h, P)`` with rows of
            the mixing matrix ``(n, h)``, a torch CSR matrix; None for the matrix
            product.

    Example:
        >>> from torch import nn
        >>> from dfl_unlearn import FlatModel
        >>> model = FlatModel.from_module(nn.Linear(4, 3), "cross-entropy", l2=0.01)
        >>> model.size, model.segments["bias"]
        (15, Segment(offset=12, shape=(3,)))
    """

    rows_at_a_time = 1024
    statistics = RunningStatistics()
    least_batch = 1
    draws_beyond_torch = False  # from Python's or NumPy's global generator, in training
    changing_buffers: frozenset[str] = frozenset()  # which ``forward`` updates
    column_targets: tuple[str, ...] | None = None  # see ``models.column_targets``
    metric: Loss | None = None
    own_score: OwnScore | None = None
    rules: frozenset[Rule] = frozenset()  # of a stored run; see ``with_rules``
    label_columns = 0
    _ignored_label = -100  # of a torch loss that has a name here; only masks have it
    _linear = False  # one linear layer with ``label_loss``
    label_loss: KnownLoss | None = None
    reads_texts = False
    generates = False
    accumulates = False  # whether training splits a batch by ``rows_at_a_time``
    keeps_start = False  # whether runs begin at ``start`` although ``init`` draws
    cpu_only = ""
    jacobian_bound: float | None = None
    mix_block: Callable[[Tensor, Tensor], Tensor] | None = None
    sweep_key: str | None = None  # identifies a custom module within one sweep
    name_in_sweeps = ""  # names stored cases, so it never changes; "" is the module's

    def __init__(
        self,
        module: nn.Module,
        loss: KnownLoss | Loss,
        *,
        l2: float = 0.0,
        batch_norm: BatchNorm = "refuse",
        feature_layer: str | None = None,
        zero_start: bool = False,
    ) -> None:
        """Wrap a module; see ``from_module``."""
        validate.of_type(nn.Module, module=module)
        validate.of_type(bool, zero_start=zero_start)
        validate.number(l2=l2, at_least=0)
        validate.one_of(get_args(BatchNorm), batch_norm=batch_norm)
        self.loss_name: LossName
        self.code = Code()
        self.loss_name, self._loss = resolve_loss(loss)
        self._averages_labels = callable(loss)  # as torch's losses do
        if self._loss is None and getattr(loss, "ignore_index", -100) != -100:
            self._ignored_label = cast(Any, loss).ignore_index
        module = unwrap_module(module)
        self.replaced: tuple[str, ...] = ()
        if batch_norm == "replace":
            module, self.replaced = with_group_norm_for_batch_norm(module)
        check_module_supported(module, batch_norm)
        self._module = frozen_params_to_buffers(copy.deepcopy(module)).eval()
        remove_byte_hooks(self._module)
        add_initial_state_hooks(self._module)
        self.l2 = float(l2)
        self.zero_start = zero_start
        self.start: Any = None  # never None in some subclasses
        self.one_output: SingleOutput | None = None
        if self.loss_name == "binary-logistic":
            self.one_output = SingleOutput(meaning="logit", column=False)
        self.only_float32 = False
        self.recast = False
        self._tried: tuple[tuple[int, ...], int] | None = None  # data shape last tested
        self.recipe: Mapping[str, Any] | None = None
        self.saw: Saw | None = None
        self.segments: dict[str, Segment] = {}
        self.size = 0
        for name, parameter in self._module.named_parameters():
            self.segments[name] = Segment(self.size, tuple(parameter.shape))
            self.size += parameter.numel()
        self.rules = rules_of(module)
        if batch_norm == "train" and "unused-statistics" not in self.rules:
            ignore_unused_statistics(self._module)
        if batch_norm == "train" and (
            statistics := RunningStatistics.of(self._module, self.size)
        ):
            self.statistics = statistics
            self.size += len(statistics)
        self._buffers = {  # the constants
            name: buffer.detach()
            for name, buffer in self._module.named_buffers()
            if name not in self.statistics.segments
        }
        self.structure = recognize_linear_stack(
            self._module, self.segments, self.loss_name
        )
        self.is_plain_cnn = is_plain_cnn(self._module, self.segments, self.loss_name)
        self.feature_layer = _feature_layer(self._module, feature_layer)
        parts = self._module.modules()
        self.drops = any(isinstance(part, Dropout) and part.rate for part in parts)
        self.random = False
        if has_dropout(self._module):
            self.notes_dropout()

    @classmethod
    def from_module(
        cls,
        module: nn.Module,
        loss: KnownLoss | Loss,
        *,
        l2: float = 0.0,
        batch_norm: BatchNorm = "train",
        feature_layer: str | None = None,
        saw: Saw | None = None,
        start: Start = "own",
        logits: int | str | None = None,
        metric: Loss | None = None,
    ) -> FlatModel:
        """Create a model that trains as the module and the loss do in PyTorch.

        Pruned and weight-normalized layers keep their masks and parameters, and
        Opacus's wrapper is removed. Token ids may be up to 2^24. If ``vmap`` cannot
        batch the module, for example because it branches on values, it runs in a loop,
        with one warning. ``run.module`` returns all of its outputs.

        The loss is compared with the mean of its per-sample values on synthetic
        batches. If they may differ, as for any function that reduces the batch itself,
        training calls it on each batch, with the kernel ``loop``. Of such losses, exact
        influence accepts ``nn.CrossEntropyLoss`` and ``nn.NLLLoss`` with ``weight`` or
        ``ignore_index``. Clipping (with a warning), membership attacks and parameter
        importance use ``reduction="none"``, or a function's value on a batch of one. A
        loss with its own random generator gets a warning.

        ``run.score`` names the score, and metrics such as ``test-mse``. It is ``mse``
        for numbers with one output each. Soft labels, whose rows sum to 1, have the
        ``accuracy`` of their most probable class, unless the loss is one of torch's for
        numbers. Class labels have an ``accuracy`` if the loss rewards the output that
        the label selects. That test fails if one tensor joins logits and other numbers,
        so return them separately. Anything else is scored by its ``loss``, averaged
        over batches of 1,024 samples, or by ``metric``. A class can be forgotten if the
        labels are classes, whatever the score; other targets have no classes.

        Steps of unlearning use training mode, including those of ``rr-du``, summed
        steps, ascent and distillation. Teachers, importance scores, saliency masks,
        adversarial inputs and Newton steps use evaluation mode, so ``newton-fisher``,
        ``one-shot-newton``, ``influence-unlearning``, ``fisher-forgetting`` and ``ssd``
        do not suit a model whose task depends on its noise.

        Running statistics are updated by recovery rounds, the steps of ``rr-du`` and
        local steps on the training objective. Other steps, such as ascent and
        distillation, only read them. ``noisy-fine-tune`` and the default ``rr-du``
        start them afresh. ``newton-fisher``, ``one-shot-newton``, ``fed-recovery``,
        ``pdudt``, ``r2d`` and ``influence-unlearning`` reject a model that has them.

        Spectral normalization, batch normalization without running statistics, and a
        module that updates buffers of its own are rejected. Class weights and
        ``reduction="sum"`` also make the loss of a batch differ from its per-sample
        mean. Clipping and membership attacks reject a loss that only compares samples,
        such as a ranking or Cox loss.

        Args:
            module: It is copied; it may draw random numbers only in training mode.
            loss: A name (see ``loss_name``), or a function or module of outputs and
                labels. It returns the loss of the batch, or one value per sample,
                shape ``(B,)``, which are averaged. ``nn.CrossEntropyLoss()`` and
                ``nn.BCEWithLogitsLoss()`` are mapped to the named losses. Over several
                labels per sample, a named loss is summed, and any other is averaged.
                Its random numbers follow the run's seed, and are fixed in evaluation.
            l2: lambda >= 0.
            batch_norm: ``train`` gives each peer running statistics, which are averaged
                like parameters unless they are among the run's ``local_layers``.
                Private training needs independent samples: ``freeze`` makes the
                statistics constants, and ``replace`` substitutes group normalization,
                using Opacus. ``refuse`` raises an error.
            feature_layer: Name of the layer whose input is the feature vector. None
                selects the final linear layer of an ``nn.Sequential`` with an earlier
                layer that has parameters; other models then have no features.
            saw: The data that produced the module's existing values (weights, frozen
                statistics, buffers): ``no_data``, ``other_data`` than the peers', or
                ``these_data``. With None, certificates are conditional if there are
                such values. This statement is not verified, and the last two always
                lower the status.
            start: Initialize training with the module's ``own`` weights, trained or
                not, or with ``fresh`` ones drawn from the run's seed.
            logits: The index, key or attribute of the logits, if the module returns
                several tensors and none of them is named ``logits``. None takes a
                tuple's first element if it fits the labels, with a warning.
            metric: The score, unless the outputs are class scores: a function of
                outputs and targets that returns one value for a batch of up to 1,024
                samples, or one per sample. Higher is better. Its random numbers are the
                same in every call.

        Returns:
            The model.
        """
        if saw is not None:
            validate.one_of(get_args(Saw), saw=saw)
        validate.one_of(get_args(Start), start=start)
        model = cls(
            module, loss, l2=l2, batch_norm=batch_norm, feature_layer=feature_layer
        )
        add_token_cast_hooks(model._module)
        if logits is not None:
            validate.of_type((int, str), why="an index or a key", logits=logits)
            select_logits(model._module, logits)
        if metric is not None:
            function = cast(type, Callable)
            validate.of_type(function, why="of outputs and targets", metric=metric)
            model.metric = metric
        if batch_norm == "freeze" and (layers := untrained_batch_norm_layers(module)):
            _log.warning(
                "batch_norm: 'freeze' keeps the statistics of %d layers that have "
                "never seen data, such as %r, so they normalize nothing; use 'train', "
                "or for private training 'replace'",
                len(layers),
                layers[0],
            )
        model.saw = saw
        if start == "own":
            model.start = model._flat_values(model._module)
        elif has_adapter_from_base(module):
            _log.warning(
                "start: 'fresh' keeps the values of an adapter that was subtracted "
                "from the base weights, as in PiSSA; pass one that is not trained yet"
            )
        _ = model.condition, model._constants  # before calls leave caches in the module
        return model

    @cached_property
    def condition(self) -> Assumption | None:
        """The assumption added to every per-sample guarantee, e.g. on weights."""
        return self._constants if self.start is None else self._inherited(start=True)

    @cached_property
    def _constants(self) -> Assumption | None:
        return self._inherited(start=False)

    def _inherited(self, *, start: bool) -> Assumption | None:
        loss = self._loss and self._loss.holders
        return existing_weights_assumption(
            self._module,
            self.saw,
            start=start,
            loss=loss,
            statistics=self.statistics.segments,
        )

    def _flat_values(self, module: nn.Module) -> Tensor:
        buffers = dict(module.named_buffers())
        return module_initial_params(module, self.statistics.entries(buffers))

    @property
    def num_parameters(self) -> int:
        """Number of leading entries of the vector that have a gradient."""
        return self.size - len(self.statistics)

    @property
    def uses_training_mode(self) -> bool:
        """Whether training steps run the module in training mode."""
        return self.random or bool(self.statistics)

    @property
    def coupling(self) -> str:
        """What makes a batch's loss differ from the mean over its samples, or ""."""
        if self.statistics:
            return "batch normalization"
        return "" if self._loss is None else self._loss.coupling

    @property
    def lacks_class_scores(self) -> bool:
        """Whether its labels are classes that its outputs do not score."""
        return self.own_score is not None and self.own_score.of_classes

    @property
    def has_plain_nll_loss(self) -> bool:
        """Whether the loss is torch's ``NLLLoss`` with its defaults, on one label."""
        loss = self._loss
        if loss is None or loss.reduction or loss.coupling or self.own_score:
            return False
        given = loss.given
        if type(given) is nn.NLLLoss:
            return given.weight is None and given.ignore_index < 0
        return given is nn.functional.nll_loss

    def with_rules(self, rules: Collection[Rule]) -> FlatModel:
        """Return the model of a stored run, which follows those rules that fit it.

        ``load_run`` calls this; ``models.modules.rules`` lists the rules.
        """
        fitting: set[Rule] = {"scaled-aggregation"}
        if self.accumulates:
            fitting.add("whole-batches")
        if (type(self) is FlatModel or self.generates) and self.recipe is None:
            fitting.update(get_args(ModuleRule))
        if type(self) is FlatModel and self._loss is not None:
            fitting.add("loss-score")
            if self.metric is None:
                fitting.add("accuracy-score")
        if not (new := fitting.intersection(rules) - self.rules):
            return self
        model = copy.copy(self)
        model.rules = self.rules | new
        if not new.isdisjoint(get_args(ModuleRule)):
            model._follow_module_rules(new)
        if "accuracy-score" in new and model.lacks_class_scores:
            model.own_score = None
        if "whole-batches" in new:
            model.accumulates, model.rows_at_a_time = False, FlatModel.rows_at_a_time
        return model

    def _follow_module_rules(self, rules: set[Rule]) -> None:
        """Mark the module, and undo what was decided without these rules."""
        self._module, self._tried = with_module_rules(self._module, rules), None
        if "first-output" in rules and has_selected_logits(self._module):
            _log.warning(
                "logits: is ignored for this stored run, which trained a tuple's first "
                "element; only a new run uses it"
            )
        if "mean-of-sample-losses" in rules:
            self._loss, self.own_score = self._loss and self._loss.unreduced(), None
        if "training-mode-for-dropout-only" in rules and not has_dropout(self._module):
            self.random = False  # the next dry run decides
        if "unused-statistics" in rules:
            self._train_unused_statistics()

    def _train_unused_statistics(self) -> None:
        """Undo ``ignore_unused_statistics``, which appends entries to the vector."""
        self._module = module = copy.deepcopy(self._module)
        overrides = [vars(x).pop(WITHOUT_BUFFERS, None) for x in module.modules()]
        if not any(overrides):
            return
        count, start = self.num_parameters, self.start
        self.statistics = RunningStatistics.of(module, count)
        self.size = count + len(self.statistics)
        constants = self._buffers.keys() - self.statistics.segments.keys()
        self._buffers = {name: self._buffers[name] for name in sorted(constants)}
        if start is not None:
            self.start = self._flat_values(module)
            self.start[:count] = start[:count]

    def notes_dropout(self) -> None:
        """Record that the module or the loss draws random numbers in training."""
        self.drops = self.random = True

    def with_signed_labels(self) -> FlatModel:
        """Return a copy whose custom loss receives -1 and 1 for classes 0 and 1."""
        found = copy.copy(self)
        if self._loss is not None:
            found._loss = copy.copy(self._loss)
            found._loss.signed = True
        return found

    def with_label_columns(self, count: int, loss: KnownLoss | None) -> FlatModel:
        """Return a copy for several labels per sample.

        Args:
            count: The number K of labels. A model from the zoo gets a last layer with K
                outputs; any other must have them.
            loss: The built-in loss of each label; None keeps a custom loss.

        Returns:
            The copy.
        """
        found = copy.copy(self)
        if self.recipe is not None and loss is not None:
            module = _with_outputs(self._module, count)
            found = FlatModel(module, loss, l2=self.l2, zero_start=self.zero_start)
            found.recipe = self.recipe
            if self.start is not None:
                found = found.starting_from(self.start)
        if loss is not None:
            found._loss = CustomLoss(LossOverLabels(loss, self._averages_labels))
            stack = recognize_linear_stack(
                found._module, found.segments, "cross-entropy"
            )
            found._linear = stack is not None and len(stack.layers) == 1
        found.label_columns, found.label_loss, found.loss_name = count, loss, "custom"
        found.structure = found.one_output = found._tried = None
        found.is_plain_cnn = False
        return found

    def with_output_meaning(self, meaning: Meaning) -> FlatModel:
        """Return a copy that reads each of its K outputs in this way."""
        found = copy.copy(self)
        found.one_output = SingleOutput(meaning=meaning, column=False)
        return found

    def without(self, request: ForgetRequest) -> FlatModel:
        """Return the model after a request; only a graph request changes it."""
        if request.about_graph:
            raise UnsupportedModelError(
                f"model: must be a GNN for a request of kind {request.kind!r}, got "
                f"{self!r}; use the model from dfl_unlearn.graph.peers_of"
            )
        return self

    def personalized(self, personal: Mapping[str, Tensor]) -> FlatModel:
        """Return the model with the layers in one peer's personal state, if any."""
        return self

    def initial(self, rng: RngTree) -> Tensor:
        """Return the parameters from which a run trains, shape ``(P,)``."""
        return cast(Tensor, self.start.clone()) if self.keeps_start else self.init(rng)

    def prompt_digest(self) -> str | None:
        """Return the SHA-256 of how a language model frames a question; else None."""
        return None

    def starting_from(
        self, start: Tensor | None, *, saw: Saw | None = None
    ) -> FlatModel:
        """Return the same model with different initial parameters.

        Args:
            start: Shape ``(P,)``; None draws fresh parameters.
            saw: The data that produced ``start``, if it differs from the model's
                weights; see ``from_module``.

        Returns:
            A copy that shares the module.
        """
        found = copy.copy(self)
        found.condition, found._constants = self.condition, self.lasting_condition
        found.start = None
        if start is None:
            return found
        validate.of_type(Tensor, start=start)
        self._check_params(start)
        found.start = start.detach().cpu().clone()
        same = self.start is not None and torch.equal(self.start, found.start)
        if not same or saw not in (None, self.saw):
            found.condition = with_initial_weights_assumption(self.condition, saw)
        return found

    def identity(self) -> dict[str, object]:
        """Return what the user gave, by which a sweep recognizes the model.

        The keys never change, and a new one must be None for existing programs.
        """
        condition, loss = self.condition, self._loss
        is_custom = loss is not None and self.label_loss is None
        return {
            "l2": self.l2,
            "start": self.start,
            "zero_start": self.zero_start,
            "saw": (self.saw, condition and (condition.source, condition.state)),
            "metric": self.metric,
            "mix_block": self.mix_block,
            "jacobian_bound": self.jacobian_bound,
            "feature_layer": self.feature_layer,
            "loss": (self.loss_name, self._averages_labels, self._ignored_label),
            "custom loss": (loss.given, loss.signed) if loss and is_custom else None,
            "labels": (self.label_columns, self.label_loss),
            "output": self.one_output and self.one_output.meaning,
            "trains statistics": bool(self.statistics),
            **self._architecture(),
        }

    def _architecture(self) -> dict[str, object]:
        """Return the entries of ``identity`` that differ between kinds of models."""
        return {"module": self._module}

    def uncounted_weights(self) -> list[Tensor]:
        """Return the module's tensors that we draw, or that ``start`` replaces."""
        return list(self._module.parameters())

    def __repr__(self) -> str:
        """Return name or class, size and loss in one line."""
        name = (self.recipe or {}).get("use", type(self._module).__name__)
        size = f"{self.num_parameters:,} parameters"
        return f"FlatModel({name}, {size}, {self.loss_label} loss)"

    @property
    def loss_label(self) -> str:
        """Display name of the loss."""
        if self.label_loss is None:
            return self.loss_name
        return f"{self.label_columns}-output {self.label_loss}"

    @property
    def perceptron(self) -> LinearStack | None:
        """``structure``, or the layers of a stack that has sigmoids or tanh."""
        if self.structure is not None or type(self) is not FlatModel:
            return self.structure
        return recognize_perceptron(self._module, self.segments, self.loss_name)

    @property
    def convex(self) -> bool:
        """Whether the data term is convex: one linear layer with a known loss."""
        stack = self.structure
        return self._linear if stack is None else len(stack.layers) == 1

    @property
    def step_condition(self) -> Assumption | None:
        """The assumption added to guarantees that analyse training steps, or None."""
        if self.coupling:
            return coupled_samples_assumption(self.coupling)
        return dropout_assumption() if self.random else None

    @property
    def loss_condition(self) -> Assumption | None:
        """The assumption on arrays that a loss function captures, e.g. class weights.

        It is None if ``condition`` already concerns the model's constants.
        """
        if self._loss is None or self.condition is not None:
            return None
        captured = self._loss.captured
        return existing_weights_assumption(nn.Identity(), self.saw, loss=captured)

    @property
    def lasting_condition(self) -> Assumption | None:
        """The part of ``condition`` that does not concern the initial parameters.

        It applies to guarantees relative to the unique minimum of a convex objective.
        """
        return self.condition if self.start is None else self._constants

    def init(self, rng: RngTree) -> Tensor:
        """Return ``start``, or parameters drawn by the layers' initializers.

        Args:
            rng: The run's random streams; the purpose is ``init``.

        Returns:
            Shape ``(P,)``, float32 if drawn. Parameters of modules without
            ``reset_parameters`` keep their values. With ``zero_start`` all are 0.
        """
        if self.start is not None:
            own: Tensor = self.start.clone()
            return own
        if self.zero_start:
            return torch.zeros(self.size)
        module = copy.deepcopy(self._module)
        reset_parameters(module, rng.torch("init"))
        statistics = self.statistics.entries(dict(module.named_buffers()))
        parts = [*module.parameters(), *statistics.values()]
        return torch.cat([part.detach().reshape(-1).float() for part in parts])

    def modules(self) -> Iterator[tuple[str, nn.Module]]:
        """Yield the submodules with their names, as ``named_modules`` does."""
        yield from self._module.named_modules()

    def named(self, params: Tensor) -> dict[str, Tensor]:
        """Return the parameters by name, as views.

        Args:
            params: Shape ``(..., P)``.

        Returns:
            Name to a view of shape ``(..., *shape)``, in the order of ``segments``,
            followed by the running statistics.
        """
        segments = self.segments | dict(self.statistics.segments)
        if not params.requires_grad:
            return {name: segment.view(params) for name, segment in segments.items()}
        # The backward pass of each slice would fill and add a vector of all parameters.
        # Autograd forbids writing to an ordinary view of a split, as a module does that
        # limits the norm of its own weights.
        parts = params.split([segment.size for segment in segments.values()], dim=-1)
        return {
            name: torch.ops.aten._unsafe_view(part, params.shape[:-1] + segment.shape)
            for (name, segment), part in zip(segments.items(), parts, strict=True)
        }

    def predict(self, params: Tensor, inputs: Tensor) -> Tensor:
        """Return the model's outputs for one parameter vector.

        Args:
            params: Shape ``(P,)``.
            inputs: Shape ``(B, ...)``, uint8 or floating point.

        Returns:
            Logits ``(B, C)`` (``[0, z]`` for one logit), or ``(B,)`` for a regression.
        """
        return self._expand_single_logit(self.outputs(params, inputs))

    def named_logits(self, named: Mapping[str, Tensor], inputs: Tensor) -> Tensor:
        """Return what ``predict`` returns, for parameters given by name.

        Args:
            named: Name to parameter; see ``named``.
            inputs: Shape ``(B, ...)``, uint8 or floating point.

        Returns:
            Logits ``(B, C)``, or ``(B,)`` for a regression.
        """
        like = next(iter(named.values()))
        features = as_float_inputs(inputs.to(like.device), like.dtype)
        return self._expand_single_logit(self._outputs(named, features))

    def named_sample_losses(self, named: Mapping[str, Tensor], batch: Batch) -> Tensor:
        """Return what ``sample_losses`` returns, for parameters given by name."""
        like = next(iter(named.values()))
        inputs, labels = _inputs_and_labels(batch)
        features = as_float_inputs(inputs.to(like.device), like.dtype)
        return self.named_losses(named, features, labels.to(like.device))

    def named_batch_loss(self, named: Mapping[str, Tensor], batch: Batch) -> Tensor:
        """Return the data term of a batch as training computes it, shape ``()``.

        Inside ``dropout_enabled`` this is a pass in training mode, which updates the
        running statistics in ``named``.
        """
        like = next(iter(named.values()))
        inputs, labels = _inputs_and_labels(batch)
        if len(inputs) < self.least_batch and dropout_generator() is not None:
            return 0 * like.sum()
        features = as_float_inputs(inputs.to(like.device), like.dtype)
        labels = labels.to(like.device)
        outputs = self._outputs(named, self.module_inputs(features, labels))
        return self.module_batch_loss(outputs, labels)

    def features(self, params: Tensor, inputs: Tensor) -> Tensor:
        """Return the input of the feature layer, one vector per sample.

        Args:
            params: Shape ``(P,)``.
            inputs: Shape ``(B, ...)``, uint8 or floating point.

        Returns:
            Shape ``(B, d)``, differentiable in ``params``.
        """
        self._check_params(params)
        return self.named_features(self.named(params), inputs)

    def named_features(self, named: Mapping[str, Tensor], inputs: Tensor) -> Tensor:
        """Return what ``features`` returns, for parameters given by name.

        Args:
            named: Name to parameter; see ``named``.
            inputs: Shape ``(B, ...)``, uint8 or floating point.

        Returns:
            Shape ``(B, d)``.

        Raises:
            MissingInputError: If the model has no feature layer.
        """
        if self.feature_layer is None:
            raise MissingInputError(
                "model: must have a feature layer, got none; name one by "
                "FlatModel.from_module(..., feature_layer=...), or use a model with a "
                "hidden layer"
            )
        read: list[Tensor] = []
        layer = self._module.get_submodule(self.feature_layer)
        with layer.register_forward_pre_hook(lambda _, given: read.append(given[0])):
            self.named_logits(named, inputs)
        return read[0].flatten(1)

    def outputs(self, params: Tensor, inputs: Tensor) -> Tensor:
        """Return the raw outputs of the module, as a custom loss receives them.

        Args:
            params: Shape ``(P,)``.
            inputs: Shape ``(B, ...)``, uint8 or floating point.

        Returns:
            The logits, ``(B, ...)``; ``(B,)`` if a built-in loss takes one number.
        """
        self._check_params(params)
        features = as_float_inputs(inputs.to(params.device), params.dtype)
        return self._outputs(self.named(params), features)

    def check_data(
        self, inputs: Tensor, num_classes: int, labels: Tensor | None = None
    ) -> None:
        """Check before training that the model fits the data.

        Custom modules and losses are run on a few samples in the same ways as in
        training and evaluation; see ``models.modules.dry_run``.

        Args:
            inputs: Shape ``(R, ...)``; a few samples are tested.
            num_classes: Number of classes; 0 for a regression. A custom loss may
                interpret labels freely.
            labels: Shape ``(R,)``; None uses zeros.

        Raises:
            InvalidArgumentError: If they do not fit.
        """
        check_shapes(self, inputs, num_classes)
        if self.label_columns:
            if labels is not None and labels.shape[1:] != (self.label_columns,):
                raise InvalidArgumentError(
                    f"model: must be for labels of shape {tuple(labels.shape)}, got "
                    f"one for {self.label_columns} per sample; build it for these data"
                )
            if labels is None:  # ``as_model`` has tried it with the labels
                return
        known = type(self) is not FlatModel or self.recipe is not None
        if known or self.structure is not None:
            return
        kind = tuple(inputs.shape[1:]), num_classes
        if labels is not None or self._tried != kind:
            ModelDryRun.of(self, inputs, labels, num_classes).run()
            self._tried = kind

    @torch.no_grad()
    def predict_all(self, params: Tensor, inputs: Tensor) -> Tensor:
        """Return every peer's outputs for the same inputs, without gradients.

        Args:
            params: Shape ``(N, P)``.
            inputs: Shape ``(B, ...)``, uint8 or floating point.

        Returns:
            Shape ``(N, B, C)``, or ``(N, B)`` for a regression.
        """
        features = as_float_inputs(inputs.to(params.device), params.dtype)
        if self.structure is not None:
            return self._predict_all_batched(self.structure, params, features)

        def outputs(row: Tensor, x: Tensor, layout: InferenceLayout) -> Tensor:
            named = {
                name: p.contiguous(memory_format=layout.weights) if p.ndim == 4 else p
                for name, p in self.named(row).items()
            }
            parts = [self._outputs(named, some) for some in x.split(layout.rows)]
            return self._expand_single_logit(torch.cat(parts))

        def trial(weights: torch.memory_format) -> Tensor:
            return outputs(params[0], features[:2], InferenceLayout(weights, 2))

        layout = InferenceLayout(torch.contiguous_format, self.rows_at_a_time)
        if params.device.type == "cpu" and len(features) > 2:
            layout = inference_layout(self._module, trial, self.rows_at_a_time)
        # On a CPU, batching convolutions over peers is slower than a loop. Inference
        # mode would make tensors that a module caches unusable in later training.
        return torch.stack([outputs(row, features, layout) for row in params])

    def sample_losses(self, params: Tensor, batch: Batch) -> Tensor:
        """Return the data term of each sample.

        Args:
            params: Shape ``(P,)``.
            batch: A pair (inputs, labels), or an object with these attributes.

        Returns:
            Shape ``(B,)``.
        """
        self._check_params(params)
        inputs, labels = _inputs_and_labels(batch)
        features = as_float_inputs(inputs.to(params.device), params.dtype)
        return self.named_losses(self.named(params), features, labels.to(params.device))

    def loss(
        self, params: Tensor, batch: Batch, *, weights: Tensor | None = None
    ) -> Tensor:
        """Return the objective: weighted mean of the data term plus the l2 term.

        ``sum_r w_r loss_r / sum_r w_r + (lambda/2) ||params||^2``; the data term is 0
        where the weights sum to 0. Without weights, a custom loss reduces the batch in
        its own way.

        Args:
            params: Shape ``(P,)``.
            batch: A pair (inputs, labels), or an object with these attributes.
            weights: Weight >= 0 of each sample, shape ``(B,)``; None is uniform.

        Returns:
            Shape ``()``.
        """
        if weights is None and self.coupling and len(_inputs_and_labels(batch)[0]):
            self._check_params(params)
            mean = self.named_batch_loss(self.named(params), batch)
        else:
            losses = self.sample_losses(params, batch)
            w = torch.ones_like(losses) if weights is None else weights.to(losses)
            total = w.sum()
            mean = (w * losses).sum() / torch.where(total > 0, total, 1.0)
        if not self.l2:
            return mean
        return mean + self.l2 / 2 * params[: self.num_parameters].square().sum()

    def named_losses(
        self, named: Mapping[str, Tensor], features: Tensor, labels: Tensor
    ) -> Tensor:
        """Return the data term of each sample for parameters given by name.

        Args:
            named: Name to parameter; see ``named``.
            features: Floating-point inputs, shape ``(B, ...)``.
            labels: Shape ``(B,)``.

        Returns:
            Shape ``(B,)``.

        Raises:
            InvalidArgumentError: If a custom loss does not return ``(B,)``.
        """
        outputs = self._outputs(named, self.module_inputs(features, labels))
        return self._losses(outputs, labels)

    def module_inputs(self, features: Tensor, labels: Tensor) -> Tensor:
        """Return what the module receives when a loss is computed."""
        return features

    def standalone(self, like: Tensor) -> nn.Module:
        """Return a copy of the module, for many calls with the same parameters.

        Args:
            like: A tensor with the target dtype and device.

        Returns:
            The copy. Its parameters are meant to be rebound to other storage; initially
            they share the module's, as do constants that need no conversion.
        """
        memo: dict[int, Any] = {}  # substitutes for deepcopy
        for parameter in self._module.parameters():
            memo[id(parameter)] = nn.Parameter(parameter.detach().to(like))
        for buffer in self._module.buffers():
            kind = like.dtype if buffer.is_floating_point() else buffer.dtype
            memo[id(buffer)] = buffer.to(like.device, kind)
        module = self._copy_module(memo)
        if self.only_float32 or self.recast or self.uses_training_mode:
            return DtypeAdapter(
                module,
                only_float32=self.only_float32,
                random=self.uses_training_mode,
                statistics=bool(self.statistics),
                beyond_torch=self.draws_beyond_torch,
            )
        return module

    def _copy_module(self, memo: dict[int, Any]) -> nn.Module:
        """Return a deep copy of the module, with the substitutes in ``memo``."""
        return copy.deepcopy(self._module, memo)

    def module_losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the data term of each sample from the module's raw outputs.

        Args:
            outputs: Outputs of the module that ``standalone`` returns.
            labels: Shape ``(B,)``.

        Returns:
            Shape ``(B,)``, what ``named_losses`` gives.
        """
        return self._losses(
            self._check_and_squeeze_outputs(outputs, len(labels)), labels
        )

    def module_batch_loss(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the data term of a batch, shape ``()``; see ``module_losses``."""
        outputs = self._check_and_squeeze_outputs(outputs, len(labels))
        if self._loss is not None and self._loss.coupling:
            return self._loss.of_batch(outputs, labels)
        return self._losses(outputs, labels).mean()

    def losses_of(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the data term of each sample from the result of ``named_logits``.

        This saves a forward pass in objectives that use the same logits twice.

        Args:
            logits: ``(B, C)``, or ``(B,)`` for a regression, with their graph.
            labels: Shape ``(B,)``.

        Returns:
            Shape ``(B,)``, what ``named_sample_losses`` gives.
        """
        one = self.one_output
        outputs = logits if one is None else one.to_raw_outputs(logits)
        return self._losses(outputs, labels.to(outputs.device))

    def _losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        if self._loss is None:
            return builtin_per_sample_losses(self.loss_name, outputs, labels)
        return self._loss(outputs, labels)

    def constants(
        self, radius: float, clip_norm: float | None = None
    ) -> Mapping[str, Assumption]:
        """Return the constants that bounds and certificates use.

        Args:
            radius: B > 0, bound on ``||x||`` over all samples, or on ``||(x, 1)||`` if
                the model has a bias.
            clip_norm: Norm to which training clips per-sample gradients, or None.

        Returns:
            ``strong_convexity``, ``smoothness``, ``gradient_bound`` and
            ``hessian_lipschitz`` as far as they hold
            (``models/sequential/convex_loss_constants.py`` has the formulas); for a
            model that is not convex at most ``gradient_bound``, by clipping.
        """
        validate.number(above=0, radius=radius)
        if clip_norm is not None:
            validate.number(above=0, clip_norm=clip_norm)
        if not self.convex:
            return constants_without_convexity(clip_norm)
        if self.label_loss is not None:
            columns, is_mean = self.label_columns, self._averages_labels
            return constants_over_labels(
                self.label_loss, self.l2, radius, clip_norm, columns, is_mean=is_mean
            )
        return convex_constants(self.loss_name, self.l2, radius, clip_norm=clip_norm)

    def weakly_convex_constants(self, radius: float) -> Mapping[str, Assumption]:
        """Return the proven constants of a nonconvex loss; most models have none.

        They are separate from ``constants``, whose users rely on convexity.

        Args:
            radius: R > 0, bound on ``||x||`` over all samples.

        Returns:
            Nothing, or ``gradient_bound`` (G, data term), ``smoothness`` (L, including
            l2) and ``weak_convexity`` (rho). For all parameters and without clipping,
            every sample's Hessian lies between -rho and L.
        """
        return {}

    def state_dict(self, params: Tensor) -> dict[str, Tensor]:
        """Return a state dict for the module's ``load_state_dict``.

        Args:
            params: Shape ``(P,)``.

        Returns:
            Views of ``params`` by name, with shared parameters under each of their
            names; copies of the running statistics; and the module's other buffers.
        """
        self._check_params(params)
        values = self.named(params)
        values |= self.statistics.read(values, params.dtype)
        return state_dict_with(self._module, values)

    def from_state_dict(self, state: Mapping[str, Tensor]) -> Tensor:
        """Return the flat vector of a module's ``state_dict``.

        Args:
            state: Name to tensor, as the module names them.

        Returns:
            A copy, shape ``(P,)``, type and device of the tensors.

        Raises:
            InvalidArgumentError: If a name is missing or unknown, a shape differs, or
                shared parameters or buffers differ from the model's.
        """
        segments = self.segments | dict(self.statistics.segments)
        check_names_and_shapes(state, self._module, segments)
        parts = [
            *map(state.get, self.segments),
            *self.statistics.entries(state).values(),
        ]
        flat = torch.cat([cast(Tensor, part).detach().reshape(-1) for part in parts])
        check_constants(state, self.state_dict(flat))
        return flat

    def _outputs(self, named: Mapping[str, Tensor], features: Tensor) -> Tensor:
        """Return the module's outputs, ``(B,)`` where the loss takes one number."""
        buffers = {
            name: buffer.to(features)
            if buffer.is_floating_point()
            else buffer.to(features.device)
            for name, buffer in self._buffers.items()
        }
        statistics = self.statistics.read(
            named, torch.float32 if self.only_float32 else features.dtype
        )
        own = {**named, **buffers, **statistics}
        if not self.uses_training_mode or dropout_generator() is None:
            outputs = self._call_module(own, features)
        else:
            updates = bool(statistics) and updates_statistics()
            with training_mode_if_dropout(
                self._module,
                features.device,
                statistics=updates,
                beyond_torch=self.draws_beyond_torch,
            ):
                outputs = self._call_module(own, features)
            if updates:
                self.statistics.write(own, named)
        return self._check_and_squeeze_outputs(outputs, len(features))

    def _call_module(self, own: Mapping[str, Tensor], features: Tensor) -> Tensor:
        """Run the module on parameters and buffers; outputs have the input dtype."""
        if features.dtype != torch.float64:
            return self._cast_outputs(self._forward(own, features), features)
        if not self.only_float32:
            try:
                return self._cast_outputs(self._forward(own, features), features)
            except RuntimeError as error:
                if not is_dtype_error(error):
                    raise
        found = call_in_float32(self._module, own, features)
        self.only_float32 = True
        return found

    def _forward(self, own: Mapping[str, Tensor], x: Tensor) -> Any:
        """Return what the module returns with these parameters and buffers.

        Swapping them into an MLP takes longer than its arithmetic, so its layers are
        applied directly, unless a hook observes them.
        """
        module = self._module
        if self.structure is None or any(map(has_forward_hooks, module.modules())):
            with without_checkpoints():
                return functional_call(module, dict(own), x)
        for name, layer in list(module.named_children()) or [("", module)]:
            if type(layer) is nn.Linear:
                prefix = name and f"{name}."
                x = functional.linear(
                    x, own[f"{prefix}weight"], own.get(f"{prefix}bias")
                )
            else:
                x = layer(x)
        return x

    def _cast_outputs(self, answer: Any, like: Tensor) -> Tensor:
        """Cast the logits to the input dtype, and record whether that was needed."""
        outputs = extract_logits(answer, self._module)
        found = cast_like(outputs, like)
        self.recast = self.recast or found is not outputs
        return found

    def _check_and_squeeze_outputs(self, answer: Any, rows: int) -> Tensor:
        """Check the outputs' shape; drop the last dimension of single outputs."""
        outputs = extract_logits(answer, self._module)
        if rows == 1 and outputs.shape[:1] != (1,):
            outputs = outputs[None]  # ``squeeze()`` removed the batch dimension
        if self.label_columns and outputs.shape[1:] != (self.label_columns,):
            raise UnsupportedModelError(
                f"module: must return {self.label_columns} outputs per sample, one for "
                f"each label, got the shape {tuple(outputs.shape[1:])}; change its "
                "last layer"
            )
        if self.loss_name in ("binary-logistic", "squared-error"):
            if outputs.ndim == 2 and outputs.shape[1] == 1:
                return outputs[:, 0]
            fits = outputs.ndim == 1
        else:
            fits = self.loss_name == "custom" or outputs.ndim == 2
        if not fits:
            needed = "(B, C)" if self.loss_name == "cross-entropy" else "(B, 1) or (B,)"
            raise UnsupportedModelError(
                f"module: must return outputs of shape {needed} for {self.loss_name}, "
                f"got {tuple(outputs.shape)}; flatten its input or change its last "
                "layer"
            )
        return outputs

    def _expand_single_logit(self, outputs: Tensor) -> Tensor:
        """Return logits ``[0, z]`` for a single logit, other outputs unchanged."""
        return (
            outputs
            if self.one_output is None
            else self.one_output.to_predictions(outputs)
        )

    def _predict_all_batched(
        self, stack: LinearStack, params: Tensor, features: Tensor
    ) -> Tensor:
        """Return ``predict_all`` by products batched over chunks of peers."""
        x = features.reshape(len(features), -1)
        outputs = peer_outputs_on_same_inputs(stack, params, x)
        single = self.loss_name != "cross-entropy"
        return self._expand_single_logit(outputs[..., 0] if single else outputs)

    def _check_params(self, params: Tensor) -> None:
        if params.shape != (self.size,):
            raise InvalidArgumentError(
                f"params: must have the shape ({self.size},), got "
                f"{tuple(params.shape)}; pass one peer's row of (N, P)"
            )


def _feature_layer(module: nn.Module, name: str | None) -> str | None:
    """Return the layer whose input is the features; see ``FlatModel.from_module``."""
    if name is not None:
        known = [key for key, _ in module.named_modules() if key]
        if name not in known:
            raise InvalidArgumentError(
                f"feature_layer: must be one of {', '.join(known)}, got "
                f"{validate.safe_repr(name)}"
            )
        return name
    children = list(module.named_children())
    if type(module) is not nn.Sequential or type(children[-1][1]) is not nn.Linear:
        return None
    before = any(next(c.parameters(), None) is not None for _, c in children[:-1])
    return children[-1][0] if before else None


def _with_outputs(module: nn.Module, count: int) -> nn.Module:
    """Return a copy whose last linear layer has ``count`` outputs, not initialized."""
    found = copy.deepcopy(module)
    layers = [layer for layer in found.modules() if isinstance(layer, nn.Linear)]
    for last in layers[-1:]:
        last.out_features = count
        last.weight = nn.Parameter(torch.zeros(count, last.in_features))
        if last.bias is not None:
            last.bias = nn.Parameter(torch.zeros(count))
    return found


def _inputs_and_labels(batch: Batch) -> tuple[Tensor, Tensor]:
    return batch if isinstance(batch, tuple) else (batch.inputs, batch.labels)
