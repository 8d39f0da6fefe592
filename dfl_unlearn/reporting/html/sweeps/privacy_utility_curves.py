"""Interactive privacy-utility curves of a sweep: accuracy against epsilon."""

import textwrap
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from dfl_unlearn._core import html as h
from dfl_unlearn.reporting.html.document import Chart, escape_for_plotly, plotly_lines
from dfl_unlearn.reporting.html.plotly_traces import (
    FILLS,
    Trace,
    axis,
    method_colour,
    reference_line,
    status_marker,
)
from dfl_unlearn.reporting.html.sweeps.markers_and_menus import (
    GREY,
    INK,
    drop_down_menu,
    error_bars,
    format_accuracy_or_error,
    format_guarantee,
    format_over_seeds,
    layout_with_legend_below,
    round_for_chart,
)
from dfl_unlearn.reporting.results.figure_data.curve_layers import MOST_TICKS
from dfl_unlearn.reporting.results.figure_data.flat_in_epsilon import flat_line_notes
from dfl_unlearn.reporting.results.figure_data.method_styles import MethodStyle
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    SummaryLine,
    SweepCurve,
    SweepLines,
)
from dfl_unlearn.reporting.results.figure_data.sweep_privacy_utility import (
    PrivacyPanel,
    epsilon_scale,
    panels_with_epsilon,
)

_LEGEND_LETTERS = 36  # per line; fits a small screen


def privacy_utility_chart(
    sweep: SweepLines, panels: Sequence[PrivacyPanel]
) -> Chart | None:
    """Return the chart with a menu of settings; None with fewer than two epsilons."""
    shown = panels_with_epsilon(panels)
    if not shown:
        return None
    score = shown[0].first.metric.replace("-", " ").capitalize()
    curves = (own for panel in shown for own in panel.lines_by_protocol.values())
    notes = "".join(f" {note}" for note in flat_line_notes(curves))
    variants = [_panel_variant(sweep, panel) for panel in shown]
    first = Chart(
        name="privacy-utility",
        title=f"{score} against epsilon",
        **{key: variants[0][key] for key in ("alt", "data", "layout")},
        caption="Means over seeds; error bars are one standard deviation and are "
        "omitted for a single seed. "
        f"{FILLS} Its epsilon is nominal. Protocols without an epsilon are shown on "
        f"the right. Click a name to hide it and rescale the axis.{notes}",
    )
    if len(variants) == 1:
        return first
    names = [variant["name"] for variant in variants]
    menu = drop_down_menu("privacy-utility-choice", "Setting", names)
    controls = h.tag("div", menu, class_="controls")
    return replace(
        first, hook="variants", extra={"variants": variants}, controls=controls
    )


def _panel_variant(sweep: SweepLines, panel: PrivacyPanel) -> dict[str, Any]:
    name, scale = panel.title(sweep), epsilon_scale([panel])
    digits, ticks = (".1%", ".0%") if panel.first.unit == "fraction" else (".4g", "")
    data = [reference_line(series, INK, digits) for series in panel.retrained]
    data += [
        reference_line(series, GREY, digits, "dot") | {"visible": "legendonly"}
        for series in panel.before
    ]
    data += [_trace(curve, sweep.styles[curve.method]) for curve in panel.curves]
    layout = layout_with_legend_below(
        xaxis=axis(f"{scale.name} (smaller is stronger)", type="log", domain=[0, 1]),
        yaxis=axis(panel.first.metric.replace("-", " "), tickformat=ticks),
    )
    exact = {"tickvals": scale.values, "ticktext": [f"{x:g}" for x in scale.values]}
    layout["xaxis"] |= exact if len(scale.values) <= MOST_TICKS else {"dtick": "D2"}
    layout["legend"]["y"] = -0.3
    if name:  # for print, where the menu is hidden
        layout["margin"]["t"] = 30
        layout["title"] = {
            "text": escape_for_plotly(name),
            "font": {"size": 12},
            "x": 0.02,
            "y": 0.99,
            "yanchor": "top",
        }
    if not all(curve.x for curve in panel.curves):
        layout["xaxis"]["domain"] = [0, 0.84]
        layout["xaxis2"] = axis("no ε", type="category", domain=[0.88, 1])
        layout["xaxis2"] |= {"showticklabels": False, "showgrid": False}
    alt = f"With {name}: " * bool(name) + _alt_text(panel)
    return {"name": name, "data": data, "layout": layout, "alt": alt}


def _trace(curve: SweepCurve, style: MethodStyle) -> Trace:
    claim = curve.claims[0]
    look, colour = status_marker(claim, style, 10), method_colour(style)
    dash = "solid" if claim.holds or not claim.status else "dot"
    return {
        "type": "scatter",
        "mode": "lines+markers" if curve.can_connect_points else "markers",
        "name": plotly_lines(*textwrap.wrap(_label(curve), _LEGEND_LETTERS)),
        "x": [*map(round_for_chart, curve.x)]
        or [escape_for_plotly(curve.name)] * len(curve.lines),
        "xaxis": "x" if curve.x else "x2",
        "y": [round_for_chart(value.mean) for value in curve.values],
        "error_y": error_bars((value.spread for value in curve.values), colour),
        "marker": look,
        "line": {"color": colour, "dash": dash, "width": 1.8},
        "text": [_hover(curve.name, line) for line in curve.lines],
        "hovertemplate": "%{text}<extra></extra>",
    }


def _label(curve: SweepCurve) -> str:
    """Return a legend label, with the guarantee unless it is a full one."""
    label, claim = curve.name, curve.claims[0]
    if claim.look not in ("", "exact", "certified"):
        is_nominal = curve.is_over_certificates and not claim.holds
        label += f" ({claim}{', nominal ε' * is_nominal})"
    return label + curve.privacy_remark


def _hover(name: str, line: SummaryLine) -> str:
    value = line.worlds["after"]
    lacking = f"only {value.count} of {line.asked} seeds"
    seeds = "" if value.count == line.asked else lacking
    return plotly_lines(
        name, format_over_seeds(value, line.unit), format_guarantee(line.claim), seeds
    )


def _alt_text(panel: PrivacyPanel) -> str:
    """Return a panel's alternative text, with its key numbers."""

    def score(line: SummaryLine) -> str:
        return format_accuracy_or_error(line.worlds["after"].mean, line.unit)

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
