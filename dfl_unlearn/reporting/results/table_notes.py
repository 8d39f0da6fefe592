"""The notes below a table: which of its trials' notes are shown, and how.

Each kind of note stands once for a method, or once for all methods that share its
text. If it does not hold alike for all runs and settings, a sentence says where. The
variants of a protocol, which differ in their settings, are named together if it holds
for all of them.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.wording import capitalized, counted
from dfl_unlearn.accounting.certificate import VACUOUS, Certificate
from dfl_unlearn.accounting.guarantee_statement import VACUOUS_ABOVE, GuaranteeStatement
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget
from dfl_unlearn.evaluation.training_scores import (
    EPSILON,
    VACUOUS_TRAINING,
    privacy_note,
)
from dfl_unlearn.reporting.results.case_notes import UNCONVERGED
from dfl_unlearn.reporting.results.comparison_rows import COSTS, REFERENCES, Row
from dfl_unlearn.reporting.results.influence_notes import (
    mixed_modes_note,
    mode_words,
    no_arrival_note,
)
from dfl_unlearn.reporting.results.merged_trials import reference_row
from dfl_unlearn.reporting.results.missing_results import (
    MISSING,
    NOT_RUN,
    REFERENCE_ENDED,
    missing_note,
)
from dfl_unlearn.reporting.results.trial import Trial, Worlds
from dfl_unlearn.simulation.training.learning_check import NOT_LEARNED
from dfl_unlearn.tracing.spread_scores import FRONT_TIME
from dfl_unlearn.unlearning.protocols.at_peer.local_then_gossip_variant import (
    FROM_OWNERS,
    PLANTED_WORD,
)
from dfl_unlearn.unlearning.protocols.rr_du.lamri2026 import NO_ASCENT_NOTE
from dfl_unlearn.unlearning.protocols.rr_du.token_updates import ROUTE_NOTE
from dfl_unlearn.unlearning.summary.accuracy_loss import LOST_ACCURACY
from dfl_unlearn.unlearning.summary.forgetting_note import (
    AT_OWNER,
    WEAK_FORGETTING,
    forgetting_note,
)

TABLE_NOTES = (LOST_ACCURACY, ROUTE_NOTE, NO_ASCENT_NOTE, PLANTED_WORD, FROM_OWNERS)
"""The kinds among ``Outcome.notes`` that stand below a table."""
PREPARATION = "preparation"
_REFUTED = "refuted"
_URGENT = (_REFUTED, NOT_LEARNED, UNCONVERGED, WEAK_FORGETTING, AT_OWNER, LOST_ACCURACY)
"""The kinds that come first, in this order."""
_MOST_OF_A_KIND = 20
_MOST_TITLES = 3


def select_notes(settings: Mapping[str, Sequence[Row]]) -> tuple[Note, ...]:
    """Return the notes of a table, given the rows of each setting by its title."""
    found: dict[tuple[str, str], dict[str, Note]] = {}
    for title, rows in settings.items():
        for method, note in _notes_of_setting(rows):
            # Each reason for a missing result is a finding of its own.
            kind = note if note.kind in ("", MISSING) else note.kind
            found.setdefault((method, kind), {})[title] = note
    rows = [row for own in settings.values() for row in own]
    own = [
        (method, _with_settings(by_title, len(settings)))
        for (method, _), by_title in found.items()
    ]
    subjects_by_note: dict[Note, dict[str, str]] = {}
    for method, subject, note in _over_variants(own, rows):
        subjects_by_note.setdefault(note, {})[method] = subject
    tried = {row.method for row in rows if row.world == "after" and row.runs}
    named = (_with_names(*each, len(tried)) for each in subjects_by_note.items())
    ranks = {kind: rank for rank, kind in enumerate(_URGENT)}
    notes = [*_notes_on_metrics(rows), *named, *_notes_on_delta(settings)]
    notes.sort(key=lambda note: ranks.get(note.kind, len(ranks)))
    return tuple(_shortened(notes))


def with_judged_forgetting(
    notes: Sequence[Note],
    method: str,
    claim: GuaranteeStatement,
    scores: Worlds,
    samples: float = math.inf,
) -> list[Note]:
    """Judge forgetting by mean scores; a note on an owner stays if they hide it."""
    judged = forgetting_note(
        method,
        "exact" if claim.holds and claim.is_exact else claim.status,
        before=scores.get("before", {}),
        after=scores.get("after", {}),
        retrained=scores.get("reference", {}),
        samples=samples,
        label=method.partition(" ")[0],
    )
    replaced = (WEAK_FORGETTING, AT_OWNER) if judged else (WEAK_FORGETTING,)
    kept = [note for note in notes if note.kind not in replaced]
    return [Note.of(judged), *kept] if judged else kept


def join_names(names: Sequence[str]) -> str:
    """Return a list in words: ``a, b and c``."""
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def _notes_on_metrics(rows: Sequence[Row]) -> Iterator[Note]:
    """Yield how influence was traced, and what the epsilon of training means."""
    modes = {trial.influence_mode for row in rows for trial in row.trials}
    if any(modes):
        mixed = mixed_modes_note(modes)
        yield Note(f"Influence is {mode_words(modes)}. {mixed}".strip(), "influence")
    fronts = [row.cells[FRONT_TIME] for row in rows if FRONT_TIME in row.cells]
    runs = sum(cell.total for cell in fronts)
    if missing := runs - sum(cell.count for cell in fronts):
        yield Note(no_arrival_note(missing, runs), "no-arrival")
    if any(row.is_training and EPSILON in row.cells for row in rows):
        deltas = (trial.training_delta for row in rows for trial in row.trials)
        yield Note(privacy_note(filter(None, deltas)), "training-privacy")
        spent = (row.epsilon or 0 for row in rows if row.is_training)
        if any(VACUOUS_ABOVE < epsilon < math.inf for epsilon in spent):
            yield Note(VACUOUS_TRAINING, "vacuous")


def _notes_on_delta(settings: Mapping[str, Sequence[Row]]) -> Iterator[Note]:
    """Yield the δ of each row's ε, unless the default is the table's only δ."""
    rows = [(title, row) for title, own in settings.items() for row in own]
    is_private = any(x.epsilon_before is not None for _, r in rows for x in r.attempts)
    deltas = grouped((r.method, (title, r.delta)) for title, r in rows if r.delta)
    methods: dict[float, dict[str, None]] = {}
    for method, places in deltas.items():
        varies = len({delta for _, delta in places}) > 1
        for title, delta in places:
            methods.setdefault(delta, {})[method + f" ({title})" * varies] = None
    if not methods or ({*methods} == {PrivacyBudget.delta_max} and not is_private):
        return
    parts = []
    for delta, own in sorted(methods.items()):
        names = [*own][:_MOST_TITLES]
        if len(own) > len(names):
            names.append(f"{len(own) - len(names)} more")
        whose = f" for {join_names(names)}" if len(methods) > 1 else ""
        parts.append(f"δ = {delta:g}{whose}")
    yield Note(f"The certified ε holds at {'; '.join(parts)}.", "certificate-delta")


def _notes_of_setting(rows: Sequence[Row]) -> Iterator[tuple[str, Note]]:
    """Yield each note with its method, or with "" if it concerns the setting."""
    tried = [row for row in rows if row.world == "after"]
    shared: dict[tuple[int, str], list[Note]] = {}
    for trial in (trial for row in tried for trial in row.trials):
        shared.setdefault(trial.run, []).extend(trial.setting_notes)
    common = _over_runs(shared)
    cannot_retrain = any(note.kind == REFERENCE_ENDED for note in common)
    if any(row.protocol == "retrain" and row.reason for row in tried):  # it says why
        common = [note for note in common if note.kind != REFERENCE_ENDED]
    yield from (("", note) for note in common)
    yield from (("", note) for note in _dependence_notes(tried))
    means = {row.method: row.scores for row in rows}
    retrained = next(
        (r.scores for r in rows if r.world == "reference" or r.is_retraining), {}
    )
    references = {"before": means.get("before", {}), "reference": retrained}
    for row in tried:
        own = {trial.run: list(_notes_of_trial(trial)) for trial in row.trials}
        notes = _over_runs(_with_one_kind_of_forgetting(own))
        if row.runs > 1:  # the table shows means, so the note must describe these
            scores = references | {"after": row.scores}
            notes = with_judged_forgetting(notes, row.method, row.statement, scores)
        if cannot_retrain:  # which is what the advice on forgetting asks for
            notes = [
                Note(note.short, note.kind) if note.kind == WEAK_FORGETTING else note
                for note in notes
            ]
        if row.reason and (row.runs or row.reason is not NOT_RUN):
            notes.append(missing_note(row.method, row.reason, row.runs))
        yield from ((row.method, note) for note in notes)


def _with_one_kind_of_forgetting[K](
    by_run: Mapping[K, Sequence[Note]],
) -> Mapping[K, Sequence[Note]]:
    """Count the runs that failed on average together with those at an owner."""
    if not any(note.kind == AT_OWNER for own in by_run.values() for note in own):
        return by_run
    return {
        run: [
            Note(note, AT_OWNER, note.short) if note.kind == WEAK_FORGETTING else note
            for note in own
        ]
        for run, own in by_run.items()
    }


def _notes_of_trial(trial: Trial) -> Iterator[Note]:
    """Yield what a trial's metrics, attempt and certificate say about its method."""
    yield from trial.notes
    method, attempt = trial.method, trial.attempt
    if attempt is None:
        return
    if attempt.refutation:
        yield Note(attempt.refutation, _REFUTED)
    for note in attempt.notes:
        if note.kind in TABLE_NOTES:
            subject = method if note.kind == LOST_ACCURACY else f"{method}:"
            yield Note(f"{subject} {note.removesuffix('.')}.", note.kind)
    yield from attempt.remarks
    if attempt.preparation:
        spent = attempt.preparation.columns()
        gradients, sent, _, seconds = (c.format_value(spent[c.metric]) for c in COSTS)
        yield Note(
            f"{method} also needs precomputation, done once before any request and not "
            f"counted in its row: {gradients} gradients, {sent}, {seconds} of "
            "simulated time.",
            PREPARATION,
        )
    if attempt.claim == "certified_conditional":
        issued = attempt.by_request.items()
        conditions = {f"request {k}": [*_condition_notes(x)] for k, x in issued if x}
        yield from _first_of_each_kind(conditions, "requests")
    if any(certificate.is_vacuous for certificate in attempt.certificates):
        yield Note(f"The guarantee of {method} is {VACUOUS}.", "vacuous")


