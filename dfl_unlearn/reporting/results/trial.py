"""The record of results, from which every print, frame, figure and report is made.

The record is a sequence of trials, each with its values. ``measured_trials`` builds it
from outcomes in memory, and ``benchmark_trials`` from a sweep's folder. Only
``merge_trials`` averages, withholds and judges, and all outputs arrange its rows.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.roster import Peer, as_key
from dfl_unlearn.evaluation.stream_results import Capacity
from dfl_unlearn.evaluation.tables.before_after_summary import is_lone_attack
from dfl_unlearn.reporting.results.attempts import CaseAttempt
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.recovery_curve import RecoveryCurve

Worlds = Mapping[str, Mapping[str, float]]
"""World -> metric -> the network's value."""


class Measurement(NamedTuple):
    """What is known of one metric of one model, besides the network's value.

    Attributes:
        set: The data that it is measured on, or "".
        unit: The unit of its values.
        mode: The mode of a metric of influence, or "".
        positions: Those of the K peers that have a value.
        names: Their names; "" if they have none.
        values: Their values, shape ``(K,)``.
        hops: Their distances from the nearest owner; () if these are not known.
    """

    set: str
    unit: str
    mode: str
    positions: Sequence[int]
    names: Sequence[str]
    values: NDArray[np.float64]
    hops: Sequence[int] = ()

    def peer(self, place: int) -> Peer:
        """Return the name of the peer at a place of ``values``, or its number."""
        return as_key(self.names[place] or str(self.positions[place]))


class StreamSteps(NamedTuple):
    """The steps of a stream and of its reference, and what ended its capacity."""

    steps: Sequence[Trial]
    reference: Sequence[Trial]
    capacity: Capacity | None  # None without a reference
    length: int  # the number of requests, served or not

    @property
    def is_lower_bound(self) -> bool:
        """Whether it has a capacity that nothing ended."""
        return self.capacity is not None and not self.capacity.cause


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One request to one protocol, with one seed.

    Attributes:
        method: The protocol's label, with the settings that tell it from others.
        protocol: The protocol's label, where there may be no ``attempt`` to give it.
        seed: The seed of the run.
        request_id: Id of the request executed; ``each-peer`` has one per peer.
        kind: The request's kind, as an experiment names it.
        attempt: Its certificate and costs; None if there is a ``reason``, or no
            request.
        scores: Its metrics.
        measurements: By world and metric, the peers' values.
        named: The metrics that the user asked for by name.
        facts: The size of the forget set and the degree of the requester, if known.
        notes: What its metrics show about the protocol.
        setting_notes: What holds for all protocols of its run and request.
        reason: Why there is no result, or "".
        influence_mode: The mode of its metrics of influence, or "".
        training_delta: The δ of a private training without a request, if known.
        outcome: The outcome, if it is in memory.
        verdict: The graph verifier's label for that outcome, or "".
        stream: The steps, if the request is a whole stream of them.
    """

    method: str
    protocol: str = ""
    seed: int
    request_id: str = ""
    kind: str = ""
    attempt: CaseAttempt | None = None
    scores: Worlds = field(default_factory=dict)
    measurements: Mapping[tuple[str, str], Measurement] = field(
        default_factory=dict, compare=False, repr=False
    )
    named: Collection[str] = ()
    facts: Mapping[str, float] = field(default_factory=dict)
    notes: tuple[Note, ...] = ()
    setting_notes: tuple[Note, ...] = ()
    reason: str = ""
    influence_mode: str = ""
    training_delta: float | None = None
    outcome: Outcome | None = None
    verdict: str = ""
    stream: StreamSteps | None = None

    @property
    def run(self) -> tuple[int, str]:
        """Seed and request; trials that share them share their reference models."""
        return self.seed, self.request_id

    @property
    def is_training(self) -> bool:
        """Whether it holds the scores of a run without a request."""
        return self.has_result and self.attempt is None and not self.request_id

    @property
    def has_result(self) -> bool:
        """Whether it was neither refused, nor failed, nor is still to be run."""
        return self.attempt is not None or bool(self.scores)

    @cached_property
    def recovery(self) -> RecoveryCurve | None:
        """Its scores after each recovery round, if they were measured."""
        return self.outcome.recovery if self.outcome else None

    @cached_property
    def lone_attacks(self) -> set[str]:
        """The attacks in ``scores`` with a value, but none for the retrained model."""
        retrained = self.scores.get("reference", {})
        return {
            metric
            for own in self.scores.values()
            for metric, value in own.items()
            if is_lone_attack(metric, retrained.get(metric)) and not math.isnan(value)
        }
