"""What a stream of requests leaves: each protocol's steps, and its capacity."""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn._core.notes import Note
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.evaluation.falling_behind import LossTest
from dfl_unlearn.migrations.release import RELEASE
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.unlearning.cost import Cost

STREAMS = "streams.json"
CAPACITY, SERVED = "capacity", "requests-served"
FELL_BEHIND, REFUSED = "fell behind", "refused"
"""What can end a capacity; a protocol that fails or crashes counts as refusing."""


@dataclass(frozen=True, kw_only=True)
class Step:
    """The state of a stream directly after one of its requests.

    Attributes:
        request_id: The id of that request.
        round: The round in which it ended.
        forgotten: The number of samples that the stream has forgotten so far.
        scores: The network's metrics; the forget set consists of all those samples.
        cost: The total of the requests so far, without the rounds between them.
        preparation: The total of their precomputation, if there was any.
        time_is_lower_bound: As for an ``Outcome``, for any of them.
        guarantee: The weakest of their guarantees, as these stand now.
        certificate: That of this request, or of an earlier one with a larger epsilon;
            None unless all so far have one.
        retained_epsilon: That of each retained sample; None without private training.
        budget_left: The least epsilon that is left in any account.
        retrainings: The test scores of the further retrainings that it took to judge
            a loss against the reference.
    """

    request_id: str
    round: int
    forgotten: int
    scores: Mapping[str, float]
    cost: Cost
    preparation: Cost | None
    time_is_lower_bound: bool
    guarantee: GuaranteeStatement
    certificate: Certificate | None
    retained_epsilon: float | None
    budget_left: float
    retrainings: tuple[float, ...] = ()

    def to_json(self) -> dict[str, Any]:
        """Return the fields as JSON values; a number that may be infinite is text."""
        retained = self.retained_epsilon
        return vars(self) | {
            "scores": {name: repr(value) for name, value in self.scores.items()},
            "cost": asdict(self.cost),
            "preparation": self.preparation and asdict(self.preparation),
            "guarantee": asdict(self.guarantee) | {"limits": [*self.guarantee.limits]},
            "certificate": self.certificate and self.certificate.to_json(),
            "retained_epsilon": None if retained is None else repr(float(retained)),
            "budget_left": repr(float(self.budget_left)),
            "retrainings": list(map(repr, self.retrainings)),
        }

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Step:
        """Read what ``to_json`` returned."""
        words, claim = stored["guarantee"], stored["certificate"]
        prepared, retained = stored["preparation"], stored["retained_epsilon"]
        return cls(
            request_id=str(stored["request_id"]),
            round=int(stored["round"]),
            forgotten=int(stored["forgotten"]),
            scores={name: float(text) for name, text in stored["scores"].items()},
            cost=Cost(**stored["cost"]),
            preparation=prepared and Cost(**prepared),
            time_is_lower_bound=bool(stored["time_is_lower_bound"]),
            guarantee=GuaranteeStatement(**words | {"limits": tuple(words["limits"])}),
            certificate=claim and Certificate.from_json(claim),
            retained_epsilon=None if retained is None else float(retained),
            budget_left=float(stored["budget_left"]),
            retrainings=tuple(map(float, stored["retrainings"])),
        )


class Stream(NamedTuple):
    """A protocol's steps, and the class and message of any error that ended them."""

    name: str
    label: str
    steps: tuple[Step, ...]
    error: str = ""
    message: str = ""
    crashed: bool = False

    def to_json(self) -> dict[str, Any]:
        """Return the fields as JSON values."""
        return self._asdict() | {"steps": [step.to_json() for step in self.steps]}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Stream:
        """Read what ``to_json`` returned."""
        texts = {key: str(stored[key]) for key in ("name", "label", "error", "message")}
        steps = tuple(map(Step.from_json, stored["steps"]))
        return cls(steps=steps, crashed=bool(stored["crashed"]), **texts)


class Capacity(NamedTuple):
    """A number of requests, and what ended them; "" if it is only a lower bound."""

    requests: int
    cause: str


