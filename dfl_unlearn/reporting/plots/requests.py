"""The figure of a sequence of requests: test score, cumulative cost and epsilon."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from dfl_unlearn._core import validate
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.evaluation.training_scores import EPSILON
from dfl_unlearn.reporting.figure_data.requests import (
    RequestCurve,
    run_curves,
    stream_curves,
)
from dfl_unlearn.reporting.figure_data.sweep_data import UTILITY
from dfl_unlearn.reporting.plots._style import TWO_COLUMNS, WIDTH, number_axis
from dfl_unlearn.reporting.plots.method_marks import (
    guarantee_keys,
    method_marker,
    spread_key,
)
from dfl_unlearn.reporting.plots.paper.figure import (
    add_caption,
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
    wrap_label,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.plots.spent_epsilon import continued_runs, epsilon_axis
from dfl_unlearn.reporting.results.benchmark_table import (
    BenchmarkTable,
    selected_blocks,
)
from dfl_unlearn.reporting.results.cell import NO_VALUE
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS, Column, Row
from dfl_unlearn.reporting.results.method_styles import MethodStyle, method_styles
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.sweep_filters import Where
from dfl_unlearn.reporting.results.sweep_view import SweepView
from dfl_unlearn.reporting.scales.colours import INK
from dfl_unlearn.reporting.scales.ticks import spread_ends
from dfl_unlearn.simulation.trained_run import TrainedRun

_RETAINED = "retained-epsilon"
_LABELS = {
    "cost-payload-bytes": "bytes sent,\ncumulative",
    "cost-gradient-evaluations": "gradients,\ncumulative",
    EPSILON: "ε spent per\nforget set",
    _RETAINED: "retained ε",
}
_REFERENCE: dict[str, Any] = {"color": INK, "linestyle": (0, (4, 2)), "linewidth": 1}
_MARK: dict[str, Any] = {"linestyle": "", "markeredgewidth": 1.1, "zorder": 5}
_REFUSED: dict[str, Any] = _MARK | {"marker": "x", "markersize": 6}
_BEHIND: dict[str, Any] = _MARK | {
    "marker": "o",
    "markersize": 8,
    "markerfacecolor": "none",
}
_MOST_MARKERS = 12


@plots.register("requests")
def requests(view: ResultsView, figure: Figure) -> None:
    """Test accuracy, cumulative cost and ε spent by the number of the request.

    It shows the streams of a comparison or a study, with the reference. A ring marks
    where a protocol first fell behind the reference, and a cross the request that it
    refused. A study has a column of panels per setting, and bands of one standard
    deviation over the seeds that have reached a step. The option ``metrics`` chooses
    other columns of ``to_frame(steps=True)``, such as ``forget-accuracy``.

    It also shows the requests that were applied to a run, or to each of several. Their
    guarantees are those that stand at the run's end. The accuracy after a request is
    then the last point of its recovery curve, so it can be missing for a regression, or
    once a class is gone. The cost includes the preparation, and ends where it is
    unknown, as after erasure.
    """
    draw_requests(continued_runs(view), figure)


def draw_requests(runs: Mapping[str, TrainedRun], figure: Figure) -> None:
    """Draw ``requests`` for one or more runs."""
    draw_steps({"": run_curves(runs)}, figure)


def sweep_requests(
    view: SweepView,
    figure: Figure,
    *,
    metrics: Sequence[str] | None = None,
    where: Where = None,
) -> None:
    """Draw ``requests`` with a column of panels for each setting."""
    blocks = selected_blocks(BenchmarkTable.of(view), where)
    settings = {}
    for block in blocks:
        trials = [t for row in block.rows if row.world == "after" for t in row.trials]
        name = block.title if block.words[0] in settings else block.words[0]
        settings[name if len(blocks) > 1 else ""] = stream_curves(trials)
    draw_steps(settings, figure, metrics=metrics)


def draw_steps(
    settings: Mapping[str, Sequence[RequestCurve]],
    figure: Figure,
    *,
    metrics: Sequence[str] | None = None,
) -> None:
    """Draw the curves of each setting, with a panel per metric."""
    curves = [curve for own in settings.values() for curve in own]
    rows = [row for curve in curves for row in curve.rows]
    if not rows:
        raise MissingInputError(
            "requests: needs a request that was served, got none; give compare a list "
            "of requests, or continue from unlearn(...).as_run()"
        )
    known = [*dict.fromkeys(name for row in rows for name in row.cells)]
    known += [_RETAINED] * any(row.retained_epsilon is not None for row in rows)
    if metrics is None:
        test = next((name for name in UTILITY if name in known), "")
        usual = test, "cost-payload-bytes", EPSILON, _RETAINED
        metrics = [name for name in usual if name in known]
    validate.of_type((list, tuple), why="e.g. ['forget-accuracy']", metrics=metrics)
    for name in metrics or [""]:
        validate.one_of(tuple(known), metrics=name)
    styles = method_styles(curve.method for curve in curves if curve.method)
    columns = _columns_of_panels(figure, list(settings), len(metrics))
    for k, metric in enumerate(metrics):
        panels = [column[k] for column in columns]
        _draw_metric(panels, list(settings.values()), metric, styles)
        for axes, own in zip(panels, settings.values(), strict=True):
            if k == 0:
                _mark_ends(axes, own, metric, styles)
    ends = [n for x in curves for n in (len(x.rows), *x.refused)]
    last = max(2, *ends)  # an axis needs two ticks
    columns[0][0].set_xlim(1 - 0.05 * last, 1.05 * last)
    legend_below(figure, _keys(curves, metrics, styles))
    add_caption(
        figure,
        "Each value holds directly after its request. Costs are the totals of the "
        "requests so far, without training; a cost of zero is not drawn. The ε is "
        "the largest of any forget set.",
    )
    is_marked = any(curve.behind or curve.refused for curve in curves)
    if is_marked and any(row.runs > 1 for row in rows):
        add_caption(figure, "The marks of all seeds stand on the mean curve.")
    keep_rows(figure, lambda: _frame_rows(settings, metrics))


def _columns_of_panels(
    figure: Figure, names: Sequence[str], each: int
) -> list[list[Axes]]:
    """Return ``each`` panels below every name; further settings continue below."""
    usual = WIDTH if len(names) < 3 else TWO_COLUMNS
    width, narrow = width_and_panel_stacking(figure, usual)
    bands = math.ceil(len(names) / (2 if narrow else 4))
    across = math.ceil(len(names) / bands)
    panels = panel_grid(figure, bands * each * across, across, sharex=True)
    titles = [wrap_label(name, (width - 0.8) / across - 0.1) for name in names]
    height = scale_length_to_font(0.35 + 1.15 * each) + text_height(titles)
    resize(figure, width, bands * height)
    columns = []
    for k in range(bands * across):
        first = k // across * each * across + k % across
        column = panels[first::across][:each]
        if k >= len(names):
            for axes in column:
                axes.set_axis_off()
            continue
        column[0].set_title(titles[k], fontsize=small_font_size(), fontweight="normal")
        column[-1].set_xlabel("request")
        column[-1].tick_params(labelbottom=True)
        number_axis(column[-1], "x", "integer")
        for axes in column:
            axes.tick_params(labelleft=k % across == 0)
        columns.append(column)
    figure.align_ylabels(panels)
    return columns


def _values(curve: RequestCurve, metric: str) -> tuple[list[float], list[float]]:
    """Return the mean and the standard deviation at each step."""
    if metric == _RETAINED:
        means = [row.retained_epsilon or math.nan for row in curve.rows]
        return means, [math.nan] * len(means)
    cells = [row.cells.get(metric, NO_VALUE) for row in curve.rows]
    return [cell.mean for cell in cells], [cell.std for cell in cells]


def _draw_metric(
    panels: Sequence[Axes],
    settings: Sequence[Sequence[RequestCurve]],
    metric: str,
    styles: Mapping[str, MethodStyle],
) -> None:
    """Draw one metric for every setting, on a common scale."""
    values = [x for own in settings for one in own for x in _values(one, metric)[0]]
    column = COLUMNS.get(metric) or Column.of(metric, "")
    for axes, curves in zip(panels, settings, strict=True):
        height_of: Any = np.asarray
        if axes is not panels[0]:
            axes.sharey(panels[0])
        if metric in (EPSILON, _RETAINED):
            height_of = epsilon_axis(axes, values, has_exact=metric == EPSILON)
        elif metric.startswith("cost-") and any(x > 0 for x in values):
            axes.set_yscale("log", nonpositive="mask")
        for k, curve in enumerate(curves):
            mean, spread = map(np.array, _values(curve, metric))
            steps, look = np.arange(1, len(mean) + 1), _look(curve, styles)
            # Markers are staggered, so that curves that coincide remain visible.
            every = max(1, math.ceil(len(steps) / _MOST_MARKERS))
            axes.plot(steps, height_of(mean), markevery=(k % every, every), **look)
            if (spread > 0).any():
                low, high = spread_ends(mean, spread, column.unit)
                axes.fill_between(
                    steps, low, high, color=look["color"], alpha=0.14, linewidth=0
                )
        if metric not in (EPSILON, _RETAINED):
            number_axis(axes, "y", column.unit)
        if np.isnan(values).all():  # as after erasure; any scale would be made up
            axes.set_yticks([])
            axes.text(0.5, 0.5, "unknown", ha="center", transform=axes.transAxes)
        axes.grid(axis="y")
        if axes.yaxis.get_tick_params().get("labelleft", True):
            axes.set_ylabel(
                _LABELS.get(metric, escape_without_truncating(column.title))
            )


def _look(curve: RequestCurve, styles: Mapping[str, MethodStyle]) -> dict[str, Any]:
    if not curve.method:
        return _REFERENCE | {"marker": "_" if len(curve.rows) == 1 else "", "zorder": 4}
    look = method_marker(styles[curve.method], curve.claim, 3.6) | {"linewidth": 1.2}
    return look if curve.rows else look | {"markerfacecolor": "none"}


def _mark_ends(
    axes: Axes,
    curves: Sequence[RequestCurve],
    metric: str,
    styles: Mapping[str, MethodStyle],
) -> None:
    """Mark where curves fell behind, and each refusal level with the last step."""
    for curve in curves:
        means, colour = _values(curve, metric)[0], _look(curve, styles)["color"]
        for step in set(curve.behind):
            axes.plot(step, means[step - 1], color=colour, **_BEHIND)
        for step in set(curve.refused) - {1}:
            axes.plot(step, means[step - 2], color=colour, **_REFUSED)
        if 1 in curve.refused:  # it has no value, so its mark is at the panel's foot
            foot = axes.get_xaxis_transform()
            axes.plot(1, 0.06, color=colour, transform=foot, **_REFUSED)


def _keys(
    curves: Sequence[RequestCurve],
    metrics: Sequence[str],
    styles: Mapping[str, MethodStyle],
) -> list[Line2D]:
    drawn = [curve for curve in curves if curve.rows and curve.method]
    rows = [row for curve in drawn for row in curve.rows]
    seeds = [count for row in rows for x in metrics if (count := _runs(row, x))]
    whose = " in a seed" * any(row.runs > 1 for row in rows)
    keys = [
        Line2D([], [], label=escape_without_truncating(name), **_look(curve, styles))
        for name, curve in {curve.name: curve for curve in curves}.items()
    ]
    if any(curve.behind for curve in curves):
        keys.append(Line2D([], [], label=f"fell behind{whose}", color=INK, **_BEHIND))
    if any(curve.refused for curve in curves):
        keys.append(Line2D([], [], label=f"refused{whose}", color=INK, **_REFUSED))
    keys += guarantee_keys(curve.claim for curve in drawn)
    return keys + ([spread_key(seeds, band=True)] if whose and seeds else [])


def _runs(row: Row, metric: str) -> int:
    """Return the number of runs that a point covers; an infinite ε counts too."""
    if metric in (EPSILON, _RETAINED):
        return row.runs
    return row.cells.get(metric, NO_VALUE).count


def _frame_rows(
    settings: Mapping[str, Sequence[RequestCurve]], metrics: Sequence[str]
) -> Iterator[dict[str, object]]:
    for setting, curves in settings.items():
        for curve, metric in ((x, metric) for x in curves for metric in metrics):
            points = zip(curve.rows, *_values(curve, metric), strict=True)
            for step, (row, mean, spread) in enumerate(points, 1):
                place = {"setting": setting, "series": curve.name, "step": step}
                values = {"metric": metric, "mean": mean, "spread": spread}
                runs = _runs(row, metric)
                yield place | values | {"runs": runs, "claim": row.statement}
