"""Figure that compares protocols by utility, forgetting and cost."""

from collections.abc import Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.figure_data.curve_helpers import PeerRange
from dfl_unlearn.reporting.figure_data.training import peer_ranges
from dfl_unlearn.reporting.plots._style import number_axis
from dfl_unlearn.reporting.plots.method_marks import guarantee_keys, method_marker
from dfl_unlearn.reporting.plots.paper.figure import (
    add_caption,
    keep_rows,
    legend_below,
    panel_grid,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    scale_length_to_font,
    wrapped_row_labels,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.scales.colours import INK

_REFERENCE: Any = {"marker": "|", "color": INK, "markersize": 11, "mew": 1.6}


@plots.register("methods")
def methods(view: ResultsView, figure: Figure) -> None:
    """Protocols compared by test metric, forget-set metric and cost.

    A marker is the mean over the peers, and its band spans the lowest to the highest
    peer. The marker's fill shows the guarantee.

    Raises:
        MissingInputError: If there is no outcome to compare.
    """
    if not view.outcomes:
        raise MissingInputError(
            "methods: needs at least one outcome, got none; call unlearn first"
        )
    score = view.run.score
    metrics = f"test-{score}", f"forget-{score}", "cost-gradient-evaluations"
    ranges = {metric: peer_ranges(view, metric) for metric in metrics}
    models = {one.name: one.claim for own in ranges.values() for one in own}
    width, narrow = width_and_panel_stacking(figure)
    names, row = wrapped_row_labels(models, (0.4 if narrow else 0.22) * width)
    high = scale_length_to_font(0.6) + len(names) * row
    resize(figure, width, 3 * high if narrow else high)
    panels = panel_grid(figure, 3, 1 if narrow else 3, sharey=True)
    for axes, (metric, own) in zip(panels, ranges.items(), strict=True):
        labels = dict(zip(models, names, strict=True))
        draw_ranges(axes, view, own, labels, COLUMNS[metric].unit)
        axes.set_xlabel(COLUMNS[metric].title)
    legend_below(figure, guarantee_keys(models.values()))
    add_caption(
        figure,
        "Each protocol's scores on the test set and the forget set, and its gradients. "
        "A marker is a mean over the peers, and its band their range.",
    )
    keep_rows(
        figure, lambda: ({"metric": m, **vars(x)} for m in metrics for x in ranges[m])
    )


def draw_ranges(
    axes: Axes,
    view: ResultsView,
    ranges: Sequence[PeerRange],
    labels: dict[str, str],
    unit: str,
) -> None:
    """Draw each model's mean and range; ``labels`` has the text of each model's row."""
    for one in ranges:
        row, style = list(labels).index(one.name), view.styles.get(one.name)
        mark = method_marker(style, one.claim, 6) if style else _REFERENCE
        axes.hlines(row, one.low, one.high, mark["color"], linewidth=6, alpha=0.28)
        axes.plot(one.mean, row, linestyle="", **mark)
    axes.set_yticks(range(len(labels)), list(labels.values()))
    axes.tick_params(axis="y", length=0)
    axes.set_ylim(len(labels) - 0.4, -0.6)
    axes.margins(x=0.12)
    number_axis(axes, "x", unit)
    axes.grid(axis="x")
    axes.spines["left"].set_visible(False)
