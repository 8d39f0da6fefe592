"""Heat map of the influence of every peer's data on every peer's model."""

import numpy as np
from matplotlib.colors import LogNorm
from matplotlib.figure import Figure

from dfl_unlearn._core.peer_names import has_names, peer_numbers
from dfl_unlearn._core.wording import truncated
from dfl_unlearn.evaluation.influence import influence
from dfl_unlearn.reporting.figure_data.influence import network_note
from dfl_unlearn.reporting.figure_data.influence_matrix import blocks_of
from dfl_unlearn.reporting.plots._style import escape_label, number_axis, peer_label
from dfl_unlearn.reporting.plots.paper.figure import (
    add_caption,
    add_title,
    keep_rows,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    small_font_size,
    text_height,
    text_width,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.user_selection import FocusedView
from dfl_unlearn.reporting.scales.colours import INFLUENCE, INK
from dfl_unlearn.tracing.influence_matrix import InfluenceMatrix
from dfl_unlearn.tracing.reach_time_summary import MEASURED

_DECADES = 4  # of the colour scale, at most
_LETTERS = 14  # of a name
_MOST_LINES = 40  # between blocks, and names in the caption


@plots.register("influence-matrix")
def influence_matrix(
    view: ResultsView,
    figure: Figure,
    *,
    group: str | None = None,
    rounds: int | None = None,
) -> None:
    """Whose data shape whose model: each peer's influence on each peer in training.

    Args:
        view: The run.
        figure: The figure to fill.
        group: A node attribute, which orders the peers and marks their blocks.
        rounds: The round to show; None is the last.
    """
    mode = view.mode if isinstance(view, FocusedView) else None
    draw_matrix(influence(view.run, mode=mode, rounds=rounds, group=group), figure)


def draw_matrix(
    matrix: InfluenceMatrix, figure: Figure, *, group: str | None = None
) -> None:
    """Draw a matrix, by default in its own groups."""
    matrix = InfluenceMatrix(matrix.traces, matrix.group if group is None else group)
    first, blocks = matrix.traces[0], blocks_of(matrix)
    order = np.concatenate([peers for _, peers in blocks])
    values = np.ma.masked_equal(matrix.norms[np.ix_(order, order)], 0)
    high = float(values.max()) if values.count() else 1.0
    low = float(np.clip(values.filled(high).min(), high / 10**_DECADES, high / 2))
    width, _ = width_and_panel_stacking(figure, 5.0)
    if matrix.group is None:
        names = [peer_label(first.labels, peer) for peer in order]
        if max(map(len, names)) > _LETTERS:  # their beginnings may all be equal
            names = np.array(peer_numbers(first.labels))[order].tolist()
    else:
        names = [truncated(str(name), _LETTERS) for name, _ in blocks]
    names = list(map(escape_label, names))
    margin = max(map(text_width, names)) + 0.3
    side = max(width - margin - 0.85, 1.0)  # inches
    resize(figure, width, side + margin + 0.1)
    axes = figure.subplots()
    image = axes.pcolormesh(
        values.clip(min=low), cmap=INFLUENCE, norm=LogNorm(low, high), rasterized=True
    )
    sizes = np.array([len(peers) for _, peers in blocks])
    middles, gap = (
        sizes.cumsum() - sizes / 2,
        1.1 * text_height(["0"]) * len(order) / side,
    )
    named: list[int] = []
    for k in np.argsort(-sizes, kind="stable"):  # the largest blocks get their names
        if (np.abs(middles[named] - middles[k]) >= gap).all():
            named.append(int(k))
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_ticks(middles[named], [names[k] for k in named])
    axes.tick_params(length=2, labelsize=small_font_size())
    axes.tick_params(axis="x", labelrotation=90)
    if matrix.group is not None and len(blocks) <= _MOST_LINES:
        for draw_lines in (axes.hlines, axes.vlines):
            draw_lines(sizes.cumsum()[:-1], 0, len(order), color=INK, linewidth=0.4)
    axes.set(xlabel="whose model", ylabel="whose data", ylim=(len(order), 0))
    bar = figure.colorbar(image, ax=axes, aspect=28, pad=0.02, fraction=0.05)
    key = "influence; white: not reached" if np.ma.is_masked(values) else "influence"
    bar.set_label(key, size=small_font_size())
    bar.outline.set_visible(False)
    number_axis(bar.ax, "y")
    title = f"Influence in training, round {first.rounds[0]}{MEASURED[first.mode]}"
    add_title(figure, title)
    add_caption(
        figure, title, "A row is one peer's data, and a column one peer's model"
    )
    if matrix.group is not None:
        listed = ", ".join(f"{name} ({len(peers)})" for name, peers in blocks)
        add_caption(figure, f"The peers are ordered by {matrix.group}: {listed}")
    elif len(named) < len(order) <= _MOST_LINES and has_names(first.labels):
        listed = ", ".join(first.labels[peer] for peer in order)
        add_caption(figure, f"In order, the peers are {listed}")
    add_caption(figure, network_note(first, first.labels))
    keep_rows(figure, lambda: matrix.to_frame().to_dict("records"))
