"""Report section on how gossip dilutes a local correction."""

import numpy as np

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn.reporting.html.document import Chart, chart_row
from dfl_unlearn.reporting.html.plotly_traces import (
    axis,
    extent,
    marker_trace,
    reference_line,
    widen_hidden,
)
from dfl_unlearn.reporting.html.runs.influence_charts import hop_curves
from dfl_unlearn.reporting.results.figure_data.correction_dilution import (
    ForgetLosses,
    forget_losses_during_gossip,
    remaining_correction_fractions,
)
from dfl_unlearn.reporting.results.figure_data.curve_helpers import horizontal_line
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.scales.ticks import percent


def dilution_section(view: ResultsView) -> Html:
    """Return the section; empty unless gossip followed a local correction."""
    losses = forget_losses_during_gossip(view)
    if losses is None:
        return Html()
    charts = (_remaining_correction_chart(view), _forget_loss_chart(view, losses))
    return h.section("Dilution of a local correction by gossip", chart_row(*charts))


def _remaining_correction_chart(view: ResultsView) -> Chart:
    shown = remaining_correction_fractions(view)
    who, even = view.called(shown.source), 1 / view.topology.n
    data = hop_curves(shown.predicted, ".2p")
    for k, series in enumerate(shown.measured):
        marker = {"color": data[k]["line"]["color"], "size": 6}
        hover = f"{series.name}, measured, round %{{x}}: %{{y:.2p}}"
        data.append(marker_trace(series, marker, hover) | {"showlegend": False})
    source = (shown.measured or shown.predicted)[0]
    limit = horizontal_line(f"1/N = {percent(even)}", even, [0, max(source.x[-1], 1)])
    data.append(reference_line(limit, "var(--soft)", ".2p"))
    xaxis = axis("mixing rounds after the correction", limit.x, "integer")
    yaxis = axis("fraction of the correction", shown.log_range, "fraction", log=True)
    widen_hidden(data, xaxis, yaxis)
    return Chart(
        name="dilution",
        title=f"Remaining fraction of {who}'s correction{shown.caveat}",
        alt=f"Of the correction at {who}, {percent(np.nan_to_num(source.y[-1]))} "
        f"remains there after {source.x[-1]} mixing rounds; uniform is "
        f"{percent(even)}.",
        data=data,
        layout={"xaxis": xaxis, "yaxis": yaxis},
        caption="Lines are predicted by powers of the mixing matrix and converge to "
        "1/N at every peer; dots are measured.",
    )


def _forget_loss_chart(view: ResultsView, shown: ForgetLosses) -> Chart:
    who, source = view.called(shown.source), shown.curves[0]
    data = hop_curves(shown.curves, ".4g")
    told = [f"{source.y[0]:.3g} after the correction", f"{source.y[-1]:.3g} at the end"]
    for (name, value), dash in zip(shown.levels.items(), ("dot", "dash"), strict=False):
        told.append(f"{value:.3g} {name}")
        line = horizontal_line(f"{name}, {who}", value, [0, max(source.x[-1], 1)])
        data.append(reference_line(line, "var(--ink)", ".4g", dash))
    xaxis = axis("gossip rounds after the correction", extent(data, "x"), "integer")
    yaxis = axis("loss on the forget set", extent(data, "y"))
    widen_hidden(data, xaxis, yaxis)
    return Chart(
        name="forgetting",
        title=f"Loss on the forget set: {shown.name}",
        alt=f"Loss on the forget set at {who}: {', '.join(told)}.",
        data=data,
        layout={"xaxis": xaxis, "yaxis": yaxis},
    )
