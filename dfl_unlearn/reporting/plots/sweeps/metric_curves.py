"""Line plots and heat maps of a sweep's metrics along one or two axes."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import NullLocator

from dfl_unlearn.reporting.plots._style import (
    COLUMN,
    INFLUENCE,
    INK,
    TWO_COLUMNS,
    log_axis,
)
from dfl_unlearn.reporting.plots.paper.facets import setting_panels
from dfl_unlearn.reporting.plots.paper.figure import (
    MARGIN,
    Rows,
    add_height,
    add_title,
    keep_rows,
    legend_below,
    panel_grid,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
    small_font_size,
    text_height,
    text_width,
    wrap_to_width,
    wrapped_row_labels,
)
from dfl_unlearn.reporting.plots.sweeps.drawing_helpers import (
    add_notes,
    curve_rows,
    draw_curve_with_std,
    draw_levels,
    format_seed_count,
    format_value_axis,
    mode_column,
)
from dfl_unlearn.reporting.results.figure_data.curve_helpers import (
    label_with_guarantee,
    suits_log_axis,
)
from dfl_unlearn.reporting.results.figure_data.flat_in_epsilon import (
    flat_line_notes,
    varies_epsilon,
)
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    SweepLines,
    axis_value_text,
)
from dfl_unlearn.reporting.results.figure_data.sweep_metric_curves import (
    AxisCurves,
    AxisScale,
    heat_map_grids_by_protocol,
    protocol_curves_along_axis,
    shown_lines,
)
from dfl_unlearn.reporting.results.influence_notes import joined_modes
from dfl_unlearn.reporting.results.sweep_labels_and_certificates import CLAIMS
from dfl_unlearn.reporting.results.sweep_view import SweepView

_MOST_TICKS = 8
_GAP = "spectral gap"


def axis_lines(
    view: SweepView,
    figure: Figure,
    metric: str,
    axis: str,
    where: Mapping[str, Any] | None = None,
) -> None:
    """Draw a metric along an axis, with one line per protocol.

    Each setting of the other axes has its own panel; ``where`` selects their values, as
    shown in tables. Geometrically spaced values get a logarithmic scale; names get a
    categorical one.

    Raises:
        InvalidArgumentError: If the sweep has no such axis.
        MissingInputError: If it has no value of the metric.
    """
    sweep = SweepLines(view, where)
    shown = protocol_curves_along_axis(sweep, metric, axis)
    curves = [curve for panel in shown for curve in panel.curves]
    scale, world = shown[0].scale, curves[0].world
    _, lines = shown_lines(sweep, metric, [axis])
    mode = joined_modes(line.influence_mode for line in lines)
    width, narrow = width_and_panel_stacking(
        figure, TWO_COLUMNS if shown[1:] else COLUMN
    )
    most = (1 if len(shown) <= 3 else 2) if narrow else 2 if len(shown) == 4 else 3
    columns = min(len(shown), most)
    high = (1.5 if narrow else 1.9) if shown[1:] else 2.0 if narrow else 2.5
    panels = setting_panels(
        figure,
        [panel.setting for panel in shown],
        columns=columns,
        size=(width, scale_length_to_font(high)),
        sharex=True,
        sharey=True,
    )
    keys: dict[str, Line2D] = {}
    room = (width - scale_length_to_font(0.9)) / columns - 0.1
    for k, (axes, panel) in enumerate(zip(panels, shown, strict=True)):
        keys |= {str(key.get_label()): key for key in _draw_lines(axes, panel, sweep)}
        below = _set_up_horizontal_axis(axes, scale, room)
        format_value_axis(axes, metric, lines[0].unit, mode)
        if k % columns:
            axes.set_ylabel("")
        if k < len(panels) - columns:
            axes.set_xlabel("")
    add_height(figure, below + scale_length_to_font(0.2))
    words = (
        f"{format_seed_count(curves)}{'' if world == 'after' or mode else f', {world}'}"
    )
    if shown[0].setting:
        name = metric.removeprefix("cost-").replace("-", " ")
        add_title(figure, f"{name.capitalize()} ({words})")
    else:
        panels[0].set_title(words, fontsize=small_font_size(), fontweight="normal")
        add_height(figure, scale_length_to_font(0.2))
    legend_below(figure, [key for name, key in keys.items() if name])
    notes = sweep.influence_notes(lines)
    if varies_epsilon(axis):
        notes += flat_line_notes(curve.lines for curve in curves if curve.x)
    add_notes(figure, notes)
    keep_rows(figure, lambda: (r for p in shown for r in _line_rows(p, metric, axis)))


def _draw_lines(axes: Axes, panel: AxisCurves, sweep: SweepLines) -> list[Line2D]:
    """Draw one setting, and return its legend entries."""
    names, keys = panel.scale.kind == "names", []
    for k, line in enumerate(panel.curves):
        # Categories are not joined by lines, so their markers are offset.
        shift = 0.7 * ((k + 0.5) / len(panel.curves) - 0.5) if names else None
        style = sweep.styles[line.protocol]
        if line.x:
            keys.append(draw_curve_with_std(axes, line, style, shift))
        else:
            keys.append(draw_levels(axes, line, style))
        claim = min(line.claims, key=("", *CLAIMS).index)
        label = label_with_guarantee(line.name, claim)
        groups = (point.group for point in line.lines)
        label += sweep.bound_remark(line.lines[0].metric, groups)
        keys[-1].set_label(escape_without_truncating(label))
    if again := panel.retrained:
        look: Any = {"color": INK, "linewidth": 1, "linestyle": (0, (5, 2))}
        if names:
            axes.hlines(again.y, again.x - 0.4, again.x + 0.4, zorder=1, **look)
        else:
            axes.plot(again.x, again.y, zorder=1, **look)
        keys.append(Line2D([], [], label=again.name, **look))
    return keys


def _line_rows(shown: AxisCurves, metric: str, axis: str) -> Rows:
    yield from curve_rows(shown.curves, panel=shown.setting)
    if again := shown.retrained:
        values = {
            shown.scale.coordinate_of(value): value for value in shown.scale.values
        }
        same = {"series": again.name, "metric": metric, "claim": ""}
        same["panel"] = shown.setting
        for x, mean in zip(again.x.tolist(), again.y, strict=True):
            yield {**same, axis: values[x], "mean": mean}


def heat(
    view: SweepView,
    figure: Figure,
    metric: str,
    axes: tuple[str, str],
    where: Mapping[str, Any] | None = None,
) -> None:
    """Draw a heat map of a metric over two axes, with one panel per protocol.

    ``axes`` is (horizontal, vertical); ``where`` is as in ``axis_lines``.

    Raises:
        InvalidArgumentError: If an axis is unknown, or a cell has several values.
        MissingInputError: If the sweep has no value of the metric.
    """
    across, up = axes
    sweep = SweepLines(view, where)
    shown = heat_map_grids_by_protocol(sweep, metric, axes)
    _, lines = shown_lines(sweep, metric, axes)
    mode = joined_modes(line.influence_mode for line in lines)
    cells = list(shown.grids.values())
    width, narrow = width_and_panel_stacking(
        figure, COLUMN if len(cells) == 1 else TWO_COLUMNS
    )
    columns = 1 if narrow else min(3, len(cells))
    down = -(-len(cells) // columns)
    names, row = wrapped_row_labels(_tick_labels(shown.up), 0.22 * width)
    beside = scale_length_to_font(1.3) + max(
        text_width(name, scale_length_to_font(8.5)) for name in names
    )
    wide = (width - beside) / columns - 2 * MARGIN
    titles = [
        wrap_to_width(
            escape_without_truncating(name or "network"), wide, small_font_size()
        )
        for name in shown.grids
    ]
    tall = (
        max(scale_length_to_font(1.5), row * len(names))
        + text_height(titles, small_font_size())
        + scale_length_to_font(0.3)
    )
    panels = panel_grid(figure, len(cells), columns, sharex=True, sharey=True)
    low, high = float(np.nanmin(cells)), float(np.nanmax(cells))
    for panel, title, grid in zip(panels, titles, cells, strict=True):
        image = panel.imshow(grid, origin="lower", aspect="auto", cmap=INFLUENCE)
        image.set_clim(low, high if high > low else low + 1)
        _annotate_cells(panel, grid, low, high, shown.unit == "fraction", wide)
        panel.set_title(title, fontsize=small_font_size(), fontweight="normal")
        panel.set_yticks(range(len(names)), names)
        below = _label_categories(panel, shown.across, wide)
        panel.tick_params(length=0)
        panel.spines[:].set_visible(False)
    for panel in panels[-columns:]:
        panel.set_xlabel(escape_without_truncating(shown.across.name))
    for panel in panels[::columns]:
        panel.set_ylabel(escape_without_truncating(shown.up.name))
    bar = figure.colorbar(image, ax=panels, shrink=0.9, aspect=20 * down)
    format_value_axis(bar.ax, metric, shown.unit, mode)
    bar.outline.set_visible(False)
    resize(figure, width, down * tall + below + scale_length_to_font(0.5))
    add_notes(figure, sweep.influence_notes(lines))
    keep_rows(
        figure,
        lambda: (
            {
                "series": name,
                across: shown.across.values[i],
                up: shown.up.values[j],
                "metric": metric,
                "mean": mean,
                **mode_column(mode),
            }
            for name, grid in shown.grids.items()
            for (j, i), mean in np.ndenumerate(grid)
        ),
    )


def _annotate_cells(
    panel: Axes, grid: Any, low: float, high: float, fraction: bool, width: float
) -> None:
    """Write each value into its cell if the panel is wide enough."""
    texts = np.char.mod("%.1f", 100 * grid) if fraction else np.char.mod("%.3g", grid)
    cell = width / grid.shape[1] - 0.03
    if grid.size > 36 or any(
        text_width(text, small_font_size()) > cell for text in texts.flat
    ):
        return
    for (j, i), value in np.ndenumerate(grid):
        if np.isfinite(value):
            dark = high > low and (value - low) / (high - low) > 0.55
            panel.text(
                i,
                j,
                str(texts[j, i]),
                ha="center",
                va="center",
                fontsize=small_font_size(),
                color="white" if dark else INK,
            )


def _tick_labels(scale: AxisScale) -> list[str]:
    if scale.name == _GAP:
        return [f"{value:.3g}" for value in scale.values]
    return [axis_value_text(value) or "-" for value in scale.values]


def _set_up_horizontal_axis(axes: Axes, scale: AxisScale, width: float) -> float:
    """Set up the horizontal axis and return the height of its category labels."""
    places = [scale.coordinate_of(value) for value in scale.values]
    axes.set_xlabel(escape_without_truncating(scale.name))
    if scale.kind == "names":
        axes.set_xlim(-0.5, len(places) - 0.5)
        return _label_categories(axes, scale, width)
    if scale.name == _GAP:  # its values are not round
        if suits_log_axis(places):
            log_axis(axes, "x", "{:g}".format)
        return 0.0
    if scale.kind == "log":
        axes.set_xscale("log")
    step = -(-len(places) // _MOST_TICKS)
    axes.xaxis.set_minor_locator(NullLocator())
    axes.set_xticks(places[::step], _tick_labels(scale)[::step])
    return 0.0


def _label_categories(axes: Axes, scale: AxisScale, width: float) -> float:
    """Label the categories, rotated if necessary, and return the labels' height."""
    size, texts = (
        scale_length_to_font(8.5),
        list(map(escape_without_truncating, _tick_labels(scale))),
    )
    slot = width / len(texts) - 0.03
    words = (word for text in texts for word in text.replace("-", "- ").split())
    if all(text_width(word, size) <= slot for word in words):
        texts = [wrap_to_width(text, slot, size) for text in texts]
        axes.set_xticks(range(len(texts)), texts)
        return text_height(texts, size)
    broken = (
        [wrap_to_width(t, scale_length_to_font(most), size) for t in texts]
        for most in (1, 1.6, 2.2)
    )
    texts = next((some for some in broken if text_height(some, size) <= slot), texts)
    axes.set_xticks(range(len(texts)), texts, rotation=90, multialignment="right")
    return max(text_width(text, size) for text in texts)
