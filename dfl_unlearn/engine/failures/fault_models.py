"""Individual fault models; ``engine.failures.plan`` combines them.

Every model is a frozen dataclass with a registered name. Experiment files list them as
``[[training.faults.models]]`` with, e.g., ``use = "markov-churn"``.
"""

import math
from dataclasses import dataclass
from typing import Any, Literal, Protocol, runtime_checkable

from dfl_unlearn._core import validate
from dfl_unlearn._core.roster import Peer, validated_peer
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.registry import Registry

Event = Literal["up", "down", "leave", "crash"]

LAST_ROUND = 10_000_000
"""The largest round that a fault model may refer to."""
_OLDEST = 64  # maximum staleness in rounds; each costs one more copy of the state


@runtime_checkable
class FaultModel(Protocol):
    """Interface of a fault model: one kind of failure and its parameters."""

    def peers_named(self) -> tuple[Peer, ...]:
        """Return the peers that the model refers to, for a bounds check."""
        ...


fault_models: Registry[FaultModel] = Registry(
    "faults",
    packages=(
        "dfl_unlearn.engine.failures.fault_models",
        "dfl_unlearn.engine.failures.byzantine",
    ),
)


def faulty_peer(peer: object, argument: str) -> Peer:
    """Validate a fault model's peer, which is given as in a forget request."""
    found = validated_peer(peer, argument)
    if isinstance(found, int):
        named: dict[str, Any] = {argument: found}
        validate.integer(at_least=0, why="or give its name as a string", **named)
    return found


class _AnyPeers:
    """Base of the fault models that can affect any peer and name none."""

    def peers_named(self) -> tuple[Peer, ...]:
        """Return no peers."""
        return ()


@fault_models.register("markov-churn")
@dataclass(frozen=True, kw_only=True)
class MarkovChurn(_AnyPeers):
    """Peers go down and come back according to independent two-state Markov chains.

    All peers are up in round 0. A peer that is down does not compute, send or receive.
    Its state is frozen and it does not catch up, because batches are indexed by the
    round. In the long run a peer is up in a fraction ``p_return / (p_leave +
    p_return)`` of the rounds, for 1 / p_leave consecutive rounds on average.

    Attributes:
        p_leave: Probability that a peer that is up is down in the next round.
        p_return: Probability that a peer that is down is up in the next round.

    Example:
        >>> from dfl_unlearn import FaultPlan, MarkovChurn
        >>> fault = MarkovChurn(p_leave=0.05, p_return=0.3)
        >>> FaultPlan(models=(fault,)).transient
        True
    """

    p_leave: float
    p_return: float

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.number(
            p_leave=self.p_leave, p_return=self.p_return, at_least=0, at_most=1
        )


