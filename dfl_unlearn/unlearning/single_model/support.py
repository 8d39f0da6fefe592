"""What a method for one model supports, needs and guarantees, as one record."""

from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass
from numbers import Integral
from types import NoneType
from typing import Any, Literal, get_args

from dfl_unlearn._core.hooks import Hook, declared_name, declared_names, flag, function
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.forget import ForgetKind, RowKind
from dfl_unlearn.engine.record.plan import RecordPart

TaskPart = Literal[
    "forget_inputs",
    "forget_labels",
    "retain_inputs",
    "retain_labels",
    "fresh_start",
    "features",
    "texts",
    "class_count",
    "history",
]
Claim = Literal["exact", "certified"]


@dataclass(frozen=True)
class MethodSupport:
    """The optional members of a method, which it defines as plain attributes.

    Those that depend on hyperparameters are properties. An attribute of another type
    than the one below is an ordinary hyperparameter.

    * ``uses``: the set of the parts of the task that it reads.
    * ``kinds``: the set of the supported request kinds; all on samples by default.
    * ``needs``: the set of the required parts of the training record.
    * ``claim``: the best status of its certificate, ``exact`` or ``certified``.
    * ``reads_logits``: True if it refuses a model without class scores.
    * ``needs_independent_samples``: True if it refuses running statistics.
    * ``keeps``: names of the personal state that replaces ``needs`` in later requests.
    * ``check_stated_recipe(recipe, model)``: raises if it cannot use the recipe of a
      model that was trained elsewhere.
    * ``objectives(work)``, ``loss(step)``: make it a ``base`` of ``dual-optim`` and of
      ``scope-aware``, respectively. ``base`` is the method that it wraps.

    When it is given as a protocol:

    * ``network_settings``: a mapping of the fields that its name changes. Unless
      ``network_settings_by_name_only`` is True, an object without arguments gets them.
    * ``network_steps``: the limit on an owner's steps, or None; 20 by default.
    * ``retain_optional``: True if it supports ``LocalTask.forget_only``.
    * ``takes_means``: True if means of other peers' samples can replace an empty retain
      set.
    * ``deviations``: a tuple of clauses on how it differs from its paper.
    * ``refuses_networks``: why it cannot run among several peers, as a clause that
      follows "which".
    * ``divided(cycles)``: the methods that each take one cycle's part of its steps.
    * ``generator_settings``: like ``network_settings``, for an image generator. With
      ``ascends = True`` it then supports only entire classes.

    For graphs:

    * ``data_types``: the set of the classes of its data; ``TensorBatch`` by default.
    * ``trained_by``: the class of the recipe that must have trained a linear model.
    * ``processed(trained)``: the model after what it does apart from unlearning.
    """

    _owner: object

    reads_logits = flag()
    needs_independent_samples = flag()
    keeps = Hook[Set[str]](Set, frozenset())
    check_stated_recipe = function()
    objectives = function()
    loss = function()
    network_settings = Hook[Mapping[str, Any]](Mapping, {})
    network_steps = Hook[int | None](Integral | NoneType, 20)
    retain_optional = flag()
    takes_means = flag()
    deviations = Hook[Collection[str]](tuple | list, ())
    refuses_networks = Hook(str, "")
    divided = function()
    generator_settings = Hook[Mapping[str, Any]](Mapping, {})
    ascends = flag()
    data_types = Hook[Collection[type]](set | frozenset | tuple | list, (TensorBatch,))
    trained_by = Hook[Any](type, None)
    processed = function()

    @property
    def uses(self) -> frozenset[TaskPart]:
        """The parts of a task that it reads."""
        return declared_names(self._owner, "uses", get_args(TaskPart)) or frozenset()

    @property
    def stated_kinds(self) -> frozenset[ForgetKind] | None:
        """The request kinds that it declares, if it does."""
        return declared_names(self._owner, "kinds", get_args(ForgetKind))

    @property
    def kinds(self) -> frozenset[ForgetKind]:
        """The request kinds that it supports, given a retain set."""
        stated = self.stated_kinds
        return frozenset(get_args(RowKind)) if stated is None else stated

    @property
    def needs(self) -> frozenset[RecordPart]:
        """The required parts of the training record."""
        return declared_names(self._owner, "needs", get_args(RecordPart)) or frozenset()

    @property
    def claim(self) -> Claim | None:
        """The best status of its certificate."""
        claim: Claim | None = declared_name(self._owner, "claim", get_args(Claim))
        return claim

    @property
    def base(self) -> Any:
        """The method that it wraps, or None."""
        base = getattr(self._owner, "base", None)
        return base if hasattr(base, "unlearn") else None

    def has_option(self, path: str) -> bool:
        """Return whether a hyperparameter such as ``steps.optimizer`` has a value."""
        value = self._owner
        for name in path.split("."):
            value = getattr(value, name, None)
        return value is not None
