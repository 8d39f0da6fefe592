"""Interactive figure of the topology, with a round slider and selectable peers."""

import base64
from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib.colors import to_hex
from numpy.typing import NDArray

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.peer_names import name_of_peer
from dfl_unlearn._core.wording import truncated
from dfl_unlearn.reporting.figure_data.influence import (
    influence_scale_floor,
    log_spaced_trace_rows,
    network_note,
)
from dfl_unlearn.reporting.figure_data.influence_matrix import (
    PairwiseInfluence,
    first_arrival_rounds,
)
from dfl_unlearn.reporting.html.document import Chart, escape_for_plotly, select_element
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.user_selection import InfluenceView
from dfl_unlearn.reporting.scales.colours import INFLUENCE, NO_VALUE, influence_ticks
from dfl_unlearn.reporting.scales.layouts import (
    edge_count,
    edge_segments,
    node_positions,
)
from dfl_unlearn.tracing.influence_trace import InfluenceTrace

MOST_FRAMES = 120
MOST_SOURCES = 200
BAR_BELOW = {
    "orientation": "h",
    "y": 0,
    "yanchor": "top",
    "len": 0.9,
    "ticks": "outside",
}
_MOST_BYTES = 2_500_000  # for the fractions of all pairs, one byte each
_MOST_LINKS = 5_000  # all edges are redrawn in every frame
MOST_NAMES = 32  # larger networks show names on hover only
_LETTERS = 14
_LEVELS = 254  # quantization levels per byte; 0 is exactly zero
_BAND = 0.06  # part of the colour scale reserved for unreached peers
_PEER_COLUMNS = ("peer", "fraction", "reached in round")
_MEASURED = {
    "exact": "the exact derivative of each model",
    "norm_bound": "an upper bound for each model",
    "mixing_power": "the mixing weights alone",
    "leave_out": "retraining without the data",
}


def topology_influence_chart(
    view: InfluenceView, pairs: PairwiseInfluence | None
) -> Chart:
    """Return the topology coloured by influence; ``network.js`` animates it.

    Fractions are quantized to one byte on a logarithmic scale, with a relative error of
    at most 2.3 % for 1,000 peers; arrival rounds are exact. ``pairs`` holds the rounds
    of ``slider_trace_rows``; with None, only one source's influence is included.
    """
    trace = view.influence()
    n, source = view.topology.n, trace.source
    rows = slider_trace_rows(trace)
    spread = trace.effective_spread()
    half = int((spread[rows] >= 0.5 * spread.max()).argmax())
    extra: dict[str, Any] = {
        "n": n,
        "source": source,
        "rounds": trace.rounds[rows].tolist(),
        "start": half,
        **share_decoding_params(n),
        "own": encode_shares(trace.shares()[rows], n),
        "ownArrival": _arrival_rounds_json(first_arrival_rounds(trace)),
        "ownMeasured": _MEASURED[trace.mode],
        "names": [name_of_peer(view.topology.labels, peer) for peer in range(n)],
    }
    if trace.joined:
        extra["joined"] = [trace.joined.get(peer, 0) for peer in range(n)]
        extra["absentColour"] = NO_VALUE
    if pairs is not None:
        extra |= {
            "pairs": encode_shares(pairs.shares, n),
            "pairsArrival": [_arrival_rounds_json(row) for row in pairs.arrival],
            "pairsMeasured": _MEASURED[pairs.mode],
        }
    words = network_chart_texts(view, trace)
    colours = {
        "color": log_colour_levels(trace.shares()[rows[half]], n).tolist(),
        "cmin": colour_scale_floor(n),
        "cmax": 0,
        "colorscale": influence_colours(),
        "colorbar": influence_colour_bar(n, **BAR_BELOW),
    }
    data, layout = coloured_network(view, source, colours)
    return Chart(
        name=words["name"],
        title=words["title"],
        alt=words["alt"],
        data=data,
        layout=layout,
        height=480 if n <= 24 else 560,
        caption=_caption(view, of_all=pairs is not None),
        hook="network",
        extra=extra,
        controls=_playback_controls(len(rows), of_all=pairs is not None),
        below=h.tag("div", h.table(" ", _PEER_COLUMNS, (), (1, 2)), class_="peers"),
    )


