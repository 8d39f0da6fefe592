"""Markers, colours, number formats and menus for a sweep's interactive figures."""

from collections.abc import Iterable, Sequence
from typing import Any

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.reporting.html.document import select_element
from dfl_unlearn.reporting.results.cell import Cell
from dfl_unlearn.reporting.results.combined_guarantee import CombinedGuarantee

COLOURS = tuple(
    f"var(--{name})"
    for name in (
        "certified",
        "orange",
        "good",
        "plum",
        "bad",
        "violet",
        "brown",
        "olive",
    )
)
"""Colours of groups other than methods."""
GREY = "var(--heuristic)"
INK = "var(--ink)"


def layout_with_legend_below(**more: Any) -> dict[str, Any]:
    """Return a layout with the legend below."""
    return {
        "legend": {"orientation": "h", "y": -0.2, "yanchor": "top"},
        "hovermode": "closest",
        "margin": {"l": 60, "r": 15, "t": 15, "b": 45},
        **more,
    }


def error_bars(spreads: Iterable[float | None], colour: str) -> dict[str, Any]:
    """Return symmetric error bars of one standard deviation."""
    bars = [round_for_chart(spread) for spread in spreads]
    return {"array": bars, "thickness": 1, "width": 3, "color": colour}


def percent(value: float) -> str:
    """Return a fraction as a percentage with one decimal."""
    return f"{100 * value:.1f} %"


def format_accuracy_or_error(value: float, unit: str) -> str:
    """Format an accuracy as a percentage, an error with four digits."""
    return percent(value) if unit == "fraction" else f"{value:.4g}"


def format_over_seeds(value: Cell, unit: str = "fraction") -> str:
    """Format a score with its standard deviation and number of seeds."""
    mean = format_accuracy_or_error(value.mean, unit)
    if value.spread is None:
        return f"{mean} (a single seed)"
    spread = format_accuracy_or_error(value.spread, unit).replace("%", "points")
    return f"{mean} ± {spread} (mean and standard deviation over {value.count} seeds)"


def format_guarantee(claim: CombinedGuarantee) -> str:
    """Format a guarantee's status and epsilon, which is never rounded down."""
    words = claim.words
    if claim.statement.is_exact:
        return words
    if claim.epsilon is not None:
        stated = claim.statement.with_epsilon(claim.epsilon)
        return f"{stated} ({', '.join(claim.scopes)})"
    if claim.nominal is not None:
        return f"{words}: ε = {round_up(claim.nominal):g} is nominal, not a guarantee"
    return words


def format_table_number(value: float | None, unit: str) -> str:
    """Format a value for a table; None becomes "-"."""
    if value is None:
        return "-"
    if unit == "fraction":
        return f"{value:.4f}"
    if unit in ("messages", "bytes", "gradients", "hops", "rounds", "steps"):
        return f"{value:,.10g}" if abs(value) < 1 or value % 1 == 0 else f"{value:,.1f}"
    return f"{value:.4g}"


def round_for_chart(value: float | None) -> float | None:
    """Round a value to six digits for a figure's data."""
    return None if value is None else float(f"{value:.6g}")


def drop_down_menu(
    name: str, text: str, options: Sequence[str], chosen: int = 0
) -> Html:
    """Return a labelled drop-down menu whose option values are list indices."""
    menu = select_element(dict(enumerate(options)), chosen, id=name)
    return h.join(h.tag("label", text, for_=name), menu, between=" ")
