"""Report sections on certificates and their assumptions, audits, and limitations."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import islice
from textwrap import shorten

from dfl_unlearn._core import html as h
from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.key_value_format import format_settings_line
from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.accounting.certificate import (
    SEES,
    VACUOUS,
    Assumption,
    Certificate,
    certificate_limitations,
)
from dfl_unlearn.accounting.certificate_evidence import HEADING, Evidence
from dfl_unlearn.accounting.guarantee_statement import (
    NO_CLAIM,
    PER_REQUEST,
    GuaranteeStatement,
)
from dfl_unlearn.accounting.ledger.account_names import peers_in
from dfl_unlearn.accounting.ledger.composition import (
    UNPROVEN,
    LedgerRow,
    format_account_epsilon,
)
from dfl_unlearn.accounting.ledger.entries import NoiseMode
from dfl_unlearn.engine.messages.pre_request_exposure import (
    Sent,
    training_messages_by_owner,
)
from dfl_unlearn.evaluation.audits.save_results import load_audits
from dfl_unlearn.reporting.html import glossary
from dfl_unlearn.reporting.html import text_formatting as wording
from dfl_unlearn.reporting.html.runs.certificate_cases import CertificateCases
from dfl_unlearn.reporting.results.attempts import largest
from dfl_unlearn.reporting.results.comparison_rows import Row
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.table_notes import TABLE_NOTES
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    pre_request_training_rounds,
)
from dfl_unlearn.unlearning.contracts import Outcome

_MOST_OPEN_PEERS = 20
_MOST_BLOCKS = 30
_MOST_VALUES = 6  # of one field, over all cases
_MOST_LINES = 60
_WEAKER_IN_STREAM = "A request now has a weaker guarantee than the certificates below."
_LINE = 90  # characters of a reason in a collapsed certificate
_LEDGER_COLUMNS = (
    *("owner", "request", "observers", "messages before the request"),
    "releases that still depend on the forget set",
    *("releases", "ε", "δ", "ε remaining", "status"),
)
_MEANING = {
    "exact": "The result is distributed exactly as if the forget set had never been "
    "used.",
    "certified": "Every constant behind the guarantee is proven, enforced, or checked "
    "against a public bound.",
    "certified_conditional": "The guarantee holds if the assumptions marked below "
    "hold; this program could not prove them.",
    "heuristic": "This is not a guarantee: the numbers below are nominal and do not "
    "hold, for the reasons stated.",
    "pending": "Some peers have not been corrected yet, so there is no guarantee so "
    "far.",
    "vacuous": "The ε is proven, but too large to bound anything.",
    "none": "This protocol has no certificate. Its effect can only be measured.",
}
_STATED_MEANING = (
    "The guarantee holds if the sensitivity does, which is the claim of the protocol's "
    "author. An audit can test it."
)


_VERDICTS = {
    "consistent": "Nothing contradicts the guarantee, and deliberately broken "
    "releases were refuted.",
    "refuted": "The guarantee is false: the releases can be distinguished better than "
    "it allows, or their noise or sensitivity is not as stated.",
    "powerless": "This audit is too small to refute the guarantee, so it is "
    "uninformative.",
    "invalid": "This audit failed to refute deliberately broken releases, so it is "
    "uninformative.",
}


# In addition to the limitations that every certificate states.
_LIMITS = (
    "third-party verification: models and logs alone cannot prove that unlearning "
    "was executed; the certificate covers the algorithm as this program ran it",
    "side channels: timing, traffic, and the fact that a request took place",
    "membership inference scores are indicators, not proofs; they are meaningful "
    "only in comparison with the retrained model's",
)


def guarantees_section(view: ResultsView) -> Html:
    """Return every outcome's certificate, assumptions, exposure and ledger.

    The certificates of requests that were applied to the run come first.
    """
    applied = [claim for claim in view.run.certificates if claim is not None]
    if not view.outcomes and not applied:
        return Html()
    claims = (*applied, *view.certificates)
    stated = any(c and (c.epsilon or c.nominal_epsilon) for c in claims)
    prior = (
        h.collapsible(
            f"Applied request {claim.request_id}, by {claim.method}: {claim.statement}",
            h.join(
                h.tag("p", _guarantee_line(_alone(claim), claim.statement)),
                *_certificate_details(_alone(claim), claim.statement),
            ),
        )
        for claim in applied
    )
    words = h.tag("p", glossary.PRIVACY) if stated else Html()
    return h.section("Guarantees", words, *prior, certificate_blocks(view))


def guarantees_of_rows(settings: Sequence[tuple[str, Sequence[Row]]]) -> Html:
    """Return the section of a stream or a sweep, given each setting's name and rows."""
    rows = [(name, row) for name, own in settings for row in own if row.attempts]
    alike = grouped(((row.name, row.guarantee), (name, row)) for name, row in rows)
    blocks = [
        _block_of_rows(own, [each for each in rows if each[1].name == name])
        for (name, _), own in islice(alike.items(), _MOST_BLOCKS)
    ]
    words = (
        "A block combines all requests, seeds and settings in which a protocol has "
        "this guarantee, and gives their largest ε and δ. What concerns only some of "
        "them names these in brackets."
    )
    if any(row.combined.span == PER_REQUEST and row.epsilon for _, row in rows):
        words += " An ε per request does not bound a stream's requests together."
    if len(alike) > len(blocks):
        words += f" {len(alike) - len(blocks):,} more are only in the table."
    if any(row.combined.certificate_epsilon for _, row in rows):
        words = f"{glossary.PRIVACY} {words}"
    return h.section("Guarantees", h.tag("p", words), *blocks) if blocks else Html()


