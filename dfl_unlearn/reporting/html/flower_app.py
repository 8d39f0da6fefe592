"""HTML report of a decentralized Flower app: its metrics, and influence by hop."""

import numpy as np

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    Series,
    evenly_spaced_indices,
    format_hops,
)
from dfl_unlearn.reporting.html.document import (
    Chart,
    chart,
    chart_row,
    document,
    escape_for_plotly,
    read_asset,
)
from dfl_unlearn.reporting.html.plotly_traces import (
    axis,
    curve,
    extent,
    marker_trace,
    widen_hidden,
)
from dfl_unlearn.reporting.html.runs import influence_charts
from dfl_unlearn.reporting.html.runs.influence_of_selected_peer import MEASURES
from dfl_unlearn.reporting.html.runs.interactive_topology import (
    topology_influence_chart,
)
from dfl_unlearn.reporting.html.text_formatting import footer
from dfl_unlearn.reporting.results.flower_app import AppView

_MOST_METRICS = 6  # per phase
_MOST_POINTS = 600
_PHASES = {"evaluate": "Evaluation", "train": "Training"}
_NO_CERTIFICATE = (
    "This is a measurement, not a certificate. Retraining never called the app at "
    "{who}, but it reused the initial model and the server's instructions from the "
    "original training. Any information these contain about {who}'s data remains, as "
    "does anything the app itself shares between clients."
)


def app_page(view: AppView) -> str:
    """Return the HTML report of a Flower app's run."""
    caption, (head, *rows) = view.final_table()
    notes = list(view.notes)
    if view.measured:
        notes.append(_NO_CERTIFICATE.format(who=view.called(view.source_peer)))
    curves = [
        _metric_chart(view, phase, name, f"{phase}-{k}")
        for phase in _PHASES
        for k, name in enumerate(view.names(phase)[:_MOST_METRICS])
    ]
    body = h.join(
        h.tag("h1", f"{view.name}: {view.headline}"),
        h.tag("p", _lead_sentence(view), class_="lead"),
        h.table(caption, head, rows) if rows else Html(),
        *(h.tag("p", note, class_="soft small") for note in notes),
        _influence_section(view),
        h.section("Metrics reported by the app", chart_row(*curves))
        if curves
        else Html(),
        h.section(
            "Settings", h.description_list((("seed", view.seed), *view.config.items()))
        ),
        footer(),
        between="\n",
    )
    scripts = [read_asset("peer.js"), read_asset("network.js")]
    return document(f"dfl_unlearn: {view.name}", body, scripts=scripts)


def _lead_sentence(view: AppView) -> str:
    who, hops = view.called(view.source_peer), view.by_hop()
    if not view.measured:
        return (
            f"The influence of {who} below is estimated from the topology alone. Use "
            "--forget-peer to measure it by retraining without that peer's data."
        )
    if not view.trace.norms.any():
        return f"The data of {who} changed no model."
    return (
        f"The data of {who} changed its own model by {hops[0].norm:.3g}, and a model "
        f"{format_hops(hops[-1].hops)} away by {hops[-1].norm:.3g}."
    )


def _influence_section(view: AppView) -> Html:
    trace = view.influence()
    if not trace.norms.any():
        return Html()
    shares = influence_charts.influence_by_hop_chart(view, trace)
    return h.section(
        "Spread of influence",
        h.tag("p", str(trace.reach())),
        h.tag("p", MEASURES[trace.mode], class_="soft small"),
        chart_row(_model_change_chart(view), shares)
        if view.measured
        else chart(shares),
        chart(topology_influence_chart(view, None)),
        chart(influence_charts.influence_heat_map(view, trace)),
    )


def _model_change_chart(view: AppView) -> Chart:
    trace, hops, who = view.influence(), view.by_hop(), view.called(view.source_peer)
    peers = [peer for hop in hops for peer in hop.peers]
    each = Series("a peer", trace.hops[peers], trace.norms[-1, peers])
    means = Series("mean", np.arange(len(hops)), np.array([hop.norm for hop in hops]))
    bars = marker_trace(means, {"color": "var(--orange)"}, "mean at hop %{x}: %{y:.3g}")
    del bars["mode"]
    marks = marker_trace(
        each, {"color": "var(--ink)", "size": 7}, "%{customdata}: %{y:.3g}"
    )
    marks["customdata"] = [escape_for_plotly(view.called(peer)) for peer in peers]
    return Chart(
        name="moved",
        title=f"Change in each model caused by {who}'s data",
        alt=_lead_sentence(view),
        data=[bars | {"type": "bar", "opacity": 0.7}, marks],
        layout={
            "xaxis": axis(f"hops from {who}", [-0.5, len(hops) - 0.5], "integer"),
            "yaxis": axis("parameter distance", [0, *each.y]),
        },
        height=380,
        caption="Euclidean distance between a peer's models trained with and without "
        f"these data, after round {trace.rounds[-1]}.",
    )


def _metric_chart(view: AppView, phase: str, name: str, place: str) -> Chart:
    data, ends = [], []
    for world, values in view.compared(phase, name).items():
        known = np.isfinite(values)
        if not (rounds := np.flatnonzero(known.any(axis=1))).size:
            continue
        mean = values[rounds].mean(axis=1, where=known[rounds])
        label = f"{world} {view.called(view.source_peer)}" if view.measured else "mean"
        colour = "var(--link)" if world == "with" else "var(--orange)"
        shown = evenly_spaced_indices(len(rounds), _MOST_POINTS)
        data.append(curve(Series(label, rounds + 1, mean), colour, ".4g", shown))
        ends.append(f"{mean[-1]:.3g} ({label})")
    whose = "the other peers" if view.measured else "the peers"
    xaxis = axis("round", extent(data, "x"), "integer")
    yaxis = axis(f"mean of {whose}", extent(data, "y"))
    widen_hidden(data, xaxis, yaxis)
    return Chart(
        name=place,
        title=f"{_PHASES[phase]}: {name}",
        alt=f"{name} by round. Final value: {', '.join(ends) or 'none'}.",
        data=data,
        layout={"xaxis": xaxis, "yaxis": yaxis},
        height=320,
    )
