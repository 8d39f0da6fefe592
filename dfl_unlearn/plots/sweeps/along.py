"""Any metric of a sweep along one of its axes, or over two."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import NullLocator

from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.plots._style import (
    COLUMN,
    INFLUENCE,
    INK,
    SMALLEST,
    TWO_COLUMNS,
    label,
    two_lines,
)
from dfl_unlearn.plots.sweeps.parts import (
    draw_curve,
    seeds_in,
    value_axis,
)
from dfl_unlearn.results.figures.sweep_axes import Scale, axis_curves, heat_grids
from dfl_unlearn.results.figures.sweep_lines import (
    SweepLines,
    cell_text,
)
from dfl_unlearn.results.sweep import SweepView

MOST_LINES = 12
_MOST_TICKS = 8


def axis_lines(
    view: SweepView,
    figure: Figure,
    metric: str,
    axis: str,
    where: Mapping[str, Any] | None = None,
) -> None:
    """Draw a metric along an axis, a line per protocol.

    A line is split by the other axes where they tell its points apart. Values with
    even ratios stand on a logarithmic scale, names side by side.

    Args:
        view: The sweep.
        figure: The figure to fill.
        metric: The metric.
        axis: The axis.
        where: Other axis -> the only value to be drawn, as tables show it.

    Raises:
        InvalidArgumentError: If the sweep has no such axis.
        MissingInputError: If it has no value of the metric.
    """
    shown = axis_curves(SweepLines(view), metric, axis, where)
    lines, scale, world = shown.curves, shown.scale, shown.curves[0].world
    if len(lines) > MOST_LINES:
        raise InvalidArgumentError(
            f"axis: must give at most {MOST_LINES} lines, got {len(lines)}, because "
            "other axes vary too; fix one with where={axis: value}, or draw a heat map"
        )
    figure.set_size_inches(COLUMN, 2.6)
    axes = figure.subplots()
    names, handles = scale.kind == "names", []
    for k, line in enumerate(lines):
        # Between names there is nothing, so marks stand side by side there.
        shift = 0.7 * ((k + 0.5) / len(lines) - 0.5) if names else None
        handles.append(draw_curve(axes, line, k, shift))
    if again := shown.retrained:
        look: Any = {"color": INK, "linewidth": 1, "linestyle": (0, (5, 2))}
        if names:
            axes.hlines(again.y, again.x - 0.4, again.x + 0.4, zorder=1, **look)
        else:
            axes.plot(again.x, again.y, zorder=1, **look)
        handles.append(Line2D([], [], label=again.name, **look))
    _scale_axis(axes, scale, axis)
    value_axis(axes, metric, lines[0].lines[0].unit)
    words = "" if world == "after" else f", {world}"
    axes.set_title(f"{seeds_in(lines)}{words}", fontsize=SMALLEST, fontweight="normal")
    if len(handles) > 1:
        longest = max(len(str(handle.get_label())) for handle in handles)
        columns = 1 if longest > 20 else 2
        down = -(-len(handles) // columns)
        tall = 0.5 if names else 0.0
        figure.set_size_inches(COLUMN, 2.4 + tall + 0.17 * down)
        figure.legend(
            handles=handles,
            loc="outside lower left",
            fontsize=SMALLEST,
            ncols=columns,
            columnspacing=1,
        )


def heat(
    view: SweepView,
    figure: Figure,
    metric: str,
    axes: tuple[str, str],
    where: Mapping[str, Any] | None = None,
) -> None:
    """Draw a metric over two axes, a panel per protocol.

    Args:
        view: The sweep.
        figure: The figure to fill.
        metric: The metric.
        axes: The axes to the right and upwards.
        where: Other axis -> the only value to be drawn, as tables show it.

    Raises:
        InvalidArgumentError: If an axis is unknown, or a cell has several values.
        MissingInputError: If the sweep has no value of the metric.
    """
    across, up = axes
    shown = heat_grids(SweepLines(view), metric, axes, where)
    cells = list(shown.grids.values())
    columns = min(3, len(cells))
    down = -(-len(cells) // columns)
    width = COLUMN if columns == 1 else TWO_COLUMNS
    figure.set_size_inches(width, 1.0 + 1.9 * down)
    panels = figure.subplots(down, columns, squeeze=False, sharex=True, sharey=True)
    low, high = float(np.nanmin(cells)), float(np.nanmax(cells))
    for panel, (name, grid) in zip(panels.flat, shown.grids.items(), strict=False):
        image = panel.imshow(grid, origin="lower", aspect="auto", cmap=INFLUENCE)
        image.set_clim(low, high if high > low else low + 1)
        _in_cells(panel, grid, low, high, shown.unit == "fraction")
        panel.set_title(
            two_lines(name or "network"), fontsize=SMALLEST, fontweight="normal"
        )
        for axis, scale in ((panel.xaxis, shown.across), (panel.yaxis, shown.up)):
            axis.set_ticks(range(len(scale.values)), _texts(scale))
        _turn_names(panel, shown.across, 40 // columns)
        panel.tick_params(length=0)
        panel.spines[:].set_visible(False)
    for panel in list(panels.flat)[len(cells) :]:
        panel.set_axis_off()
    for panel in panels[-1]:
        panel.set_xlabel(label(across, 30))
    for panel in panels[:, 0]:
        panel.set_ylabel(label(up, 30))
    bar = figure.colorbar(image, ax=panels, shrink=0.9)
    value_axis(bar.ax, metric, shown.unit)
    bar.outline.set_visible(False)


def _in_cells(panel: Axes, grid: Any, low: float, high: float, fraction: bool) -> None:
    """Write each value into its cell, light on dark."""
    if grid.size > 36:
        return
    for (j, i), value in np.ndenumerate(grid):
        if np.isfinite(value):
            dark = high > low and (value - low) / (high - low) > 0.55
            panel.text(
                i,
                j,
                f"{100 * value:.1f}" if fraction else f"{value:.3g}",
                ha="center",
                va="center",
                fontsize=SMALLEST,
                color="white" if dark else INK,
            )


def _texts(scale: Scale) -> list[str]:
    return [label(cell_text(value), 22) or "-" for value in scale.values]


def _scale_axis(axes: Axes, scale: Scale, name: str) -> None:
    """Set scale, ticks and name of a panel's horizontal axis."""
    places = [scale.place(value) for value in scale.values]
    if scale.kind == "log":
        axes.set_xscale("log")
    step = -(-len(places) // _MOST_TICKS) if scale.kind != "names" else 1
    axes.xaxis.set_minor_locator(NullLocator())
    axes.set_xticks(places[::step], _texts(scale)[::step])
    if scale.kind == "names":
        _turn_names(axes, scale, 36)
        axes.set_xlim(-0.5, len(places) - 0.5)
    axes.set_xlabel(label(name, 48))


def _turn_names(axes: Axes, scale: Scale, room: int) -> None:
    """Turn the names below a panel where they are longer than its room, in letters."""
    if sum(map(len, _texts(scale))) > room:
        axes.tick_params(axis="x", labelrotation=40)
        for text in axes.get_xticklabels():
            text.set(ha="right", rotation_mode="anchor")
