"""Progress of a request in a network with faults."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from dfl_unlearn._core.roster import name_of
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.engine.messages.faulty_transport import FaultyTransport
from dfl_unlearn.engine.messages.transport import Transport

Residual = tuple[float | None, str]
"""Norm of an influence (None if unknown) and the method that produced it."""


@dataclass(frozen=True, kw_only=True)
class RequestProgress:
    """States of a request: received, computed, charged, released, acknowledged.

    Attributes:
        states: State -> network round in which it was reached.
        applied: For each of the N peers, the network round in which it adopted the
            corrected model, or -1.
        left: Peer -> network round in which it left permanently.
        end: Network round after the protocol.
        sends: Number of transmissions, including copies.
        duplicates: Copies that arrived after the first one, and were dropped.
        stale: Pre-request models that a peer tried to send after the release; the
            transport rejects them.
        generations: Tokens of the request, replaced ones included; 0 without a token.
        dropped: Older tokens that reappeared and were dropped.
    """

    states: Mapping[str, int] = field(default_factory=dict)
    applied: tuple[int, ...]
    left: Mapping[int, int] = field(default_factory=dict)
    end: int
    sends: int = 0
    duplicates: int = 0
    stale: int = 0
    generations: int = 0
    dropped: int = 0

    @property
    def missing(self) -> tuple[int, ...]:
        """Peers that have not adopted the corrected model."""
        return tuple(i for i, t in enumerate(self.applied) if t < 0)

    def left_before(self, state: str) -> tuple[int, ...]:
        """Return the peers that had left when a state was reached."""
        reached = self.states.get(state, self.end)
        return tuple(sorted(i for i, t in self.left.items() if t <= reached))

    @property
    def left_before_start(self) -> tuple[int, ...]:
        """The peers that had left when the protocol fixed whose data it uses."""
        return self.left_before("computed" if "computed" in self.states else "received")

    def text(self) -> str:
        """Return the states with their rounds, one line."""
        done = len(self.applied) - len(self.missing)
        parts = [f"{state} (round {t})" for state, t in self.states.items()]
        parts.append(f"acknowledged ({done}/{len(self.applied)})")
        return " -> ".join(parts)


def describe_pending_peers(
    pending: tuple[int, ...],
    residual: Mapping[int, Residual],
    left: Mapping[int, int],
) -> str:
    """Describe which peers still hold residual influence."""
    here = [i for i in pending if i not in left]
    parts = []
    if here:
        holds = "hold" if len(here) > 1 else "holds"
        norms = ", ".join(_format_residual(i, residual[i]) for i in here)
        parts.append(
            f"{_format_peer_list(here)} still {holds} residual influence ({norms})"
        )
    parts += [
        f"peer {name_of(i)} left at round {left[i]} with residual influence "
        f"{_format_residual(i, residual[i])}"
        for i in pending
        if i in left
    ]
    return (
        f"incomplete: {'; '.join(parts)}; certificate covers observers who do not see "
        f"{_format_peer_list(list(pending))}"
    )


def _format_residual(peer: int, residual: Residual) -> str:
    value, mode = residual
    if value is None:
        return f"‖S_{name_of(peer)}‖ not known"
    shown = f"‖S_{name_of(peer)}‖ ≤ {round_up(value, 3):g}"
    return shown if mode == "exact" else f"{shown} by {mode.replace('_', ' ')}"


def _format_peer_list(peers: list[int]) -> str:
    return f"peer{'s' if len(peers) > 1 else ''} {', '.join(map(name_of, peers))}"


def progress_to_json(
    pending: tuple[int, ...],
    residual: Mapping[int, Residual],
    progress: RequestProgress | None,
) -> dict[str, Any]:
    """Serialize a request's progress for ``outcome.json``; empty without faults."""
    if progress is None:
        return {}
    told = asdict(progress)
    told["left"] = {str(i): t for i, t in progress.left.items()}
    return {
        "pending": list(pending),
        "residual_influence": {str(i): list(found) for i, found in residual.items()},
        "progress": told,
    }


def progress_from_json(known: Mapping[str, Any]) -> dict[str, Any]:
    """Return the outcome fields that ``progress_to_json`` serialized."""
    if "progress" not in known:
        return {}
    told = dict(known["progress"])
    told["left"] = {int(i): t for i, t in told["left"].items()}
    told["applied"] = tuple(told["applied"])
    return {
        "pending": tuple(known["pending"]),
        "residual_influence": {
            int(i): (value, mode)
            for i, (value, mode) in known["residual_influence"].items()
        },
        "progress": RequestProgress(**told),
    }


def progress_under_faults(
    transport: Transport, *, generations: int = 0, dropped: int = 0
) -> RequestProgress | None:
    """Return the progress of a request; None in a network without faults."""
    if not isinstance(transport, FaultyTransport):
        return None
    return RequestProgress(
        states=dict(transport.states),
        applied=tuple(transport.applied.tolist()),
        left=transport.departure_rounds(),
        end=transport.clock,
        sends=transport.sends,
        duplicates=transport.duplicates,
        stale=transport.stale,
        generations=generations,
        dropped=dropped,
    )
