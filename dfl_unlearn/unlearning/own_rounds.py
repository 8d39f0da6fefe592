"""The rounds that a protocol runs by hand, for the clock, the curve and the film.

A program states one thing after another, although the peers act at the same time. Three
rules say which of its messages are simultaneous:

- An ``exchange`` is one round.
- Calls of ``neighbours`` form one round, until one of them reads a model that has
  changed since that round began, or asks for the same peer again.
- A ``send`` is a round with one message. The next must start where it ended, unless
  something else has happened in between.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.engine.messages.transport import Edge, Transport
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.simulation.training.round_observer import RoundObserver


class Heard(Mapping[int, Tensor]):
    """What one peer has received in a round, by sender.

    All receivers share one copy of a value, so each lookup returns a new copy.
    """

    def __init__(self, values: Mapping[int, Tensor]) -> None:
        """Take the shared values."""
        self._values = values

    def __getitem__(self, sender: int) -> Tensor:
        """Return a copy of a sender's value."""
        return self._values[sender].clone()

    def __iter__(self) -> Iterator[int]:
        """Iterate over the senders, ascending."""
        return iter(self._values)

    def __len__(self) -> int:
        """Return the number of senders."""
        return len(self._values)

    def __repr__(self) -> str:
        """Show it as a dictionary."""
        return repr(self._values)


@dataclass
class _NeighboursRound:
    """Calls of ``neighbours`` whose messages are logged together when the round ends.

    Attributes:
        nbytes: The size of a model.
        has_heard: Marks the peers that have received, ``(N,)``.
        has_changed: Marks the models that have changed since it began, ``(N,)``.
        later_work: The gradients that each peer has taken since it received, ``(N,)``.
        edges: The messages.
    """

    nbytes: int
    has_heard: NDArray[np.bool_]
    has_changed: NDArray[np.bool_]
    later_work: NDArray[np.float64]
    edges: list[Edge] = field(default_factory=list)


class OwnRounds:
    """Logs a protocol's own rounds and work in the order in which they happen.

    Attributes:
        count: The number of rounds so far.
    """

    def __init__(
        self,
        transport: Transport,
        observe: Callable[[PeerState], RoundObserver | None],
    ) -> None:
        """Take the function that announces rounds from a state to their observer."""
        self._transport, self._observe = transport, observe
        self._observer: RoundObserver | None = None
        self._open: _NeighboursRound | None = None
        self._last_send: Edge | None = None
        self.count = 0

    def exchange(
        self, state: PeerState, values: Mapping[Edge, Tensor]
    ) -> dict[int, dict[int, Tensor]]:
        """Send values once, and return those that arrive, by receiver and sender."""
        self._begin_round(state)
        sizes = {edge: value.nbytes for edge, value in values.items()}
        distinct = {id(value): value for value in values.values()}
        copies = {key: value.detach().clone() for key, value in distinct.items()}
        heard: dict[int, dict[int, Tensor]] = {}
        for edge in sorted(self._transport.send_once("exchange", sizes)):
            heard.setdefault(edge[1], {})[edge[0]] = copies[id(values[edge])]
        return heard

    def neighbours(self, state: PeerState, receiver: int, senders: list[int]) -> None:
        """Add the models that some peers send to one to the right round."""
        for sender in senders:
            self._transport.check_link(sender, receiver, "model")
        now = self._open
        if now is None or now.has_heard[receiver] or now.has_changed[senders].any():
            self._begin_round(state)
            has_heard, has_changed = np.zeros((2, state.n), dtype=np.bool_)
            now = self._open = _NeighboursRound(
                state.params[0].nbytes, has_heard, has_changed, np.zeros(state.n)
            )
        now.has_heard[receiver] = True
        now.edges += [(sender, receiver) for sender in senders]

    def send(self, state: PeerState, edge: Edge, kind: str, nbytes: int) -> None:
        """Send one message, which must continue a chain that it directly follows."""
        self._transport.check_link(*edge, kind)
        if (last := self._last_send) is not None and last[1] != edge[0]:
            example = f"{{{last}: value, {edge}: other}}"
            if last == edge:
                example = f"{{{edge}: torch.cat([value, other])}}"
            raise InvalidArgumentError(
                f"source: must be peer {last[1]}, which the send just before has "
                f"reached, got {edge[0]}; messages that leave at the same time are one "
                f"round, so outside local() call heard = peers.exchange({example}), "
                "and read heard[target][source]"
            )
        self._begin_round(state)
        self._transport.send_all(kind, [edge], nbytes)
        self._last_send = edge

    def work(self, samples: NDArray[np.float64], peers: NDArray[np.int64]) -> None:
        """Log gradients; those of a peer that has just received follow that round."""
        self._last_send = None
        if self._open is not None:
            is_later = self._open.has_heard[peers]
            self._open.later_work[peers[is_later]] += samples[is_later]
            samples, peers = samples[~is_later], peers[~is_later]
        self._transport.work(samples, peers)

    def note_change(self, peer: int) -> None:
        """Note that a peer's model has changed."""
        if self._open is not None:
            self._open.has_changed[peer] = True

    def note_replacement(self, old: Tensor, new: Tensor) -> None:
        """Note that all models, ``(N, P)``, are replaced."""
        self._last_send = None
        if self._open is not None:
            self._open.has_changed |= (old != new).any(dim=1).numpy()

    def end_chain(self) -> None:
        """Note an action between two sends."""
        self._last_send = None

    def flush(self) -> None:
        """Log the messages of an open round of ``neighbours``, before any others."""
        ended, self._open, self._last_send = self._open, None, None
        if ended is not None:
            self._transport.send_all("model", sorted(ended.edges), ended.nbytes)
            self._transport.work(ended.later_work)

    def finish(self, state: PeerState) -> None:
        """End the last round in this state, before rounds that record themselves."""
        self.flush()
        if self._observer is not None:
            self._observer.after_round(state)
        self._observer = None

    def _begin_round(self, state: PeerState) -> None:
        """Begin a round; all that has happened since the last one belongs to that."""
        self.flush()
        if self._observer is None:
            self._observer = self._observe(state)
        else:
            self._observer.after_round(state)
        self.count += 1
