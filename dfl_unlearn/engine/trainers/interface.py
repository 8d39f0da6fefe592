"""The interface of synchronous gossip trainers: work before and after mixing.

For each fixed block of peers, a round has three phases: work before mixing, ``W @
rows`` for everything in ``mixed``, and work after mixing. A trainer defines the first
and last phases, and may replace the weights or the aggregation rule. It sees other
peers only through their messages.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import (
    TYPE_CHECKING,
    ClassVar,
    Literal,
    Protocol,
    get_args,
    runtime_checkable,
)

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.array_types import Floats
from dfl_unlearn.engine.trainers.support import PrivateSteps as PrivateSteps
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import InvalidArgumentError, InvalidTypeError

if TYPE_CHECKING:
    from dfl_unlearn.engine.config import SimulationConfig
    from dfl_unlearn.topology.graph import Topology, TopologySchedule
    from dfl_unlearn.topology.mixing import Stochastic

Form = Literal["atc", "cta"]
Iteration = Literal["atc", "cta", "gradient_tracking", "events"]


@dataclass(frozen=True)
class Report:
    """Metrics from the local work of k peers.

    Attributes:
        loss: Loss of each peer's first batch (data term, mean), NaN if it is empty,
            shape ``(k,)``; an array, or a tensor if the state is on a GPU.
        norms: Sum over the steps of the norm of the data term's gradient, ``(k,)``.
    """

    loss: Floats | Tensor
    norms: Floats | Tensor


@dataclass(frozen=True, kw_only=True, eq=False)
class ReceivedMessages:
    """Copies of the vectors that k peers aggregate, each with d >= 1 messages.

    The P columns exclude local layers.

    Attributes:
        name: The entry of the trainer's ``mixed`` that these vectors belong to.
        own: The peers' local vectors, shape ``(k, P)``. For a peer that lost its state
            in a crash, this is the median of its messages.
        rows: The received messages, by ascending sender, shape ``(k, d, P)``.
        weights: Their entries of the round's mixing matrix, shape ``(k, d)``.
        own_weight: Weights of the local vectors, shape ``(k,)``.
    """

    name: str
    own: Tensor
    rows: Tensor
    weights: Tensor
    own_weight: Tensor

    def average(self) -> Tensor:
        """Return the weighted sum of local vectors and messages, ``(k, P)``."""
        total = self.own * self.own_weight[:, None]
        for j in range(self.rows.shape[1]):
            total += self.rows[:, j] * self.weights[:, j, None]
        return total


class Rows(Protocol):
    """The state of one chunk's peers, by name."""

    def __getitem__(self, name: str) -> Tensor:
        """Return ``params`` or a slot, ``(k, P)`` or ``(k, 1)``; writes persist."""
        ...

    def __setitem__(self, name: str, value: Tensor) -> None:
        """Complete an operation in place, such as ``rows["params"] -= step``."""
        ...


class ChunkWork(Protocol):
    """The computations that a trainer can request at the peers of one chunk."""

    @property
    def config(self) -> "SimulationConfig":
        """The run's settings; on a worker they lack the ``schedule``."""
        ...

    @property
    def peers(self) -> NDArray[np.int64]:
        """The peers' global indices, shape ``(k,)``, in any order."""
        ...

    def draws(self, t: int, draw: int = 0) -> list[np.random.Generator]:
        """Return a fresh generator for each peer, keyed by seed, peer, t and draw."""
        ...

    def participants(self, t: int) -> NDArray[np.bool_]:
        """Return the mask of all N peers that train in round t; see ``Trainer``."""
        ...

    def without(self, idle: NDArray[np.bool_]) -> "ChunkWork":
        """Return this work, with no effect at the marked peers, ``(k,)``.

        Their local steps are skipped, and report the loss NaN and the norm 0.
        """
        ...

    def steps(self, t: int, params: Tensor, rows: Rows) -> Report:
        """Take the local steps of round t on ``params``, in place.

        The optimizer state is stored in slots of ``rows``.
        """
        ...

    def sampled_steps(self, t: int, params: Tensor, rows: Rows) -> Report:
        """Like ``steps``, at the k participants only, with updates scaled by N / k."""
        ...

    def gradient(self, t: int, params: Tensor) -> tuple[Tensor, Report]:
        """Return the gradients of the objectives on the batch of round t, ``(k, P)``.

        They include l2 and weight decay, and the factor of ``peer_weighting``. The
        running statistics in ``params`` are updated, as by any pass in training mode.
        """
        ...

    def dp_sgd_step(self, t: int, params: Tensor) -> Report:
        """Take the single DP-SGD step of round t on ``params``, in place.

        Its parameters are the trainer's attribute ``private``, a ``PrivateSteps``.
        """
        ...

    def rate(self, t: int) -> float:
        """Return the learning rate of round t."""
        ...


