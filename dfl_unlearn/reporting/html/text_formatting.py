"""Formatting helpers shared by all report sections."""

from collections.abc import Sequence

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.reporting.results.run_view import ResultsView


def guarantee_badge(claim: GuaranteeStatement) -> Html:
    """Return the badge of a guarantee; heuristic never looks certified."""
    return h.tag("span", str(claim), class_=f"badge {claim.look}")


def format_epsilon_delta(certificate: Certificate) -> str:
    """Format epsilon and delta, never rounded down; "" without a guarantee."""
    if certificate.epsilon is None or certificate.delta is None:
        return ""
    return f"ε = {round_up(certificate.epsilon):g}, δ = {round_up(certificate.delta):g}"


def format_number(value: float | None, unit: str) -> str:
    """Format a value: fractions as percentages, counts in full."""
    if value is None:
        return "-"
    if unit == "fraction":
        return f"{100 * value:.2f} %"
    if float(value).is_integer() and abs(value) < 1e15:
        return f"{value:,.0f}"
    return f"{value:.4g}"


def abbreviate_names(names: Sequence[str]) -> str:
    """Join names; more than three are abbreviated to first, last and count."""
    if len(names) <= 3:
        return ", ".join(names)
    return f"{names[0]} … {names[-1]} ({len(names)})"


def as_sentence(words: str) -> str:
    """Capitalize the text and end it with a full stop."""
    return f"{words[:1].upper()}{words[1:].removesuffix('.')}."


def run_name(view: ResultsView) -> str:
    """Return the name of a run's folder, or the start of its digest."""
    folder = view.run.folder
    return folder.name if folder is not None else f"run {view.run.digest[:12]}"
