"""Figure of influence propagation against the spectral gap of a sweep's topologies."""

from typing import Any

from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from dfl_unlearn._core.wording import counted
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.figure_data.curve_helpers import suits_log_axis
from dfl_unlearn.reporting.figure_data.spectral_gap import (
    GapPanel,
    describe_correlations,
    spectral_gap_panels,
)
from dfl_unlearn.reporting.figure_data.sweep_data import SweepLines
from dfl_unlearn.reporting.plots._style import COLUMN, SHAPES, TWO_COLUMNS, number_axis
from dfl_unlearn.reporting.plots.method_marks import spread_key
from dfl_unlearn.reporting.plots.paper.figure import (
    Rows,
    add_caption,
    keep_rows,
    legend_below,
    panel_grid,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.hidden_lines import FIXED_SIZE
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
    small_font_size,
)
from dfl_unlearn.reporting.plots.sweeps.drawing_helpers import (
    format_value_axis,
    mode_column,
)
from dfl_unlearn.reporting.results.influence_notes import joined_modes, mixed_modes_note
from dfl_unlearn.reporting.results.sweep_filters import Where
from dfl_unlearn.reporting.results.sweep_view import SweepView
from dfl_unlearn.reporting.scales.colours import CURVES, GREY, INK
from dfl_unlearn.reporting.scales.ticks import spread_ends

_PALETTE = (*CURVES, "#8c6d31", "#7f3c8d", INK)
_FILLS = ("full", "none", "left", "right", "top", "bottom")
_AXES = {
    "rounds": "rounds until influence arrives",
    "peers": "peers holding the influence",
}


def front_against_gap(view: SweepView, figure: Figure, *, where: Where = None) -> None:
    """Draw front time and effective spread against the topology's spectral gap.

    A marker's colour and shape show the family, its size the number of peers, and its
    fill the requester. The caption gives Spearman's rank correlation for four or more
    topologies. A point without a value in every seed, e.g. because influence did not
    arrive in time, is omitted and counted.

    Raises:
        MissingInputError: Unless there are two or more topologies with
            ``front-time`` or ``effective-spread``.
    """
    panels = spectral_gap_panels(SweepLines(view, where))
    networks = panels[0].topologies + panels[0].left_out if panels else 0
    if networks < 2:
        raise MissingInputError(
            "front-against-gap: needs a fixed graph and a finite front-time or "
            f"effective-spread for at least two topologies, got {networks}; list "
            "one of these under evaluation.metrics, and train until influence arrives"
        )
    width, narrow = width_and_panel_stacking(
        figure, TWO_COLUMNS if len(panels) > 1 else COLUMN
    )
    down = len(panels) if narrow else 1
    resize(figure, width, scale_length_to_font(2.5 if narrow else 2.9) * down)
    points = [point for panel in panels for point in panel.points]
    families = list(dict.fromkeys(point.family for point in points))
    sizes = sorted({point.peers for point in points})
    settings = list(dict.fromkeys(point.setting for point in points))
    fills = (
        dict(zip(settings, _FILLS, strict=False))
        if len(settings) <= len(_FILLS)
        else {}
    )

    def mark(family: str | None, peers: int, setting: str = "") -> dict[str, Any]:
        k = 0 if family is None else families.index(family)
        ink = GREY if family is None else _PALETTE[k % len(_PALETTE)]
        shape = SHAPES[k % len(SHAPES)]
        size = 5.5 + 4 * (sizes.index(peers) / (len(sizes) - 1) if sizes[1:] else 0.5)
        look = {"linestyle": "", "color": ink, "marker": shape, "markersize": size}
        fill = fills.get(setting, "full")
        # A filled marker is smaller, so that a hollow one shows around it.
        look["markersize"] = size - 2 * (fill == "full")
        return look | {"mew": 0.8, "fillstyle": fill}

    grid = panel_grid(figure, len(panels), len(panels) // down, sharex=True)
    for axes, panel in zip(grid, panels, strict=True):
        # Smaller markers lie on top.
        for point in sorted(panel.points, key=lambda point: -point.peers):
            x, y = point.gap, point.value
            look = mark(point.family, point.peers, point.setting)
            # Rounds and peers are never negative, and a gap is at most 1.
            up = abs(spread_ends([y.mean], y.spread or 0, "rounds") - y.mean)
            across = abs(spread_ends([x.mean], x.spread or 0, "fraction") - x.mean)
            drawn = axes.errorbar(x.mean, y.mean, up, across, elinewidth=0.7, **look)
            drawn.lines[0].set_label(FIXED_SIZE)
        if suits_log_axis([point.gap.mean for point in points]):
            axes.set_xscale("log")
        number_axis(axes, "x")
        if suits_log_axis([point.value.mean for point in panel.points]):
            axes.set_yscale("log")
        else:  # from 0, so that a negligible difference looks negligible
            axes.set_ylim(0, 1.08 * axes.dataLim.y1 or 1)
        axes.tick_params(labelbottom=True)
        axes.set_xlabel("spectral gap (larger mixes faster)")
        format_value_axis(axes, _AXES[panel.unit], "", joined_modes(panel.modes))
        if panel.left_out:
            omitted = f"{counted(panel.left_out, 'point')} omitted"
            axes.set_title(omitted, fontsize=small_font_size(), fontweight="normal")
    keys = [(family, mark(family, sizes[0])) for family in families]
    if len(sizes) > 1:
        keys += [(f"N = {n}", mark(None, n)) for n in sizes]
    if len(fills) > 1:
        keys += [(setting, mark(None, sizes[0], setting)) for setting in fills]
    handles = [Line2D([], [], label=escape_without_truncating(x), **m) for x, m in keys]
    legend_below(figure, [*handles, spread_key(p.value.count for p in points)])
    whose = (
        settings[0] if len(settings) == 1 else f"{len(settings)} requesters or settings"
    )
    add_caption(
        figure,
        f"The influence of {whose} against the spectral gap of the topology.",
        describe_correlations(panels),
        mixed_modes_note(point.influence_mode for point in points),
    )
    keep_rows(figure, lambda: (row for panel in panels for row in _frame_rows(panel)))


def _frame_rows(panel: GapPanel) -> Rows:
    for point in panel.points:
        yield {
            "metric": panel.name,
            "family": point.family,
            "peers": point.peers,
            "gap": point.gap.mean,
            "gap_spread": point.gap.spread,
            "mean": point.value.mean,
            "spread": point.value.spread,
            "seeds": point.value.count,
            "requester": point.setting,
            **mode_column(point.influence_mode),
        }