def slider_trace_rows(trace: InfluenceTrace) -> NDArray[np.int64]:
    """Return the rows of a trace that the slider steps through."""
    n = len(trace.hops)
    room = max(2, _MOST_BYTES // n**2) if n <= MOST_SOURCES else MOST_FRAMES
    return log_spaced_trace_rows(trace, min(MOST_FRAMES, room))


def network_chart_texts(view: InfluenceView, trace: InfluenceTrace) -> dict[str, str]:
    """Return the figure's id, title and alternative text for a source."""
    title = f"Topology, coloured by the influence of {view.called(trace.source)}"
    return {"name": "network", "title": title, "alt": _alt_text(view, trace)}


def departed_peers(view: InfluenceView) -> set[int]:
    """Return the peers that have left, before or through one of the requests."""
    outcomes = view.outcomes if isinstance(view, ResultsView) else ()
    leaving = (o.request for o in outcomes if o.request.departure == "leave")
    return {*view.topology.left, *(peer for each in leaving for peer in each.peers)}


def has_short_numbers(labels: Sequence[str]) -> bool:
    """Return whether the peers' names are numbers that fit into a node."""
    return all(label.isdecimal() and len(label) <= 3 for label in labels)


def influence_colours() -> list[list[Any]]:
    """Return plotly's colour stops, from ``colour_scale_floor`` to log10(1).

    The first band is for peers that have not been reached.
    """
    stops = np.linspace(0, 1, 11)
    # End the band below the lowest fraction, which rounding could push into it.
    edge, empty = round(0.9 * _BAND, 4), "var(--unreached)"
    first: list[list[Any]] = [[0, empty], [edge, empty], [edge, to_hex(INFLUENCE(0.0))]]
    return first + [
        [round(_BAND + (1 - _BAND) * float(x), 4), to_hex(INFLUENCE(float(x)))]
        for x in stops
    ]


def influence_colour_bar(n: int, **more: Any) -> dict[str, Any]:
    """Return the colour bar of ``influence_colours``."""
    ticks = influence_ticks(n)
    # The lowest tick must leave room for the band of unreached peers.
    ticks = {x: text for x, text in ticks.items() if x > 2 * influence_scale_floor(n)}
    nothing = colour_scale_floor(n) * (1 - _BAND / 2)
    return {
        "tickvals": [nothing, *np.log10(list(ticks)).round(4).tolist()],
        "ticktext": ["none", *ticks.values()],
        "outlinewidth": 0.5,
        "outlinecolor": "var(--soft)",
        "thickness": 12,
        **more,
    }


def colour_scale_floor(n: int) -> float:
    """Return the bottom of the colour scale, which represents exactly 0."""
    return round(float(np.log10(influence_scale_floor(n))) / (1 - _BAND), 4)


def log_colour_levels(shares: NDArray[np.float64], n: int) -> NDArray[np.float64]:
    """Return the log10 of fractions for the colour scale; 0 maps to its bottom."""
    logs = np.log10(np.maximum(shares, influence_scale_floor(n)))
    return np.where(shares > 0, logs, colour_scale_floor(n)).round(3)


def share_decoding_params(n: int) -> dict[str, Any]:
    """Return the parameters that the script needs to decode ``encode_shares``."""
    return {
        "low": influence_scale_floor(n),
        "levels": _LEVELS,
        "band": colour_scale_floor(n),
    }


def encode_shares(shares: NDArray[np.float64], n: int) -> str:
    """Encode fractions as base64, one byte each: 0 for 0, else a logarithmic level."""
    low = influence_scale_floor(n)
    logs = 1 - np.log(np.maximum(shares, low)) / np.log(low)
    levels = np.where(shares > 0, 1 + np.rint(_LEVELS * logs), 0).astype(np.uint8)
    return base64.b64encode(levels.tobytes()).decode()


def _arrival_rounds_json(rounds: NDArray[np.float64]) -> list[int | None]:
    return [int(r) if np.isfinite(r) else None for r in rounds]


def coloured_network(
    view: InfluenceView, source: int, colours: dict[str, Any], **more: Any
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Return plotly's traces and layout of the topology, with the source circled.

    ``colours`` are attributes of the peers' markers, and ``more`` of their trace.
    """
    network, n = view.topology, view.topology.n
    exact = node_positions(network, source)
    places, segments = exact.round(4), edge_segments(network, exact).round(4)
    traces: list[dict[str, Any]] = []
    if edge_count(network) <= _MOST_LINKS:
        lines = np.full((len(segments), 3, 2), np.nan)
        lines[:, :2] = segments
        flat = lines.reshape(-1, 2).astype(object)
        flat[2::3] = None
        traces.append(
            {
                "type": "scatter",
                "mode": "lines",
                "x": flat[:, 0].tolist(),
                "y": flat[:, 1].tolist(),
                "line": {
                    "color": "var(--soft)",
                    "width": float(np.clip(60 / max(len(lines), 1), 0.25, 1.2)),
                },
                "opacity": float(np.clip(400 / max(len(lines), 1), 0.15, 1)),
                "hoverinfo": "skip",
            }
        )
    size = float(np.clip(170 / np.sqrt(n), 5, 34))
    left = departed_peers(view)
    numbered = has_short_numbers(network.labels) and n <= 64
    dots = {
        **_nodes("peers", places, labelled=numbered),
        "marker": {
            "size": size,
            "symbol": ["diamond" if i in left else "circle" for i in range(n)],
            "line": {"color": "var(--rim)", "width": 0.7},
            **colours,
        },
        "text": list(network.labels) if numbered else None,
        "textfont": {"size": 9 if n > 24 else 12},
        "hovertemplate": "%{hovertext}<extra></extra>",
        **more,
    }
    ring = {
        **_nodes("chosen", places[[source]], labelled=False),
        "marker": {
            "size": size + 9,
            "color": "rgba(0,0,0,0)",
            "line": {"color": "var(--ink)", "width": 2.2},
        },
        "hoverinfo": "skip",
    }
    if not numbered and n <= MOST_NAMES:
        traces.append(
            {
                **_nodes("names", places, labelled=True),
                "marker": {"size": size, "color": "rgba(0,0,0,0)"},  # offsets the names
                "text": [
                    escape_for_plotly(truncated(name, _LETTERS))
                    for name in network.labels
                ],
                "textposition": "bottom center",
                "textfont": {"size": 10, "color": "var(--ink)"},
                "hoverinfo": "skip",
            }
        )
    drawn = np.concatenate([places, segments.reshape(-1, 2)])
    wide, high = (np.abs(drawn).max(axis=0) + 0.15).round(4).tolist()
    return [*traces, dots, ring], {
        "xaxis": {"visible": False, "range": [-wide, wide]},
        "yaxis": {"visible": False, "range": [-high, high], "scaleanchor": "x"},
        "showlegend": False,
        "margin": {"l": 5, "r": 5, "t": 5, "b": 5},
        "hovermode": "closest",
    }


def _nodes(name: str, places: NDArray[np.float64], *, labelled: bool) -> dict[str, Any]:
    mode = "markers+text" if labelled else "markers"
    x, y = places.T.tolist()
    return {"type": "scatter", "name": name, "mode": mode, "x": x, "y": y}


def _playback_controls(count: int, *, of_all: bool) -> Html:
    """Return the play button, slider and direction menu, which the script reveals."""
    ways = {"out": "its influence on others", "in": "others' influence on it"}
    menu = h.tag("label", "Colour by ", select_element(ways, class_="way"))
    slider = Html(
        '<input type="range" class="round" min="0" step="1" autocomplete="off" '
        f'max="{count - 1}" value="0" aria-label="round">'
    )
    return h.tag(
        "div",
        h.tag("button", "Play", class_="button play", type="button"),
        slider,
        menu if of_all else Html(),
        h.tag("span", "", class_="now"),
        class_="controls",
        hidden="hidden",
    )


def _alt_text(view: InfluenceView, trace: InfluenceTrace) -> str:
    """Return the figure's alternative text, with its key numbers."""
    network, n = view.topology, len(view.topology.members)
    spread, front = trace.effective_spread(), trace.front(0.1)
    first = int((spread > 0).argmax())
    reached = np.isfinite(front)
    words = (
        f"A network of {n} peers and {edge_count(network):,} edges. The influence of "
        f"{view.called(trace.source)} was spread over {spread[first]:.1f} peers after "
        f"round {trace.rounds[first]} and over {spread[-1]:.1f} after round "
        f"{trace.rounds[-1]}. "
    )
    if reached.sum() == n:
        last = int(np.where(reached, front, 0).argmax())
        return words + (
            "The last peer to reach 10 % of the uniform share 1/N was "
            f"{view.called(last)}, {trace.hops[last]} hops away, in round "
            f"{front[last]:.0f}."
        )
    return words + (
        f"{int(reached.sum())} of {n} peers reached 10 % of the uniform share 1/N."
    )


def _caption(view: InfluenceView, *, of_all: bool) -> str:
    n, links = view.topology.n, edge_count(view.topology)
    words = (
        "The selected peer is circled. Unfilled peers have not received any message "
        "that could carry its data; the scale is logarithmic. "
    )
    if departed_peers(view):
        words += "A diamond is a peer that has left the network. "
    if view.influence().joined:
        words += "A peer is grey until it joins. "
    if change := network_note(view.influence(), view.topology.labels):
        words += f"{change} "
    if isinstance(view, ResultsView) and view.request and view.request.kind != "peer":
        words += "The influence is that of all data of a peer, not of the forget set. "
    if links > _MOST_LINKS:
        words += f"The {links:,} edges are too many to draw. "
    words += "Fractions have a relative rounding error of a few percent."
    if of_all:
        words += " Click a peer to select it."
    elif n > MOST_SOURCES and isinstance(view, ResultsView):
        words += (
            f" With more than {MOST_SOURCES} peers, this report stores the influence "
            "of only one; plot(run, name, peer=...) shows any other."
        )
    return words
