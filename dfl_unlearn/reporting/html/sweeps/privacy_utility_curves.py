"""Interactive privacy-utility curves of a sweep: accuracy against epsilon."""

import textwrap
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

from dfl_unlearn._core.wording import capitalized
from dfl_unlearn.reporting.figure_data.curve_layers import MOST_TICKS
from dfl_unlearn.reporting.figure_data.sweep_data import (
    SummaryLine,
    SweepCurve,
    SweepLines,
)
from dfl_unlearn.reporting.figure_data.sweep_metric_curves import flat_line_notes
from dfl_unlearn.reporting.figure_data.sweep_privacy_utility import (
    PrivacyPanel,
    epsilon_scale,
    panels_with_epsilon,
)
from dfl_unlearn.reporting.html.document import (
    Chart,
    escape_for_plotly,
    plotly_lines,
    round_for_json,
)
from dfl_unlearn.reporting.html.plotly_traces import (
    FILLS,
    Trace,
    axis,
    error_bars,
    extent,
    method_colour,
    reference_line,
    status_marker,
    widen_hidden,
)
from dfl_unlearn.reporting.html.sweeps.markers_and_menus import (
    format_guarantee,
    format_over_seeds,
    menu_row,
)
from dfl_unlearn.reporting.results.comparison_rows import Column
from dfl_unlearn.reporting.results.method_styles import MethodStyle
from dfl_unlearn.reporting.scales.ticks import tick_labels

_LEGEND_LETTERS = 36  # per line; fits a small screen


def privacy_utility_chart(
    sweep: SweepLines, panels: Sequence[PrivacyPanel]
) -> Chart | None:
    """Return the chart with a menu of settings; None with fewer than two epsilons."""
    shown = panels_with_epsilon(panels)
    if not shown:
        return None
    column = Column.of(shown[0].first.metric, shown[0].first.unit)
    curves = (own for panel in shown for own in panel.lines_by_protocol.values())
    notes = "".join(f" {note}" for note in flat_line_notes(curves))
    traces = [_traces(sweep, panel, column) for panel in shown]
    # All settings share their axes, so that a change of the menu compares them.
    scale, every = epsilon_scale(shown), list(chain(*traces))
    ends = scale.values[0] / 1.3, scale.values[-1] * 1.3
    xaxis = axis(f"{scale.name} (smaller is stronger)", ends, log=True, margin=0)
    if len(scale.values) <= MOST_TICKS:
        xaxis |= {"tickvals": scale.values, "ticktext": tick_labels(scale.values)}
    layout = {
        "xaxis": xaxis,
        "yaxis": axis(column.title, extent(every, "y"), column.unit),
    }
    variants = [
        _variant(panel.title(sweep), own, layout, _alt_text(panel, column))
        for panel, own in zip(shown, traces, strict=True)
    ]
    first = Chart(
        name="privacy-utility",
        title=f"{capitalized(column.title)} against epsilon",
        **{key: variants[0][key] for key in ("alt", "data", "layout")},
        caption=f"Means over seeds, with one standard deviation. {FILLS}{notes}",
    )
    if len(variants) == 1:
        return first
    names = [variant["name"] for variant in variants]
    menu = menu_row(("privacy-utility-choice", "Setting", names, 0))
    return replace(first, hook="variants", extra={"variants": variants}, controls=menu)


def _traces(sweep: SweepLines, panel: PrivacyPanel, column: Column) -> list[Trace]:
    digits = ".1%" if column.unit == "fraction" else ".4g"
    return [
        *(reference_line(series, "var(--ink)", digits) for series in panel.retrained),
        *(reference_line(one, "var(--soft)", digits, "dot") for one in panel.before),
        *(_trace(curve, sweep.styles[curve.method], column) for curve in panel.curves),
    ]


def _variant(
    name: str, data: list[Trace], axes: dict[str, Any], alt: str
) -> dict[str, Any]:
    """Return the figure of one setting."""
    over_epsilon = [trace for trace in data if trace.get("xaxis") != "x2"]
    widen_hidden(over_epsilon, axes["xaxis"], axes["yaxis"])
    layout = axes | {"margin": {"l": 60, "r": 15, "t": 30, "b": 45}}
    # The title is for print, where the menu is hidden.
    layout["title"] = {"text": escape_for_plotly(name), "font": {"size": 12}, "x": 0.02}
    if others := {trace["x"][0] for trace in data if trace.get("xaxis") == "x2"}:
        layout["xaxis"] = axes["xaxis"] | {"domain": [0, 0.84]}
        layout["xaxis2"] = {
            "title": {"text": "no ε"},
            "type": "category",
            "domain": [0.88, 1],
            "range": [-0.5, len(others) - 0.5],
            "showticklabels": False,
            "showgrid": False,
        }
    alt = f"With {name}: " * bool(name) + alt
    return {"name": name, "data": data, "layout": layout, "alt": alt}


def _trace(curve: SweepCurve, style: MethodStyle, column: Column) -> Trace:
    claim = curve.claims[0]
    look, colour = status_marker(claim, style, 10), method_colour(style)
    dash = "solid" if claim.holds or not claim.status else "dot"
    means, spreads = [x.mean for x in curve.values], [x.std for x in curve.values]
    return {
        "type": "scatter",
        "mode": "lines+markers" if curve.can_connect_points else "markers",
        "name": plotly_lines(*textwrap.wrap(_label(curve), _LEGEND_LETTERS)),
        "x": round_for_json(curve.x, 6)
        or [escape_for_plotly(curve.name)] * len(curve.lines),
        "xaxis": "x" if curve.x else "x2",
        "y": round_for_json(means, 6),
        "error_y": error_bars(means, spreads, colour, column.unit),
        "marker": look,
        "line": {"color": colour, "dash": dash, "width": 1.8},
        "text": [_hover(curve.name, line, column) for line in curve.lines],
        "hovertemplate": "%{text}<extra></extra>",
    }


def _label(curve: SweepCurve) -> str:
    """Return a legend label, with the guarantee unless it is a full one."""
    label, claim = curve.name, curve.claims[0]
    if claim.look not in ("", "exact", "certified"):
        is_nominal = curve.is_over_certificates and not claim.holds
        label += f" ({claim}{', nominal ε' * is_nominal})"
    return label + curve.privacy_remark


def _hover(name: str, line: SummaryLine, column: Column) -> str:
    value = line.worlds["after"]
    lacking = f"only {value.count} of {line.result.asked} seeds"
    seeds = "" if value.count == line.result.asked else lacking
    return plotly_lines(
        name, format_over_seeds(value, column), format_guarantee(line.claim), seeds
    )


def _alt_text(panel: PrivacyPanel, column: Column) -> str:
    """Return a panel's alternative text, with its key numbers."""

    def score(line: SummaryLine) -> str:
        return column.format_value(line.worlds["after"].mean)

    words = []
    for name, lines in panel.lines_by_protocol.items():
        first, *rest = [
            line for line in lines if line.claim.plottable_epsilon
        ] or lines[:1]
        ends = (
            f"{score(e)} ({format_guarantee(e.claim)})" for e in (first, *rest[-1:])
        )
        words.append(f"{name}: {' to '.join(ends)}")
    return f"{'; '.join(words)}."
