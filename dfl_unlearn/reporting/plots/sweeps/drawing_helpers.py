"""Shared parts of sweep figures: curves with error bands, markers and axes."""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.lines import Line2D
from matplotlib.transforms import ScaledTranslation

from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.evaluation.tables.row_schema import INFLUENCE_MODE
from dfl_unlearn.reporting.plots._style import GREY, percent_axis
from dfl_unlearn.reporting.plots.method_marks import NO_GUARANTEE, method_marker
from dfl_unlearn.reporting.plots.paper.figure import (
    MARGIN,
    Rows,
    add_height,
    legend_below,
    requested_size_and_font,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    small_font_size,
    text_height,
    wrap_to_width,
)
from dfl_unlearn.reporting.results.figure_data.curve_helpers import format_seeds
from dfl_unlearn.reporting.results.figure_data.method_styles import MethodStyle
from dfl_unlearn.reporting.results.figure_data.sweep_data import SweepCurve
from dfl_unlearn.reporting.results.influence_notes import (
    short_mode_words,
)
from dfl_unlearn.reporting.results.sweep_labels_and_certificates import CLAIMS

_NO_METHOD = MethodStyle(GREY, "circle")


def draw_curve_with_std(
    axes: Axes, curve: SweepCurve, style: MethodStyle, shift: float | None = None
) -> Line2D:
    """Draw a curve with one standard deviation, and return its legend handle.

    With ``shift``, markers are offset by that amount and not joined by a line.
    """
    style = style if curve.world == "after" else _NO_METHOD
    claims, ink = np.array(curve.claims), style.colour
    dashes = "-" if {"", *CLAIMED}.issuperset(curve.claims) else NO_GUARANTEE
    look: Any = {"color": ink, "linewidth": 1.3, "linestyle": dashes}
    x = np.array(curve.x) + (shift or 0)
    mean, spread = np.array([(v.mean, v.spread or 0) for v in curve.values]).T
    if shift is None and curve.can_connect_points and len(x) > 1:
        axes.plot(x, mean, zorder=2, **look)
        low, high = mean - spread, mean + spread
        if curve.band:
            axes.fill_between(x, low, high, color=ink, alpha=0.13, lw=0)
        else:
            step = ScaledTranslation(curve.aside / 36, 0, axes.figure.dpi_scale_trans)
            whiskers = axes.vlines(x, low, high, color=ink, linewidth=0.9)
            whiskers.set_transform(axes.transData + step)
    else:
        look["linestyle"] = ""
        axes.errorbar(x, mean, spread, elinewidth=0.9, **look)
    for claim in dict.fromkeys(curve.claims):
        at = claims == claim
        axes.plot(x[at], mean[at], ls="", zorder=3, **method_marker(style, claim))
    key = method_marker(style, min(curve.claims, key=("", *CLAIMS).index))
    return Line2D([], [], label=escape_without_truncating(curve.name), **look | key)


def draw_levels(axes: Axes, curve: SweepCurve, style: MethodStyle) -> Line2D:
    """Draw results without a coordinate as horizontal lines."""
    mark = method_marker(style, curve.claims[0])
    mark |= {"lw": 1.1, "ls": (0, (1, 2))}
    end = min(0.96 + 0.015 * curve.aside, 0.995)
    for value in curve.values:
        line = axes.axhline(value.mean, xmax=end, markevery=[1], **mark)
        low, high = (value.mean + side * (value.spread or 0) for side in (-1, 1))
        if curve.band:
            axes.axhspan(low, high, color=mark["color"], alpha=0.1, linewidth=0)
        else:
            across = axes.get_yaxis_transform()
            axes.vlines(end, low, high, color=mark["color"], lw=0.9, transform=across)
    return line


def add_notes(figure: Figure, notes: Sequence[str]) -> None:
    """Write notes above the figure's legend, unless the user wants no title."""
    if not notes or requested_size_and_font(figure).title == "":
        return
    size, width = small_font_size(), figure.get_figwidth() - 6 * MARGIN
    text = "\n".join(
        wrap_to_width(escape_without_truncating(note), width, size) for note in notes
    )
    if not figure.legends:
        legend_below(figure, [Line2D([], [], linestyle="", label=" ")])
    if not figure.legends:  # the user's own axes
        return
    figure.legends[0].set_title(text, prop=FontProperties(size=size))
    figure.legends[0].set_alignment("left")
    add_height(figure, text_height([text], size))


def curve_rows(curves: Iterable[SweepCurve], **same: object) -> Rows:
    """Yield one row per point; ``epsilon`` is empty without a guarantee."""
    for curve in curves:
        for line, value, claim in zip(
            curve.lines, curve.values, curve.claims, strict=True
        ):
            yield {
                **same,
                "series": curve.name,
                **line.setting,
                "metric": line.metric,
                "mean": value.mean,
                "spread": value.spread,
                "seeds": value.count,
                "claim": claim,
                "epsilon": line.claim.epsilon if claim else None,
                "nominal_epsilon": line.claim.nominal if claim else None,
                **mode_column(line.influence_mode),
            }


def mode_column(mode: str) -> dict[str, str]:
    """Return what a figure's row of a metric of influence adds to the others."""
    return {INFLUENCE_MODE: mode} if mode else {}


def format_seed_count(curves: Iterable[SweepCurve]) -> str:
    """Format the number of seeds behind the curves."""
    return format_seeds(value.count for curve in curves for value in curve.values)


def format_value_axis(axes: Axes, metric: str, unit: str, mode: str = "") -> None:
    """Label the vertical axis, with a mode of influence; show fractions in percent."""
    words = metric.removeprefix("cost-").replace("-", " ")
    if unit == "fraction":
        percent_axis(axes)
    elif unit and unit not in words:
        words = f"{words}, {unit}"
    lines = filter(None, (words, short_mode_words(mode)))
    axes.set_ylabel("\n".join(map(escape_without_truncating, lines)))
    axes.grid(axis="y")
