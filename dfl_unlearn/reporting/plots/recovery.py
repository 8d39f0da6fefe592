"""Figure of accuracy, forgetting and backdoor success during recovery."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.figure_data.curve_helpers import label_with_guarantee
from dfl_unlearn.reporting.figure_data.recovery_curves import (
    RETAINED_CLASSES,
    ROUND_ZERO,
    SUBSAMPLED,
    RecoveryPanel,
    metric_titles,
    panels_in_rows,
    recovery_of_outcomes,
    recovery_of_sweep,
    recovery_rows,
)
from dfl_unlearn.reporting.plots._style import TWO_COLUMNS, number_axis
from dfl_unlearn.reporting.plots.method_marks import method_marker, spread_key
from dfl_unlearn.reporting.plots.paper.facets import setting_panels, share_axis
from dfl_unlearn.reporting.plots.paper.figure import (
    add_caption,
    add_height,
    keep_rows,
    legend_below,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.benchmark_table import BenchmarkTable
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.sweep_filters import Where
from dfl_unlearn.reporting.results.sweep_view import SweepView

_MOST_BANDS = 4  # more would hide each other


@plots.register("recovery")
def recovery(
    view: ResultsView, figure: Figure, *, metrics: Sequence[str] | None = None
) -> None:
    """Test accuracy, forget accuracy and attack success after each recovery round.

    Round 0 is directly after the unlearning step. A protocol without recovery rounds is
    a dotted horizontal line. Each request has its own row of panels. The test accuracy
    leaves out classes that are forgotten entirely, and its label then says so.

    Args:
        view: The outcomes.
        figure: The figure to fill.
        metrics: Any of ``test-accuracy``, ``forget-accuracy`` and ``attack-success``;
            None shows all that were measured.
    """
    draw_recovery(recovery_of_outcomes(view), figure, metrics)


def sweep_recovery(
    view: SweepView,
    figure: Figure,
    *,
    metrics: Sequence[str] | None = None,
    where: Where = None,
) -> None:
    """Draw the ``recovery`` plot with means over seeds and a row for each setting."""
    draw_recovery(recovery_of_sweep(BenchmarkTable.of(view), where), figure, metrics)


def draw_recovery(
    measured: Sequence[RecoveryPanel], figure: Figure, metrics: Sequence[str] | None
) -> None:
    """Draw the panels, with a row for each setting."""
    if not measured:
        raise MissingInputError(
            "recovery: needs an outcome with a recovery curve, got none; plot the "
            "result of unlearning a classifier after its training, or use the plot "
            "'comparison'"
        )
    shown, each = panels_in_rows(measured, metrics)
    width, narrow = width_and_panel_stacking(figure, TWO_COLUMNS)
    columns = each if each > 1 else min(len(shown), 2 if narrow else 3)
    columns = 1 if narrow and len(shown) <= 3 else columns
    titles = metric_titles(shown)
    names = [titles[panel.metric].removesuffix(" rate") for panel in shown]
    tight = narrow and each > 1 and columns > 1  # no room for labels between panels
    high = 2.1 if len(shown) == 1 else 1.15 if tight else 1.45 if narrow else 1.7
    panels = setting_panels(
        figure,
        [panel.setting for panel in shown[::each]],
        each=each,
        columns=columns,
        size=(width, scale_length_to_font(high)),
        subtitles=[name.replace(" ", "\n", 1) for name in names[:each] if tight],
    )
    for k in range(each):  # a metric has one scale in all settings
        share_axis(panels[k::each], "y")
    keys: dict[str, Line2D] = {}
    for k, (axes, panel) in enumerate(zip(panels, shown, strict=True)):
        if not panel.lines:
            axes.set_axis_off()
            continue
        keys |= {str(key.get_label()): key for key in _draw_panel(axes, panel)}
        if not any(below.lines for below in shown[k + columns :: columns]):
            axes.set_xlabel("round" if tight else "recovery round")
        if not tight and (each > 1 or k % columns == 0):
            axes.set_ylabel(names[k].replace("-class ", "-class\n"))
    add_height(figure, scale_length_to_font(0.2))
    seeds = [line.seeds for panel in shown for line in panel.lines]
    band = any(map(_has_bands, shown))
    spread = [spread_key(seeds, band=band)] if max(seeds) > 1 else []
    legend_below(figure, [*keys.values(), *spread])
    add_caption(figure, "Scores after each recovery round.", ROUND_ZERO, SUBSAMPLED)
    if any(panel.omits_classes for panel in shown):
        add_caption(figure, RETAINED_CLASSES)
    keep_rows(figure, lambda: recovery_rows(shown))


def _draw_panel(axes: Axes, panel: RecoveryPanel) -> list[Line2D]:
    keys, end = [], panel.last_round
    for k, line in enumerate(panel.lines):
        look: dict[str, Any] = method_marker(line.style, line.claim, 4.2)
        look["label"] = escape_without_truncating(
            label_with_guarantee(line.method, line.claim)
        )
        x, y, spread = (
            line.rounds.astype(np.float64),
            line.mean,
            np.nan_to_num(line.spread),
        )
        # Markers are staggered, so that curves that coincide remain visible.
        shift = (k + 0.5) / len(panel.lines)
        if flat := len(x) == 1:
            x = np.array([0, shift * end, end])
            y, spread, marks = y.repeat(3), spread.repeat(3), [1]
            look |= {"linestyle": (0, (1, 1.8)), "linewidth": 1}
        else:
            steps = np.array([0, shift / 2, 0.5 + shift / 2, 1]) * (len(x) - 1)
            marks = sorted(set(steps.round().astype(int).tolist()))
            look["linewidth"] = 1.2
        top = 3 if line.claim.holds else 2
        keys += axes.plot(x, y, markevery=marks, zorder=top, **look)
        low, high = (y - spread).clip(0, 1), (y + spread).clip(0, 1)
        if spread.any() and _has_bands(panel) and not flat:
            axes.fill_between(x, low, high, color=look["color"], alpha=0.14, lw=0)
        elif spread.any():
            ends = (x[marks], low[marks], high[marks])
            axes.vlines(*ends, color=look["color"], linewidth=0.7, zorder=1)
    # A range of a point or two would make noise look like a difference.
    middle = np.clip(axes.dataLim.intervaly.mean(), 0.01, 0.99)
    axes.update_datalim([(0, middle - 0.01), (0, middle + 0.01)], updatex=False)
    number_axis(axes, "y", "fraction")
    number_axis(axes, "x", "integer")
    axes.grid(axis="y")
    return keys


def _has_bands(panel: RecoveryPanel) -> bool:
    return 0 < sum(len(line.rounds) > 1 for line in panel.lines) <= _MOST_BANDS
