"""The figure ``gap-cost`` in a sweep's report."""

import math
from collections.abc import Mapping, Sequence
from itertools import chain

import numpy as np

from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.html.document import Chart, in_panels
from dfl_unlearn.reporting.html.plotly_traces import (
    FILLS,
    Trace,
    axis,
    marker_trace,
    reference_line,
    status_marker,
    widen_hidden,
)
from dfl_unlearn.reporting.results.benchmark_table import BenchmarkTable
from dfl_unlearn.reporting.results.figure_data.curve_helpers import (
    Series,
    horizontal_line,
)
from dfl_unlearn.reporting.results.figure_data.gap_against_cost import (
    CHEAPEST,
    CostPanel,
    CostPoint,
    gap_panels,
)
from dfl_unlearn.reporting.results.figure_data.method_styles import (
    MethodStyle,
    method_styles,
)
from dfl_unlearn.reporting.scales.ticks import percent

_MOST_PANELS = 12


def gap_and_cost_chart(table: BenchmarkTable) -> Chart | None:
    """Return the chart; None unless the table has the gap, retraining and a rival."""
    try:
        every = [panel for panel in gap_panels(table, None) if panel.lines]
    except MissingInputError:
        return None
    if not (panels := every[:_MOST_PANELS]):
        return None
    results = [_results(panel) for panel in panels]
    styles = method_styles(point.name for own in results for point in own)
    costs = [max(point.cost, CHEAPEST) for own in results for point in own]
    ends = min(costs) / 1.6, max(costs) * 1.6
    xaxis = axis("gradients relative to retrain", ends, "fraction", log=True, most=4)
    top = max(panel.largest for panel in panels)
    yaxis = axis(panels[0].column.title, [0, top], "fraction")
    traces = [_traces(panel, styles, ends) for panel in panels]
    for own in traces:
        widen_hidden(own, xaxis, yaxis)
    left = len(every) - len(panels)
    return Chart(
        name="methods",
        title="Gap to retraining against cost",
        alt=_alt_text(panels[0]),
        data=[trace | {"panel": k} for k, own in enumerate(traces) for trace in own],
        layout={"xaxis": xaxis, "yaxis": yaxis} | in_panels([p.title for p in panels]),
        caption=f"The gap is the {panels[0].column.meaning}, averaged over the seeds. "
        + f"A cost below {percent(CHEAPEST)} is drawn there. "
        * bool(min(costs) <= CHEAPEST)
        + FILLS
        + f" The table has {left} more settings." * bool(left),
    )


def _results(panel: CostPanel) -> list[CostPoint]:
    retrain = CostPoint(1.0, panel.retrained, panel.retraining, panel.retraining_name)
    return [*chain(*panel.lines.values()), retrain]


def _traces(
    panel: CostPanel, styles: Mapping[str, MethodStyle], ends: Sequence[float]
) -> list[Trace]:
    hover = "gap %{y:.1%} for %{x:.1%} of the gradients"
    traces = []
    for cost, gap, claim, name in _results(panel):
        point = Series(f"{name} ({claim})", *np.array([[max(cost, CHEAPEST)], [gap]]))
        traces.append(
            marker_trace(point, status_marker(claim, styles[name], 10), hover)
        )
    if math.isfinite(panel.untouched):
        line = horizontal_line("no unlearning", panel.untouched, ends)
        traces.append(reference_line(line, "var(--soft)", ".1%", "dot"))
    return traces


def _alt_text(panel: CostPanel) -> str:
    said = (
        f"{name} has a gap of {percent(gap)} for {percent(cost)} of the gradients"
        for cost, gap, _, name in _results(panel)
    )
    return f"{panel.title}: {'; '.join(said)}."