def _condition_notes(certificate: Certificate) -> Iterator[Note]:
    """Yield one note per unproven assumption of a conditional certificate."""
    for reason, assumption in certificate.conditions.items():
        if assumption and assumption.note:
            text = f"Conditional ({assumption.name}): {assumption.note}."
            yield Note(text, f"condition: {assumption.name}")
        else:
            yield Note(f"Conditional: {reason}.", f"condition: {reason}")


def _dependence_notes(tried: Sequence[Row]) -> Iterator[Note]:
    """Yield the means that each protocol gives the reference rows, if they differ."""
    trials = [trial for row in tried for trial in row.trials]
    dependent = {m for world in REFERENCES for m in reference_row(trials, world)[1]}
    for metric in sorted(dependent):
        each = []
        for row in sorted(tried, key=lambda row: row.method):
            references = (reference_row(row.trials, world)[0] for world in REFERENCES)
            values = [
                f"{reference.method} {reference.scores[metric]:.3g}"
                for reference in references
                if metric in reference.cells
            ]
            each += [f"With {row.method}: {', '.join(values)}."] if values else []
        yield Note(
            f"{metric} depends on the protocol, so the original and the retrained "
            f"model have no common value. {' '.join(each)}",
            f"dependence: {metric}",
        )


def _over_runs(notes: Mapping[tuple[int, str], Sequence[Note]]) -> list[Note]:
    """Return the first note of each kind, given those of each seed and request."""
    several = len({seed for seed, _ in notes}) < len(notes)
    return _first_of_each_kind(
        {
            f"seed {seed}" + f" and request {request}" * several: own
            for (seed, request), own in notes.items()
        },
        "runs",
    )