def _block_of_rows(
    rows: Sequence[tuple[str, Row]], of_protocol: Sequence[tuple[str, Row]]
) -> Html:
    """Return the block of those rows of a protocol that have one guarantee."""
    cases, first = CertificateCases.of_rows(rows), rows[0][1]
    claim = GuaranteeStatement.weakest(row.statement for _, row in rows)
    refuted = [
        (trial.attempt.refutation, (name, replace(row, trials=(trial,))))
        for name, row in rows
        for trial in row.trials
        if trial.attempt and trial.attempt.refutation
    ]
    issued = GuaranteeStatement.weakest(x.statement for x in cases.certificates)
    remark = ""
    if refuted:
        reason, row = refuted[0]
        remark = cases.named(reason, CertificateCases.of_rows([row]).places)
    elif claim.status not in (issued.status, NO_CLAIM):
        remark = _WEAKER_IN_STREAM
    where = CertificateCases.of_rows(of_protocol).names(cases.places)
    label = first.name + f" [{where}]" * bool(where)
    return _claim_block(label, cases, claim, remark)


def _alone(certificate: Certificate | None) -> CertificateCases:
    return CertificateCases([((), certificate)])


def peer_privacy_section(view: ResultsView) -> Html:
    """Return each peer's privacy; empty without noise or applied requests."""
    if view.run.privacy is None and not view.run.carried_out:
        return Html()
    lead = "These values concern the run's present models."
    if view.outcomes:
        lead += " The protocols that are compared here have not been applied to them."
    table = view.run.privacy_by_peer()._repr_html_()
    if view.topology.n > _MOST_OPEN_PEERS:
        table = h.collapsible(f"All {view.topology.n:,} peers", table)
    return h.section("Privacy by peer", h.tag("p", lead), table)


def certificate_blocks(view: ResultsView) -> Html:
    """Return the certificates, each collapsed to three lines."""
    labels: dict[str, list[str]] = {}
    for label, outcome in zip(view.labels, view.outcomes, strict=True):
        for note in dict.fromkeys(outcome.notes):
            if Note.of(note).kind not in TABLE_NOTES:
                labels.setdefault(note, []).append(label)
    blocks = [
        _certificate_block(
            label, outcome, claim, [n for n in labels if labels[n] == [label]]
        )
        for label, outcome, claim in zip(
            view.labels, view.outcomes, view.guarantees, strict=True
        )
    ]
    shared = [f"{', '.join(own)}: {n}" for n, own in labels.items() if len(own) > 1]
    return h.join(*blocks, h.bullet_list(shared) if shared else Html())


