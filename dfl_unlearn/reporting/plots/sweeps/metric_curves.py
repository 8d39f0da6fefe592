"""Line plots and heat maps of a sweep's metrics along one or two axes."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.image import AxesImage

from dfl_unlearn._core import validate
from dfl_unlearn._core.wording import capitalized
from dfl_unlearn.accounting.guarantee_statement import strongest_first
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.evaluation.stream_results import CAPACITY
from dfl_unlearn.reporting.figure_data.sweep_data import (
    UTILITY,
    SweepLines,
    bound_remark,
)
from dfl_unlearn.reporting.figure_data.sweep_metric_curves import (
    HeatGrids,
    flat_line_notes,
    heat_map_grids_by_protocol,
    missing_from_heat_map,
    overlay_along,
    protocol_curves_along_axis,
    shown_lines,
    varied_along,
)
from dfl_unlearn.reporting.plots._style import COLUMN, TWO_COLUMNS
from dfl_unlearn.reporting.plots.paper.figure import (
    MARGIN,
    add_caption,
    keep_rows,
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
    wrap_label,
    wrapped_row_labels,
)
from dfl_unlearn.reporting.plots.sweeps.curve_panels import draw_curve_panels
from dfl_unlearn.reporting.plots.sweeps.drawing_helpers import (
    format_value_axis,
    label_categories,
    mode_column,
    tick_labels,
)
from dfl_unlearn.reporting.results import sweep_cases
from dfl_unlearn.reporting.results.axis_labels import chooses_protocol
from dfl_unlearn.reporting.results.comparison_rows import (
    COLUMNS,
    REFERENCES,
    Column,
    metric_words,
)
from dfl_unlearn.reporting.results.influence_notes import (
    joined_modes,
    mixed_modes_note,
    no_arrival_note,
)
from dfl_unlearn.reporting.results.sweep_filters import (
    axis_or_dimension,
    column_name,
    overlay_column,
    short_names,
    with_full_names,
)
from dfl_unlearn.reporting.results.sweep_view import SweepView
from dfl_unlearn.reporting.scales.colours import INFLUENCE, INK, is_dark
from dfl_unlearn.tracing.spread_scores import FRONT_TIME

_ARRIVAL_ROUND = "forget.0.round"


def axis_lines(
    view: SweepView,
    figure: Figure,
    metric: str | None = None,
    axis: str | None = None,
    where: Mapping[str, Any] | None = None,
    *,
    overlay: str | None = None,
    bands: bool = False,
) -> None:
    """Draw a metric along an axis, with one line per protocol.

    Each setting of the other axes has its own panel; ``where`` selects their values, as
    shown in tables. The values of the axis ``overlay`` share a panel instead; with more
    than six lines, each protocol has its own. ``bands`` shades one standard deviation
    in place of error bars. Geometrically spaced values get a logarithmic scale; names
    get a categorical one.

    Raises:
        InvalidArgumentError: If the sweep has no such axis, ``overlay`` has more than
            six values, or ``bands`` are asked for along names.
        MissingInputError: If it has no value of the metric.
    """
    where = with_full_names(view, where)
    axis = axis or _default_axis(view, where, overlay)
    (axis,) = _full_names(view, [axis] if axis else [], 1)
    metric = metric or (utility_metrics(view) or UTILITY)[0]
    sweep = SweepLines(view, where, [axis, overlay_column(view, overlay)])
    if overlay is not None:
        overlay = overlay_along(sweep, overlay, axis)
    scale, layers = protocol_curves_along_axis(sweep, metric, axis, overlay)
    grid = draw_curve_panels(figure, sweep, layers, scale, overlay=overlay, bands=bands)
    _add_caption(figure, grid, sweep, metric, [axis])
    curves = [c.lines for layer in layers for c in layer.curves if c.x]
    if not scale.is_stated:
        add_caption(figure, varied_along(sweep, curves))
    if scale.is_epsilon:
        add_caption(figure, *flat_line_notes(curves))


def _add_caption(
    figure: Figure,
    labelled: Sequence[Axes],
    sweep: SweepLines,
    metric: str,
    axes: Sequence[str],
) -> None:
    """Say what is shown; the labels of the values get a word of each caveat."""
    world, lines = shown_lines(sweep, metric, axes)
    name = capitalized(metric_words(metric))
    over = " and ".join(map(sweep.axis_name, axes))
    mixed = mixed_modes_note(line.influence_mode for line in lines)
    missing = sum(line.missing_seeds for line in lines) * (metric == FRONT_TIME)
    late = no_arrival_note(missing, sum(len(line.row.attempts) for line in lines))
    add_caption(figure, f"{name} against {over}.", mixed, late, *sweep.caveats(lines))
    if metric == CAPACITY:
        add_caption(figure, f"The capacity counts the {COLUMNS[metric].meaning}.")
    cells = (line.worlds[world] for line in lines if world in line.worlds)
    partial = [(cell.count, cell.total) for cell in cells if cell.count < cell.total]
    if partial and not missing:
        add_caption(
            figure, "Some means cover only {} of {} runs.".format(*min(partial))
        )
    remark = ""
    if missing:
        remark = "lower bound"
    elif world != "after" and not lines[0].influence_mode:
        remark = REFERENCES[world]
    for panel in labelled:
        if remark and panel.get_ylabel():
            panel.set_ylabel(f"{panel.get_ylabel()}, {remark}")


def heat(
    view: SweepView,
    figure: Figure,
    metric: str | None = None,
    axes: Sequence[str] | None = None,
    where: Mapping[str, Any] | None = None,
) -> None:
    """Draw a heat map of a metric over two axes, with a panel or row per protocol.

    ``axes`` is (horizontal, vertical). For the other axes, see ``axis_lines``.

    Raises:
        InvalidArgumentError: If an axis is unknown.
        MissingInputError: If the sweep has no value of the metric.
    """
    where = with_full_names(view, where)
    across, up = _full_names(view, axes or _free_axes(view, where)[:2], 2)
    axes = across, up
    metric = metric or (utility_metrics(view) or UTILITY)[0]
    if across == up:
        raise InvalidArgumentError(
            f"axes: must be two different axes, got {short_names(view, [across])!r} "
            "twice; use the plot 'lines' for one axis"
        )
    sweep = SweepLines(view, where, axes)
    shown = heat_map_grids_by_protocol(sweep, metric, axes)
    _, lines = shown_lines(sweep, metric, axes)
    mode = joined_modes(line.influence_mode for line in lines)
    cells, labels = list(shown.grids.values()), tick_labels(shown.up)
    titles = [_with_claims(name, claims) for name, claims in shown.claims.items()]
    if _has_rows_of_protocols(shown) and not bound_remark(lines):
        cells, titles = [np.fmax.reduce(cells)], [""]
        by_row = np.hstack(list(shown.claims.values()))
        labels = list(map(_with_claims, labels, by_row, strict=True))
    is_small = len(cells) == 1 and shown.up.name != "protocol"  # whose labels are long
    width, narrow = width_and_panel_stacking(
        figure, COLUMN if is_small else TWO_COLUMNS
    )
    if narrow:
        columns = 2 if len(cells) > 3 and len(shown.across.values) <= 3 else 1
    else:
        columns = 2 if len(cells) == 4 else min(3, len(cells))
    down = -(-len(cells) // columns)
    names, row = wrapped_row_labels(labels, (0.22 if any(titles) else 0.4) * width)
    beside = scale_length_to_font(1.3) + max(
        text_width(name, scale_length_to_font(8.5)) for name in names
    )
    wide = (width - beside) / columns - 2 * MARGIN
    titles = [wrap_label(title, wide) for title in titles]
    tall = (
        max(scale_length_to_font(1.5), row * len(names))
        + text_height(titles)
        + scale_length_to_font(0.3)
    )
    panels = panel_grid(figure, len(cells), columns, sharex=True, sharey=True)
    low, high = float(np.nanmin(cells)), float(np.nanmax(cells))
    if low == high:  # a share's scale stays within its range
        low, high = sorted((0, low or 1))
    for panel, title, grid in zip(panels, titles, cells, strict=True):
        image = panel.imshow(grid, origin="lower", aspect="auto", cmap=INFLUENCE)
        image.set_clim(low, high)
        _annotate_cells(panel, image, Column.of(metric, shown.unit), wide)
        panel.set_title(title, fontsize=small_font_size(), fontweight="normal")
        panel.set_yticks(range(len(names)), names)
        below = label_categories(panel, shown.across, wide)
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
    _add_caption(figure, [bar.ax], sweep, metric, axes)
    add_caption(figure, *missing_from_heat_map(sweep, lines, axes))
    keep_rows(
        figure,
        lambda: (
            {
                "series": name,
                column_name(view, across): shown.across.values[i],
                column_name(view, up): shown.up.values[j],
                "metric": metric,
                "mean": mean,
                "claim": shown.claims[name][j, i],
                **mode_column(mode),
            }
            for name, grid in shown.grids.items()
            for (j, i), mean in np.ndenumerate(grid)
        ),
    )


def _has_rows_of_protocols(shown: HeatGrids) -> bool:
    """Return whether the protocols' grids share no row, and so fit into one panel."""
    is_filled = np.isfinite(np.array([*shown.grids.values()])).any(axis=2)
    return shown.up.name == "protocol" and bool(is_filled.sum(axis=0).max() == 1)


