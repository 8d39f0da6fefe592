"""Gossip learning: peers wake up independently and send to one random neighbour.

No peer waits. A model is merged on arrival regardless of its staleness, so the peers'
mean is not preserved, and a peer that receives more messages trains more.

A token account can regulate the traffic. On waking, a peer then sends with probability
``proactive_send_probability`` and otherwise earns a token. On receiving a model, it
sends ``reactive_message_count`` messages (randomly rounded) and pays one token for
each. Danner and Jelasity's a, C and A are ``tokens``, ``capacity`` and ``reserve``.

References:
    Ormándi, Hegedűs and Jelasity (2013), Gossip learning with linear models on fully
    distributed data.
    Hegedűs, Danner and Jelasity (2021), Decentralized learning works: an empirical
    comparison of gossip learning and federated learning.
    Danner and Jelasity (2018), Token account algorithms: the best of the proactive and
    reactive worlds.
"""

import math
from dataclasses import dataclass
from typing import ClassVar, Literal, get_args

from dfl_unlearn._core import validate
from dfl_unlearn.engine.config import SimulationConfig, trainers
from dfl_unlearn.engine.trainers.asynchronous.interface import (
    Event,
    EventTrainer,
    ModelHandle,
    Network,
)
from dfl_unlearn.errors import InvalidArgumentError

_TELLS, _ASKS = 0, 1  # tags: whether a message requests a reply
Account = Literal["none", "simple", "generalized", "randomized"]


