"""Report section on private training: the topology coloured by proven epsilon."""

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.reporting.figure_data.curve_helpers import format_hops
from dfl_unlearn.reporting.figure_data.pairwise_privacy import (
    PrivacyByPeer,
    privacy_by_peer,
)
from dfl_unlearn.reporting.html.document import Chart, chart, escape_for_plotly
from dfl_unlearn.reporting.html.runs.interactive_topology import (
    BAR_BELOW,
    coloured_network,
)
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.scales.ticks import axis_ticks
from dfl_unlearn.tracing.pairwise_privacy import worst_by_hops

_TITLE = "Privacy between peers"
_BLUES = [[0, "#eef6fc"], [0.5, "#56b4e9"], [1, "#08306b"]]


def pairwise_privacy_section(view: ResultsView) -> Html:
    """Return the section; empty after training without noise."""
    if view.run.config.private is None or not view.run.data.retained[view.source_peer]:
        return Html()
    privacy = privacy_by_peer(view)
    whose = f"{privacy.samples} of {view.called(view.source_peer)}"
    if not privacy.rows:
        return h.section(_TITLE, h.tag("p", f"For {whose}, {privacy.loss.summary()}."))
    worst = worst_by_hops(privacy.rows)
    lead = (
        f"A peer that kept every training message it received learns about {whose} "
        f"with ε\xa0≤\xa0{_up(worst[0].epsilon)} next door"
    )
    if (far := worst[-1]).hops > 1:
        lead += f", and ε\xa0≤\xa0{_up(far.epsilon)} at {format_hops(far.hops)}"
    rows = (
        (
            view.topology.labels[row.observer],
            h.Number(str(row.hops), row.hops),
            h.Number(_up(row.epsilon), round_up(row.epsilon)),
        )
        for row in privacy.rows
        if isinstance(row.observer, int)  # none is a coalition
    )
    return h.section(
        _TITLE,
        h.tag("p", f"{lead}.", class_="lead"),
        h.tag(
            "p",
            f"These are upper bounds at δ = {privacy.loss.delta:g} for a single peer "
            "that hears no other link. Colluding peers and eavesdroppers can reach ε = "
            f"{_up(privacy.loss.local_epsilon)}. Bound: {' / '.join(privacy.bounds)}.",
            class_="soft small",
        ),
        chart(_network_chart(view, privacy, whose, alt=f"{lead}.")),
        h.collapsible(
            "Values by peer", h.table("", ("peer", "hops", "ε"), rows, (1, 2))
        ),
    )


def _network_chart(
    view: ResultsView, privacy: PrivacyByPeer, whose: str, *, alt: str
) -> Chart:
    n, top = view.topology.n, round_up(privacy.loss.local_epsilon, 3) or 1.0
    values = [top] * n
    hover = [f"<b>{escape_for_plotly(view.called(i))}</b>" for i in range(n)]
    hover[view.source_peer] += "<br>the owner"
    for row in privacy.rows:
        assert isinstance(row.observer, int)
        values[row.observer] = round_up(row.epsilon, 3)
        hover[row.observer] += f"<br>{format_hops(row.hops)}: ε ≤ {_up(row.epsilon)}"
    ticks = axis_ticks(0, top)
    bar = {"thickness": 12, "outlinewidth": 0.5, **BAR_BELOW}
    bar |= {"tickvals": list(ticks), "ticktext": [f"ε = {x}" for x in ticks.values()]}
    data, layout = coloured_network(
        view,
        view.source_peer,
        {
            "color": values,
            "cmin": 0,
            "cmax": top,
            "colorscale": _BLUES,
            "colorbar": bar,
        },
        hovertext=hover,
        textfont={
            "size": 9 if n > 24 else 12,
            "color": [
                "#ffffff" if value > 0.62 * top else "#1c2128" for value in values
            ],
        },
    )
    return Chart(
        name="pairwise-epsilon",
        title=f"Topology, coloured by the privacy loss of {whose}",
        alt=alt,
        data=data,
        layout=layout,
        height=480 if n <= 24 else 560,
        caption="The owner is circled. A darker peer may have learned more.",
    )


def _up(epsilon: float) -> str:
    return f"{round_up(epsilon, 3):g}"