def _with_claims(name: str, claims: Any) -> str:
    words = " or ".join(map(str, strongest_first(claims.flat)))
    return f"{name} ({words})" if words else name


def _annotate_cells(
    panel: Axes, image: AxesImage, column: Column, width: float
) -> None:
    """Write each value into its cell if all have room."""
    grid: Any = np.ma.asarray(image.get_array()).filled(np.nan)
    values = {cell: x for cell, x in np.ndenumerate(grid) if np.isfinite(x)}
    texts = {cell: column.format_number(x, rounded=True) for cell, x in values.items()}
    room = width / grid.shape[1] - 0.03
    if grid.size > 36 or any(text_width(text) > room for text in texts.values()):
        return
    for (j, i), text in texts.items():
        ink = "white" if is_dark(np.array(image.to_rgba(values[j, i]))) else INK
        panel.text(i, j, text, ha="center", va="center", size=small_font_size(), c=ink)


def _default_axis(
    view: SweepView, where: Mapping[str, Any], overlay: str | None
) -> str | None:
    taken = axis_or_dimension(view, overlay) if isinstance(overlay, str) else None
    axis = next((one for one in _free_axes(view, where) if one != taken), taken)
    varied = [one for one in view.dimensions if one.axis == axis]
    if len(varied) == 1 and varied[0].path == _ARRIVAL_ROUND:
        return varied[0].name  # the requests differ only in this number
    return axis