def _first_of_each_kind(notes: Mapping[str, Sequence[Note]], places: str) -> list[Note]:
    """Return the first note of each kind, which names its place unless all have it."""
    by_kind: dict[str, dict[str, Note]] = {}
    for place, own in notes.items():
        for note in own:
            by_kind.setdefault(note.kind or note, {}).setdefault(place, note)
    merged = []
    for by_place in by_kind.values():
        place, note = next(iter(by_place.items()))
        if not _holds_for_all(list(by_place.values()), len(notes)):
            share = f"{len(by_place)} of {len(notes)} {places}"
            note = _extended(note, f"This holds for {place}; {share} have such a note.")
        merged.append(note)
    return merged


def _with_settings(by_title: Mapping[str, Note], settings: int) -> Note:
    """Return the first setting's note, which says where it holds."""
    (title, note), *others = by_title.items()
    if _holds_for_all(list(by_title.values()), settings):
        return note
    if len(by_title) == settings:
        every = "both settings" if settings == 2 else f"all {settings:,} settings"
        return _extended(note, f"This concerns {every}; the details are for {title}.")
    likewise = "; ".join(title for title, _ in others)
    if len(others) > _MOST_TITLES:
        likewise = counted(len(others), "more setting")
    how = "likewise" if len(set(by_title.values())) == 1 else "with other details"
    likewise = likewise and f", and {how} {likewise}"
    return _extended(note, f"This concerns {title}{likewise}.")


