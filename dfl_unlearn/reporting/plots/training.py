"""Figures of training: accuracy, communication cost and consensus distance."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import cycle
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.accounting.guarantee_statement import NO_REQUEST
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    PeerRange,
    Series,
    series_rows,
    suits_log_axis,
)
from dfl_unlearn.reporting.figure_data.training import (
    ConsensusCurve,
    ScoreCurves,
    consensus_distance_curve,
    label_by_trainer,
    peer_ranges,
    protocols_of,
    score_curves_on_test_set,
    score_vs_bytes_curves,
    score_vs_rounds_curves,
)
from dfl_unlearn.reporting.plots._style import SHAPES, log_axis, number_axis
from dfl_unlearn.reporting.plots.method_marks import guarantee_keys, method_marker
from dfl_unlearn.reporting.plots.paper.figure import (
    Rows,
    add_caption,
    add_title,
    fit_size,
    keep_rows,
    legend_below,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
    wrapped_row_labels,
)
from dfl_unlearn.reporting.plots.protocol_tradeoffs import draw_ranges
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.method_styles import method_styles
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.scales.colours import CURVES, GREY
from dfl_unlearn.simulation.trained_run import TrainedRun


@plots.register("accuracy")
def accuracy(view: ResultsView, figure: Figure) -> None:
    """Test accuracy by round, and after each protocol compared with retraining.

    The line is the mean over peers; the band spans the worst to the best peer.
    """
    scores = score_curves_on_test_set(view)
    unit = "fraction" if scores.fraction else ""
    width, narrow = width_and_panel_stacking(figure)
    high = scale_length_to_font(2.3 if narrow else 2.9)
    resize(figure, width, high)
    sign = -1 if view.run.score in ("mse", "loss") else 1
    final = peer_ranges(view, f"test-{view.run.score}", sign) if view.outcomes else []
    if final:
        room = (0.36 if narrow else 0.24) * width
        names, row = wrapped_row_labels((one.name for one in final), room)
        rows = row * len(names)
        frame = scale_length_to_font(0.75)  # title, ticks and label
        if narrow:
            left, right = figure.subplots(2, 1, height_ratios=[high - frame, rows])
        else:
            left, right = figure.subplots(1, 2, width_ratios=[1.5, 1])
        resize(
            figure, width, high + rows + frame if narrow else max(high, rows + frame)
        )
        labels = dict(zip((one.name for one in final), names, strict=True))
        draw_ranges(right, view, final, labels, unit)
        right.set_title("Final (separate scale)")
    else:
        left = figure.subplots()
    band = left.fill_between(scores.mean.x, scores.worst.y, scores.best.y)
    band.set(color=GREY, alpha=0.18, linewidth=0, label="worst to best peer")
    _draw_over_rounds(left, scores.mean)
    _mark_events(left, view)
    left.set_ylabel(scores.name)
    number_axis(left, "y", unit)
    left.set_title(f"Training\n{scores.sampled}".rstrip())
    keys = guarantee_keys(one.claim for one in final)
    legend_below(figure, [left.lines[0], band, *keys])
    add_caption(figure, f"The peers' {scores.name} during training.")
    if final:
        add_caption(
            figure, "The second panel has the mean and the range of the final models."
        )
    keep_rows(figure, lambda: [*_score_rows(scores), *map(vars, final)])


def _score_rows(scores: ScoreCurves) -> Rows:
    for t, *values in zip(
        scores.mean.x, scores.mean.y, scores.worst.y, scores.best.y, strict=True
    ):
        yield {"round": t, **vars(PeerRange("training", NO_REQUEST, *values))}


@plots.register("accuracy-bytes")
def accuracy_bytes(view: ResultsView, figure: Figure) -> None:
    """Test accuracy against the bytes sent in training and for requests.

    ``plot`` also accepts a list or a dictionary of runs for this figure. It shows the
    requests that a run has served, so pass ``outcome.as_run()`` to see an outcome's.
    """
    draw_accuracy_vs_bytes(label_by_trainer([view.run]), figure)
    if any(outcome.run.requests >= view.run.requests for outcome in view.outcomes):
        add_caption(figure, "The compared protocols are not included.")


def _colours_of_runs(runs: Iterable[TrainedRun]) -> Iterable[str]:
    """Return the colours of the runs' protocols if each has its own, or else any."""
    served = [set(protocols_of(run)) for run in runs]
    names = [name for own in served if len(own) == 1 for name in own]
    if len(set(names)) == len(served):
        styles = method_styles(names)
        return [styles[name].colour for name in names]
    return cycle(CURVES)


