"""The name, certificate and costs of an attempt, in memory or in a sweep's case."""

import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import product
from typing import Any

from dfl_unlearn._core.files.atomic_write import from_json, to_json
from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn._core.files.permissions import check_open
from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.row_names import row_names
from dfl_unlearn._core.unlearners import unlearners
from dfl_unlearn.accounting.certificate import Certificate, statement_of
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget, PrivacyLedger
from dfl_unlearn.engine.run_events import RunEvent, Source
from dfl_unlearn.engine.sample_privacy import sample_epsilon
from dfl_unlearn.evaluation.refutation import refutation
from dfl_unlearn.migrations.attempts import algorithm_of
from dfl_unlearn.migrations.release import RELEASE, version_name
from dfl_unlearn.reporting.results.run_view import protocol_settings
from dfl_unlearn.reporting.results.sweep_cases import Case, stored_config
from dfl_unlearn.simulation.folder.commit_request import LEDGER
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.unlearning.contracts import Outcome, label_of
from dfl_unlearn.unlearning.cost import Cost, ignores_schedule
from dfl_unlearn.unlearning.protocol_json import protocol_or_stored
from dfl_unlearn.unlearning.storage.stored_notes import stored_notes
from dfl_unlearn.unlearning.stored_protocol import StoredProtocol
from dfl_unlearn.unlearning.support import support_of

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class CaseAttempt:
    """One execution of a request by a protocol in a case.

    ``label`` names the protocol in the case's tables and ``name`` in the sweep's, with
    the distinguishing settings (or a number) added if a case uses it several times.
    ``key`` is what its metric rows have under ``attempt``.
    ``release`` ran it, with the algorithm of the release ``algorithm``.
    A private case has the ``retained_epsilon`` after the request, and the
    ``training_epsilon`` that was its target, if any. ``requester`` is the index of the
    first owner, and ``stated_requester`` the peer as the experiment gave it. A stored
    request has the number of its ``owners``.
    ``epsilon_before`` is the retained epsilon before the request, and ``remarks`` are
    the notes in the outcome's ``info``. The other fields are as in ``Outcome``; a
    stored attempt has no ``refutation`` until it is judged by its metrics.
    The attempt of a stream has the guarantee that is ``standing`` for all its requests,
    the ``served`` certificate of each (None if it is not stored), and the
    ``budget_left``. Its ``certificate`` is the one with the largest epsilon.
    """

    name: str
    label: str
    request: str
    certificate: Certificate | None
    key: str = ""
    release: int = RELEASE
    algorithm: int = RELEASE
    retained_epsilon: float | None = None
    training_epsilon: float | None = None
    requester: int | None = None
    owners: int = field(default=0, compare=False)
    stated_requester: int | str | None = None
    cost: Cost | None = field(default=None, compare=False)
    time_is_lower_bound: bool = False
    epsilon_before: float | None = None
    preparation: Cost | None = field(default=None, compare=False)
    status: str = "complete"
    notes: tuple[Note, ...] = ()
    remarks: tuple[Note, ...] = ()
    refutation: str = ""
    standing: GuaranteeStatement | None = None
    served: tuple[Certificate | None, ...] = ()
    budget_left: float = math.inf

    @classmethod
    def of(cls, outcome: Outcome, name: str) -> CaseAttempt:
        """Return the attempt of an outcome in memory; see also ``read_attempts``."""
        before, after = outcome.run.privacy, outcome.privacy
        return cls(
            name=name,
            label=outcome.label,
            request=outcome.request.request_id,
            certificate=outcome.certificate,
            retained_epsilon=after.epsilon if after else None,
            epsilon_before=before.epsilon if before else None,
            cost=outcome.cost,
            time_is_lower_bound=outcome.time_is_lower_bound,
            preparation=outcome.preparation,
            status=outcome.status,
            notes=tuple(map(Note.of, outcome.notes)),
            remarks=_remarks(outcome.info),
            refutation=outcome.refutation,
        )

    def judged_by(self, scores: Mapping[str, float]) -> CaseAttempt:
        """Return it with the ``refutation`` that its scores after unlearning give."""
        reason = refutation(self.certificate, scores)
        return replace(self, refutation=reason) if reason else self

    @property
    def ends_privacy(self) -> bool:
        """Whether it makes the finite epsilon of the retained samples infinite."""
        return self.retained_epsilon == math.inf != self.epsilon_before

    @property
    def version_suffix(self) -> str:
        """What its ``name`` ends with if another algorithm has that name too."""
        return f" ({version_name(self.algorithm)})"

    @property
    def statement(self) -> GuaranteeStatement:
        """Its guarantee."""
        statement = self.standing or statement_of(self.certificate)
        return statement.refuted() if self.refutation else statement

    @property
    def claim(self) -> str:
        """The status of its guarantee."""
        return self.statement.status

    @property
    def by_request(self) -> dict[int | str, Certificate | None]:
        """The certificate of each request, by its number in a stream or its id."""
        return dict(enumerate(self.served, 1)) or {self.request: self.certificate}

    @property
    def certificates(self) -> list[Certificate]:
        """The certificates of all its requests."""
        return list(filter(None, self.served or [self.certificate]))

    @property
    def epsilon(self) -> float | None:
        """The largest guaranteed or nominal epsilon of its certificates."""
        stated = (x for c in self.certificates for x in (c.epsilon, c.nominal_epsilon))
        return None if self.refutation else largest(stated)


