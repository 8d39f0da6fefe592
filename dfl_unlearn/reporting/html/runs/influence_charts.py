"""Interactive figures of a peer's influence: by peer, by hop, and by arrival round."""

from collections.abc import Sequence

import numpy as np
from matplotlib.colors import to_hex
from numpy.typing import NDArray

from dfl_unlearn._core.peer_names import name_of_peer
from dfl_unlearn.engine.rounds.least_squares_backend import is_closed_form
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    Integers,
    Series,
    format_hops,
    horizontal_line,
)
from dfl_unlearn.reporting.figure_data.influence import (
    arrival_rounds,
    influence_by_peer_and_round,
    influence_scale_floor,
    log_spaced_trace_rows,
    mean_influence_by_hop,
    network_note,
)
from dfl_unlearn.reporting.html.document import Chart, escape_for_plotly
from dfl_unlearn.reporting.html.plotly_traces import (
    Trace,
    axis,
    curve,
    marker_trace,
    reference_line,
    widen_hidden,
)
from dfl_unlearn.reporting.html.runs.interactive_topology import (
    MOST_FRAMES,
    MOST_SOURCES,
    colour_scale_floor,
    encode_shares,
    influence_colour_bar,
    influence_colours,
    share_decoding_params,
)
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.user_selection import InfluenceView
from dfl_unlearn.reporting.scales.colours import INFLUENCE, NO_VALUE
from dfl_unlearn.reporting.scales.ticks import percent
from dfl_unlearn.tracing.influence_trace import InfluenceTrace

_FRONTS = (("var(--orange)", "circle"), ("var(--link)", "square"))
_ROW_LABELS = 40


def influence_charts(view: ResultsView, trace: InfluenceTrace) -> tuple[Chart, ...]:
    """Return the heat map, hop curves and arrival chart of one peer's influence."""
    return (
        influence_heat_map(view, trace),
        influence_by_hop_chart(view, trace),
        _arrival_chart(view, trace),
    )


def hop_curves(
    curves: Sequence[Series], digits: str, rows: Integers | None = None
) -> list[Trace]:
    """Return curves from near to far, in colours that suit both themes."""
    shades = INFLUENCE(np.linspace(0.76, 0.42, len(curves)))
    return [curve(one, to_hex(shades[k]), digits, rows) for k, one in enumerate(curves)]