def _draw_runs(
    curves: Sequence[Series], runs: Mapping[str, TrainedRun], figure: Figure
) -> Axes:
    """Draw one line per run with a marker at its end, and the axis of their score."""
    fit_size(figure, 2.3, 2.9)
    axes = figure.subplots()
    first, colours = next(iter(runs.values())), _colours_of_runs(runs.values())
    for curve, colour, shape in zip(curves, colours, cycle(SHAPES)):
        look: Any = {"color": colour, "marker": shape, "markevery": slice(-1, None)}
        axes.plot(curve.x, curve.y, label=escape_without_truncating(curve.name), **look)
    axes.set_ylabel(first.rising_score)
    number_axis(axes, "y", "fraction" if first.score == "accuracy" else "")
    axes.grid(axis="y")
    return axes


def draw_accuracy_of_runs(runs: Mapping[str, TrainedRun], figure: Figure) -> None:
    """Draw ``accuracy`` for several runs."""
    curves = score_vs_rounds_curves(runs)
    axes = _draw_runs(curves, runs, figure)
    axes.set_xlabel("round")
    number_axis(axes, "x", "integer")
    add_title(figure, "Mean over peers during training")
    add_caption(figure, f"The mean {axes.get_ylabel()} of each run's peers, by round.")
    legend_below(figure, list(axes.lines))
    keep_rows(figure, lambda: series_rows(curves, "round", "mean"))


def draw_accuracy_vs_bytes(runs: Mapping[str, TrainedRun], figure: Figure) -> None:
    """Draw ``accuracy-bytes`` for one or more runs."""
    curves = score_vs_bytes_curves(runs)
    axes = _draw_runs(curves, runs, figure)
    if suits_log_axis(np.concatenate([curve.x for curve in curves])):
        log_axis(axes, "x", "bytes")
    else:
        axes.set_xlim(0, max(1.05 * axes.dataLim.x1, 4))
        number_axis(axes, "x", "bytes")
    axes.set_xlabel("bytes sent by all peers")
    add_title(figure, "Mean over peers against communication cost")
    add_caption(
        figure,
        f"The peers' mean {axes.get_ylabel()} against the bytes that all of them sent.",
    )
    legend_below(figure, list(axes.lines))
    keep_rows(figure, lambda: series_rows(curves, "cost-payload-bytes", "mean"))


@plots.register("consensus")
def consensus(view: ResultsView, figure: Figure) -> None:
    """Mean squared distance of the peers' models from their average, by round."""
    shown = consensus_distance_curve(view)
    fit_size(figure, 2.1, 2.5)
    axes = figure.subplots()
    _draw_over_rounds(axes, shown.training)
    _mark_events(axes, view)
    keys = [axes.lines[0]]
    for label, (claim, point) in zip(view.labels, shown.after, strict=True):
        mark = method_marker(view.styles[label], claim, 6)
        mark.update(linestyle="", zorder=4)
        name = escape_without_truncating(point.name)
        axes.plot(point.x, point.y, label=name, clip_on=False, **mark)
        name = f"{name} ({claim})"
        keys.append(Line2D([], [], label=name, **mark))
    if shown.log_range:
        axes.set_ylim(shown.log_range)
        log_axis(axes, "y", "")
    else:
        highest = axes.dataLim.y1
        axes.set_ylim(0, 1.08 * highest if highest > 0 else 1.0)
        number_axis(axes, "y")
    axes.set_ylabel("mean squared distance")
    add_title(figure, "Consensus distance")
    add_caption(
        figure, "The mean squared distance of the peers' models from their average."
    )
    legend_below(figure, keys)
    keep_rows(figure, lambda: _distance_rows(shown, view.labels))


def _distance_rows(shown: ConsensusCurve, names: Sequence[str]) -> Rows:
    yield from series_rows([shown.training], "round", "distance", claim=NO_REQUEST)
    for (claim, _), name, value in zip(
        shown.after, names, shown.distances, strict=True
    ):
        yield {"claim": claim, "series": name, "distance": value}


def _mark_events(axes: Axes, view: ResultsView) -> None:
    """Draw a dotted line at every join and applied request; label up to six."""
    rounds = grouped(view.run.event_marks())
    for done, labels in rounds.items():
        axes.axvline(done, color=GREY, linestyle=":", linewidth=0.8)
        if len(rounds) <= 6:
            many = f"{len(labels)} events"
            axes.text(
                done,
                0.03,
                many if len(labels) > 1 else escape_without_truncating(labels[0]),
                transform=axes.get_xaxis_transform(),
                rotation=90,
                ha="right",
                va="bottom",
                fontsize="small",
            )


def _draw_over_rounds(axes: Axes, series: Series) -> None:
    dot = "o" if len(series.x) < 3 else ""  # single points need a marker
    axes.plot(series.x, series.y, color=GREY, marker=dot, label=series.name)
    axes.set_xlabel("round")
    number_axis(axes, "x", "integer")
    axes.grid(axis="y")
