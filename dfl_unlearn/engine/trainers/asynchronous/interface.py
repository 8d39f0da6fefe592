"""The interface of event-driven trainers: handlers for wake-ups and messages.

A trainer never sees parameters. It requests operations on model handles, and the engine
executes them later, batched over peers. The communication pattern and its timing
therefore depend only on the seed and the settings. Time is counted in periods of the
simulated clock; one round of the run is one period.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, NamedTuple, NoReturn, Protocol

from dfl_unlearn._core import validate
from dfl_unlearn.engine.trainers.interface import ChunkWork, Iteration, Rows
from dfl_unlearn.errors import UnsupportedRequestError

if TYPE_CHECKING:
    from dfl_unlearn.engine.config import SimulationConfig

WHOLE = -1
"""Part index that denotes all parameters."""


@dataclass(eq=False, slots=True)
class ModelHandle:
    """A handle to a peer's model, or to a copy that is in flight or waiting.

    The engine stores it in ``row`` in this round. ``ages`` counts the gradient steps
    applied to each part.
    """

    row: int
    ages: list[float]


class Event(NamedTuple):
    """An event of asynchronous training: a peer wakes up or receives a message.

    Attributes:
        peer: The peer at which the event occurs.
        sender: The sender of the message; the peer itself for a wake-up.
        tag: An integer for the trainer's use.
        part: Index of the model part concerned, or ``WHOLE``.
        model: The attached model, which the peer may modify. A model that was waiting
            at a peer is None after a crash.

    Example:
        >>> from dfl_unlearn import Event
        >>> event = Event(peer=1, sender=0)
        >>> event.sender == event.peer  # true only for a wake-up
        False
    """

    peer: int
    sender: int
    tag: int = 0
    part: int = WHOLE
    model: ModelHandle | None = None


class Network(Protocol):
    """The queries and operations available to a trainer while it handles an event.

    Attributes:
        members: The peers.
        up: Whether each peer is up in this round.
        models: Every peer's local model.
        notes: One number per peer for the trainer's use; initially 0.
        sizes: Number of stored samples per peer.
        traits: A standard normal number per peer, the same in every round.
        slowdown: Factor on each peer's compute time; above 1 for stragglers.
    """

    members: Sequence[int]
    up: Sequence[bool]
    models: Sequence[ModelHandle]
    notes: list[float]
    sizes: Sequence[int]
    traits: Sequence[float]
    slowdown: Sequence[float]

    def uniform(self) -> float:
        """Return the round's next seeded random number in [0, 1)."""
        ...

    def neighbours(self, peer: int) -> Sequence[int]:
        """Return the peers that a peer can send to in this round; both ends are up."""
        ...

    def partner(self, peer: int, *, weighted: bool = False) -> int | None:
        """Sample a neighbour uniformly or by mixing weight; None means the peer."""
        ...

    def pace(self, peer: int) -> float:
        """Return the duration in periods of a peer's local steps plus one message."""
        ...

    def copy(self, model: ModelHandle, into: ModelHandle | None = None) -> ModelHandle:
        """Copy a model and its ages, into an existing model or a new one."""
        ...

    def blend(
        self,
        model: ModelHandle,
        other: ModelHandle,
        *,
        keep: float,
        take: float,
        part: int = WHOLE,
    ) -> None:
        """Set a model to ``keep * model + take * other``; its ages are unchanged."""
        ...

    def train(
        self,
        peer: int,
        model: ModelHandle,
        *,
        by_age: bool = False,
        may_skip: bool = False,
    ) -> None:
        """Run a peer's local steps on a model, after its pending work.

        Args:
            peer: The peer whose samples and optimizer state are used.
            model: The peer's local model or a copy.
            by_age: Whether each part's gradient is divided by that part's age.
            may_skip: Whether to skip the steps if the peer is over a period behind.
        """
        ...

    def sleep(
        self, peer: int, periods: float, *, model: ModelHandle | None = None
    ) -> None:
        """Wake a peer later, with a model; postponed by full periods while down."""
        ...

    def send(
        self,
        message: Event,
        *,
        whole: bool = False,
        later: float = 0.0,
        insist: bool = False,
    ) -> None:
        """Send a message to a neighbour as soon as the sender's work is done.

        Args:
            message: The message. A peer's local model in it is copied; a copy is handed
                over.
            whole: Whether to send all parameters instead of only the message's part.
            later: Additional delay in periods beyond the transit time.
            insist: Whether, if the message is lost, the sender wakes up with its model
                after the fault plan's ``token_timeout``.
        """
        ...

    def average(self, peer: int, other: int) -> None:
        """Average two neighbours' models atomically, unless either message fails."""
        ...


