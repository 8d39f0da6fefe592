"""Fronts of influence against the spectral gap of the networks of a sweep."""

from typing import Any

from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.plots._style import (
    COLUMN,
    GREY,
    SMALLEST,
    TWO_COLUMNS,
    label,
    log_axis,
)
from dfl_unlearn.plots.sweeps.parts import (
    ink_and_shape,
    value_axis,
)
from dfl_unlearn.results.figures.series import spans_magnitudes
from dfl_unlearn.results.figures.sweep_lines import (
    SweepLines,
)
from dfl_unlearn.results.figures.sweep_networks import GapPanel, gap_panels
from dfl_unlearn.results.sweep import SweepView


def front_against_gap(view: SweepView, figure: Figure) -> None:
    """Draw front time and effective spread against the spectral gap of the network.

    A mark is a network: its family has a colour and a shape, its number of peers a
    size. Spearman's rank correlation stands above, from four networks on. Points of the
    sweep that differ in what does not touch the network count once, and one without a
    value in every seed, as of a front that did not cross in time, is left out.

    Args:
        view: Has ``spectral-gap``, and ``front-time`` or ``effective-spread``.
        figure: The figure to fill.

    Raises:
        MissingInputError: If these metrics, or different gaps, are absent.
    """
    panels = gap_panels(SweepLines(view))
    networks = len(panels[0].points) + panels[0].left_out if panels else 0
    if networks < 2:
        raise MissingInputError(
            "front-against-gap: needs spectral-gap and one of front-time and "
            f"effective-spread of at least two networks, got {networks} with a gap "
            "and one of them; name these metrics under evaluation.metrics"
        )
    figure.set_size_inches(TWO_COLUMNS if len(panels) > 1 else COLUMN, 3.4)
    points = [point for panel in panels for point in panel.points]
    families = list(dict.fromkeys(point.family for point in points))
    sizes = sorted({point.peers for point in points})

    def mark(family: str | None, peers: float) -> dict[str, Any]:
        ink, shape = (
            (GREY, "o") if family is None else ink_and_shape(families.index(family))
        )
        size = 4 + 5 * (peers / max(1, *sizes)) ** 0.5
        return {"linestyle": "", "color": ink, "marker": shape, "markersize": size}

    for k, panel in enumerate(panels):
        axes = figure.add_subplot(1, len(panels), k + 1)
        for point in panel.points:
            x, y = point.gap, point.value
            look = mark(point.family, point.peers) | {"mec": "white", "mew": 0.6}
            axes.errorbar(x.mean, y.mean, y.spread, x.spread, elinewidth=0.7, **look)
        if spans_magnitudes([point.gap.mean for point in points]):
            log_axis(axes, "x", "{:g}".format)
        if spans_magnitudes([point.value.mean for point in panel.points]):
            log_axis(axes, "y", "{:g}".format)
        axes.set_xlabel("spectral gap")
        value_axis(axes, panel.name, panel.unit)
        axes.set_title(_correlations(panel), fontsize=SMALLEST, fontweight="normal")
    small = sizes[-1] / 25
    handles = [Line2D([], [], label=label(f, 22), **mark(f, small)) for f in families]
    handles += [Line2D([], [], label=f"N = {n}", **mark(None, n)) for n in sizes]
    figure.legend(
        handles=handles,
        loc="outside lower left",
        ncols=5 if len(panels) > 1 else 2,
        fontsize=SMALLEST,
        handletextpad=0.2,
        columnspacing=1,
    )


def _correlations(panel: GapPanel) -> str:
    rank = "?" if panel.correlation is None else f"{panel.correlation:.2f}"
    words = [f"rank correlation {rank} ({len(panel.points)} networks)"]
    if panel.left_out:
        words.append(f"left out: {panel.left_out} without a value in every seed")
    if panel.by_size:
        parts = [f"{rank:.2f} (N={n})" for n, rank in panel.by_size.items()]
        pairs = (", ".join(parts[k : k + 2]) for k in range(0, len(parts), 2))
        words.append("at one size: " + ",\n".join(pairs))
    return "\n".join(words)
