"""The log of a protocol's messages: who sent how much to whom, and in which step."""

import json
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

SERVER = -1
"""Stands for a peer's number where the server sends or receives."""


@dataclass(frozen=True, kw_only=True)
class Message:
    """One message between two neighbours, or between a peer and the ``SERVER``.

    Attributes:
        step: Communication step after the request, from 0.
        source: Sending peer.
        target: Receiving peer.
        kind: What it carries, e.g. ``"correction"``.
        nbytes: Payload and header, in bytes.
        round: Network round in which it was sent; None in a network without faults.
        arrived: Round in which it came to its target, -1 if it never did; likewise.
        seq: Its number at its sender, the same for every copy of it; likewise.
    """

    step: int
    source: int
    target: int
    kind: str
    nbytes: int
    round: int | None = None
    arrived: int | None = None
    seq: int | None = None


@dataclass(frozen=True, kw_only=True, eq=False)
class Passage:
    """When the messages of one step were sent in a network with faults, and arrived.

    Attributes:
        round: Network round in which they were sent.
        arrived: Round in which each came to its target, -1 if never, shape ``(M,)``.
        seqs: Number of each at its sender, equal for copies, shape ``(M,)``.
    """

    round: int
    arrived: NDArray[np.int64]
    seqs: NDArray[np.int64]


Edges = tuple[NDArray[np.int64], NDArray[np.int64]]
"""Senders and receivers of the messages of one communication step, ``(M,)`` each."""


@dataclass(frozen=True, eq=False)
class Pattern:
    """Who sends to whom, step by step; rows that go the same way share one.

    Attributes:
        steps: The edges of each step.
    """

    steps: tuple[Edges, ...]

    @cached_property
    def senders(self) -> NDArray[np.int64]:
        """The sender of every message, in order."""
        return np.concatenate([sources for sources, _ in self.steps])

    @cached_property
    def served(self) -> bool:
        """Whether the messages go to the server or come from it."""
        return any(SERVER in ends[:1] for ends in self.steps[0])


@dataclass(frozen=True, eq=False)
class Transfer:
    """One row of the log: a step of equal messages, or a whole sum over all peers.

    Attributes:
        kind: What the messages carry.
        pattern: Their way.
        nbytes: Size of each message in bytes.
        passage: When they were sent and came, in a network with faults; there every
            step is a row, since each meets faults of its own.
    """

    kind: str
    pattern: Pattern
    nbytes: int
    passage: Passage | None = None

    def arrivals(self) -> tuple[Edges, ...]:
        """Return the steps without the messages that never arrived."""
        if self.passage is None:
            return self.pattern.steps
        came = self.passage.arrived >= 0
        return tuple((s[came], t[came]) for s, t in self.pattern.steps)


@dataclass(frozen=True, eq=False)
class Paced:
    """Event-driven rounds in a log: they last their periods, whatever is sent in them.

    Attributes:
        transfers: Their rows of the log.
        samples: Per-sample gradients of every peer in them, shape ``(N,)``.
        seconds: Their length on the simulated clock.
    """

    transfers: tuple[Transfer, ...]
    samples: NDArray[np.float64]
    seconds: float


