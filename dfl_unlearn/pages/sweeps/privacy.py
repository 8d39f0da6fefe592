"""Interactive privacy-utility curves of a sweep: accuracy against epsilon."""

from collections.abc import Mapping, Sequence
from typing import Any

from dfl_unlearn.pages.document import Chart, plot_text
from dfl_unlearn.pages.sweeps.marks import (
    DASHES,
    GREY,
    INK,
    LEGEND,
    claim_words,
    error_bars,
    hover,
    legend_name,
    marker,
    palette,
    points_words,
    rounded,
    score_text,
    sweep_layout,
    with_choice,
)
from dfl_unlearn.pages.traces import Trace, axis, guide
from dfl_unlearn.results.figures.sweep_lines import SummaryLine, SweepCurve, with_claim
from dfl_unlearn.results.figures.sweep_privacy import PrivacyPanel, worth_drawing
from dfl_unlearn.store.table import World

_YARDSTICKS: tuple[tuple[World, str, str, bool | str], ...] = (
    ("reference", INK, "dash", True),
    ("before", GREY, "dot", "legendonly"),
)


def privacy_chart(panels: Sequence[PrivacyPanel]) -> Chart | None:
    """Return the chart with a menu of settings; None with fewer than two epsilons."""
    shown = worth_drawing(panels)
    if not shown:
        return None
    colours = palette([curve.name for panel in shown for curve in panel.curves])
    what = "Accuracy" if shown[0].metric == "test-accuracy" else "Test error"
    return with_choice(
        "Setting",
        [_variant(panel, colours) for panel in shown],
        name="privacy-utility",
        title=f"{what} against epsilon",
        height=420,
        caption="Means over seeds; error bars are one standard deviation and are "
        "omitted for a single seed. Curves are offset slightly where they would "
        f"overlap. {LEGEND} Their epsilon is nominal. Protocols without an epsilon are "
        "shown on the right. Click a name to hide it and rescale the axis.",
    )


def _variant(panel: PrivacyPanel, colours: Mapping[str, str]) -> dict[str, Any]:
    digits, ticks = (".1%", ".0%") if panel.unit == "fraction" else (".4g", "")
    data = [
        guide(series, colour, digits, dash)
        | {"name": legend_name(series.name), "visible": visible}
        for world, colour, dash, visible in _YARDSTICKS
        for series in panel.yardsticks(world)
    ]
    for k, curve in enumerate(panel.curves):
        aside = {"uid": f"curve{k}", "meta": {"aside": curve.aside if curve.x else 0}}
        data.append(_trace(curve, colours[curve.name]) | aside)
    exact = {"tickvals": panel.ticks, "ticktext": [f"{x:g}" for x in panel.ticks]}
    layout = sweep_layout(
        xaxis=axis("epsilon (smaller is stronger)", type="log", domain=[0, 1]),
        yaxis=axis(panel.metric.replace("-", " "), tickformat=ticks),
    )
    layout["xaxis"] |= exact if panel.ticks else {"dtick": "D2"}
    layout["legend"]["y"] = -0.3
    if panel.name:  # for print, where the menu is hidden
        layout["margin"]["t"] = 30
        layout["title"] = {
            "text": plot_text(panel.name),
            "font": {"size": 12},
            "x": 0.02,
            "y": 0.99,
            "yanchor": "top",
        }
    if not all(curve.x for curve in panel.curves):
        layout["xaxis"]["domain"] = [0, 0.84]
        layout["xaxis2"] = axis("no ε", type="category", domain=[0.88, 1])
        layout["xaxis2"] |= {"showticklabels": False, "showgrid": False}
    return {"name": panel.name, "data": data, "layout": layout, "alt": _words(panel)}


def _trace(curve: SweepCurve, colour: str) -> Trace:
    status = curve.claims[0]
    look, dash = marker(status, colour), DASHES.get(status, "dot")
    return {
        "type": "scatter",
        "mode": "lines+markers" if curve.joined else "markers",
        "name": legend_name(with_claim(curve.name, status, nominal=bool(curve.x))),
        "x": [*map(rounded, curve.x)] or [plot_text(curve.name)] * len(curve.lines),
        "xaxis": "x" if curve.x else "x2",
        "y": [rounded(value.mean) for value in curve.values],
        "error_y": error_bars((value.spread for value in curve.values), look["color"]),
        "marker": look,
        "line": {"color": look["color"], "dash": dash, "width": 1.8},
        "text": [_hover(curve.name, line) for line in curve.lines],
        "hovertemplate": "%{text}<extra></extra>",
    }


def _hover(name: str, line: SummaryLine) -> str:
    value = line.worlds["after"]
    lacking = f"only {value.count} of {value.asked} seeds"
    seeds = "" if value.count == value.asked else lacking
    return hover(name, points_words(value, line.unit), claim_words(line.claim), seeds)


def _words(panel: PrivacyPanel) -> str:
    """Return a panel's alternative text, with its key numbers."""

    def score(line: SummaryLine) -> str:
        return score_text(line.worlds["after"].mean, panel.unit)

    words = []
    for name, lines in panel.protocols.items():
        first, *rest = [line for line in lines if line.claim.position] or lines[:1]
        ends = (f"{score(e)} ({claim_words(e.claim)})" for e in (first, *rest[-1:]))
        words.append(f"{name}: {' to '.join(ends)}")
    levels = panel.yardsticks("reference")
    retrained = {score_text(y, panel.unit) for series in levels for y in series.y}
    if retrained:
        words.append(f"retrained: {' and '.join(sorted(retrained)[:4])}")
    setting = f"With {panel.name}: " if panel.name else ""
    return f"{setting}{'; '.join(words)}."