def audit_section(view: ResultsView) -> Html:
    """Return the section on the outcomes' audits; empty if there are none."""
    mine = {(o.request.request_id, o.label) for o in view.outcomes}
    blocks: list[object] = []
    for outcome, audit in load_audits(view.run):
        name = (outcome.request.request_id, outcome.label)
        if name not in mine:
            continue
        blocks.append(h.tag("h3", f"{name[1]} on request {name[0]}: {audit.verdict}"))
        blocks.append(h.tag("p", _VERDICTS[audit.verdict]))
        blocks.append(
            h.collapsible("Full audit", h.text_block(str(audit)), class_="printed")
        )
    if not blocks:
        return Html()
    lead = (
        "An audit trains many times with and without the forget set and tries to "
        "distinguish the results. It can refute a certificate, but cannot prove one."
    )
    return h.section("Audit", h.tag("p", lead), *blocks)


def limitations_section(view: ResultsView) -> Html:
    """Return the section on what the certificates and measurements do not prove."""
    if not view.outcomes:
        return Html()
    return limitations_of(outcome.certificate for outcome in view.outcomes)


def limitations_of(claims: Iterable[Certificate | None], *further: str) -> Html:
    """Return ``limitations_section`` for any certificates, with ``further`` limits."""
    issued = [claim for claim in claims if claim]
    modes: set[NoiseMode] = {claim.noise_mode for claim in issued} or {"simulated"}
    own = dict.fromkeys(line for claim in issued for line in claim.own_limitations)
    limits = (*own, *certificate_limitations(*sorted(modes)), *_LIMITS, *further)
    return h.section(
        "What this does not prove", h.tag("div", h.bullet_list(limits), class_="small")
    )


def _certificate_block(
    label: str, outcome: Outcome, claim: GuaranteeStatement, notes: list[str]
) -> Html:
    """Return one protocol's certificate with its assumptions and ledger."""
    parts: list[object] = []
    if outcome.chosen:
        parts.append(h.tag("p", f"Chosen: {format_settings_line(outcome.chosen)}"))
    if outcome.evidence is not None:
        parts.append(_forget_set_evidence_block(outcome.evidence))
    if accounts := outcome.ledger.table(sent=_messages_before_request(outcome)):
        parts.append(_ledger_table(accounts))
    if notes:
        parts.append(h.bullet_list(notes))
    cases = _alone(outcome.certificate)
    return _claim_block(label, cases, claim, outcome.refutation, *parts)


def _claim_block(
    label: str,
    cases: CertificateCases,
    claim: GuaranteeStatement,
    remark: str,
    *further: object,
) -> Html:
    """Return certificates as one; a ``remark`` says why the claim is weaker."""
    summary = h.join(
        h.tag("h3", label, wording.guarantee_badge(claim)),
        h.tag("span", _guarantee_line(cases, claim)),
        h.tag("span", remark or _assumptions_line(cases, claim), class_="soft"),
    )
    details = _certificate_details(cases, claim)
    meaning = _MEANING[claim.status]
    if claim.status == "certified" and any(
        x.bound == "stated" for x in cases.certificates
    ):
        meaning = _STATED_MEANING
    body = h.join(h.tag("p", remark or meaning), *details, *further)
    return h.collapsible(
        summary, body, glossary.glossary_for(body), class_=f"claim {claim.look}"
    )


def _ledger_table(accounts: Sequence[LedgerRow]) -> Html:
    """Return a ledger's accounts; observers with equal ones share a row."""
    groups = grouped((replace(row, observer=""), row.observer) for row in accounts)
    rows = []
    for row, observers in groups.items():
        counts = (row.pre_request or 0, row.exposed, row.releases)
        left = math.inf if row.remaining is None else -round_up(-row.remaining, 4)
        # A nominal epsilon must not be exported as a bare number.
        is_bound = row.releases and row.status not in UNPROVEN
        epsilon = round_up(row.epsilon) if is_bound else None
        rows.append(
            (
                _peer_names([row.owner]),
                row.request or "-",
                _peer_names(observers),
                *(h.Number(f"{count:,}", count) for count in counts),
                h.Number(format_account_epsilon(row), epsilon),
                h.Number(f"{row.delta:g}", row.delta),
                h.Number("no limit" if row.remaining is None else f"{left:g}", left),
                row.guarantee or "-",
            )
        )
    caption = "Ledger: total privacy loss per data owner and observer"
    return h.table(caption, _LEDGER_COLUMNS, rows, range(3, 9), names=3)


