"""Grids of panels with one row, or one panel, per setting."""

import re
from collections.abc import Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.reporting.figure_data.sweep_data import MOST_PANELS
from dfl_unlearn.reporting.plots.paper.figure import (
    panel_grid,
    requested_size_and_font,
    resize,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    small_font_size,
    text_height,
    wrap_label,
)
from dfl_unlearn.reporting.scales.colours import GREY


def setting_panels(
    figure: Figure,
    settings: Sequence[str],
    *,
    each: int = 1,
    columns: int,
    size: tuple[float, float],
    margin: float = 0.55,
    subtitles: Sequence[str] = (),
    most: int = MOST_PANELS,
    **grid: Any,
) -> list[Axes]:
    """Return ``each`` panels per setting, below its name, and resize the figure.

    ``size`` is the figure's width and the height of one row of panels, and ``margin``
    the width of the labels on the left, all in inches. ``subtitles`` name the panels
    of the first setting. More than ``most`` settings are refused.
    """
    check_setting_count(len(settings), most)
    panels = panel_grid(figure, each * len(settings), columns, **grid)
    room = (size[0] - margin) * min(each, columns) / columns - 0.15
    if not requested_size_and_font(figure).own_style and each > 1:
        room = panels[0].bbox.width / panels[0].figure.dpi  # may be in any arrangement
    names = [wrap_label(name, room) for name in settings]
    small: Any = {"fontsize": small_font_size(), "fontweight": "normal", "pad": 4}
    for axes, name in zip(panels[::each], names, strict=True):
        if name and min(each, columns) == 1:
            axes.set_title(name, **small)
        elif name:  # a title would be wrapped to its panel; this one only makes room
            lift = text_height(subtitles if axes is panels[0] else ())
            axes.set_title(re.sub(".+", " ", name), **small | {"pad": 4 + 72 * lift})
            above: Any = {"xycoords": "axes fraction", "textcoords": "offset points"}
            text = axes.annotate(name, (0, 1), (0, 3 + 72 * lift), va="bottom", **above)
            text.set(fontsize=small_font_size(), in_layout=False)
    for axes, subtitle in zip(panels, subtitles, strict=False):
        line = axes.text(0, 1.02, subtitle, transform=axes.transAxes, va="bottom")
        line.set(fontsize=small_font_size(), color=GREY, in_layout=False)
    rows = -(-len(panels) // columns)
    titles = min(rows, len(names)) * text_height(filter(None, names))
    titles += text_height(subtitles)
    resize(figure, size[0], rows * size[1] + titles)
    return panels


def check_setting_count(count: int, most: int = MOST_PANELS) -> None:
    """Refuse more settings than one figure can show."""
    if count > most:
        raise InvalidArgumentError(
            f"where: must leave at most {most} settings, got {count}; "
            "fix an axis with where={axis: value}"
        )


def share_axis(panels: Sequence[Axes], which: str) -> None:
    """Give panels the x or y axis of the first, unless the user has shared theirs."""
    for axes in panels[1:]:
        if len(getattr(axes, f"get_shared_{which}_axes")().get_siblings(axes)) == 1:
            getattr(axes, f"share{which}")(panels[0])
