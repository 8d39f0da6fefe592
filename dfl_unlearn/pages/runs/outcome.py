"""What was asked, and every number that was measured afterwards."""

from dfl_unlearn._base import html as h
from dfl_unlearn._base.html import Html
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.pages import glossary, wording
from dfl_unlearn.results.view import ResultsView
from dfl_unlearn.store.table import Summary

_COSTS = "cost-"  # in the table of protocols
_DEPARTURES = {
    "relay": "the peer stays in the network and passes others' models along",
    "leave": "the peer has left the network with its links",
}


def question(view: ResultsView) -> Html:
    """Return what was to be forgotten, where, and compared with what."""
    if not view.outcomes:
        return Html()
    parts = []
    shown = set()
    for outcome in view.outcomes:
        request = outcome.request
        if request in shown:
            continue
        shown.add(request)
        if request.is_nothing:
            parts.append(h.tag("p", "No request: the network is as it was trained."))
            continue
        size, held = request.size(view.run.data), view.run.data.retained
        owned = int(held[list(request.peers)].sum())
        facts: list[tuple[str, object]] = [
            ("Request", request.request_id),
            ("Forget", wording.what_goes(outcome)),
            (
                "Records",
                f"{size:,} of the {owned:,} held there ({100 * size / owned:.1f} %)",
            ),
            ("Requester", _requester(view, request)),
            (
                "Compared with",
                "retraining on what is left, each peer's loss averaged over "
                + (
                    "its remaining records"
                    if request.normalization == "local_mean"
                    else "its original number of records"
                ),
            ),
        ]
        if request.kind == "peer":
            facts.append(("Afterwards", _DEPARTURES[request.departure]))
        if request.coalesced:
            facts.append(
                (
                    "Coalesced",
                    f"{len(request.coalesced)} requests as one: "
                    + wording.several(request.coalesced),
                )
            )
        if request.adaptive:
            facts.append(("Chosen", "after seeing released models"))
        if request.reason:
            facts.append(("Reason", request.reason))
        parts.append(h.facts(facts))
    names = ", ".join(view.labels)
    return h.section("What was asked", *parts, h.tag("p", f"Carried out by: {names}."))


def _requester(view: ResultsView, request: ForgetRequest) -> str:
    many, n, who = len(request.peers), view.topology.n, view.called(request.requester)
    if many == 1:
        return f"{who} of {n}"
    return f"{many} of {n} peers; figures of influence begin with {who}"


def measured(view: ResultsView) -> Html:
    """Return the metrics before, after and of the retrained network."""
    if not view.outcomes:
        return Html()
    head = ("metric", "on", "before", "after", "retrained", "worst peer", "spread", "")
    tables = [
        h.table(
            f"{label}: mean over peers; spread is the standard deviation over peers",
            head,
            [
                _summary_cells(line)
                for line in table.summary()
                if not line.metric.startswith(_COSTS)
            ],
            frozenset(range(2, 7)),
        )
        for label, table in zip(view.labels, view.tables, strict=True)
    ]
    parts = (
        h.folded(f"{label}: before, after, retrained", table, class_="printed")
        for label, table in zip(view.labels, tables, strict=True)
    )
    return h.section("All measurements", *parts)


def _summary_cells(line: Summary) -> tuple[object, ...]:
    # An area under a curve is a fraction, but nobody reads it in percent.
    unit = "" if line.metric.endswith("-auc") else line.unit
    worst = wording.number(line.worst, unit)
    if line.worst_peer is not None:
        name = f" {line.worst_name}" if line.worst_name else ""
        worst += f" (peer {line.worst_peer}{name})"
    meaning = glossary.metric_meaning(line.metric)
    said = "" if unit == "fraction" else unit
    return (
        h.join(line.metric, " ", h.tag("span", meaning, class_="gloss")),
        line.set,
        wording.number(line.before, unit),
        wording.number(line.after, unit),
        wording.number(line.reference, unit),
        worst,
        wording.number(line.spread, unit),
        "; ".join(word for word in (said, line.note) if word),
    )
