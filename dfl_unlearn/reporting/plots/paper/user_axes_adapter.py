"""A stand-in figure that lets any plot function draw into the user's axes."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from matplotlib import rc_context
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.text import Text
from matplotlib.transforms import Bbox

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.reporting.plots.paper.facets import share_axis
from dfl_unlearn.reporting.plots.paper.figure import (
    MARGIN,
    PaperFigure,
    add_title,
    legend_below,
    panel_grid,
)
from dfl_unlearn.reporting.plots.paper.hidden_lines import reveal_hidden_lines
from dfl_unlearn.reporting.plots.paper.layout import thin_out_labels
from dfl_unlearn.reporting.plots.paper.missing_glyphs import reporting_missing_glyphs
from dfl_unlearn.reporting.plots.paper.size_and_font import FigureSpec
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    small_font_size,
    wrap_to_width,
)


class BorrowedAxes(PaperFigure):
    """A figure whose panels, legend and title go to the axes of another figure.

    It is as large as these axes together. One axes is divided if a plot has several
    panels.
    """

    def __init__(self, given: list[Axes], sheet: FigureSpec) -> None:
        """Measure the axes, without changing them."""
        self.given, self.used = given, list[Axes]()
        self.host: Figure = given[0].figure.figure  # of a subfigure, too
        self.heading = ""
        box = Bbox.union([axes.bbox for axes in given])
        width, height = box.width / self.host.dpi, box.height / self.host.dpi
        super().__init__(replace(sheet, width=width + 2 * MARGIN, height=height))

    def panels(self, count: int, columns: int, **grid: Any) -> list[Axes]:
        """Return the user's axes, or parts of a single one."""
        first, *_ = self.used = self.given
        if len(self.given) not in (1, count):
            raise InvalidArgumentError(
                f"ax: must be one axes, or one for each of the {count} panels, got "
                f"{len(self.given)}; give as many, or select panels with where=, "
                "metrics= or rounds="
            )
        shared = [which for which in "xy" if grid.pop(f"share{which}", False)]
        if len(self.given) < count:
            cell, box = first.get_subplotspec(), first.get_position()
            if cell is None:
                edges = {"left": box.x0, "right": box.x1, "bottom": box.y0}
                cell = first.figure.add_gridspec(1, 1, top=box.y1, **edges)[0]
            if self.host.get_layout_engine() is None:
                grid |= {"wspace": 0.45, "hspace": 0.7}
            cells = cell.subgridspec(-(-count // columns), columns, **grid)
            first.set_subplotspec(cells[0])
            more = (first.figure.add_subplot(cells[k]) for k in range(1, count))
            self.used = [first, *more]
        for which in shared:
            share_axis(self.used, which)
        return self.used

    def subplots(
        self, nrows: int = 1, ncols: int = 1, *, squeeze: bool = True, **grid: Any
    ) -> Any:
        """Return the user's axes in the shape that Matplotlib would."""
        known = ("sharex", "sharey", "width_ratios", "height_ratios")
        options = {name: grid[name] for name in known if name in grid}
        panels = np.array(self.panels(nrows * ncols, ncols, **options), dtype=object)
        if not squeeze:
            return panels.reshape(nrows, ncols)
        return panels.reshape(nrows, ncols).squeeze() if panels.size > 1 else panels[0]

    def colorbar(self, *arguments: Any, **options: Any) -> Any:
        """Add a colour bar to the user's figure."""
        return self.given[0].figure.colorbar(*arguments, **options)

    def add_title(self, text: str) -> float:
        """Keep the title for the first panel."""
        self.heading = text
        return 0.0

    def add_legend(self, keys: Sequence[Artist]) -> None:
        """Put the legend into the first panel, where ``ax.legend()`` can redo it."""
        axes = self.used[0]
        named = axes.get_legend_handles_labels()[1]
        for key in keys:
            if (
                isinstance(key, Line2D)
                and not key.axes
                and key.get_label() not in named
            ):
                axes.add_line(key)
        names = [str(key.get_label()) for key in keys]
        if keys:
            axes.legend(keys, names, fontsize=small_font_size(), labelspacing=0.25)


panel_grid.register(BorrowedAxes, BorrowedAxes.panels)
add_title.register(BorrowedAxes, BorrowedAxes.add_title)
legend_below.register(BorrowedAxes, BorrowedAxes.add_legend)


def as_axes_list(ax: Any) -> list[Axes]:
    """Validate the argument ``ax`` and return its axes in reading order."""
    given = list(np.array(ax, dtype=object).flat)
    if not given or not all(isinstance(axes, Axes) for axes in given):
        raise InvalidArgumentError(
            "ax: must be a Matplotlib axes or a list of them, got "
            f"{validate.safe_repr(ax)}; e.g. figure, ax = plt.subplots()"
        )
    return given


def filled_axes(
    fill: Callable[[Figure], None], given: list[Axes], title: str | None
) -> Figure:
    """Let ``fill`` draw into the user's axes, in their style; return their figure."""
    sheet = FigureSpec(title=title, own_style=False)
    with rc_context(sheet.style), reporting_missing_glyphs() as texts:
        figure = BorrowedAxes(given, sheet)
        users_lines = {line for axes in given for line in axes.lines}
        fill(figure)
        if not figure.used:
            raise InvalidArgumentError(
                "ax: must be omitted for a plot that does not use figure.subplots(), "
                "got axes; create the plot's panels with that method"
            )
        first = figure.used[0]
        if title is not None or not first.get_title():
            text = escape_without_truncating(figure.heading if title is None else title)
            room = first.bbox.width / figure.host.dpi
            first.set_title(wrap_to_width(text, room, first.title.get_fontproperties()))
        for axes in figure.used:
            for one in axes.findobj(Text):
                one.set_usetex(False)  # the ticks may be older than this style
                texts.append(one.get_text())
            reveal_hidden_lines(axes, [x for x in axes.lines if x not in users_lines])
            thin_out_labels(axes, figure.host.dpi)
    return figure.host