def _free_axes(view: SweepView, where: Mapping[str, Any]) -> list[str]:
    """Return the axes that a filter leaves several values; protocols come last."""
    varied = varying_axes(view)
    free = (axis for axis in varied if isinstance(where.get(axis, []), list | tuple))
    return sorted(free, key=chooses_protocol)


def _full_names(view: SweepView, axes: Sequence[str], count: int) -> list[str]:
    if not isinstance(axes, list | tuple) or len(axes) != count:
        raise InvalidArgumentError(
            f"axes: must be {count} of the sweep's axes, got "
            f"{validate.safe_repr(axes)}; it varies "
            f"{short_names(view, varying_axes(view)) or 'nothing'}"
        )
    protocols = next(filter(chooses_protocol, view.axes), "protocol")
    return [protocols if x == "protocol" else axis_or_dimension(view, x) for x in axes]


def varying_axes(view: SweepView) -> list[str]:
    """Return the axes on which the complete cases differ."""
    points = [case.point for case in view.cases if case.status == "done"]
    return [
        x
        for x in view.axes
        if len({sweep_cases.shown(point[x]) for point in points}) > 1
    ]


def utility_metrics(view: SweepView) -> list[str]:
    """Return the test scores that were measured."""
    measured = {x for result in view.point_results for _, x in result.measured}
    return [metric for metric in UTILITY if metric in measured]
