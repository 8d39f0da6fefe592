"""Conversion of curves, ranges and certificate statuses to plotly traces."""

import colorsys
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from matplotlib.colors import to_hex, to_rgb
from numpy.typing import ArrayLike

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.reporting.figure_data.curve_helpers import Floats, Integers, Series
from dfl_unlearn.reporting.html.document import escape_for_plotly, round_for_json
from dfl_unlearn.reporting.results.method_styles import (
    RETRAINED,
    MethodStyle,
    fill_opacity,
)
from dfl_unlearn.reporting.scales.overlap import covering_curves
from dfl_unlearn.reporting.scales.ticks import axis_ticks, share_limits, spread_ends

Trace = dict[str, Any]

FILLS = (
    "Colour and shape identify the method. A solid marker is exact or certified, a "
    "pale one rests on assumptions that this program could not prove or covers less "
    "than all final models, and a hollow one is no guarantee."
)


def axis(
    title: str,
    values: ArrayLike,
    unit: str = "",
    *,
    log: bool = False,
    margin: float = 0.05,
) -> dict[str, Any]:
    """Return an axis that covers the values, with the ticks of printed figures.

    It extends on either side by ``margin`` times the span of the values.
    """
    known = np.asarray(values, dtype=np.float64)
    known = known[np.isfinite(known) & ((known > 0) | (not log))]
    ends = np.array([known.min(), known.max()] if known.size else [0.1, 1.0])
    least, greatest = map(float, np.log10(ends) if log else ends)
    room = margin * (greatest - least)
    if math.isclose(least, greatest, rel_tol=1e-6):
        room = 1 if log or unit == "integer" else 0.02 * abs(least) or 0.01
    limits = np.array([least - room, greatest + room])
    limits = 10**limits if log else limits
    if unit == "fraction":
        limits = limits.clip(*share_limits(*ends))
    ticks = axis_ticks(limits[0], limits[1], unit, log=log, most=7)
    return {
        "title": {"text": escape_for_plotly(title)},
        "type": "log" if log else "linear",
        "range": round_for_json(np.log10(limits) if log else limits, 9),
        "tickvals": list(ticks),
        "ticktext": list(ticks.values()),
    }


def extent(data: Sequence[Trace], along: str) -> Floats:
    """Return the traces' ``x`` or ``y`` values and the ends of their error bars."""
    parts = [np.empty(0)]
    for trace in data:
        values = np.array(trace[along], dtype=np.float64)
        parts.append(values)
        if bars := trace.get(f"error_{along}"):
            parts.append(values + np.array(bars["array"], dtype=np.float64))
            parts.append(values - np.array(bars["arrayminus"], dtype=np.float64))
    ends = np.concatenate(parts)
    return ends[np.isfinite(ends)]


def error_bars(
    means: Any, spreads: Any, colour: str, unit: str = "", requests: Any = math.inf
) -> dict[str, Any]:
    """Return bars of one standard deviation, as ``spread_ends`` limits them."""
    mean, spread = (np.array(x, dtype=np.float64) for x in (means, spreads))
    ends = spread_ends(mean, spread, unit, requests)
    below, above = round_for_json(mean - ends[0]), round_for_json(ends[1] - mean)
    style = {"color": colour, "thickness": 0.9, "width": 2}
    return {"array": above, "arrayminus": below, **style}


def widen_hidden(
    data: Sequence[Trace], xaxis: Mapping[str, Any], yaxis: Mapping[str, Any]
) -> None:
    """Widen the lines and enlarge the markers that later ones would hide."""
    for joined, part, size in ((True, "line", "width"), (False, "marker", "size")):
        traces, curves = [], []
        for trace in (trace for trace in data if part in trace):
            x, y = _relative(trace["x"], xaxis), _relative(trace["y"], yaxis)
            points = np.stack([x, y], axis=1)[np.isfinite(x) & np.isfinite(y)]
            if len(points):
                traces.append(trace)
                curves.append(points)
        covering = covering_curves(curves, joined=joined)
        for trace, above in reversed(list(zip(traces, covering, strict=True))):
            covers = [traces[k][part] for k in above]
            if covers:
                widest = max(cover[size] for cover in covers)
                trace[part][size] = widest + (3 if joined else 5)
            # Variants of one protocol have the same colour.
            colour = trace[part]["color"]
            for cover in covers if colour.startswith("#") else ():
                if cover["color"] == colour and joined:
                    trace[part]["color"] = f"{colour}55"
                elif cover["color"] == colour:
                    cover["line"] = {"width": 1, "color": "var(--paper)"}


def _relative(values: ArrayLike, along: Mapping[str, Any]) -> Floats:
    """Return values as fractions of an axis's length."""
    places = np.array(values, dtype=np.float64)
    if along["type"] == "log":
        places = np.log10(np.where(places > 0, places, np.nan))
    low, high = along["range"]
    return np.asarray((places - low) / (high - low))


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


def in_shades(styles: Mapping[str, MethodStyle]) -> dict[str, MethodStyle]:
    """Return the styles with a shade for each variant, from dark to light in order."""
    shaded = dict(styles)
    for colour, names in grouped(
        (x.colour, name) for name, x in styles.items()
    ).items():
        hue, _, saturation = colorsys.rgb_to_hls(*to_rgb(colour))
        for k, name in enumerate(names if names[1:] else ()):
            light = 0.28 + 0.46 * k / (len(names) - 1)
            shade = to_hex(colorsys.hls_to_rgb(hue, light, saturation))
            shaded[name] = replace(styles[name], colour=shade)
    return shaded


def method_colour(style: MethodStyle) -> str:
    """Return a method's colour; that of retraining follows the theme."""
    return "var(--ink)" if style.colour == RETRAINED else style.colour


def status_marker(
    claim: GuaranteeStatement, style: MethodStyle, size: int = 11
) -> dict[str, Any]:
    """Return a method's marker, filled by its guarantee."""
    colour, opacity = method_colour(style), fill_opacity(claim)
    pale = f"{style.colour}{round(255 * opacity):02x}" if opacity else "var(--paper)"
    return {
        "color": colour if opacity == 1 else pale,
        "symbol": style.symbol,
        "angle": (style.angle + 180) % 360 - 180,
        "size": size,
        "line": {"width": 1.5, "color": colour},
    }