class MessageLog:
    """All messages of one attempt, in order.

    Attributes:
        guarded: Whether a ``Guard`` held messages back until a noised release.
        transfers: The rows of the log.
        paced: For the simulated clock; not kept on disk.
    """

    def __init__(self, *, guarded: bool = False) -> None:
        """Start an empty log.

        Args:
            guarded: Whether a guard watched all of it from the start.
        """
        self.guarded = guarded
        self.transfers: list[Transfer] = []
        self.paced: list[Paced] = []
        self._works: list[tuple[int, NDArray[np.int64], NDArray[np.float64]]] = []

    def append(
        self,
        kind: str,
        sources: NDArray[np.int64],
        targets: NDArray[np.int64],
        nbytes: int,
        passage: Passage | None = None,
    ) -> None:
        """Add one communication step: equal messages along the given edges.

        Args:
            kind: What the messages carry.
            sources: Sending peers, shape ``(M,)``.
            targets: Receiving peers, shape ``(M,)``.
            nbytes: Size of each message in bytes.
            passage: When they were sent and came, in a network with faults.
        """
        pattern = Pattern(((sources, targets),))
        self.transfers.append(Transfer(kind, pattern, nbytes, passage))

    def work(self, peers: NDArray[np.int64], samples: NDArray[np.float64]) -> None:
        """Note what peers compute before the next communication step.

        The simulated clock reads it; it is not kept on disk.

        Args:
            peers: Who, each once, shape ``(k,)``.
            samples: Per-sample gradients of each, a Hessian-vector product counted
                twice, shape ``(k,)``.
        """
        self._works.append((len(self.transfers), peers, samples))

    @property
    def works(self) -> list[tuple[NDArray[np.int64], NDArray[np.float64]]]:
        """What was computed: peers and their per-sample gradients, in order."""
        return [(peers, samples) for _, peers, samples in self._works]

    def computed(self, n: int) -> NDArray[np.float64]:
        """Return the per-sample gradients of each of ``n`` peers, shape ``(n,)``."""
        each = np.zeros(n)
        for _, peers, samples in self._works:
            each[peers] += samples
        for part in self.paced:
            each += part.samples
        return each

    def timeline(
        self,
    ) -> Iterator[Transfer | tuple[NDArray[np.int64], NDArray[np.float64]]]:
        """Iterate over transfers and the work (peers, samples) between them."""
        works = deque(self._works)
        for place, transfer in enumerate(self.transfers):
            while works and works[0][0] <= place:
                yield works.popleft()[1:]
            yield transfer
        for _, peers, samples in works:
            yield peers, samples

    def events(self) -> Iterator[tuple[Any, ...]]:
        """Iterate over work (peers, samples) and steps (sources, targets, bytes)."""
        for event in self.timeline():
            if isinstance(event, Transfer):
                yield from ((*edges, event.nbytes) for edges in event.arrivals())
            else:
                yield event

    def _steps(self) -> list[tuple[Transfer, Edges]]:
        return [(row, edges) for row in self.transfers for edges in row.pattern.steps]

    def __len__(self) -> int:
        """Number of messages."""
        return sum(len(row.pattern.senders) for row in self.transfers)

    def __iter__(self) -> Iterator[Message]:
        """Iterate over all messages in order."""
        for step, (row, (sources, targets)) in enumerate(self._steps()):
            passage = row.passage
            for m, (source, target) in enumerate(zip(sources, targets, strict=True)):
                yield Message(
                    step=step,
                    source=int(source),
                    target=int(target),
                    kind=row.kind,
                    nbytes=row.nbytes,
                    round=None if passage is None else passage.round,
                    arrived=None if passage is None else int(passage.arrived[m]),
                    seq=None if passage is None else int(passage.seqs[m]),
                )

    @property
    def steps(self) -> int:
        """Number of communication steps."""
        return sum(len(row.pattern.steps) for row in self.transfers)

    @property
    def nbytes(self) -> int:
        """Bytes of all messages together."""
        return sum(len(row.pattern.senders) * row.nbytes for row in self.transfers)

    def view(self, observer: int) -> list[Message]:
        """Return the messages that a peer sent or received."""
        return [m for m in self if observer in (m.source, m.target)]

    def received(self, n: int) -> NDArray[np.int64]:
        """Return how many messages each of ``n`` peers received, shape ``(n,)``.

        Messages that never arrived do not count, copies do.
        """
        counts = np.zeros(n, dtype=np.int64)
        for row in self.transfers:
            for _, targets in row.arrivals():
                np.add.at(counts, targets[targets != SERVER], 1)
        return counts

    def max_edge_bytes(self) -> int:
        """Return the most bytes that any directed edge carried."""
        carried: Counter[Pattern] = Counter()
        for row in self.transfers:
            carried[row.pattern] += row.nbytes
        loads: Counter[tuple[int, int]] = Counter()
        for pattern, nbytes in carried.items():
            for sources, targets in pattern.steps:
                for edge in zip(sources.tolist(), targets.tolist(), strict=True):
                    loads[edge] += nbytes
        return max(loads.values(), default=0)

    def rows(self) -> list[dict[str, Any]]:
        """Return one JSON-able row per communication step; see ``append_row``."""
        return [
            _fields(step, row, edges) for step, (row, edges) in enumerate(self._steps())
        ]

    def to_jsonl(self) -> str:
        """Return ``rows`` as lines of JSON; steps that come again are encoded once."""
        known: dict[object, list[tuple[str, str, str]]] = {}
        lines: list[str] = []
        for row in self.transfers:
            key = row.pattern, row.kind, row.nbytes, row.passage
            if key not in known:
                each = (_fields(None, row, edges) for edges in row.pattern.steps)
                texts = (json.dumps(fields, sort_keys=True) for fields in each)
                known[key] = [text.rpartition('"step": null') for text in texts]
            for before, _, after in known[key]:
                lines.append(f'{before}"step": {len(lines)}{after}\n')
        return "".join(lines)

    def append_row(self, row: Mapping[str, Any]) -> None:
        """Add a communication step that ``rows`` gave."""
        sources = np.array(row["sources"], dtype=np.int64)
        targets = np.array(row["targets"], dtype=np.int64)
        passage = None
        if "round" in row:
            passage = Passage(
                round=row["round"],
                arrived=np.array(row["arrived"], dtype=np.int64),
                seqs=np.array(row["seqs"], dtype=np.int64),
            )
        self.append(row["kind"], sources, targets, row["nbytes"], passage)


def _fields(step: int | None, row: Transfer, edges: Edges) -> dict[str, Any]:
    fields = {
        "step": step,
        "kind": row.kind,
        "nbytes": row.nbytes,
        "sources": edges[0].tolist(),
        "targets": edges[1].tolist(),
    }
    if row.passage is None:
        return fields
    return fields | {
        "round": row.passage.round,
        "arrived": row.passage.arrived.tolist(),
        "seqs": row.passage.seqs.tolist(),
    }
