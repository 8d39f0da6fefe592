"""The axes that the figures of a sweep share."""

from collections.abc import Mapping

from matplotlib.axes import Axes

from dfl_unlearn.evaluation.tables.row_schema import INFLUENCE_MODE
from dfl_unlearn.reporting.figure_data.curve_helpers import suits_log_axis
from dfl_unlearn.reporting.figure_data.curve_layers import MOST_TICKS, AxisScale
from dfl_unlearn.reporting.plots._style import number_axis
from dfl_unlearn.reporting.plots.paper.layout import LINE_NAME
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
    small_font_size,
    text_height,
    text_width,
    wrap_to_width,
)
from dfl_unlearn.reporting.results.axis_labels import axis_value_text
from dfl_unlearn.reporting.results.comparison_rows import Column, metric_words
from dfl_unlearn.reporting.results.influence_notes import short_mode_words
from dfl_unlearn.reporting.scales.colours import GREY, PALE
from dfl_unlearn.reporting.scales.ticks import COUNTS

_LEADER = 9  # points from a panel to the names above it


def mode_column(mode: str) -> dict[str, str]:
    """Return what a figure's row of a metric of influence adds to the others."""
    return {INFLUENCE_MODE: mode} if mode else {}


def format_value_axis(axes: Axes, metric: str, unit: str, mode: str = "") -> None:
    """Label the vertical axis, with a mode of influence, and give its ticks a unit."""
    words = metric_words(metric)
    number_axis(axes, "y", Column.of(metric, unit).unit)
    if unit not in ("fraction", *COUNTS) and unit not in words:
        words = f"{words}, {unit}"
    lines = filter(None, (words, short_mode_words(mode)))
    axes.set_ylabel("\n".join(map(escape_without_truncating, lines)))
    axes.grid(axis="y")


def tick_labels(scale: AxisScale) -> list[str]:
    """Return the values of an axis as text."""
    if not scale.is_stated and scale.kind != "names":
        return [f"{value:.3g}" for value in scale.values]
    return [axis_value_text(value) or "-" for value in scale.values]


def set_up_horizontal_axis(axes: Axes, scale: AxisScale, width: float) -> float:
    """Set up the horizontal axis and return the height of its category labels."""
    places = [scale.coordinate_of(value) for value in scale.values]
    axes.set_xlabel(escape_without_truncating(scale.name))
    if scale.kind == "names":
        axes.set_xlim(-0.5, len(places) - 0.5)
        return label_categories(axes, scale, width)
    if scale.kind == "log" if scale.is_stated else suits_log_axis(places):
        axes.set_xscale("log")
    number_axis(axes, "x")
    if scale.is_stated and 1 < len(places) <= MOST_TICKS:
        axes.set_xticks(places, tick_labels(scale))
    return 0.0


def label_categories(axes: Axes, scale: AxisScale, width: float) -> float:
    """Label the categories, rotated if necessary, and return the labels' height."""
    size = scale_length_to_font(8.5)
    texts = list(map(escape_without_truncating, tick_labels(scale)))
    slot = width / len(texts) - 0.03
    words = (word for text in texts for word in text.replace("-", "- ").split())
    if all(text_width(word, size) <= slot for word in words):
        texts = [wrap_to_width(text, slot, size) for text in texts]
        axes.set_xticks(range(len(texts)), texts)
        return text_height(texts, size)
    broken = (
        [wrap_to_width(t, scale_length_to_font(most), size) for t in texts]
        for most in (1, 1.6, 2.2)
    )
    texts = next((some for some in broken if text_height(some, size) <= slot), texts)
    axes.set_xticks(range(len(texts)), texts, rotation=90, multialignment="right")
    return max(text_width(text, size) for text in texts)


def name_graphs(axes: Axes, names: Mapping[float, str]) -> float:
    """Write the graphs' names above their spectral gaps; return their height."""
    to_fraction = axes.transScale + axes.transLimits
    texts = [escape_without_truncating(name) for name in names.values()]
    for gap, text in zip(names, texts, strict=True):
        x = to_fraction.transform((gap, 1))[0]
        axes.axvline(gap, color=PALE, linewidth=0.8, zorder=0)
        name = axes.annotate(
            text,
            (x, 1),
            (x, _LEADER),
            xycoords="axes fraction",
            textcoords=("axes fraction", "offset points"),
            arrowprops={
                "arrowstyle": "-",
                "color": GREY,
                "lw": 0.5,
                "relpos": (0.5, 0),
            },
        )
        name.set(rotation=90, ha="center", size=small_font_size(), label=LINE_NAME)
    height = max(map(text_width, texts)) + _LEADER / 72
    title = axes.get_title("left")
    axes.set_title(title, size=small_font_size(), weight="normal", pad=72 * height + 4)
    return height
