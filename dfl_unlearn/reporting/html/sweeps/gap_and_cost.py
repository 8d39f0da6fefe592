"""Interactive figure of the protocols' gap to retraining against their cost."""

import math
from collections.abc import Sequence
from typing import Any

from dfl_unlearn.reporting.html.document import Chart, in_panels, log_axis
from dfl_unlearn.reporting.html.plotly_traces import (
    FILLS,
    axis,
    method_colour,
    status_marker,
)
from dfl_unlearn.reporting.html.sweeps.markers_and_menus import (
    chart_with_menu,
    error_bars,
    format_guarantee,
    hover_label,
    layout_with_legend_below,
    percent,
    round_for_chart,
    wrap_legend_name,
)
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    Group,
    SweepLines,
    label_with_status,
)

COSTS = (
    ("cost-gradient-evaluations", "gradient evaluations"),
    ("cost-payload-bytes", "bytes sent"),
    ("cost-computing-peers", "computing peers"),
    ("cost-simulated-seconds", "seconds, simulated"),
    ("cost-wall-seconds", "seconds, measured"),
)
MOST_TOLD = 600
"""With more markers than this, hover labels show only the coordinates."""
LEAST_GAP = 1e-3
"""Smaller gaps are drawn at this value, because the axis is logarithmic."""


def gap_and_cost_chart(sweep: SweepLines) -> Chart | None:
    """Return the chart, or None without test accuracy, a reference or a cost."""
    variants = [
        variant for cost in COSTS if (variant := _gap_vs_cost_plot(sweep, *cost))
    ]
    if not variants:
        return None
    return chart_with_menu(
        "Cost",
        variants,
        name="methods",
        title="Gap in test accuracy against cost",
        height=440,
        caption="Each setting has its own panel. This gap is the absolute difference "
        "in test accuracy from the model retrained without the forget set, and does "
        "not show whether that set is forgotten. It is "
        "computed per seed and then averaged; error bars are standard deviations "
        "over seeds. A cost of 0 is drawn at the left edge, and a gap below 0.1 "
        f"points at 0.1. {FILLS}",
    )


def _gap_vs_cost_plot(
    sweep: SweepLines, metric: str, words: str
) -> dict[str, Any] | None:
    costs = {
        line.group: line.after.mean
        for line in sweep.lines_for_metric(metric)
        if line.after is not None and line.group in sweep.retraining_gaps
    }
    if not costs:
        return None
    by_trace: dict[tuple[str, str, str], list[Group]] = {}
    for group in costs:
        key = (sweep.panel_name(group[0]), group[1], sweep.claim(group).status)
        by_trace.setdefault(key, []).append(group)
    panels = list(dict.fromkeys(panel for panel, _, _ in by_trace))
    positive = [cost for cost in costs.values() if cost > 0]
    least = min(positive, default=1.0) / 3
    places = [cost or least for cost in costs.values()]
    free = f" (0 drawn at {least:.3g})" if 0 in costs.values() else ""
    data = []

    def told(groups: Sequence[Group], marks: int) -> dict[str, Any]:
        if marks > MOST_TOLD:
            return {"hovertemplate": f"gap %{{y}}<br>%{{x}} {words}"}
        text = [_hover_text(sweep, group, costs[group], words) for group in groups]
        return {"text": text, "hovertemplate": "%{text}<extra></extra>"}

    for (panel, protocol, status), groups in by_trace.items():
        style = sweep.styles[protocol]
        data.append(
            {
                "type": "scatter",
                "mode": "markers",
                "panel": panels.index(panel),
                "name": wrap_legend_name(
                    label_with_status(protocol, status)
                    + sweep.bound_remark(metric, groups)
                ),
                "x": [round_for_chart(costs[group] or least) for group in groups],
                "y": [
                    round_for_chart(max(sweep.retraining_gaps[group][0], LEAST_GAP))
                    for group in groups
                ],
                "error_y": error_bars(
                    (sweep.retraining_gaps[g][1] for g in groups), method_colour(style)
                ),
                "marker": status_marker(status, style, 10),
                **told(groups, len(costs)),
            }
        )
    tops = (gap + (spread or 0.0) for gap, spread, _ in sweep.retraining_gaps.values())
    highest = max(LEAST_GAP, *tops)
    layout = layout_with_legend_below(
        xaxis=axis(words + free, **log_axis(min(places) / 1.6, max(places) * 1.6)),
        yaxis=axis(
            "gap in test accuracy",
            type="log",
            tickformat="~%",
            dtick="D2" if highest / LEAST_GAP < 100 else 1,
            range=[math.log10(LEAST_GAP / 1.5), math.log10(highest * 1.5)],
        ),
    )
    layout |= in_panels(panels) if panels[1:] else {}
    alt = _alt_text(sweep, costs, words)
    return {"name": words, "data": data, "layout": layout, "alt": alt}


def _hover_text(sweep: SweepLines, group: Group, cost: float, words: str) -> str:
    gap, spread, seeds = sweep.retraining_gaps[group]
    return hover_label(
        group[1],
        sweep.format_point(group[0]),
        f"gap {percent(gap)}"
        + ("" if spread is None else f" ± {100 * spread:.1f} points")
        + f", {seeds} seed{'' if seeds == 1 else 's'}",
        f"{cost:,.4g} {words}",
        format_guarantee(sweep.claim(group)),
    )


def _alt_text(sweep: SweepLines, costs: dict[Group, float], words: str) -> str:
    said = []
    for protocol in dict.fromkeys(group[1] for group in costs):
        mine = [group for group in costs if group[1] == protocol]
        gaps = [sweep.retraining_gaps[group][0] for group in mine]
        cost = [costs[group] for group in mine]
        said.append(
            f"{protocol}: gap {_format_range(min(gaps), max(gaps), percent)}, "
            f"{_format_range(min(cost), max(cost), lambda v: f'{v:,.3g}')} {words}"
        )
    return f"{'; '.join(said)}."


def _format_range(low: float, high: float, text: Any) -> str:
    return text(low) if text(low) == text(high) else f"{text(low)} to {text(high)}"
