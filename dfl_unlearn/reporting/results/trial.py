"""The record of one result, from which every table, frame and note is made.

``measured_trials`` builds it from outcomes in memory, and ``benchmark_trials`` from a
sweep's folder. ``merged_trials`` merges records over seeds, and ``table_notes`` selects
their notes.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from dfl_unlearn._core.notes import Note
from dfl_unlearn.reporting.results.sweep_labels_and_certificates import Attempt
from dfl_unlearn.unlearning.contracts import Outcome

Worlds = Mapping[str, Mapping[str, float]]
"""World -> metric -> the network's value."""


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One request to one protocol, with one seed.

    Attributes:
        method: The protocol's label, with the settings that tell it from others.
        seed: The seed of the run.
        request_id: Id of the request executed; ``each-peer`` has one per peer.
        kind: The request's kind, as an experiment names it.
        attempt: Its certificate and costs; None if there is a ``reason``, or no
            request.
        scores: Its metrics.
        notes: What its metrics show about the protocol.
        setting_notes: What holds for all protocols of its run and request.
        reason: Why there is no result, or "".
        influence_mode: The mode of its metrics of influence, or "".
        training_delta: The δ of a private training without a request, if known.
        outcome: The outcome, if it is in memory.
        verdict: The graph verifier's label for that outcome, or "".
    """

    method: str
    seed: int
    request_id: str = ""
    kind: str = ""
    attempt: Attempt | None = None
    scores: Worlds = field(default_factory=dict)
    notes: tuple[Note, ...] = ()
    setting_notes: tuple[Note, ...] = ()
    reason: str = ""
    influence_mode: str = ""
    training_delta: float | None = None
    outcome: Outcome | None = None
    verdict: str = ""

    @property
    def run(self) -> tuple[int, str]:
        """Seed and request; trials that share them share their reference models."""
        return self.seed, self.request_id

    @property
    def is_training(self) -> bool:
        """Whether it holds the scores of a run without a request."""
        return self.attempt is None and bool(self.scores)

    @property
    def judged_attempt(self) -> Attempt | None:
        """Its attempt, with any refutation that its scores give."""
        return self.attempt and self.attempt.judged_by(self.scores.get("after", {}))

    @property
    def refutation(self) -> str:
        """Why its scores refute its claim of exactness; "" if they do not."""
        attempt = self.judged_attempt
        return attempt.refutation if attempt else ""
