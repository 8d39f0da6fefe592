"""Conversion of curves, ranges and certificate statuses to plotly traces."""

from collections.abc import Sequence
from typing import Any

from dfl_unlearn._core.wording import truncated
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.reporting.html.document import (
    escape_for_plotly,
    plotly_lines,
    round_for_json,
)
from dfl_unlearn.reporting.results.figure_data.curve_helpers import (
    Integers,
    PeerRange,
    Series,
)
from dfl_unlearn.reporting.results.figure_data.method_styles import (
    RETRAINED,
    MethodStyle,
    fill_opacity,
)

Trace = dict[str, Any]

_LETTERS = 28  # longer labels leave no room for the figure on a phone
FILLS = (
    "Colour and shape identify the method. A solid marker is exact or certified, a "
    "pale one rests on assumptions that this program could not prove or covers less "
    "than all final models, and a hollow one is no guarantee."
)


def axis(title: str, **more: Any) -> dict[str, Any]:
    """Return an axis with a title."""
    return {"title": {"text": escape_for_plotly(title)}, **more}


def curve(
    series: Series, colour: str, digits: str, rows: Integers | None = None
) -> Trace:
    """Return a line over rounds, or only its ``rows``; ``digits`` is a d3 format."""
    x, y = (series.x, series.y) if rows is None else (series.x[rows], series.y[rows])
    name = escape_for_plotly(series.name)
    return {
        "type": "scatter",
        "mode": "lines+markers" if len(x) < 3 else "lines",
        "name": name,
        "x": x.tolist(),
        "y": round_for_json(y),
        "line": {"color": colour, "width": 2},
        "hovertemplate": f"{name}, round %{{x}}: %{{y:{digits}}}<extra></extra>",
    }


def marker_trace(series: Series, marker: dict[str, Any], hover: str) -> Trace:
    """Return markers without a line; ``hover`` is a plotly template."""
    return {
        "type": "scatter",
        "mode": "markers",
        "name": escape_for_plotly(series.name),
        "x": round_for_json(series.x, 9),
        "y": round_for_json(series.y, 6),
        "marker": marker,
        "hovertemplate": f"{hover}<extra></extra>",
    }


def reference_line(
    series: Series, colour: str, digits: str, dash: str = "dash"
) -> Trace:
    """Return a thin dashed reference line."""
    return curve(series, colour, digits) | {
        "mode": "lines",
        "line": {"color": colour, "width": 1.3, "dash": dash},
        "hovertemplate": f"{escape_for_plotly(series.name)}: "
        f"%{{y:{digits}}}<extra></extra>",
    }


def mean_with_range_whiskers(
    value: PeerRange, along: str, *, at: int, style: MethodStyle | None, hover: str
) -> Trace:
    """Return a mean and its range ``along`` x or y, ``at`` a value of the other."""
    marker = status_marker(value.claim, style)
    return {
        "type": "scatter",
        "mode": "markers",
        "name": escape_for_plotly(value.name),
        along: round_for_json([value.mean]),
        "y" if along == "x" else "x": [at],
        f"error_{along}": {
            "type": "data",
            "symmetric": False,
            "array": round_for_json([value.high - value.mean]),
            "arrayminus": round_for_json([value.mean - value.low]),
            "color": method_colour(style),
            "thickness": 1.5,
        },
        "marker": marker,
        "hovertemplate": f"<b>{escape_for_plotly(value.name)}</b>{hover}"
        "<extra></extra>",
    }


def category_axis(names: Sequence[str]) -> dict[str, Any]:
    """Return an axis with one row per name, top down; settings go on a second line."""
    texts = []
    for name in names:
        lines = (truncated(line, _LETTERS) for line in name.split(" ", 1))
        texts.append(plotly_lines(*lines))
    return {
        "tickvals": list(range(len(names))),
        "ticktext": texts,
        "range": [len(names) - 0.5, -0.5],
        "tickfont": {"size": 11},
        "zeroline": False,
    }


def method_colour(style: MethodStyle | None) -> str:
    """Return a method's colour; retraining and reference models follow the theme."""
    return "var(--ink)" if style is None or style.colour == RETRAINED else style.colour


def status_marker(
    claim: GuaranteeStatement, style: MethodStyle | None, size: int = 11
) -> dict[str, Any]:
    """Return a method's marker, filled by its guarantee; None is a reference model."""
    if style is None:
        return {"color": "var(--ink)", "symbol": "line-ns-open", "size": 14}
    colour, opacity = method_colour(style), fill_opacity(claim)
    pale = f"{style.colour}{round(255 * opacity):02x}" if opacity else "var(--paper)"
    return {
        "color": colour if opacity == 1 else pale,
        "symbol": style.symbol,
        "angle": (style.angle + 180) % 360 - 180,
        "size": size,
        "line": {"width": 1.5, "color": colour},
    }
