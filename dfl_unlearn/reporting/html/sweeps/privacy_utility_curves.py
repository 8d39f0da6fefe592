"""Interactive privacy-utility curves of a sweep: accuracy against epsilon."""

from collections.abc import Mapping, Sequence
from typing import Any

from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.evaluation.tables.metric_table import World
from dfl_unlearn.reporting.html.document import Chart, escape_for_plotly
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
    chart_with_menu,
    error_bars,
    format_accuracy_or_error,
    format_guarantee,
    format_over_seeds,
    hover_label,
    layout_with_legend_below,
    round_for_chart,
    wrap_legend_name,
)
from dfl_unlearn.reporting.results.figure_data.flat_in_epsilon import flat_line_notes
from dfl_unlearn.reporting.results.figure_data.method_styles import MethodStyle
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    SummaryLine,
    SweepCurve,
    label_with_status,
)
from dfl_unlearn.reporting.results.figure_data.sweep_privacy_utility import (
    PrivacyPanel,
    panels_with_epsilon,
)

_REFERENCES: tuple[tuple[World, str, str, bool | str], ...] = (
    ("reference", INK, "dash", True),
    ("before", GREY, "dot", "legendonly"),
)


def privacy_utility_chart(
    panels: Sequence[PrivacyPanel], styles: Mapping[str, MethodStyle]
) -> Chart | None:
    """Return the chart with a menu of settings; None with fewer than two epsilons."""
    shown = panels_with_epsilon(panels)
    if not shown:
        return None
    words = {"test-accuracy": "Accuracy", "test-mse": "Test error"}
    what = words.get(shown[0].metric, shown[0].metric.replace("test-", "Test "))
    curves = (own for panel in shown for own in panel.lines_by_protocol.values())
    notes = "".join(f" {note}" for note in flat_line_notes(curves))
    return chart_with_menu(
        "Setting",
        [_panel_variant(panel, styles) for panel in shown],
        name="privacy-utility",
        title=f"{what} against epsilon",
        height=420,
        caption="Means over seeds; error bars are one standard deviation and are "
        "omitted for a single seed. Curves are offset slightly where they would "
        f"overlap. {FILLS} Its epsilon is nominal. Protocols without an epsilon are "
        f"shown on the right. Click a name to hide it and rescale the axis.{notes}",
    )


def _panel_variant(
    panel: PrivacyPanel, styles: Mapping[str, MethodStyle]
) -> dict[str, Any]:
    digits, ticks = (".1%", ".0%") if panel.unit == "fraction" else (".4g", "")
    data = [
        reference_line(series, colour, digits, dash)
        | {"name": wrap_legend_name(series.name), "visible": visible}
        for world, colour, dash, visible in _REFERENCES
        for series in panel.reference_lines(world)
    ]
    for k, curve in enumerate(panel.curves):
        aside = {"uid": f"curve{k}", "meta": {"aside": curve.aside if curve.x else 0}}
        data.append(_trace(curve, styles[curve.protocol]) | aside)
    exact = {"tickvals": panel.ticks, "ticktext": [f"{x:g}" for x in panel.ticks]}
    whose = " of training" * panel.is_over_training
    layout = layout_with_legend_below(
        xaxis=axis(f"epsilon{whose} (smaller is stronger)", type="log", domain=[0, 1]),
        yaxis=axis(panel.metric.replace("-", " "), tickformat=ticks),
    )
    layout["xaxis"] |= exact if panel.ticks else {"dtick": "D2"}
    layout["legend"]["y"] = -0.3
    if panel.name:  # for print, where the menu is hidden
        layout["margin"]["t"] = 30
        layout["title"] = {
            "text": escape_for_plotly(panel.name),
            "font": {"size": 12},
            "x": 0.02,
            "y": 0.99,
            "yanchor": "top",
        }
    if not all(curve.x for curve in panel.curves):
        layout["xaxis"]["domain"] = [0, 0.84]
        layout["xaxis2"] = axis("no ε", type="category", domain=[0.88, 1])
        layout["xaxis2"] |= {"showticklabels": False, "showgrid": False}
    return {"name": panel.name, "data": data, "layout": layout, "alt": _alt_text(panel)}


def _trace(curve: SweepCurve, style: MethodStyle) -> Trace:
    status = curve.claims[0]
    look, colour = status_marker(status, style, 10), method_colour(style)
    dash = "solid" if status in ("", *CLAIMED) else "dot"
    return {
        "type": "scatter",
        "mode": "lines+markers" if curve.can_connect_points else "markers",
        "name": wrap_legend_name(
            label_with_status(curve.name, status, nominal=curve.is_over_certificates)
            + curve.privacy_remark
        ),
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


def _hover(name: str, line: SummaryLine) -> str:
    value = line.worlds["after"]
    lacking = f"only {value.count} of {value.asked} seeds"
    seeds = "" if value.count == value.asked else lacking
    return hover_label(
        name, format_over_seeds(value, line.unit), format_guarantee(line.claim), seeds
    )


def _alt_text(panel: PrivacyPanel) -> str:
    """Return a panel's alternative text, with its key numbers."""

    def score(line: SummaryLine) -> str:
        return format_accuracy_or_error(line.worlds["after"].mean, panel.unit)

    words = []
    for name, lines in panel.lines_by_protocol.items():
        first, *rest = [
            line for line in lines if line.claim.plottable_epsilon
        ] or lines[:1]
        ends = (
            f"{score(e)} ({format_guarantee(e.claim)})" for e in (first, *rest[-1:])
        )
        words.append(f"{name}: {' to '.join(ends)}")
    levels = panel.reference_lines("reference")
    retrained = {
        format_accuracy_or_error(y, panel.unit) for series in levels for y in series.y
    }
    if retrained:
        words.append(f"retrained: {' and '.join(sorted(retrained)[:4])}")
    setting = f"With {panel.name}: " if panel.name else ""
    return f"{setting}{'; '.join(words)}."