def _peer_names(accounts: Sequence[str]) -> str:
    """Return owners or observers by their plain names, a coalition's in braces."""
    members = (peers_in(account) or [account] for account in accounts)
    names = (f"{{{', '.join(own)}}}" if own[1:] else own[0] for own in members)
    return wording.abbreviate_names(list(names))


def _guarantee_line(cases: CertificateCases, claim: GuaranteeStatement) -> str:
    """Return one line on the guarantee and the adversary it holds against."""
    if claim.is_vacuous:
        return f"The guarantee is {VACUOUS}."
    certificates = cases.certificates
    if not certificates or not claim.holds:
        return "Nothing is guaranteed."
    against = ", against " + "; against ".join(
        cases.lines(lambda x: [SEES[x.scope]], len(SEES))
    )
    it = "It" if claim.status == "certified" else "Under assumptions it"
    if not claim.is_exact:
        return f"{it} is certified at {_largest_epsilon_delta(cases)}{against}."
    references = {x and x.reference for _, x in cases.cases}
    reference = references.pop() if len(references) == 1 else "each case's reference"
    if claim.status == "exact":
        return f"Indistinguishable from {reference}{against}."
    return f"{it} is indistinguishable from {reference}{against}."


def _largest_epsilon_delta(cases: CertificateCases) -> str:
    """Format guaranteed or nominal values, never rounded down; "" if there are none."""
    own = cases.certificates
    epsilon = largest(x for c in own for x in (c.epsilon, c.nominal_epsilon))
    delta = largest(x for c in own for x in (c.delta, c.nominal_delta))
    if epsilon is None or delta is None:
        return ""
    span = cases.span if epsilon else ""
    return f"ε = {round_up(epsilon):g}, δ = {round_up(delta):g} {span}".rstrip()


def _assumptions_line(cases: CertificateCases, claim: GuaranteeStatement) -> str:
    """Return one line on the assumptions, or the first reason for a weaker status."""
    if claim.status == NO_CLAIM:
        return "Only the measurements are available."
    weakest_first = sorted(cases.certificates, key=lambda x: x.statement.strength)
    if reasons := dict.fromkeys(x for own in weakest_first for x in own.reasons):
        first, *others = reasons
        places = (at for at, own in cases.cases if own and first in own.reasons)
        reason = cases.named(shorten(first, _LINE, placeholder=" …"), places)
        more = f" (and {len(others)} more)" if others else ""
        return f"Reason for this status: {reason}{more}"
    count = len({x.name for own in weakest_first for x in own.assumptions})
    rests = "Its assumption is" if count == 1 else f"All {count} assumptions are"
    met = f"{rests} proven or enforced. " if count else ""
    if any(own.bound == "stated" for own in weakest_first):
        met = "Its sensitivity is stated, not checked. "
    return f"{met}Messages sent before the request cannot be recalled."


def _forget_set_evidence_block(evidence: Evidence) -> Html:
    """Return the measurements on the forget set, collapsed and labelled."""
    lines = str(evidence).splitlines()[1:]  # without the heading
    return h.collapsible(HEADING, h.text_block("\n".join(lines)), class_="evidence")


def _messages_before_request(outcome: Outcome) -> Sent | None:
    """Return the messages that the ledger's owners sent before any request."""
    run = outcome.run
    owners = {entry.owner for entry in outcome.ledger.entries}
    return training_messages_by_owner(
        run.topology, run.config, owners, pre_request_training_rounds(run)
    )