@dataclass(frozen=True, kw_only=True)
class EventTrainer(ABC):
    """Base class of asynchronous, event-driven trainers; register in ``trainers``.

    Events depend only on the seed and the settings, never on parameters. Retraining
    therefore has the same events, and exact influence is available for SGD with or
    without momentum. Messages do not compete for bandwidth. The learning rate follows
    the round, and the loss of a peer that did not train in a round is NaN. Checkpoints
    include the messages in flight, but a forget request drops them. Faults act as
    follows:

    * Churn: an offline peer does not wake, and messages to it are lost.
    * Message loss: pairwise averages are atomic, so the mean is preserved. A lost
      walker restarts after ``FaultPlan.token_timeout`` rounds.
    * Delay: the message arrives late, and a pairwise average is cancelled.
    * Straggler: the peer is ``slowdown`` times slower, and nobody waits.
    * Crash: the peer loses its optimizer state, tokens and unfinished work.

    Training runs in one CPU process. It supports time-varying topologies, and directed
    ones if no peer has to reply. It does not support a server, ``local_layers``,
    ``peer_weighting="updates"``, ``reset_optimizer``, forged messages, Flower clients
    or models with custom averaging.

    The only supported attack is ``label-flip``.

    Attributes:
        period_s: Simulated seconds per round. None uses the time that a median peer of
            ``SimulationConfig.clock`` needs for the mean local steps and one message.

    Example:
        >>> from dfl_unlearn import EventTrainer, SimulationConfig
        >>> class TrainAlone(EventTrainer):
        ...     def begin(self, network, *, first):
        ...         for peer in network.members:
        ...             network.sleep(peer, 0.0)
        ...
        ...     def react(self, network, event):
        ...         network.train(event.peer, network.models[event.peer])
        >>> config = SimulationConfig(trainer=TrainAlone())
    """

    period_s: float | None = None

    form: ClassVar[Iteration] = "events"
    slots: ClassVar[tuple[str, ...]] = ()
    mixed: ClassVar[tuple[str, ...]] = ("params",)

    def __post_init__(self) -> None:
        """Validate the settings."""
        if self.period_s is not None:
            validate.number(period_s=self.period_s, at_least=1e-9, at_most=1e9)

    @property
    def model_parts(self) -> int:
        """Number of parts of a model; parameter k is in part k modulo this number."""
        return 1

    @property
    def answers(self) -> bool:
        """Whether peers reply to messages, which requires an undirected topology."""
        return True

    @abstractmethod
    def begin(self, network: Network, *, first: bool) -> None:
        """Start a round; ``first`` means that no wake-up is scheduled yet."""

    @abstractmethod
    def react(self, network: Network, event: Event) -> None:
        """Handle a peer's wake-up or the arrival of a message."""

    def check(self, config: "SimulationConfig") -> None:  # noqa: B027
        """Raise if the trainer is incompatible with the other settings."""

    def start(self, rows: Rows, work: ChunkWork, t: int) -> NoReturn:
        """Raise, since synchronous rounds are not supported."""
        self._reject_synchronous_use()

    def before(self, rows: Rows, work: ChunkWork, t: int) -> NoReturn:
        """Raise, since synchronous rounds are not supported."""
        self._reject_synchronous_use()

    def after(self, old: Rows, new: Rows, work: ChunkWork, t: int) -> NoReturn:
        """Raise, since synchronous rounds are not supported."""
        self._reject_synchronous_use()

    def _reject_synchronous_use(self) -> NoReturn:
        raise UnsupportedRequestError(
            "trainer: must use synchronous rounds for this, got the event-driven "
            f"{type(self).__name__}; train with d-sgd"
        )
