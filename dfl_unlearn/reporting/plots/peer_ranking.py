"""Figure of a ranking: the graph coloured by each peer's value, beside sorted bars."""

from collections.abc import Iterator
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from dfl_unlearn._core.peer_names import peer_labels
from dfl_unlearn.reporting.figure_data.curve_helpers import Floats
from dfl_unlearn.reporting.plots._style import (
    TWO_COLUMNS,
    escape_label,
    number_axis,
    peer_label,
)
from dfl_unlearn.reporting.plots.paper.draw_topology import draw_coloured_topology
from dfl_unlearn.reporting.plots.paper.figure import (
    add_caption,
    keep_rows,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    scale_length_to_font,
    small_font_size,
    wrap_to_width,
)
from dfl_unlearn.reporting.plots.paper.user_axes_adapter import BorrowedAxes
from dfl_unlearn.reporting.scales.colours import GREY, INK
from dfl_unlearn.reporting.scales.layouts import node_positions
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.tracing.peer_ranking import PeerRanking

_BARS_AT_EACH_END = 8
_UNRANKED = (0.62, 0.65, 0.69, 1.0)
_NAME_LETTERS = 22


def draw_ranking(topology: Topology, ranking: PeerRanking, figure: Figure) -> None:
    """Draw a ranking on ``topology``, which is its run's with the user's positions."""
    colours = np.tile(_UNRANKED, (topology.n, 1))
    largest = float(np.abs(ranking.value).max()) or 1.0
    # 0 is white. The darkest ends of the map would hide the peers' numbers.
    colours[list(ranking.positions)] = colormaps["RdBu"](
        0.5 + 0.4 * ranking.value / largest
    )
    places = node_positions(topology, ranking.positions[0])
    graph, bars, inches = _panels(figure, ranking, places)
    ends = list(dict.fromkeys((ranking.positions[0], ranking.positions[-1])))
    priority = np.zeros(topology.n)
    priority[list(ranking.positions)] = np.abs(ranking.value)
    draw_coloured_topology(
        graph,
        topology,
        places,
        colours,
        circled=ends,
        marked=ends,
        inches=inches,
        named=True,
        priority=priority,
    )
    _draw_bars(bars, ranking, colours, inches[0])
    key = "Peers have the colours of their bars, and the first and last are circled."
    if len(ranking.positions) < len(topology.members):
        key += " Grey peers were not ranked."
    add_caption(figure, ranking.meaning, key)
    keep_rows(figure, lambda: _rows(ranking))


def _panels(
    figure: Figure, ranking: PeerRanking, places: Floats
) -> tuple[Axes, Axes, tuple[float, float]]:
    """Return the axes of the graph and of the bars, and the graph's size in inches."""
    width, narrow = width_and_panel_stacking(figure, TWO_COLUMNS)
    rows = min(len(ranking.positions), 2 * _BARS_AT_EACH_END + 1)
    # The axis and its label take a fixed height, which a few bars cannot make up for.
    bars_height = scale_length_to_font(max(0.16 * rows + 0.6, 0.13 * rows + 0.85))
    if isinstance(figure, BorrowedAxes):
        graph, bars = figure.subplots(1, 2)
        wide, tall = graph.bbox.size / figure.host.dpi
        return graph, bars, (wide, tall)
    wide = 0.95 * width if narrow else 0.47 * width
    across, up = np.ptp(places, axis=0) + 0.25
    tall = wide * float(np.clip(up / across, 0.3, 0.9))
    # Subfigures keep the room of the bars' labels from narrowing the graph.
    parts: Any
    if narrow:
        resize(figure, width, tall + bars_height)
        parts = figure.subfigures(2, 1, height_ratios=(tall, bars_height))
    else:
        resize(figure, width, max(tall, bars_height))
        parts = figure.subfigures(1, 2)
        tall = 0.95 * figure.get_figheight()
    return parts[0].subplots(), parts[1].subplots(), (wide, tall)


def _draw_bars(axes: Axes, ranking: PeerRanking, colours: Floats, width: float) -> None:
    """Draw a bar per peer, or for both ends of a long ranking."""
    labels = ranking.run.topology.labels
    names = [
        escape_label(peer_label(labels, i), _NAME_LETTERS) for i in ranking.positions
    ]
    values, fills = ranking.value, colours[list(ranking.positions)]
    if (hidden := len(names) - 2 * _BARS_AT_EACH_END) > 1:
        middle = slice(_BARS_AT_EACH_END, -_BARS_AT_EACH_END)
        names[middle] = [f"{hidden} more"]
        values = np.insert(np.delete(values, middle), middle.start, np.nan)
        fills = np.insert(np.delete(fills, middle, axis=0), middle.start, 0, axis=0)
        axes.axhline(middle.start, color=GREY, linewidth=0.6, linestyle=":")
    rows = np.arange(len(names))
    axes.barh(rows, values, color=fills, edgecolor=GREY, linewidth=0.5)
    axes.axvline(0, color=INK, linewidth=0.6)
    axes.set_yticks(rows, names, size=small_font_size())
    axes.tick_params(axis="y", length=0)
    number_axis(axes, "x")
    meaning = f"rise of the {ranking.loss_name} without the peer's data"
    axes.set(ylim=(len(names) - 0.4, -0.6), ylabel="peer")
    axes.set_xlabel(wrap_to_width(meaning, 0.6 * width))


def _rows(ranking: PeerRanking) -> Iterator[dict[str, Any]]:
    names = peer_labels(ranking.run.topology.labels)
    for k, peer in enumerate(ranking.positions):
        yield {
            "peer": peer,
            "name": names[peer],
            "value": ranking.value[k],
            "distance": ranking.distance[k],
        }
