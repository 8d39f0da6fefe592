"""Constrained layout that also wraps long titles and thins dense ticks."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.cbook import is_math_text
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine, PlaceHolderLayoutEngine
from matplotlib.text import Annotation, Text
from matplotlib.ticker import FixedFormatter, FixedLocator

from dfl_unlearn.reporting.plots._style import separate_labels
from dfl_unlearn.reporting.plots.paper.text_wrapping import text_height, wrap_to_width

LINE_NAME = "line name"
"""Label that marks annotations along a panel's edge, which must not overlap."""
_PASSES = 3
_EDGE = 0.03  # inches


class FittingLayout(ConstrainedLayoutEngine):
    """Layout engine that places the panels and then fits their text."""

    def execute(self, fig: Figure) -> Any:
        """Lay out the figure, repeating while wrapping changes any text."""
        for _ in range(_PASSES):
            grids = super().execute(fig)
            if not sum(_wrap_labels(axes, fig) for axes in fig.axes):
                break
        for axes in fig.axes:
            thin_out_labels(axes, fig.dpi)
        return grids


def thin_out_labels(axes: Axes, dpi: float) -> None:
    """Move a panel's line names apart, and drop ticks that overlap."""
    _separate_line_labels(axes, dpi)
    if axes.axison and axes.name == "rectilinear":
        _drop_overlapping_ticks(axes.xaxis, 0.02 * dpi)
        _drop_overlapping_ticks(axes.yaxis, 0)


@contextmanager
def frozen_layout(figure: Figure) -> Iterator[None]:
    """Lay out a figure and freeze the layout, which spares saving an extra draw."""
    engine = figure.get_layout_engine()
    if not isinstance(engine, FittingLayout | PlaceHolderLayoutEngine):
        yield
        return
    engine.execute(figure)
    figure.set_layout_engine(None)
    try:
        yield
    finally:
        figure.set_layout_engine(engine)


def clipped_or_overlapping_labels(figure: Figure) -> list[str]:
    """Return the horizontal and vertical labels that are clipped or overlap."""
    texts = [
        text
        for text in all_texts(figure)
        if text.get_visible()
        and text.get_text().strip()
        and not text.get_rotation() % 90
    ]
    boxes = [Text.get_window_extent(t).padded(-0.01 * figure.dpi) for t in texts]
    return [
        " ".join(text.get_text().split())
        for text, box in zip(texts, boxes, strict=True)
        if box.count_overlaps(boxes) > 1
        or figure.bbox.count_contains(box.get_points()) < 2
    ]


def all_texts(figure: Figure) -> Iterator[Text]:
    """Yield a figure's texts; unlike ``findobj``, create no ticks on hidden axes."""
    yield from figure.texts
    for legend in (*figure.legends, *(axes.get_legend() for axes in figure.axes)):
        yield from legend.get_texts() if legend else ()
    for axes in figure.axes:
        yield from (one for one in axes.get_children() if isinstance(one, Text))
        for axis in (axes.xaxis, axes.yaxis) if axes.axison else ():
            if axis.get_visible():
                yield axis.label
                yield from _visible_tick_labels(axis).values()


def _wrap_labels(axes: Axes, figure: Figure) -> bool:
    """Wrap a panel's titles and axis labels; return whether any changed."""
    width, height = figure.get_size_inches()
    box = axes.get_position().transformed(figure.transFigure - figure.dpi_scale_trans)
    here = axes.get_position()
    others = (other.get_position() for other in figure.axes)
    beside = [o.x0 for o in others if o.x0 >= here.x1 and o.y0 < here.y1 <= o.y1 + 0.1]
    across = box.width + 2 * min(0.06, box.x0 - _EDGE, width - box.x1 - _EDGE)
    upward = box.height + 2 * min(0.15, box.y0 - _EDGE, height - box.y1 - _EDGE)
    rooms = {axes.xaxis.label: across, axes.yaxis.label: upward}
    for title in axes.get_children():
        if isinstance(title, Text) and title.get_text() == axes.get_title("left"):
            rooms[title] = min(beside, default=1) * width - box.x0 - 2 * _EDGE
    changed = False
    for text, room in rooms.items():
        old = text.get_text()
        if old and not is_math_text(old):
            text.set_text(wrap_to_width(old, max(room, 0.6), text.get_fontproperties()))
            changed |= text.get_text() != old
    return changed


def _separate_line_labels(axes: Axes, dpi: float) -> None:
    names = [
        text
        for text in axes.texts
        if isinstance(text, Annotation) and text.get_label() == LINE_NAME
    ]
    if not names:
        return
    along = 0 if names[0].get_rotation() else 1  # the upper or the right edge
    height = text_height([""], float(names[0].get_fontsize())) * dpi
    wanted = np.array([name.xy[along] for name in names])
    places = separate_labels(wanted, height / axes.bbox.size[along], 0, 1)
    for name, place in zip(names, places, strict=True):
        (name.set_y if along else name.set_x)(place)


def _visible_tick_labels(axis: Axis) -> dict[float, Text]:
    """Return the visible tick labels of an axis, by ascending position."""
    low, high = sorted(axis.get_view_interval())
    slack = 1e-10 * (high - low)
    pairs = dict(
        zip(axis.get_majorticklocs(), axis.get_majorticklabels(), strict=False)
    )
    return {at: pairs[at] for at in sorted(pairs) if low - slack <= at <= high + slack}


def _drop_overlapping_ticks(axis: Axis, gap: float) -> None:
    """Drop numeric ticks that overlap their predecessor; named ticks all stay."""
    ticks = _visible_tick_labels(axis)
    if isinstance(axis.get_major_formatter(), FixedFormatter) or any(
        text.get_text()[:1].isalpha() or text.get_rotation() for text in ticks.values()
    ):
        return
    boxes = {at: text.get_window_extent().padded(gap) for at, text in ticks.items()}
    kept: list[float] = []
    for at, box in boxes.items():
        if not kept or not box.fully_overlaps(boxes[kept[-1]]):
            kept.append(at)
    if len(kept) < len(ticks):
        axis.set_major_locator(FixedLocator(kept))
