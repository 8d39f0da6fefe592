"""The events of a run, and which guarantees survive them.

Every event records what it read. A guarantee is carried across an event only if a rule
below shows that the event is post-processing for it; anything else lowers it.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Literal, get_args

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import (
    CLAIMED,
    NO_LATER_EXCHANGE,
    NOT_REFUTED,
    POST_PROCESSING,
    Certificate,
    downgrade,
)
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement

EventKind = Literal[
    "import", "training", "join", "request", "settings", "replacement", "erasure"
]
Source = Literal["models", "rounds", "samples", "training record", "unreleased state"]
"""What an event can read.

* ``models``: the peers' current models.
* ``rounds``: the samples that the run still holds, through rounds of its trainer, and
  so with the noise of private training.
* ``samples``: these samples in any other way.
* ``training record``: checkpoints or recorded updates of the first training.
* ``unreleased state``: what an earlier request left besides the models, such as a
  checkpoint, stored statistics or the models before their noise.
"""

TRAINS: frozenset[Source] = frozenset({"models", "rounds"})
"""What further rounds read."""
CORRECTS: frozenset[Source] = TRAINS | {"samples"}
"""What a correction of the current models and its recovery rounds read."""

REFUTED = "the models still depend on the forget set"
"""The ``fault`` of a request whose claim of exactness was refuted; it is stored."""

_ONE_PEER, _MESSAGES = ("release", "view"), ("view", "view_joint")
_MIXED_AGAIN = Assumption(
    name=NO_LATER_EXCHANGE,
    value="training went on, a peer joined, or a request followed",
    source="proven",
    state="violated",
    note="the guarantee covers what one peer held or saw, and later models depend on "
    "those of several; use a joint scope before continuing",
)
_RELEASED_AGAIN = (
    "a later request started from unreleased state that depends on this forget set: "
    "the guarantee covers the present models, and the ledger gives the epsilon of all "
    "releases together"
)


@dataclass(frozen=True, kw_only=True)
class RunEvent:
    """One event in the life of a run.

    Attributes:
        kind: ``settings`` and ``replacement`` are changes of the settings and of the
            models through ``TrainedRun.replaced``. Consecutive rounds of ``training``
            are one event.
        round: The state's round before the event.
        reads: What it read, or None if that is unknown.
        protocol: The label of a request's protocol, or "".
        keeps_state: Whether a request left unreleased state at the peers.
        fault: Why the certificate that was issued for a request does not hold, or "".
            It is ``REFUTED``, or a mistake in a stored certificate.
    """

    kind: EventKind
    round: int
    reads: frozenset[Source] | None = frozenset()
    protocol: str = ""
    keeps_state: bool = False
    fault: str = ""

    def to_json(self) -> dict[str, Any]:
        """Return the fields as JSON values."""
        reads = None if self.reads is None else sorted(self.reads)
        return {**vars(self), "reads": reads}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> RunEvent:
        """Read what ``to_json`` returned."""
        reads = None if stored["reads"] is None else frozenset(stored["reads"])
        return _validated(**{**stored, "reads": reads})

    def may_read(self, source: Source) -> bool:
        """Return whether the event read a source, or is not known not to."""
        return self.reads is None or source in self.reads


@lru_cache(maxsize=4096)  # every request reads all earlier events several times
def _validated(**fields: Any) -> RunEvent:
    event = RunEvent(**fields)
    validate.one_of(get_args(EventKind), kind=event.kind)
    for source in event.reads or ():
        validate.one_of(get_args(Source), reads=source)
    return event


def request_rounds(events: Sequence[RunEvent], now: int) -> list[range]:
    """Return the rounds that each request added to a state that is now at ``now``.

    Retraining can turn the count back, which takes away the rounds added before it.
    """
    added, end = [], now
    for event in reversed(events):
        start = min(event.round, end)
        if event.kind == "request":
            added.append(range(start, end))
        end = start
    return added[::-1]


def later_events(
    events: Sequence[RunEvent], index: int, claim: Certificate
) -> Iterator[tuple[int, bool]]:
    """Yield each event after a request, and whether it may read behind its noise.

    The request is ``events[index]``, and the events are given by their indices. State
    that an exact request leaves does not depend on its forget set, and later state does
    only while every request has kept some.
    """
    kept = events[index].keeps_state and claim.epsilon != 0
    for position in range(index + 1, len(events)):
        event = events[position]
        from_state = kept and event.may_read("unreleased state")
        yield position, from_state or event.may_read("training record")
        if event.kind in ("request", "erasure"):
            kept = kept and event.keeps_state


def current_certificates(
    events: Sequence[RunEvent], issued: Sequence[Certificate | None], peers: int
) -> tuple[Certificate | None, ...]:
    """Return each request's certificate as it holds after all events.

    ``issued`` has the certificate of each request among the events, as it was issued.
    """
    positions = [k for k, event in enumerate(events) if event.kind == "request"]
    claims = {
        position: without_fault(claim, events[position].fault)
        for position, claim in zip(positions, issued, strict=True)
    }
    current = []
    reads_record = any(event.may_read("training record") for event in events)
    for index, claim in claims.items():
        if claim is None or not (
            reads_record or events[index].keeps_state or claim.scope in _ONE_PEER
        ):  # no event can change it, and asking each would take quadratic time
            current.append(claim)
            continue
        for position, reads_behind in later_events(events, index, claim):
            if claim.status not in CLAIMED:
                break
            event = events[position]
            if event.reads is None:
                claim = downgrade(claim, _unknown(event))
            elif claim.scope in _ONE_PEER and peers > 1 and "models" in event.reads:
                claim = downgrade(claim, _MIXED_AGAIN)
            elif reads_behind:
                claim = _released_again(claim, event, claims.get(position))
        current.append(claim)
    return tuple(current)


@dataclass(frozen=True)
class ServedRequests:
    """Tells a ledger how the guarantees stand; see ``current_certificates``."""

    events: tuple[RunEvent, ...]
    issued: tuple[Certificate | None, ...]
    peers: int

    def __call__(self) -> dict[str, GuaranteeStatement]:
        """Return the present statement of each request that has a certificate."""
        current = current_certificates(self.events, self.issued, self.peers)
        return {claim.request_id: claim.statement for claim in current if claim}


def _released_again(
    claim: Certificate, event: RunEvent, later: Certificate | None
) -> Certificate:
    """Return a guarantee after a request that started from older state.

    The models now depend on the forget set through that request alone. Its reference
    has none of the forgotten samples, so its guarantee covers the earlier ones too.
    """
    if later is not None and later.status in CLAIMED and later.epsilon == 0:
        return claim
    covering = _MESSAGES[1:] if claim.scope in _MESSAGES else ("joint", "view_joint")
    if (
        later is None
        or later.status not in CLAIMED
        or claim.epsilon == 0
        or later.scope not in (claim.scope, *covering)
    ):
        return downgrade(
            claim,
            _violated(
                f"{event.protocol} started from older state",
                "a checkpoint, statistics or models from before the noise depend on "
                "this forget set, and that request has no guarantee to cover them; "
                "retrain, or erase the run before such a request",
            ),
        )
    reasons = tuple(dict.fromkeys((*claim.reasons, *later.reasons)))
    weaker = {
        "status": "certified_conditional" if reasons else claim.status,
        "reasons": reasons,
        "adaptive": claim.adaptive or later.adaptive,
        "epsilon": max(claim.epsilon or 0.0, later.epsilon or 0.0),
        "delta": max(claim.delta or 0.0, later.delta or 0.0),
        "exposure": tuple(dict.fromkeys((*claim.exposure, _RELEASED_AGAIN))),
    }
    changes: dict[str, Any] = {
        name: value for name, value in weaker.items() if value != getattr(claim, name)
    }
    return replace(claim, **changes) if changes else claim


def without_fault(claim: Certificate | None, fault: str) -> Certificate | None:
    """Return what is left of a certificate with the ``fault`` of a ``RunEvent``."""
    if claim is None or not fault:
        return claim
    correct = Assumption(
        name=NOT_REFUTED if fault == REFUTED else "issued correctly",
        value="no",
        source="proven",
        state="violated",
        note=fault,
    )
    return downgrade(claim, correct)


def _unknown(event: RunEvent) -> Assumption:
    if event.kind == "replacement":
        return _violated(
            "the models or samples were replaced",
            "it is not known what the new ones depend on",
        )
    return _violated(
        f"it is not known what {event.protocol or 'a later request'} read",
        "a protocol declares that in its attribute reads",
    )


def _violated(value: str, note: str) -> Assumption:
    return Assumption(
        name=POST_PROCESSING, value=value, source="proven", state="violated", note=note
    )
