"""Observation of the rounds of ``continue_training``, whoever calls it."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.models.flat import FlatModel


class RoundObserver(Protocol):
    """Reads the states of continued training, and must not modify them."""

    def begin(self, model: FlatModel, data: PeerData, state: PeerState) -> bool:
        """Take the starting state; return whether to observe the rounds from it."""
        ...

    def after_round(self, state: PeerState) -> None:
        """Take the state after a round; it is valid only during the call."""
        ...


_OBSERVER: ContextVar[RoundObserver | None] = ContextVar("_OBSERVER", default=None)


@contextmanager
def observing_rounds(observer: RoundObserver | None) -> Iterator[None]:
    """Set the observer for a block; None hides the block from an outer one."""
    token = _OBSERVER.set(observer)
    try:
        yield
    finally:
        _OBSERVER.reset(token)


def observer_of_rounds(
    model: FlatModel, data: PeerData, state: PeerState
) -> RoundObserver | None:
    """Announce rounds from a state; return the observer if one wants to see them."""
    observer = _OBSERVER.get()
    return observer if observer and observer.begin(model, data, state) else None