def influence_heat_map(view: InfluenceView, trace: InfluenceTrace) -> Chart:
    """Return a heat map of every peer's fraction of the influence by round."""
    n, who = view.topology.n, view.called(trace.source)
    shown = influence_by_peer_and_round(trace, MOST_FRAMES)
    edges, rows = shown.edges.tolist(), log_spaced_trace_rows(trace, MOST_FRAMES)
    farthest = int(trace.hops.max())
    if n <= MOST_SOURCES:
        order, shares = shown.peers, shown.shares
        absent = shown.absent
        names = [
            escape_for_plotly(
                f"{view.called(i)}, {_format_distance(int(trace.hops[i]))}"
            )
            for i in order
        ]
        short = [
            escape_for_plotly(name_of_peer(view.topology.labels, i)) for i in order
        ]
        title, side = f"Influence of {who} on every peer", "peer, nearest first"
        if n > _ROW_LABELS:
            short = [str(hop) for hop in trace.hops[order]]
            side = f"hops from {who}"
    else:
        shares = trace.by_hop()[rows].T
        hops = trace.hops[shown.peers]
        absent = np.array([shown.absent[hops == h].all(0) for h in range(farthest + 1)])
        short = [str(hop) for hop in range(farthest + 1)]
        names = [f"mean at {format_hops(hop)}" for hop in range(farthest + 1)]
        title, side = f"Influence of {who} by hop distance", f"hops from {who}"
    # If labels repeat or are many, show only the first of each.
    step = max(1, len(set(short)) // _ROW_LABELS + (len(set(short)) > _ROW_LABELS))
    firsts: list[int] = []
    for text in [*dict.fromkeys(short)][::step]:
        if not firsts or (short.index(text) - firsts[-1]) * _ROW_LABELS >= len(short):
            firsts.append(short.index(text))  # otherwise labels would overlap
    end = trace.shares()[-1]
    empty = "no message can have carried the data yet"
    if trace.mode == "leave_out":
        empty = "the model is bitwise identical without the data"
    caption = f"A cell is empty where {empty}. Both scales are logarithmic."
    covers = []
    if absent.any():
        caption += " A peer is grey until it joins."
        covers.append(_absent_cells(edges, names, absent))
    # There is one heat map per peer, so one byte per cell keeps the report small.
    extra = share_decoding_params(n) | {"cells": encode_shares(shares, n)}
    return Chart(
        name="influence-heatmap",
        title=title,
        alt=(
            f"Heat map of {who}'s influence over {trace.rounds[-1]} rounds and up to "
            f"{format_hops(farthest)}. The final fractions range from "
            f"{percent(float(end.min()))} to {percent(float(end.max()))}; uniform is "
            f"{percent(1 / n)}."
        ),
        data=[
            {
                "type": "heatmap",
                "x": edges,
                "y": names,
                "zmin": colour_scale_floor(n),
                "zmax": 0,
                "colorscale": influence_colours(),
                "colorbar": influence_colour_bar(n, y=0.5, len=1.0),
                "hovertemplate": "%{y}<br>%{text}<extra></extra>",
            },
            *covers,
        ],
        layout={
            "xaxis": axis("round", edges, "integer", log=True, margin=0),
            "yaxis": {
                "autorange": "reversed",
                "title": {"text": side},
                "tickvals": [names[k] for k in firsts],
                "ticktext": [short[k] for k in firsts],
                "ticks": "",
            },
        },
        height=int(np.clip(70 + 14 * len(names), 280, 630)),
        caption=caption,
        hook="heatMap",
        extra=extra | {"rounds": trace.rounds[rows].tolist()},
    )


def _absent_cells(
    edges: list[int], names: list[str], absent: NDArray[np.bool_]
) -> Trace:
    """Return a grey layer over the heat map's cells of peers that have not joined."""
    return {
        "type": "heatmap",
        "x": edges,
        "y": names,
        "z": [[1 if cell else None for cell in row] for row in absent],
        "colorscale": [[0, NO_VALUE], [1, NO_VALUE]],
        "showscale": False,
        "hoverongaps": False,
        "hovertemplate": "%{y}<br>not yet joined<extra></extra>",
    }


def _format_distance(hops: int) -> str:
    return format_hops(hops) if hops >= 0 else "not connected"


def influence_by_hop_chart(view: InfluenceView, trace: InfluenceTrace) -> Chart:
    """Return a chart of the mean fraction by round, one curve per hop distance."""
    n, who = view.topology.n, view.called(trace.source)
    profile = trace.by_hop()
    ends = [int(trace.rounds[0]), max(int(trace.rounds[-1]), int(trace.rounds[0]) + 1)]
    even = horizontal_line(f"uniform {percent(1 / n)}", 1 / n, ends)
    data = hop_curves(
        mean_influence_by_hop(trace),
        ".2p",
        log_spaced_trace_rows(trace, 2 * MOST_FRAMES),
    )
    data.append(reference_line(even, "var(--soft)", ".2p"))
    xaxis = axis("round", ends, "integer", log=True, margin=0)
    shares = [influence_scale_floor(n), 1]
    yaxis = axis("mean fraction per peer", shares, "fraction", log=True, margin=0)
    widen_hidden(data, xaxis, yaxis)
    caption = network_note(trace, view.topology.labels) or (
        "A hop is one edge. A curve starts when the influence first gets that far. "
        "The horizontal line is the uniform share 1/N."
    )
    return Chart(
        name="influence-hops",
        title=f"Influence by distance from {who}",
        alt=(
            f"Mean fraction of the influence per peer, by round. At the end {who} "
            f"holds {percent(float(profile[-1, 0]))} and a peer at "
            f"{format_hops(int(trace.hops.max()))} holds "
            f"{percent(float(profile[-1, -1]))} on average; uniform is "
            f"{percent(1 / n)}."
        ),
        data=data,
        layout={"xaxis": xaxis, "yaxis": yaxis},
        height=380,
        caption=caption,
    )


def _arrival_chart(view: ResultsView, trace: InfluenceTrace) -> Chart:
    far, who = int(trace.hops.max()), view.called(trace.source)
    shown = arrival_rounds(trace)
    data, told, caption = [], [], ""
    for (peers, front), (colour, symbol) in zip(shown.fronts, _FRONTS, strict=True):
        marker = {"color": colour, "symbol": symbol, "size": 8, "opacity": 0.8}
        hover = "%{customdata[0]}, hops %{customdata[1]}: "
        hover += f"{front.name} in round %{{y}}"
        names = [
            [escape_for_plotly(view.called(int(i))), int(trace.hops[i])] for i in peers
        ]
        data.append(marker_trace(front, marker, hover) | {"customdata": names})
        last = f", the last in round {front.y.max():.0f}" if len(peers) else ""
        members = len(view.topology.members)
        told.append(f"{len(peers)} of {members} peers reach {front.name}{last}")
    if shown.cone:
        cone = reference_line(shown.cone, "var(--ink)", "d")
        data.append(cone | {"hovertemplate": "", "hoverinfo": "skip"})
        caption = (
            "Nothing can arrive before the dashed line, because each hop takes one "
            "round. The spectral gap, which measures mixing speed (0: never, 1: in "
            f"one round), is {view.topology.spectral_gap:.4g}."
        )
    elif is_closed_form(view.run.config, 0):
        caption = "Training was a single all-reduce, which reaches every peer."
    elif not network_note(trace, view.topology.labels):
        caption = (
            "Peers sent asynchronously. A round is one clock period, in which "
            "influence may cross several edges or none."
        )
    return Chart(
        name="influence-front",
        title=f"Arrival of {who}'s influence",
        alt=f"Arrival round by hop distance from {who}: {'; '.join(told)}. The "
        f"farthest peer is {format_hops(far)} away.",
        data=data,
        layout={
            "xaxis": axis(f"hops from {who}", [-0.2, far + 0.2], "integer"),
            "yaxis": axis(
                "arrival round", shown.log_range, "integer", log=True, margin=0
            ),
        },
        height=380,
        caption=caption,
    )
