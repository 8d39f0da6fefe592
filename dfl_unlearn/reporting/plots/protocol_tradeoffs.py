"""Figure that compares protocols by utility, forgetting and cost."""

from functools import partial
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from dfl_unlearn._core.stats import format_bytes, format_count
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.plots._style import log_axis, number_axis
from dfl_unlearn.reporting.plots.method_marks import guarantees_by_label, method_bar
from dfl_unlearn.reporting.plots.paper.figure import (
    Rows,
    add_caption,
    keep_rows,
    legend_below,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    scale_length_to_font,
    small_font_size,
    wrapped_row_labels,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.figure_data.retraining_gap import (
    RetrainingGaps,
    retraining_gaps,
)
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.scales.colours import GREY, INK

_HEIGHT = 0.58


@plots.register("methods")
def methods(view: ResultsView, figure: Figure) -> None:
    """Protocols compared by test metric, forget-set metric and cost.

    The first two panels show the difference from retraining, the third gradient
    evaluations on a logarithmic scale. Whiskers span the lowest to the highest peer.
    The fill shows the certificate's status; a heuristic result is hatched.

    Args:
        view: The outcomes and their metrics.
        figure: The figure to fill.

    Raises:
        MissingInputError: If there is no outcome to compare.
    """
    if not view.outcomes:
        raise MissingInputError(
            "methods: needs at least one outcome, got none; call unlearn first"
        )
    count = len(view.outcomes)
    test = retraining_gaps(view, "test")
    forget = retraining_gaps(view, "forget")
    width, narrow = width_and_panel_stacking(figure)
    names, row = wrapped_row_labels(view.labels, (0.4 if narrow else 0.22) * width)
    high = scale_length_to_font(0.95) + count * max(row, scale_length_to_font(0.32))
    resize(figure, width, 3 * high if narrow else high)
    down, across = (3, 1) if narrow else (1, 3)
    panels = figure.subplots(down, across, sharey=True, squeeze=False).ravel()
    kept, forgotten, work = panels
    looks = [method_bar(view.styles[gap.name].colour, gap.claim) for gap in test.gaps]
    _draw_retraining_gap_bars(kept, test, looks)
    _draw_retraining_gap_bars(forgotten, forget, looks)
    if test.unit == forget.unit:
        wider = max(kept.get_xlim(), forgotten.get_xlim(), key=max)
        kept.set_xlim(wider)
        forgotten.set_xlim(wider)
    _draw_costs(work, view, looks)
    kept.set_yticks(range(count), names)
    kept.set_ylim(count - 0.5, -0.5)
    for axes in panels:
        axes.tick_params(axis="y", length=0)
        axes.spines["left"].set_visible(False)
    bar = partial(method_bar, GREY)
    keys = guarantees_by_label((gap.claim for gap in test.gaps), bar)
    legend_below(figure, [Patch(label=label, **bar(keys[label])) for label in keys])
    add_caption(
        figure,
        "Each protocol's scores on the test set and the forget set, and its gradients. "
        "A bar is a mean over the peers, and its line their range.",
    )
    keep_rows(figure, lambda: _frame_rows(view, test, forget))


def _frame_rows(view: ResultsView, *panels: RetrainingGaps) -> Rows:
    for shown in panels:
        for gap, score, outcome in zip(
            shown.gaps, shown.scores, view.outcomes, strict=True
        ):
            yield {
                "metric": shown.metric,
                **vars(gap),
                "unit": shown.unit,
                "score": score,
                **outcome.cost.columns(),
            }


def _draw_retraining_gap_bars(
    axes: Axes, shown: RetrainingGaps, looks: list[dict[str, Any]]
) -> None:
    """Draw one bar per outcome, annotated with its gap and its metric."""
    reach = 0.5 if shown.percent and shown.compared else 1e-9
    digits, unit = (".1f", " %") if shown.percent else (".3g", "")
    for k, gap in enumerate(shown.gaps):
        if np.isnan(gap.mean):
            _annotate_right(axes, k, "not measured", GREY)
            continue
        axes.barh(k, gap.mean, height=_HEIGHT, linewidth=1, **looks[k])
        axes.hlines(k, gap.low, gap.high, color=INK, linewidth=1.2, zorder=3)
        text = f"{shown.scores[k]:{digits}}{unit}"
        _annotate_right(
            axes, k, f"{gap.mean:+{digits}}\n{text}" if shown.compared else text
        )
        reach = max(reach, -gap.low, gap.high)
    axes.axvline(0, color=INK, linewidth=1)
    axes.set_xlim(-1.1 * reach if shown.compared else 0, 1.1 * reach)
    number_axis(axes, "x")
    axes.grid(axis="x")
    axes.set_xlabel(shown.unit, fontsize=small_font_size())
    rows, score = shown.metric.replace("mse", "MSE").split("-", 1)
    axes.set_title(f"{rows.capitalize()} {score}")


def _draw_costs(axes: Axes, view: ResultsView, looks: list[dict[str, Any]]) -> None:
    """Draw gradient evaluations on a log axis, annotated with the bytes sent."""
    counts = [outcome.cost.gradient_evaluations for outcome in view.outcomes]
    known = [count for count in counts if count > 0] or [1]
    floor = 10.0 ** np.floor(np.log10(min(known)) - 0.3)
    for k, (outcome, count) in enumerate(zip(view.outcomes, counts, strict=True)):
        if count:
            axes.barh(
                k,
                count - floor,
                left=floor,
                height=_HEIGHT,
                linewidth=1,
                **looks[k],
            )
        _annotate_right(
            axes,
            k,
            f"{format_count(count)}\n{format_bytes(outcome.cost.payload_bytes)} sent",
        )
    axes.set_xlim(floor, 1.3 * max(max(known), 10 * floor))
    log_axis(axes, "x", "gradients")
    axes.grid(axis="x")
    axes.set_title("Cost")
    axes.set_xlabel("gradient evaluations", fontsize=small_font_size())


def _annotate_right(axes: Axes, row: int, text: str, colour: str = INK) -> None:
    """Annotate a row at the right edge of a panel."""
    axes.annotate(
        text,
        (1.0, row),
        xycoords=("axes fraction", "data"),
        xytext=(4, 0),
        textcoords="offset points",
        va="center",
        fontsize=small_font_size(),
        color=colour,
        linespacing=1.1,
        annotation_clip=False,
    )
