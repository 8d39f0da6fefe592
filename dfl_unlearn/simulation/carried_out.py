"""What a run keeps of its applied requests, and the events that they imply."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.joins import Join
from dfl_unlearn.engine.rounds.least_squares_backend import is_closed_form
from dfl_unlearn.engine.run_events import TRAINS, RunEvent


@dataclass(frozen=True, kw_only=True)
class RequestSummary:
    """What a run keeps of the outcome of a request; erasure removes it.

    Attributes:
        messages: The protocol's messages, with those that prepared its statistics.
        bytes: Their size, headers included.
        accuracy: The last test accuracy of its recovery curve; None without one.
    """

    messages: int
    bytes: int
    accuracy: float | None = None

    def __post_init__(self) -> None:
        """Validate the fields, which may come from a file."""
        validate.integer(messages=self.messages, bytes=self.bytes, at_least=0)
        if self.accuracy is not None:
            validate.number(accuracy=self.accuracy, at_least=0, at_most=1)

    @classmethod
    def of(
        cls,
        config: SimulationConfig,
        *,
        cost: Mapping[str, Any],
        preparation: Mapping[str, Any] | None,
        recovery: Mapping[str, Any] | None,
    ) -> RequestSummary:
        """Summarize these fields of an outcome, given in their stored form."""
        costs = [cost]
        if preparation and not is_closed_form(config, 0):  # there it is the training
            costs.append(preparation)
        accuracies = recovery["test_accuracy"] if recovery else None
        return cls(
            messages=sum(each["messages"] for each in costs),
            bytes=sum(each["payload_bytes"] for each in costs),
            accuracy=accuracies[-1] if accuracies else None,
        )


@dataclass(frozen=True, kw_only=True)
class CarriedOut:
    """A forget request that has been applied to a state.

    Attributes:
        request_id: The request's id.
        round: The state's round when the request was made.
        rows: Owner -> number of forgotten samples.
        pending: Peer that left before receiving the corrected model -> norm of the
            influence remaining in its model, or None if unknown.
        attempt: Key of the attempt that applied the request, or "" if it had none.
        certificate: Its certificate as issued; see ``TrainedRun.certificates``.
        repeatable: What repeats it for a twin; None for a run from a folder.
        departed: Peers that had left under faults, and that it does not cover.
        lasting: Names of what its forget set may have set for all peers, and a later
            retraining keeps, such as the default training settings.
        neighbors: The former neighbours of a requester that left the topology.
        summary: Its communication cost and the accuracy after it; None if unknown.
        adaptive: Whether it was chosen after seeing released models.
    """

    request_id: str
    round: int
    rows: Mapping[int, int]
    pending: Mapping[int, float | None] = field(default_factory=dict)
    attempt: str = ""
    certificate: Certificate | None = field(default=None, compare=False, repr=False)
    repeatable: object = field(
        default=None, compare=False, repr=False, metadata={"derived": True}
    )
    departed: tuple[int, ...] = ()
    lasting: tuple[str, ...] = field(default=(), compare=False)
    neighbors: tuple[int, ...] = field(default=(), compare=False, repr=False)
    summary: RequestSummary | None = field(default=None, compare=False, repr=False)
    adaptive: bool = field(default=False, compare=False, repr=False)


def implied_events(
    carried_out: Sequence[CarriedOut],
    joins: Sequence[Join],
    now: int,
    *,
    imported: bool,
    continued: int | None,
) -> tuple[RunEvent, ...]:
    """Return the events of a run that stores none; what requests read is unknown."""
    events = [RunEvent(kind="import", round=0)] if imported else []
    joins, reached = list(joins), 0

    def train_until(round: int) -> None:
        if not events or (round > reached and events[-1].kind in ("import", "join")):
            events.append(RunEvent(kind="training", round=reached, reads=TRAINS))

    for number, past in enumerate((*carried_out, None)):
        while joins and (joins[0].requests <= number or past is None):
            train_until(joins[0].round)
            reached = joins.pop(0).round
            events.append(RunEvent(kind="join", round=reached, reads=TRAINS))
        train_until(now if past is None else past.round)
        if past is not None:
            reached = past.round
            events.append(RunEvent(kind="request", round=reached, reads=None))
            if number + 1 == continued:
                events.append(RunEvent(kind="training", round=reached, reads=TRAINS))
    return tuple(events)