def _certificate_details(
    cases: CertificateCases, claim: GuaranteeStatement
) -> list[object]:
    """Return the fields of certificates; all are nominal unless the claim is proven."""
    if not cases.certificates:
        return []
    is_proven = claim.has_epsilon
    privacy = _largest_epsilon_delta(cases)
    fields: dict[str, Callable[[Certificate], object]] = {
        "Reference" if is_proven else "Nominal reference": lambda x: x.reference,
        "Covers": lambda x: x.covers != ("all",) and ", ".join(x.covers),
        "Noise": lambda x: x.noise_std and _noise_words(x, is_proven=is_proven),
        "Accountant": lambda x: x.noise_std and x.accountant.replace("_", " "),
        "Released to": lambda x: _peer_names(x.observer_names),
        "Not corrected": lambda x: _peer_names(x.pending_names),
    }
    absent = [place for place, certificate in cases.cases if certificate is None]
    facts = {
        "No stored certificate": absent and cases.names(absent),
        "Against": _values(cases, lambda x: f"{SEES[x.scope]} ({x.scope})"),
        "Privacy": is_proven and privacy,
        "Nominal only": not is_proven and privacy and f"{privacy}; not a guarantee",
        **{title: _values(cases, read) for title, read in fields.items()},
    }
    parts: list[object] = [h.description_list(x for x in facts.items() if x[1])]
    reasons = cases.lines(lambda x: x.reasons, _MOST_LINES)
    parts += _titled_list("Reasons for this status", reasons)
    kinds = dict.fromkeys(_kind(a) for x in cases.certificates for a in x.assumptions)
    if kinds:
        parts.append(
            h.table(
                "Assumptions and constants",
                ("name", "value", "source", "state", "note"),
                [_assumption_cells(cases, kind) for kind in kinds],
            )
        )
    exposure = cases.lines(lambda x: x.exposure, _MOST_LINES)
    parts += _titled_list("Remaining exposure", exposure)
    return parts + _titled_list("Notes", cases.lines(lambda x: x.notes, _MOST_LINES))


def _noise_words(certificate: Certificate, *, is_proven: bool) -> str:
    kind = "a sensitivity of at most" if is_proven else "a nominal sensitivity of"
    law = "Gaussian" if certificate.numerics == "idealized" else "Gaussian on a grid"
    return (
        f"{law}, standard deviation {certificate.noise_std:.4g}, for {kind} "
        f"{certificate.sensitivity:.4g} ({certificate.noise_mode})"
    )


def _values(cases: CertificateCases, read: Callable[[Certificate], object]) -> object:
    """Return a field's text, or a list if the cases differ; "" if none has it."""
    return _one_or_list(
        cases.lines(lambda x: [str(text)] if (text := read(x)) else [], _MOST_VALUES)
    )


def _one_or_list(lines: Sequence[str]) -> object:
    return h.bullet_list(lines) if len(lines) > 1 else "".join(lines)


def _titled_list(title: str, lines: Sequence[str]) -> list[object]:
    return [h.tag("p", h.tag("strong", title)), h.bullet_list(lines)] if lines else []


def _kind(assumption: Assumption) -> tuple[str, str, str]:
    return assumption.name, assumption.source, assumption.state


def _assumption_cells(
    cases: CertificateCases, kind: tuple[str, str, str]
) -> tuple[object, ...]:
    """Return the row of an assumption, for the cases in which it has one state."""

    def cell(read: Callable[[Assumption], str]) -> object:
        def texts(certificate: Certificate) -> Iterable[str]:
            own = (a for a in certificate.assumptions if _kind(a) == kind)
            return filter(None, map(read, own))

        return _one_or_list(cases.lines(texts, _MOST_VALUES))

    name, source, state = kind
    value = cell(lambda a: a.value if isinstance(a.value, str) else f"{a.value:.6g}")
    trusted = state == "held" and source in ("assumed", "estimated")
    words, look = ("not proven", "unknown") if trusted else (state, state)
    return (
        name,
        value,
        source,
        h.tag("span", words, class_=look),
        cell(lambda a: a.note),
    )
