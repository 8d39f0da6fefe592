"""The interface of synchronous gossip trainers: work before and after mixing.

For each fixed block of peers, a round has three phases: work before mixing, ``W @
rows`` for everything in ``mixed``, and work after mixing. A trainer defines the first
and last phases, and may replace the weights or the aggregation rule. It sees other
peers only through their messages.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.array_types import Floats
from dfl_unlearn.errors import InvalidArgumentError

if TYPE_CHECKING:
    from dfl_unlearn.engine.config import SimulationConfig
    from dfl_unlearn.rng import RngTree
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


@dataclass(frozen=True, kw_only=True)
class PrivateSteps:
    """The parameters of a DP-SGD step, which protects each individual sample.

    The step includes each of the peer's n stored samples independently with probability
    ``rate`` (Poisson subsampling) and clips every included gradient to ``clip_norm``.
    It adds noise with standard deviation ``noise_multiplier * clip_norm`` per
    coordinate to the *sum*, even if the batch is empty, and divides by ``rate * n``,
    which is public. ``clip_norm`` and ``noise_multiplier`` are positive, and ``rate``
    is in (0, 1].
    """

    clip_norm: float
    noise_multiplier: float
    rate: float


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

    A trainer may also define any of the following:

    * ``private`` (``PrivateSteps``): its rounds spend privacy budget in the run's
      ledger, and it trains only through ``ChunkWork.dp_sgd_step``.
    * ``numbers``: names of the ``slots`` that are scalars, shape ``(k, 1)``.
    * ``network(topology)``: maps a round's topology to the ``Topology`` whose weights
      it mixes with. ``weight_policy="push_sum"`` then only makes senders keep
      undelivered weight; the trainer tracks the mass itself.
    * ``check_network(topology)``: raises if it cannot train on that topology.
    * ``combine(heard, t)``: aggregates a ``ReceivedMessages`` to shape ``(k, P)`` in
      place of the matrix product; called for every mixed vector of peers that receive a
      message.
    * ``message_bytes(size, item_size)``: the payload of one message, if that is not all
      of ``mixed``.
    * ``participants(rng, n, t)``: the mask, shape ``(N,)``, of the peers that train in
      round t. Only their work counts, and a server exchanges models only with them.
    * ``gossips_when_idle``: true if ``before`` and ``after`` also take effect at peers
      that are slow or down; their steps then change nothing and their gradients are 0.
      Otherwise all effects of the two on such peers are undone.
    * ``goes_on``: false if training cannot continue from the peers' state alone.
    * ``backend()``: the ``Backend`` that runs its rounds in place of the engine's.
    * ``trusted`` (``Assumption``): what a guarantee assumes about foreign code in it.
    * ``linear``: false if its messages are not linear in the models, so that influence
      cannot be traced through them.
    * ``per_class``: true if the statistics of a closed-form solution are kept by class.
    * ``react``: makes it event-driven; see ``EventTrainer``.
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


def trainer_remedy(given: object) -> str:
    """Return advice for an object that is not a ``Trainer``: what it lacks."""
    members = [name for name in vars(Trainer) if not name.startswith("_")]
    missing = [name for name in members if not hasattr(given, name)]
    return (
        "e.g. DSgd(form='atc')" if missing == members else f"add {', '.join(missing)}"
    )


def optional_method(trainer: Trainer, name: str) -> Callable[..., Any] | None:
    """Return an optional trainer method; None if it is absent or not callable."""
    found = getattr(trainer, name, None)
    return found if callable(found) else None


def round_participants(
    trainer: Trainer, rng: "RngTree", n: int, t: int
) -> NDArray[np.bool_]:
    """Return the mask of the peers that train in round t; all unless it samples."""
    draw = optional_method(trainer, "participants")
    sampled: NDArray[np.bool_] = draw(rng, n, t) if draw else np.ones(n, dtype=np.bool_)
    return sampled


def can_continue_training(trainer: Trainer) -> bool:
    """Return whether further rounds can start from the peers' state alone."""
    return bool(getattr(trainer, "goes_on", True))


def samples_clients(trainer: Trainer) -> bool:
    """Return whether a trainer chooses the peers that train in each round."""
    return optional_method(trainer, "participants") is not None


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


def scalar_slots(trainer: Trainer) -> tuple[str, ...]:
    """Return the trainer's slots that hold one scalar per peer."""
    return tuple(getattr(trainer, "numbers", ()))


def message_bytes(config: "SimulationConfig", size: int) -> int:
    """Return the payload in bytes of one training message, given the model size."""
    trainer = config.trainer
    if own := optional_method(trainer, "message_bytes"):
        return int(own(size, config.item_size))
    single = scalar_slots(trainer)
    return config.item_size * sum(1 if m in single else size for m in trainer.mixed)


def trainer_mixing_topologies(
    trainer: Trainer, schedule: "TopologySchedule"
) -> "TopologySchedule":
    """Return the topologies that a trainer mixes with; usually the given ones."""
    network = optional_method(trainer, "network")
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
