"""The queue of pending events and its serialization in ``PeerState.slots``.

Checkpoints and run folders store the slots, so a run resumes with its messages in
flight. A state without these slots starts with an empty queue, as does one from which
peers or samples were removed: no model from before a forget request arrives after it.
"""

import heapq
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.engine.events.round_operations import Row
from dfl_unlearn.engine.trainers.asynchronous.interface import Event, ModelHandle

PEERS = "events.peers"
"""Slot of each peer's turns, note, busy time and ages; ``(N, 3 + parts)`` float64."""
AGENDA = "events.agenda"
"""Slot of the pending events, float64; see ``pack_into_slot``."""
CARRIED = "events.carried"
"""Slot of the models that are in flight or waiting; see ``pack_into_slot``."""

_HEAD, _FIELDS = 3, 7  # header length; entry length without its ages


class QueuedEvent(NamedTuple):
    """An event with its time in periods; ties are resolved by insertion order."""

    time: float
    order: int
    insists: bool
    event: Event


class EventQueue:
    """The queue of pending events and the bookkeeping of every peer.

    Attributes:
        entries: The pending events, as a heap.
        models: The peers' local models.
        turns: Number of times each peer has run its local steps.
        notes: One number per peer, for the trainer's use.
        busy: Time at which each peer finishes its current work.
        carried: Number of other models held by entries; their rows follow the peers'.
        fresh: Whether the trainer has yet to schedule the first wake-ups.
    """

    def __init__(
        self,
        slots: Mapping[str, Tensor],
        t: int,
        *,
        members: Sequence[int],
        retained: int,
        steps: Sequence[int],
        parts: int,
    ) -> None:
        """Restore the queue from the slots of a state before round t.

        ``retained`` is the total number of retained samples, and ``steps`` each peer's
        steps per turn. Without slots, each past round counts as one turn.
        """
        self._members, self._parts = list(members), parts
        self._stamp = [float(len(members)), float(retained)]
        known: list[list[float]] = [[t, 0, 0, *[t * each] * parts] for each in steps]
        if PEERS in slots:
            known = slots[PEERS].tolist()
        self.turns = [int(row[0]) for row in known]
        self.notes = [row[1] for row in known]
        self.busy = [row[2] for row in known]
        self.models = [ModelHandle(i, row[3:]) for i, row in enumerate(known)]
        self.entries: list[QueuedEvent] = []
        self.carried, self.fresh, self._order = 0, True, 0
        if AGENDA in slots:
            self._restore_events(slots[AGENDA].numpy()[self._members])

    def add(self, time: float, event: Event, *, insists: bool = False) -> None:
        """Schedule an event."""
        heapq.heappush(self.entries, QueuedEvent(time, self._order, insists, event))
        self._order += 1

    def pop_before(self, end: float) -> QueuedEvent | None:
        """Pop the earliest event if it precedes ``end``."""
        if self.entries and self.entries[0].time < end:
            return heapq.heappop(self.entries)
        return None

    def renumber_queued_models(self) -> list[int]:
        """Renumber the models held by entries and return their previous rows."""
        self.entries.sort()
        held = dict.fromkeys(entry.event.model for entry in self.entries)
        models = [model for model in held if model is not None]
        rows = [model.row for model in models]
        for row, model in enumerate(models, start=len(self.models)):
            model.row = row
        self.carried, self.fresh = len(rows), False
        return rows

    def slots(self) -> dict[str, Tensor]:
        """Serialize everything but the models' parameters, between two rounds."""
        ages = [model.ages for model in self.models]
        known = np.column_stack([self.turns, self.notes, self.busy, ages])
        found = {PEERS: torch.from_numpy(known.astype(np.float64))}
        if self.fresh:
            return found
        nothing = ModelHandle(-1, [0.0] * self._parts)
        entries = []
        for time, _, insists, event in self.entries:
            model = event.model or nothing
            entries.append([time, insists, *event[:4], model.row, *model.ages])
        head = torch.tensor([*self._stamp, len(entries)], dtype=torch.float64)
        table = [head.expand(len(ages), -1)]
        if entries:
            rows = np.array(entries, dtype=np.float64)
            table.append(pack_into_slot(rows, self._members, len(ages)))
        return found | {AGENDA: torch.cat(table, dim=1)}

    def _restore_events(self, table: NDArray[np.float64]) -> None:
        *stamp, count = table[0, :_HEAD].tolist()
        if stamp != self._stamp:
            return
        models: dict[int, ModelHandle | None] = {-1: None}
        entries = table[:, _HEAD:].reshape(-1, _FIELDS + self._parts)
        for numbers in entries[: int(count)].tolist():
            insists, peer, sender, tag, part, row = map(int, numbers[1:_FIELDS])
            model = models.setdefault(row, ModelHandle(row, numbers[_FIELDS:]))
            event = Event(peer, sender, tag, part, model)
            self.add(numbers[0], event, insists=bool(insists))
        self.carried, self.fresh = len(models) - 1, False


def pack_into_slot(rows: Row, members: Sequence[int], n: int) -> Tensor:
    """Pack M >= 1 rows into a slot of N rows, skipping peers that have left."""
    each = -(-len(rows) // len(members))
    slot = np.zeros((n, each, rows.shape[1]), dtype=rows.dtype)
    member, place = np.divmod(np.arange(len(rows)), each)
    slot[np.asarray(members)[member], place] = rows
    return torch.from_numpy(slot.reshape(n, -1))


def pack_in_flight_models(
    rows: Sequence[Row], members: Sequence[int], n: int
) -> dict[str, Tensor]:
    """Return the slot of the in-flight or waiting models, if there are any."""
    return {CARRIED: pack_into_slot(np.array(rows), members, n)} if rows else {}


def unpack_in_flight_models(
    slots: Mapping[str, Tensor], members: Sequence[int], count: int, size: int
) -> list[Row]:
    """Return copies of the first ``count`` packed in-flight models, if any."""
    if CARRIED not in slots:
        return []
    rows = slots[CARRIED].numpy()[list(members)].reshape(-1, size)
    return [row.copy() for row in rows[:count]]
