"""The words that every section of a page uses."""

from collections.abc import Sequence

from dfl_unlearn._base import html as h
from dfl_unlearn._base.html import Html
from dfl_unlearn._base.naming import called
from dfl_unlearn._base.stats import round_up
from dfl_unlearn.accounting.certificate import SEES, Certificate
from dfl_unlearn.results.figures.series import CLAIM_WORDS
from dfl_unlearn.results.view import ResultsView
from dfl_unlearn.unlearning.contracts import Outcome

SCOPES: dict[str, str] = dict(SEES.items())
"""Whom a claim guards against, by its scope."""


def badge(status: str) -> Html:
    """Return the mark of a claim; heuristic never looks like certified."""
    return h.tag("span", CLAIM_WORDS[status], class_=f"badge {status}")


def privacy(certificate: Certificate) -> str:
    """Return epsilon and delta, never rounded down; "" where none is claimed."""
    if certificate.epsilon is None or certificate.delta is None:
        return ""
    return f"ε = {round_up(certificate.epsilon):g}, δ = {round_up(certificate.delta):g}"


def number(value: float | None, unit: str) -> str:
    """Return a value as the page shows it: fractions in percent, counts in full."""
    if value is None:
        return "-"
    if unit == "fraction":
        return f"{100 * value:.2f} %"
    if float(value).is_integer() and abs(value) < 1e15:
        return f"{value:,.0f}"
    return f"{value:.4g}"


def difference(value: float, unit: str) -> str:
    """Return a signed difference, of fractions in percentage points."""
    if unit == "fraction":
        return f"{100 * value:+.2f} points"
    return f"{value:+.4g}"


def owners(outcome: Outcome) -> str:
    """Return whose data go: one peer by number and name, else how many."""
    peers = outcome.request.peers
    if not peers:
        return "no peer"
    if len(peers) == 1:
        return called(outcome.run.topology.labels, peers[0])
    return f"{len(peers)} peers"


def what_goes(outcome: Outcome) -> str:
    """Return what was to be forgotten, in a few words."""
    request = outcome.request
    if request.kind == "class":
        return f"class {request.class_id} at {owners(outcome)}"
    return (
        f"everything of {owners(outcome)}"
        if request.kind == "peer"
        else (f"chosen records of {owners(outcome)}")
    )


def several(names: Sequence[str]) -> str:
    """Return names in a row; of more than three the first, the last, the count."""
    if len(names) <= 3:
        return ", ".join(names)
    return f"{names[0]} … {names[-1]} ({len(names)})"


def sentence(words: str) -> str:
    """Return words with a capital letter first and a full stop last."""
    return f"{words[:1].upper()}{words[1:].removesuffix('.')}."


def heading(text: str) -> Html:
    """Return a heading inside a claim, below the page's own."""
    return h.tag("p", h.tag("strong", text))


def run_name(view: ResultsView) -> str:
    """Return the name of a run's folder, or the start of its digest."""
    folder = view.run.folder
    return folder.name if folder is not None else f"run {view.run.digest[:12]}"
