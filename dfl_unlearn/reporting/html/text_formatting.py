"""Formatting helpers shared by all report sections."""

from collections.abc import Sequence

from dfl_unlearn import __version__
from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.reporting.results.run_view import ResultsView

_MOST_NAMES = 16


def guarantee_badge(claim: GuaranteeStatement) -> Html:
    """Return the badge of a guarantee; heuristic never looks certified."""
    return h.tag("span", str(claim), class_=f"badge {claim.look}")


def format_epsilon_delta(certificate: Certificate) -> str:
    """Format epsilon and delta, never rounded down; "" without a guarantee."""
    if certificate.epsilon is None or certificate.delta is None:
        return ""
    return f"ε = {round_up(certificate.epsilon):g}, δ = {round_up(certificate.delta):g}"


def abbreviate_names(names: Sequence[str]) -> str:
    """Join names; many are abbreviated to the first, the last and their count."""
    if len(names) <= _MOST_NAMES:
        return ", ".join(names)
    return f"{names[0]} … {names[-1]} ({len(names)})"


def as_sentence(words: str) -> str:
    """Capitalize the text and end it with a full stop."""
    return f"{words[:1].upper()}{words[1:].removesuffix('.')}."


def run_name(view: ResultsView) -> str:
    """Return the name of a run's folder, or the start of its digest."""
    folder = view.run.folder
    return folder.name if folder is not None else f"run {view.run.digest[:12]}"


def footer() -> Html:
    """Return the last line of a report."""
    return h.tag("footer", f"Written by dfl_unlearn {__version__}.")