def _over_variants(
    notes: Sequence[tuple[str, Note]], rows: Sequence[Row]
) -> Iterator[tuple[str, str, Note]]:
    """Yield method, subject and note; all variants with one note are one subject."""
    subjects = {
        row.method: f"every variant of {_protocol_of(row)}"
        for row in rows
        if row.world == "after" and not row.is_setting
    }
    variants = Counter(subjects.values())

    def general(method: str, note: Note) -> tuple[str, Note]:
        subject = subjects.get(method, method)
        opening = capitalized(subject) if note.startswith(method) else subject
        text, short = (x.replace(method, opening, 1) for x in (note, note.short))
        return subject, Note(text, note.kind, short)

    holders = grouped((general(*each), each[0]) for each in notes)
    for method, note in notes:
        subject, shared = general(method, note)
        if len(holders[subject, shared]) == variants[subject] > 1:
            yield method, subject, shared
        else:
            yield method, method, note


def _protocol_of(row: Row) -> str:
    """Return the label with which a row's name begins, or else the user's name."""
    if not row.attempts:
        return row.method.partition(" ")[0]
    label = row.attempts[0].label
    return label if row.method.startswith(f"{label} ") else row.method


def _holds_for_all(notes: Sequence[Note], places: int) -> bool:
    return len(notes) == places and len(set(notes)) == 1


def _extended(note: Note, sentence: str) -> Note:
    """Insert a sentence between a note's finding and its advice."""
    finding = note.short.removesuffix(".")  # an error's message has no period
    return _advising(note, f"{finding}. {sentence}")


def _advising(note: Note, finding: str) -> Note:
    """Return a note with another finding, and its advice if it has any."""
    return Note(f"{finding} {note.advice}".rstrip(), note.kind, finding)


def _with_names(note: Note, subjects: Mapping[str, str], tried: int) -> Note:
    """Name the subject of each of a note's methods, unless it does or concerns all."""
    # Single methods come first, so that they are not read as further protocols.
    ordered = sorted(subjects, key=lambda method: subjects[method] != method)
    names = join_names([*dict.fromkeys(subjects[method] for method in ordered)])
    if len(subjects) == tried > 1 or names.lower() in note.lower():
        return note
    if subjects[ordered[0]] != ordered[0]:
        names = capitalized(names)
    return _advising(note, f"{names}: {note.short}")


def _shortened(notes: Iterable[Note]) -> Iterator[Note]:
    """Give each advice once, and limit the number of notes of one kind."""
    advised, counts = set(), Counter[str]()
    for note in notes:
        counts[note.kind] += 1
        if counts[note.kind] <= _MOST_OF_A_KIND:
            yield Note(note.short, note.kind) if note.advice in advised else note
        advised.add(note.advice)
    if hidden := sum(max(0, count - _MOST_OF_A_KIND) for count in counts.values()):
        yield Note(
            f"{hidden:,} more notes of these kinds are omitted; to_frame() has every "
            "reason for a missing result."
        )
