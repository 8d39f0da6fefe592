"""A sweep's table of methods and metrics as a figure, and its recovery curves."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.markers import CARETRIGHTBASE

from dfl_unlearn._core.notes import Note
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.plots._style import TWO_COLUMNS, number_axis
from dfl_unlearn.reporting.plots.method_marks import (
    guarantee_keys,
    method_marker,
    spread_key,
)
from dfl_unlearn.reporting.plots.paper.facets import setting_panels, share_axis
from dfl_unlearn.reporting.plots.paper.figure import (
    Rows,
    add_caption,
    add_height,
    keep_rows,
    legend_below,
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
from dfl_unlearn.reporting.plots.recovery import draw_recovery
from dfl_unlearn.reporting.results.benchmark_table import (
    BenchmarkTable,
    Block,
    selected_blocks,
    side_by_side,
)
from dfl_unlearn.reporting.results.comparison_rows import Column, Row
from dfl_unlearn.reporting.results.figure_data.curve_helpers import (
    check_metrics,
    suits_log_axis,
)
from dfl_unlearn.reporting.results.figure_data.method_styles import MethodStyle
from dfl_unlearn.reporting.results.figure_data.recovery_curves import recovery_of_sweep
from dfl_unlearn.reporting.results.figure_data.sweep_filters import Where
from dfl_unlearn.reporting.results.influence_notes import joined_modes, short_mode_words
from dfl_unlearn.reporting.results.sweep_view import SweepView
from dfl_unlearn.reporting.scales.colours import GREY, INK
from dfl_unlearn.tracing.spread_scores import INFLUENCE_METRICS
from dfl_unlearn.unlearning.cost import COST_COLUMNS, TIME

# By how much each says about a method; a figure shows as many as fit.
_USUAL = ("capacity", "test-", "attack-success", "forget-", "cost-gradient", "mia-")
_LEVELS: dict[str, dict[str, Any]] = {
    "before": {"color": GREY, "linestyle": (0, (1, 1.8)), "label": "before"},
    "reference": {"color": INK, "linestyle": (0, (4, 2)), "label": "retrained"},
}


def sweep_recovery(
    view: SweepView,
    figure: Figure,
    *,
    metrics: Sequence[str] | None = None,
    where: Where = None,
) -> None:
    """Draw the ``recovery`` plot with means over seeds and a row for each setting."""
    draw_recovery(recovery_of_sweep(BenchmarkTable.of(view), where), figure, metrics)


def sweep_comparison(
    view: SweepView,
    figure: Figure,
    *,
    metrics: Sequence[str] | None = None,
    where: Where = None,
) -> None:
    """Draw each method's metrics as dots, with a row of panels for each setting.

    Whiskers are one standard deviation over the seeds. Vertical lines mark the models
    before the request and the retrained ones. ``metrics`` are columns of the table; by
    default the main ones, as many as fit.
    """
    table = BenchmarkTable.of(view)
    blocks = side_by_side(selected_blocks(table, where))
    if blocks and blocks[0].rows[0].is_setting:
        table = replace(table, blocks=tuple(blocks))
        metrics = metrics or [column.metric for column in table.printed_columns]
    if not blocks or not table.columns:
        raise MissingInputError(
            "comparison: needs a complete case with a protocol, got none; run the "
            "sweep with a forget request and protocols"
        )
    width, narrow = width_and_panel_stacking(figure, TWO_COLUMNS)
    methods = [*dict.fromkeys(r.method for b in blocks for r in _method_rows(b))]
    names, row = wrapped_row_labels(methods, (0.4 if narrow else 0.24) * width)
    left = max(text_width(name, scale_length_to_font(8.5)) for name in names) + 0.15
    fit = max(1, int((width - left) / scale_length_to_font(1.0)))
    shown = _select_columns(table, blocks, metrics, fit)
    wanted = len(shown) if len(shown) > 1 else len(blocks)
    columns = math.ceil(wanted / math.ceil(wanted / fit))
    each = columns * math.ceil(len(shown) / columns) if len(shown) > 1 else 1
    room = (width - left) / columns - 0.04
    mode = joined_modes(t.influence_mode for block in blocks for t in block.trials)
    titles = [wrap_to_width(_axis_label(c, mode), room) for c in shown]
    below = text_height(titles)
    stacked = each > columns
    high = len(names) * (row - 0.03) + scale_length_to_font(0.36) + stacked * below
    panels = setting_panels(
        figure,
        [block.title if len(table.blocks) > 1 else "" for block in blocks],
        each=each,
        columns=columns,
        size=(width, high),
        margin=left,
    )
    add_height(figure, 0 if stacked else below)
    for k, column in enumerate(shown):
        _share_axis(panels[k::each], blocks, column)
    styles, keys = table.styles, dict[str, Line2D]()
    for k, axes in enumerate(panels):
        if k % each >= len(shown):
            axes.set_axis_off()
            continue
        keys |= _draw_panel(axes, blocks[k // each], shown[k % each], methods, styles)
        for one in _method_rows(blocks[k // each]) if k % each == 0 else ():
            if not one.runs:
                _write_note(axes, methods.index(one.method), Note.of(one.reason).short)
        axes.set_yticks(range(len(names)), names)
        axes.tick_params(axis="y", length=0, labelleft=k % columns == 0)
        axes.set_ylim(len(names) - 0.4, -0.6)
        if stacked or k >= len(panels) - columns:
            axes.set_xlabel(titles[k % each], fontsize=small_font_size())
    rows = [row for block in blocks for row in _method_rows(block)]
    runs = [row.runs for row in rows if row.runs]
    claims = guarantee_keys(row.statement for row in rows if row.runs)
    spread = [spread_key(runs, "run")] if runs else []
    legend_below(figure, [*keys.values(), *claims, *spread])
    add_caption(figure, "The metrics of each method.", *table.notes)
    keep_rows(figure, lambda: _frame_rows(blocks, shown))


def _method_rows(block: Block) -> list[Row]:
    return [row for row in block.rows if row.world == "after"]


def _mean(row: Row, column: Column) -> float:
    return row.scores.get(column.metric, math.nan)


def _select_columns(
    table: BenchmarkTable,
    blocks: Sequence[Block],
    metrics: Sequence[str] | None,
    most: int,
) -> list[Column]:
    costs = (Column.of(name, name.removeprefix("cost-")) for name in COST_COLUMNS)
    known = {column.metric: column for column in (*costs, *table.columns)}
    if metrics is not None:
        check_metrics(metrics, list(known))
        return [known[name] for name in metrics]
    rows = [row for block in blocks for row in block.rows]
    measured = [
        c
        for c in table.printed_columns
        if any(math.isfinite(_mean(r, c)) for r in rows)
    ]
    usual = [c for start in _USUAL for c in measured if c.metric.startswith(start)]
    chosen = (usual or table.columns)[: max(most, 2)]
    return [column for column in table.columns if column in chosen]


def _axis_label(column: Column, mode: str) -> str:
    unit = " (simulated s)" * (column.metric == TIME)
    traced = f", {short_mode_words(mode)}" * (column.metric in INFLUENCE_METRICS)
    return escape_without_truncating(column.title + unit + traced)


def _share_axis(
    panels: Sequence[Axes], blocks: Sequence[Block], column: Column
) -> None:
    """Give a metric one scale in all settings."""
    means = [_mean(row, column) for block in blocks for row in block.rows]
    if column.metric.startswith("cost-") and suits_log_axis(
        [x for x in means if x > 0]
    ):
        panels[0].set_xscale("log")
    number_axis(panels[0], "x", column.unit)
    if not any(map(math.isfinite, means)):
        panels[0].set_xticks([])
    share_axis(panels, "x")


def _draw_panel(
    axes: Axes,
    block: Block,
    column: Column,
    methods: Sequence[str],
    styles: dict[str, MethodStyle],
) -> dict[str, Line2D]:
    """Draw one metric of one setting, and return its reference lines."""
    cost, log = column.metric.startswith("cost-"), axes.get_xscale() == "log"
    keys: dict[str, Line2D] = {}
    for row in block.rows:
        mean = _mean(row, column)
        level = "reference" if row.method == "retrain" else row.world
        if level in _LEVELS and level not in keys and math.isfinite(mean) and not cost:
            keys[level] = axes.axvline(mean, linewidth=0.8, zorder=1, **_LEVELS[level])
        if row.world != "after" or not row.runs:
            continue
        y = methods.index(row.method)
        if not math.isfinite(mean) or (log and mean <= 0):
            _write_note(axes, y, row.text(column))
            continue
        style = MethodStyle(INK, "circle") if row.is_setting else styles[row.method]
        mark = method_marker(style, row.statement)
        if (std := row.cells[column.metric].std) and math.isfinite(std):
            low, high = mean - std, mean + std
            if column.unit == "fraction":
                low, high = max(low, min(mean, 0)), min(high, 1)
            axes.hlines(
                y, max(low, mean / 10) if log else low, high, mark["color"], lw=1
            )
        axes.plot(mean, y, linestyle="", zorder=3, **mark)
        if row.is_lower_bound(column):
            bound: Any = {"marker": CARETRIGHTBASE, "ms": 8, "color": GREY, "ls": ""}
            (keys["bound"],) = axes.plot(mean, y, label="lower bound", **bound)
    axes.margins(x=0.12)
    axes.grid(axis="y", linewidth=0.5)
    axes.spines["left"].set_visible(False)
    return keys


def _write_note(axes: Axes, row: int, text: str) -> None:
    across = axes.get_yaxis_transform()
    note = axes.text(0.03, row, text, transform=across, va="center", color=GREY)
    note.set(fontsize=small_font_size(), in_layout=False)
    note.set_bbox({"fc": "white", "lw": 0, "pad": 0.5})


def _frame_rows(blocks: Sequence[Block], columns: Sequence[Column]) -> Rows:
    for block in blocks:
        for row in block.rows:
            for column in columns:
                if (cell := row.cells.get(column.metric)) is not None:
                    yield {
                        "setting": block.title,
                        "method": row.method,
                        "metric": column.metric,
                        "mean": cell.mean,
                        "spread": cell.std,
                        "runs": cell.count,
                        "claim": row.statement,
                        "epsilon": row.epsilon,
                    }