@fault_models.register("scheduled-churn")
@dataclass(frozen=True, kw_only=True)
class ScheduledChurn:
    """Specified peers go down, return, leave or crash in specified rounds.

    ``down`` freezes a peer and ``up`` brings it back. ``leave`` is permanent, and the
    peer's data are gone. ``crash`` loses the peer's state. The peer restarts as soon as
    it can; in that round it sends nothing and does no local work, and its momentum is
    reset to 0. To restart from its neighbours it stays down until one of their messages
    arrives.

    ``retrain``, ``fast-retrain``, ``short-retrain``, ``newton-fisher`` and ``rr-du``
    can forget a departed peer's samples, alone or as part of a class. The first peer
    that is online announces the request. No step reads the missing samples, and options
    that would need them are refused. Retraining runs without the departed peers from
    its first round, and the scores of further training exclude them. ``departed`` lists
    them and ``members`` lists the others, both on an outcome and on a run.

    Until its samples are unlearned, a departed peer still relays models in the rounds
    that ``retrain`` repeats. It is not counted among the peers that a ``pending``
    request covers.

    Attributes:
        events: Triples (round, peer, event) with rounds from 0. An event holds from its
            round on; within a round, later entries take precedence.
        restart: ``neighbours`` restarts from the weighted average of the models
            received in that round, ``checkpoint`` from the peer's last local
            checkpoint.
        checkpoint_every: Rounds between local checkpoints; before the first, the
            initial parameters are used. Only for ``checkpoint``.

    Example:
        >>> from dfl_unlearn import FaultPlan, ScheduledChurn
        >>> fault = ScheduledChurn(events=((90, 3, "leave"),))
        >>> FaultPlan(models=(fault,)).transient
        False
    """

    events: tuple[tuple[int, Peer, Event], ...]
    restart: Literal["neighbours", "checkpoint"] = "neighbours"
    checkpoint_every: int = 10

    def __post_init__(self) -> None:
        """Validate the settings."""
        for k, event in enumerate(self.events):
            if len(event) != 3:
                raise InvalidArgumentError(
                    f"events.{k}: must be (round, peer, event), got "
                    f"{validate.safe_repr(event)}"
                )
            when: dict[str, Any] = {f"events.{k}.0": event[0]}
            validate.integer(at_least=0, at_most=LAST_ROUND, **when)
            faulty_peer(event[1], f"events.{k}.1")
            validate.one_of(
                ("up", "down", "leave", "crash"), **{f"events.{k}.2": event[2]}
            )
        validate.one_of(("neighbours", "checkpoint"), restart=self.restart)
        validate.integer(checkpoint_every=self.checkpoint_every, at_least=1)

    @property
    def crashes(self) -> bool:
        """Whether any event is a crash."""
        return any(what == "crash" for _, _, what in self.events)

    def peers_named(self) -> tuple[Peer, ...]:
        """Return the peers of the events."""
        return tuple(peer for _, peer, _ in self.events)


@fault_models.register("message-loss")
@dataclass(frozen=True, kw_only=True)
class MessageLoss(_AnyPeers):
    """Every message is lost independently with probability p, without notification.

    ``p`` is in [0, 1).

    Example:
        >>> from dfl_unlearn import FaultPlan, MessageLoss
        >>> fault = MessageLoss(p=0.05)
        >>> FaultPlan(models=(fault,)).transient
        True
    """

    p: float

    def __post_init__(self) -> None:
        """Validate the settings."""
        if isinstance(self.p, int | float) and self.p == 1:
            raise InvalidArgumentError(
                f"p: must be < 1 (nothing would ever arrive), got {self.p}"
            )
        validate.number(p=self.p, at_least=0, below=1)


@fault_models.register("delay")
@dataclass(frozen=True, kw_only=True)
class Delay(_AnyPeers):
    """Messages arrive a random number of rounds late, so peers mix stale models.

    In each round a peer uses the newest model received from every neighbour; one that
    is too stale counts as missing. A message that arrives while its receiver is down is
    lost.

    Attributes:
        probabilities: Probabilities of a delay of 0, 1, ..., d_max rounds; sum to 1.
        max_staleness: Maximum age of a model in rounds, at most 64; None is d_max.

    Example:
        >>> from dfl_unlearn import FaultPlan, Delay
        >>> fault = Delay(probabilities=(0.8, 0.2))
        >>> FaultPlan(models=(fault,)).transient
        True
    """

    probabilities: tuple[float, ...]
    max_staleness: int | None = None

    def __post_init__(self) -> None:
        """Validate the settings."""
        if not 1 <= len(self.probabilities) <= _OLDEST + 1:
            raise InvalidArgumentError(
                f"probabilities: must be 1 to {_OLDEST + 1} numbers, got "
                f"{len(self.probabilities)}"
            )
        for k, p in enumerate(self.probabilities):
            named: dict[str, Any] = {f"probabilities.{k}": p}
            validate.number(at_least=0, at_most=1, **named)
        total = math.fsum(self.probabilities)
        if abs(total - 1) > 1e-9:
            raise InvalidArgumentError(f"probabilities: must sum to 1, got {total:g}")
        if self.max_staleness is not None:
            validate.integer(
                max_staleness=self.max_staleness, at_least=0, at_most=_OLDEST
            )

    @property
    def oldest(self) -> int:
        """The maximum staleness at which a model is still used."""
        if self.max_staleness is None:
            return len(self.probabilities) - 1
        return self.max_staleness