def largest(bounds: Iterable[float | None]) -> float | None:
    """Return the largest of the bounds that are known, or None."""
    return max((bound for bound in bounds if bound is not None), default=None)


def read_attempts(case: Case) -> tuple[CaseAttempt, ...]:
    """Read a complete case's attempts in order, or raise StoreCorruptError."""
    folder = RunFolder(case.folder)
    with reraise_as_corruption(folder.root):
        config = stored_config(case)
        found, details, claims = [], {}, {}
        stated = stated_requests(config)
        check_open(*folder.path("outcomes").glob("*"))
        for place in folder.path("outcomes").glob("*/outcome.json"):
            at = f"outcomes/{place.parent.name}"
            told = folder.read_json(f"{at}/outcome.json")
            resolved = folder.read_json(f"{at}/request.json")
            request = resolved["request_id"]
            details[at] = _details(resolved, stated.get(request), told)
            found.append((told["order"], at, told["protocol"], str(request)))
            claims[at] = _read_certificate(folder, at)
            details[at]["release"], details[at]["algorithm"] = algorithm_of(
                told, case.algorithms, strongly_convex=_assumes_convexity(claims[at])
            )
        found.sort(key=lambda attempt: attempt[:2])
        forms = [*config.get("unlearning", ()), *(form for _, _, form, _ in found)]
        names = _protocol_names(forms, case.point)
        trainer = config.get("training", {}).get("trainer", {})
        target = trainer.get("epsilon") if trainer.get("use") == "dp-gossip" else None
        is_scheduled = config.get("training", {}).get("schedule") is not None
        epsilon_before = _retained_epsilon(folder, LEDGER, None) if found else None
        return tuple(
            CaseAttempt(
                name=names[to_json("", form)],
                label=_label_and_settings(to_json("", form))[0],
                request=request,
                certificate=claims[at],
                retained_epsilon=_retained_epsilon(folder, f"{at}/{LEDGER}", form),
                epsilon_before=epsilon_before,
                training_epsilon=target,
                time_is_lower_bound=is_scheduled and _ignores_schedule(folder, at),
                **details[at],
            )
            for _, at, form, request in found
        )