class Standing(NamedTuple):
    """A step's test score beside those of retraining, the reference's first."""

    metric: str
    own: float
    retrained: tuple[float, ...]

    @classmethod
    def of(cls, step: Step, reference: Step, test: LossTest) -> Standing:
        """Compare a protocol and the reference after the same request."""
        metric = test.metric(reference.scores)
        retrained = reference.scores[metric], *step.retrainings
        return cls(metric, step.scores.get(metric, math.nan), retrained)


@dataclass(frozen=True, kw_only=True)
class StreamResults:
    """The results of all protocols on one stream of requests.

    Attributes:
        sizes: The number of samples of each request.
        score: The run's ``score``.
        named: The metrics that were asked for besides the standard ones.
        units: The unit of each metric that was measured.
        notes: Caveats about the trained run.
        before: The trained run's scores, with the samples of all requests as the
            forget set.
        epsilon_before: Its retained epsilon; None without private training.
        reference: The stream as ``retrain`` served it; None if that was not asked for.
        protocols: The stream of each protocol.
    """

    sizes: tuple[int, ...]
    score: str
    named: tuple[str, ...]
    units: Mapping[str, str]
    notes: tuple[Note, ...]
    before: Mapping[str, float]
    epsilon_before: float | None
    reference: Stream | None
    protocols: tuple[Stream, ...]

    @property
    def loss_test(self) -> LossTest:
        """The rule by which a step is behind retraining."""
        return LossTest(score=self.score, requests=len(self.sizes))

    def standings(self, stream: Stream) -> list[Standing]:
        """Return one for each request that both a protocol and the reference served."""
        retrained = self.reference.steps if self.reference else ()
        pairs = zip(stream.steps, retrained, strict=False)
        return [Standing.of(own, other, self.loss_test) for own, other in pairs]

    def capacity(self, stream: Stream) -> Capacity:
        """Return a protocol's capacity.

        It is a lower bound if the requests or the reference end before the protocol
        refuses a request or falls behind.
        """
        standings = self.standings(stream)
        for count, (_, own, retrained) in enumerate(standings):
            if self.loss_test.is_behind(own, retrained):
                return Capacity(count, FELL_BEHIND)
        has_refused = stream.error and len(standings) == len(stream.steps)
        return Capacity(len(standings), REFUSED if has_refused else "")

    def write(self, folder: RunFolder) -> None:
        """Store the results in a run folder."""
        epsilon = self.epsilon_before
        stored = vars(self) | {
            "sizes": list(self.sizes),
            "named": list(self.named),
            "notes": [[note, note.kind, note.short] for note in self.notes],
            "before": {name: repr(value) for name, value in self.before.items()},
            "epsilon_before": None if epsilon is None else repr(float(epsilon)),
            "reference": self.reference and self.reference.to_json(),
            "protocols": [stream.to_json() for stream in self.protocols],
        }
        folder.write_json(STREAMS, {"format": RELEASE, **stored})

    @classmethod
    def read(cls, folder: RunFolder) -> StreamResults:
        """Return the results in a run folder."""
        if not folder.path(STREAMS).is_file():
            raise MissingInputError(
                f"{folder.root}: must hold the results of a stream, got no {STREAMS}; "
                "run or resume an experiment with the table [stream]"
            )
        with reraise_as_corruption(folder.path(STREAMS)):
            stored = folder.read_json(STREAMS)
            if stored["format"] != RELEASE:
                raise ValueError(f"the format {stored['format']!r}")
            epsilon, reference = stored["epsilon_before"], stored["reference"]
            return cls(
                sizes=tuple(map(int, stored["sizes"])),
                score=str(stored["score"]),
                named=tuple(map(str, stored["named"])),
                notes=tuple(Note(*map(str, note)) for note in stored["notes"]),
                units={name: str(unit) for name, unit in stored["units"].items()},
                before={name: float(text) for name, text in stored["before"].items()},
                epsilon_before=None if epsilon is None else float(epsilon),
                reference=reference and Stream.from_json(reference),
                protocols=tuple(map(Stream.from_json, stored["protocols"])),
            )
