"""Conversion of curves, ranges and certificate statuses to plotly traces."""

from collections.abc import Sequence
from typing import Any

from dfl_unlearn.reporting.html.document import escape_for_plotly, round_for_json
from dfl_unlearn.reporting.results.figures.series import Integers, PeerRange, Series

Trace = dict[str, Any]

_LETTERS = 28  # longer labels leave no room for the figure on a phone
_SHAPES = ("circle", "square", "diamond", "triangle-up", "star", "hexagon")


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
    value: PeerRange, along: str, *, at: int, place: int, hover: str
) -> Trace:
    """Return a mean and its range ``along`` x or y, ``at`` a value of the other."""
    marker = status_marker(value.claim, place)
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
            "color": marker["color"],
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
        lines = [line for line in name.partition(" ")[::2] if line]
        cut = [f"{x[: _LETTERS - 1]}…" if len(x) > _LETTERS else x for x in lines]
        texts.append("<br>".join(map(escape_for_plotly, cut)))
    return {
        "tickvals": list(range(len(names))),
        "ticktext": texts,
        "range": [len(names) - 0.5, -0.5],
        "tickfont": {"size": 11},
        "zeroline": False,
    }


def status_marker(status: str, place: int) -> dict[str, Any]:
    """Return an outcome's marker; only certified and exact ones are filled."""
    if not status:
        return {"color": "var(--ink)", "symbol": "line-ns-open", "size": 14}
    colour = {
        "exact": "var(--exact)",
        "certified": "var(--certified)",
        "certified_conditional": "var(--conditional)",
    }.get(status, "var(--heuristic)")
    full = status in ("exact", "certified")
    return {
        "color": colour,
        "symbol": _SHAPES[place % len(_SHAPES)] + ("" if full else "-open"),
        "size": 11,
        "line": {"width": 0 if full else 2.2, "color": colour},
    }