@trainers.register("async-gossip")
@dataclass(frozen=True, kw_only=True)
class AsyncGossip(EventTrainer):
    """Asynchronous gossip learning: push or pull, merge on arrival, token accounts.

    A token account (Danner and Jelasity, 2018) makes updates spread faster without
    sending more messages. A peer earns a token when it wakes and does not send, and
    spends tokens when a model arrives. Accounts start empty, so the first rounds are
    silent. A peer that falls more than a period behind merges without training. See
    also ``EventTrainer``.

    By default, a peer sends its model to a random neighbour, which merges it and
    trains. N peers send N messages per period, or 2N with pull. The degrees and the
    merge rule decide whose data count more.

    Attributes:
        exchange: ``push`` sends the local model, ``pull`` requests the neighbour's, and
            ``push-pull`` does both. A reply holds the model from before the merge.
        merge: Weights of the local and the received model: ``average`` uses one half
            each, ``age`` their numbers of gradient steps and ``size`` the two peers'
            numbers of stored samples; ``replace`` takes the received model.
        update: The model that local steps train: the ``merged`` one; the ``received``
            one or ``both``, before the merge; or the local one on ``waking``.
        parts: Number of parts of the model; each message concerns a random one. Only
            that part is sent, unless the receiver trains the received model.
        account: Token account: ``none``, ``simple``, ``generalized``, ``randomized``.
        capacity: Token count at which a waking peer always sends, C >= 1.
        reserve: A in 1..C; a received model triggers about one message per A tokens.
            For the generalized and randomized accounts.
        useful: The models to which these two accounts react fully: ``all``, or those
            that are ``older`` than the local model or equally old.
        waking: ``periodic`` with a random phase, ``together`` from time 0, or
            ``poisson`` with exponential waiting times.
        period_spread: A peer's own period is ``exp(period_spread * z)`` rounds, with a
            standard normal z; in [0, 1].
        jitter: Maximum additional message delay in periods, uniform; in [0, 64].
        rate_by_age: Whether the gradient of a part's k-th step is divided by k;
            ``weight_decay`` is not.
        train_first: Whether every peer takes its local steps once at the start.

    Example:
        >>> from dfl_unlearn import AsyncGossip, PeerData, SimulationConfig, simulate
        >>> data = PeerData.load("gaussian-classes", peers=4, seed=0)
        >>> config = SimulationConfig(rounds=5, trainer=AsyncGossip(merge="age"))
        >>> simulate("ring", data, "logistic", config).traffic().messages.tolist()
        [4, 8, 12, 16, 20]
    """

    exchange: Literal["push", "pull", "push-pull"] = "push"
    merge: Literal["average", "age", "size", "replace"] = "average"
    update: Literal["merged", "received", "both", "waking"] = "merged"
    parts: int = 1
    account: Account = "none"
    capacity: int = 20
    reserve: int = 10
    useful: Literal["all", "older"] = "all"
    waking: Literal["periodic", "together", "poisson"] = "periodic"
    period_spread: float = 0.0
    jitter: float = 0.0
    rate_by_age: bool = False
    train_first: bool = False

    ignores_weights: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Validate the settings.

        Raises:
            InvalidArgumentError: If the reserve is above the capacity.
        """
        super().__post_init__()
        validate.one_of(("push", "pull", "push-pull"), exchange=self.exchange)
        validate.one_of(("average", "age", "size", "replace"), merge=self.merge)
        validate.one_of(("merged", "received", "both", "waking"), update=self.update)
        validate.integer(parts=self.parts, at_least=1, at_most=1024)
        validate.one_of(get_args(Account), account=self.account)
        validate.integer(
            capacity=self.capacity, reserve=self.reserve, at_least=1, at_most=1000
        )
        if self.reserve > self.capacity and self.account not in ("none", "simple"):
            raise InvalidArgumentError(
                f"reserve: must be at most capacity={self.capacity}, got "
                f"{self.reserve}; half of it is usual"
            )
        validate.one_of(("all", "older"), useful=self.useful)
        validate.one_of(("periodic", "together", "poisson"), waking=self.waking)
        validate.number(period_spread=self.period_spread, at_least=0, at_most=1)
        validate.number(jitter=self.jitter, at_least=0, at_most=64)
        validate.of_type(
            bool, rate_by_age=self.rate_by_age, train_first=self.train_first
        )

    @property
    def model_parts(self) -> int:
        """Number of parts of a model."""
        return self.parts

    @property
    def answers(self) -> bool:
        """Whether peers request their neighbours' models."""
        return self.exchange != "push"

    def check(self, config: SimulationConfig) -> None:
        """Reject ``rate_by_age`` unless the local steps are vanilla SGD.

        Raises:
            InvalidArgumentError: With momentum or another optimizer.
        """
        local = config.local
        if self.rate_by_age and not local.plain:
            raise InvalidArgumentError(
                "trainer.rate_by_age: must be False unless steps are plain SGD, got "
                f"optimizer={local.optimizer!r} with momentum={local.momentum:g}; use "
                "sgd without momentum"
            )

    def begin(self, network: Network, *, first: bool) -> None:
        """Schedule every peer's first wake-up."""
        for peer in network.members if first else ():
            if self.train_first and network.up[peer]:
                self._train(network, peer, network.models[peer])
            wait = 0.0 if self.waking == "together" else self._next_wait(network, peer)
            if self.waking == "periodic":
                wait *= network.uniform()
            network.sleep(peer, wait)

    def react(self, network: Network, event: Event) -> None:
        """Send on waking; on a message, reply, merge and spend tokens."""
        peer = event.peer
        if event.sender == peer:
            self._wake(network, peer)
            return
        own = network.models[peer]
        if event.tag == _ASKS:
            self._send(network, Event(event.sender, peer, _TELLS, event.part, own))
        if event.model is not None:
            older = event.model.ages[event.part] >= own.ages[event.part]
            self._merge_received(network, event, event.model)
            if event.tag == _TELLS:
                self._send_reactive_messages(
                    network, peer, older or self.useful == "all"
                )

    def _next_wait(self, network: Network, peer: int) -> float:
        period = math.exp(self.period_spread * network.traits[peer])
        if self.waking == "poisson":
            return -period * math.log1p(-network.uniform())
        return period

    def _wake(self, network: Network, peer: int) -> None:
        if self.update == "waking":
            self._train(network, peer, network.models[peer])
        tokens = network.notes
        chance = proactive_send_probability(
            self.account, tokens[peer], capacity=self.capacity, reserve=self.reserve
        )
        if network.uniform() < chance:
            self._gossip(network, peer)
        else:
            tokens[peer] += 1
        network.sleep(peer, self._next_wait(network, peer))

    def _send_reactive_messages(
        self, network: Network, peer: int, useful: bool
    ) -> None:
        tokens = network.notes
        mean = reactive_message_count(
            self.account, tokens[peer], reserve=self.reserve, useful=useful
        )
        if mean and network.neighbours(peer):
            for _ in range(int(mean) + (network.uniform() < mean % 1)):
                tokens[peer] -= 1
                self._gossip(network, peer)

    def _gossip(self, network: Network, peer: int) -> None:
        other = network.partner(peer)
        if other is not None:
            part = int(network.uniform() * self.parts)
            model = None if self.exchange == "pull" else network.models[peer]
            tag = _ASKS if self.answers else _TELLS
            self._send(network, Event(other, peer, tag, part, model))

    def _send(self, network: Network, message: Event) -> None:
        whole = self.update in ("received", "both")
        network.send(message, whole=whole, later=self.jitter * network.uniform())

    def _merge_received(
        self, network: Network, event: Event, received: ModelHandle
    ) -> None:
        peer, part, own = event.peer, event.part, network.models[event.peer]
        if self.update == "both":
            self._train(network, peer, own)
        if self.update in ("received", "both"):
            self._train(network, peer, received)
        ages = own.ages[part], received.ages[part]
        mine, theirs = {
            "average": (1, 1),
            "age": ages,
            "size": (network.sizes[peer], network.sizes[event.sender]),
            "replace": (0, 1),
        }[self.merge]
        take = theirs / (mine + theirs) if mine + theirs else 0.5
        network.blend(own, received, keep=1 - take, take=take, part=part)
        own.ages[part] = ages[1] if self.merge == "replace" else max(ages)
        if self.update == "merged":
            self._train(network, peer, own)

    def _train(self, network: Network, peer: int, model: ModelHandle) -> None:
        network.train(peer, model, by_age=self.rate_by_age, may_skip=True)


def proactive_send_probability(
    account: Account, tokens: float, *, capacity: int, reserve: int
) -> float:
    """Return the probability that a peer sends when it wakes."""
    if account == "randomized":
        return min(max((tokens - reserve + 1) / (capacity - reserve + 1), 0.0), 1.0)
    return float(account == "none" or tokens >= capacity)


def reactive_message_count(
    account: Account, tokens: float, *, reserve: int, useful: bool
) -> float:
    """Return the mean number of messages triggered by a model, at most ``tokens``."""
    if account == "randomized":
        return tokens / reserve if useful else 0.0
    if account == "generalized":
        return (reserve - 1 + tokens) // (reserve if useful else 2 * reserve)
    return min(tokens, 1.0)