@fault_models.register("straggler")
@dataclass(frozen=True, kw_only=True)
class Straggler(_AnyPeers):
    """Stragglers: some peers need several rounds for their local work.

    With ``slowdown`` k, a straggler finishes its work in rounds k-1, 2k-1, ..., that is
    floor(T / k) times in T rounds. It sends and mixes in every round.

    Attributes:
        share: Fraction of peers that are stragglers, rounded down to a number of peers;
            the seed determines which.
        slowdown: k, the number of rounds that its local work takes.
        policy: With ``last``, neighbours use the straggler's last model meanwhile. With
            ``wait``, all peers wait, which costs simulated time and changes no result.

    Example:
        >>> from dfl_unlearn import FaultPlan, Straggler
        >>> fault = Straggler(share=0.25, slowdown=4)
        >>> FaultPlan(models=(fault,)).transient
        True
    """

    share: float
    slowdown: int
    policy: Literal["last", "wait"] = "last"

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.number(share=self.share, at_least=0, at_most=1)
        validate.integer(slowdown=self.slowdown, at_least=1, at_most=LAST_ROUND)
        validate.one_of(("last", "wait"), policy=self.policy)


@fault_models.register("network-split")
@dataclass(frozen=True, kw_only=True)
class NetworkSplit:
    """A temporary network partition: no message crosses between the two sides.

    ``peers`` form one side. The split lasts from round ``start`` to ``end``, exclusive.

    Example:
        >>> from dfl_unlearn import FaultPlan, NetworkSplit
        >>> fault = NetworkSplit(start=5, end=9, peers=(0, 1))
        >>> FaultPlan(models=(fault,)).transient
        True
    """

    start: int
    end: int
    peers: tuple[Peer, ...]

    def __post_init__(self) -> None:
        """Validate the settings.

        Raises:
            InvalidArgumentError: If ``peers`` is empty or has duplicates.
        """
        validate.integer(start=self.start, at_least=0, at_most=LAST_ROUND)
        validate.integer(end=self.end, at_least=self.start + 1, at_most=LAST_ROUND)
        for k, peer in enumerate(self.peers):
            faulty_peer(peer, f"peers.{k}")
        if not self.peers or len(set(self.peers)) != len(self.peers):
            raise InvalidArgumentError(
                f"peers: must name each peer of one side once, got "
                f"{validate.safe_repr(self.peers)}"
            )

    def peers_named(self) -> tuple[Peer, ...]:
        """Return the peers of one side."""
        return self.peers


@fault_models.register("duplicate")
@dataclass(frozen=True, kw_only=True)
class Duplicate(_AnyPeers):
    """Messages arrive twice; the copy is detected by sender and number, and dropped.

    A delivered message is duplicated with probability ``p``. This changes no result;
    occurrences are counted.

    Example:
        >>> from dfl_unlearn import FaultPlan, Duplicate
        >>> fault = Duplicate(p=0.1)
        >>> FaultPlan(models=(fault,)).transient
        True
    """

    p: float

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.number(p=self.p, at_least=0, at_most=1)


@fault_models.register("reorder")
@dataclass(frozen=True, kw_only=True)
class Reorder(_AnyPeers):
    """Messages of a round arrive out of order; sequence numbers restore the order.

    A delivered message is overtaken by a later one with probability ``p``. This changes
    no result; occurrences are counted.

    Example:
        >>> from dfl_unlearn import FaultPlan, Reorder
        >>> fault = Reorder(p=0.1)
        >>> FaultPlan(models=(fault,)).transient
        True
    """

    p: float

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.number(p=self.p, at_least=0, at_most=1)