@runtime_checkable
class Trainer(Protocol):
    """A synchronous gossip training algorithm, defined on blocks of peers.

    ``TrainerSupport`` lists the optional members.
    """

    @property
    def form(self) -> Iteration:
        """Name of the iteration form, used by recursions that model it."""
        ...

    @property
    def slots(self) -> tuple[str, ...]:
        """Names of each peer's state besides its parameters; initially zero."""
        ...

    @property
    def mixed(self) -> tuple[str, ...]:
        """Names of the vectors sent over edges: ``params`` and any of ``slots``."""
        ...

    def check(self, config: "SimulationConfig") -> None:
        """Raise if the trainer is incompatible with the other settings."""
        ...

    def start(self, rows: Rows, work: ChunkWork, t: int) -> None:
        """Initialize the slots of a state that lacks them, before round t."""
        ...

    def before(self, rows: Rows, work: ChunkWork, t: int) -> Report | None:
        """Update the state in place before mixing; None if no local work was done."""
        ...

    def after(self, old: Rows, new: Rows, work: ChunkWork, t: int) -> Report | None:
        """Update ``new`` in place after the mixing of round t (from 0).

        ``old`` is the read-only state before mixing; ``new`` holds the mixed state and
        the slots that are not sent. Returns the metrics of the local work, if any.
        """
        ...


class StatelessTrainer:
    """Base of trainers that keep and mix only the parameters."""

    slots: ClassVar[tuple[str, ...]] = ()
    mixed: ClassVar[tuple[str, ...]] = ("params",)

    def check(self, config: "SimulationConfig") -> None:
        """Accept any settings."""

    def start(self, rows: Rows, work: ChunkWork, t: int) -> None:
        """Do nothing; there are no slots."""

    def after(self, old: Rows, new: Rows, work: ChunkWork, t: int) -> Report | None:
        """Do nothing; the round ends with the mixing."""
        return None


def check_trainer(given: object) -> None:
    """Reject an object that lacks a member of ``Trainer``, or has an invalid one."""
    members = [name for name in vars(Trainer) if not name.startswith("_")]
    found = TrainerSupport(given).members(members)
    missing = [name for name in members if name not in found]
    why = f"add {', '.join(missing)}" if found else "e.g. DSgd(form='atc')"
    validate.of_type(Trainer, why=why, trainer=given)
    validate.one_of(get_args(Iteration), **{"trainer.form": found["form"]})
    for name, value in found.items():
        if callable(vars(Trainer)[name]) and not callable(value):
            raise InvalidTypeError(
                f"trainer.{name}: must be a method, got {validate.safe_repr(value)}; "
                "give that hyperparameter another name"
            )


def check_unused_settings(
    trainer: object, choice: str, **users: tuple[str, ...]
) -> None:
    """Reject non-default settings that the chosen variant would ignore.

    ``choice`` is the setting that names the variant.
    ``users`` maps each setting to the variants that use it.
    """
    chosen = getattr(trainer, choice)
    for name, variants in users.items():
        value = getattr(trainer, name)
        if chosen not in variants and value != getattr(type(trainer), name):
            raise InvalidArgumentError(
                f"{name}: must stay at its default with {choice}={chosen!r}, got "
                f"{value}; it is for {choice}={' or '.join(map(repr, variants))}"
            )


def message_bytes(config: "SimulationConfig", size: int) -> int:
    """Return the payload in bytes of one training message, given the model size."""
    trainer, support = config.trainer, TrainerSupport(config.trainer)
    if own := support.message_bytes:
        return int(own(size, config.item_size))
    single = support.numbers
    return config.item_size * sum(1 if m in single else size for m in trainer.mixed)


def trainer_mixing_topologies(
    trainer: Trainer, schedule: "TopologySchedule"
) -> "TopologySchedule":
    """Return the topologies that a trainer mixes with; usually the given ones."""
    network = TrainerSupport(trainer).network
    if network is None or isinstance(schedule, ReweightedSchedule):
        return schedule
    return ReweightedSchedule(schedule, network)


class ReweightedSchedule:
    """A topology schedule with each topology's weights replaced by the trainer's."""

    def __init__(
        self, schedule: "TopologySchedule", network: "Callable[[Topology], Topology]"
    ) -> None:
        """Wrap a schedule."""
        self._schedule, self._network = schedule, network
        self._last: tuple[Topology, Topology] | None = None
        self.n = schedule.n

    @property
    def stochastic(self) -> "Stochastic":
        """Whether the trainer's weights are row, column or doubly stochastic."""
        return self.at(0).stochastic

    def at(self, t: int) -> "Topology":
        """Return the topology of round t; the same object while it is unchanged."""
        given = self._schedule.at(t)
        if self._last is None or self._last[0] is not given:
            self._last = given, self._network(given)
        return self._last[1]