def stated_requests(config: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Return the tables of an experiment's requests, by id."""
    forms = enumerate(config.get("forget", ()))
    return {form.get("request_id") or f"r{k}": form for k, form in forms}


def _details(
    resolved: Mapping[str, Any],
    stated: Mapping[str, Any] | None,
    outcome: Mapping[str, Any],
) -> dict[str, Any]:
    """Return what an attempt's files state; ``each-peer`` has no stated request."""
    requester = next(iter(resolved.get("peers", ())), None)
    return {
        "key": str(outcome.get("attempt", "")),
        "requester": requester,
        "owners": len(resolved.get("peers", ())),
        "stated_requester": requester if stated is None else stated.get("peer"),
        "cost": Cost(**outcome["cost"]) if "cost" in outcome else None,
        "preparation": Cost(**spent) if (spent := outcome.get("preparation")) else None,
        "status": str(outcome.get("status", "complete")),
        "notes": stored_notes(outcome) if "notes" in outcome else (),
        "remarks": _remarks(outcome.get("info", {})),
    }


def _remarks(info: Mapping[str, Any]) -> tuple[Note, ...]:
    """Return the notes in an outcome's ``info``; their keys are their kinds."""
    keys = sorted(key for key in info if key.startswith("note"))
    return tuple(Note(str(info[key]), key) for key in keys)


def _ignores_schedule(folder: RunFolder, at: str) -> bool:
    """Return ``ignores_schedule`` for a stored attempt; True if its log was erased."""
    if not folder.path(f"{at}/messages.jsonl").is_file():
        return True
    lines = folder.read_text(f"{at}/messages.jsonl").splitlines()
    return ignores_schedule(from_json(line)["kind"] for line in lines)


def _retained_epsilon(
    folder: RunFolder, place: str, form: Mapping[str, Any] | None
) -> float | None:
    """Return the retained epsilon of a stored ledger after a protocol, or before."""
    file = folder.path(place)
    if not file.is_file():
        return None
    if b"train-noise" not in file.read_bytes() + folder.read_bytes(LEDGER):
        return None
    budget = folder.read_json("manifest.json")["training"]["privacy_budget"]
    ledger = PrivacyLedger.load(file, PrivacyBudget(**budget))
    if form is None:
        return sample_epsilon(ledger, [])
    protocol = protocol_or_stored(form)
    reads: frozenset[Source] | None = support_of(protocol).reads or frozenset()
    if isinstance(protocol, StoredProtocol) and protocol.name in unlearners:
        reads = None
    event = RunEvent(kind="request", round=0, reads=reads)
    return sample_epsilon(ledger, [event])


def _assumes_convexity(claim: Certificate | None) -> bool:
    assumptions = () if claim is None else claim.assumptions
    return not any(x.state == "violated" and "convex" in x.name for x in assumptions)


def with_algorithms_apart(
    attempts: Mapping[str, tuple[CaseAttempt, ...]],
) -> dict[str, tuple[CaseAttempt, ...]]:
    """Add the version to the name of an algorithm that a later one shares, and warn."""
    # Tables and figures aggregate by name, so they then keep these results apart.
    kinds = {(a.name, a.release, a.algorithm) for own in attempts.values() for a in own}
    replaced = {
        (name, algorithm)
        for (name, release, algorithm), (other, later, used) in product(kinds, kinds)
        if name == other and later > release and used > algorithm
    }
    for name, algorithm in sorted(replaced):
        _log.warning(
            "version %s may have run %s with another algorithm than later cases, so "
            "its results are listed apart; use a new folder to compute all cases alike",
            version_name(algorithm),
            name,
        )
    return {
        case: tuple(
            replace(a, name=a.name + a.version_suffix)
            if (a.name, a.algorithm) in replaced
            else a
            for a in own
        )
        for case, own in attempts.items()
    }


def _protocol_names(
    forms: Sequence[Mapping[str, Any]], axes: Mapping[str, Any]
) -> dict[str, str]:
    """Return the display name of each protocol of a case, keyed by its JSON.

    Settings that an axis varies are omitted, so a curve along it keeps one name.
    """
    fields = [path.strip() for axis in axes for path in axis.split(",")]
    varied = {f.split(".", 2)[-1] for f in fields if f.startswith("unlearning.")}
    rows = {}
    for text in (to_json("", form) for form in forms):
        label, settings = _label_and_settings(text)
        rows[text] = label, {k: x for k, x in settings.items() if k not in varied}
    return dict(zip(rows, row_names(list(rows.values())), strict=True))


def protocol_label(form: Mapping[str, Any]) -> str:
    """Return the label of a protocol, given as a table of an experiment file."""
    return label_of(protocol_or_stored(form))


@cache
def _label_and_settings(text: str) -> tuple[str, Mapping[str, Any]]:
    protocol = protocol_or_stored(from_json(text))
    return label_of(protocol), protocol_settings(protocol)


def _read_certificate(folder: RunFolder, at: str) -> Certificate | None:
    if not folder.path(f"{at}/certificate.json").is_file():
        return None
    return Certificate.from_json(folder.read_text(f"{at}/certificate.json"))
