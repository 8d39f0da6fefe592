"""Rows of results as tables of bars, sized for one column of a paper.

All text is measured first and then placed in inches from the upper left corner.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from matplotlib import rc_context, rcParams
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.lines import Line2D
from matplotlib.patches import Rectangle

from dfl_unlearn._core.notes import Note
from dfl_unlearn.reporting.figure_data.curve_helpers import format_seeds
from dfl_unlearn.reporting.plots._style import TWO_COLUMNS
from dfl_unlearn.reporting.plots.method_marks import method_bar
from dfl_unlearn.reporting.plots.paper.figure import (
    MARGIN,
    add_caption,
    add_title,
    requested_size_and_font,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
    small_font_size,
    text_height,
    text_width,
    wrap_label,
)
from dfl_unlearn.reporting.results.comparison_rows import (
    LOWER_BOUND_CAPTION,
    Column,
    Row,
)
from dfl_unlearn.reporting.scales.colours import GREY, INK
from dfl_unlearn.unlearning.cost import COST_COLUMNS, TIME

_REFERENCE_FILL = {"facecolor": "#a3aab4", "edgecolor": "#a3aab4"}
_SMALLEST = 5  # points
_TRACK = {"facecolor": "#eef0f3", "edgecolor": "none"}


class BarTable(NamedTuple):
    """The table of one request or setting; ``retrained`` places the vertical ticks."""

    title: str
    rows: Sequence[Row]
    columns: Sequence[Column]
    retrained: Mapping[str, float]
    colours: Sequence[str | None]


def draw_tables(
    figure: Figure, sections: Sequence[BarTable], notes: Sequence[str]
) -> None:
    """Draw the sections below each other; the ``notes`` go into the caption."""
    width, narrow = width_and_panel_stacking(figure, TWO_COLUMNS)
    rows = [row for section in sections for row in section.rows]
    pen = _TablePainter(figure.subplots(), width - 2 * MARGIN, narrow, rows)
    for section in sections:
        if len(sections) > 1:
            pen.heading(section.title)
        pen.tables(section)
    keys = ["| retrained"] * any(section.retrained for section in sections)
    is_timed = any(c.metric == TIME for section in sections for c in section.columns)
    is_bounded = is_timed and any(row.time_is_lower_bound for row in rows)
    keys += ["≥ lower bound"] * is_bounded
    runs = [row.runs for row in rows if row.runs]
    if max(runs, default=1) > 1:
        keys.append(f"mean ± SD, {format_seeds(runs, 'run')}")
    pen.legend(keys)
    given = requested_size_and_font(figure)
    low = pen.y if given.own_style else given.height or pen.y
    if pen.y > low and (size := 0.9 * rcParams["font.size"]) >= _SMALLEST:
        pen.axes.clear()  # the user's axes cannot grow, so the text must shrink
        with rc_context({"font.size": size}):
            draw_tables(figure, sections, notes)
        return
    pen.axes.set(xlim=(0, pen.width), ylim=(max(low, pen.y), 0))
    pen.axes.set_axis_off()
    resize(figure, width, pen.y + 2 * MARGIN)
    add_title(figure, sections[0].title if len(sections) == 1 else "")
    add_caption(figure, "Metrics, cost and guarantee of each protocol.")
    add_caption(figure, LOWER_BOUND_CAPTION * is_bounded)
    add_caption(figure, *dict.fromkeys(notes))


def _cell_text(row: Row, column: Column) -> str:
    """Return a value with its unit, and with any deviation over runs."""
    cell = row.cells.get(column.metric)
    if cell is None or not math.isfinite(cell.mean):
        return row.text(column) or "no value" * (row.world == "after")
    text = row.text(column)
    if column.metric in COST_COLUMNS and not cell.std > 0:
        text = "≥ " * row.is_lower_bound(column)
        text += column.format_number(cell.mean, rounded=True)
    return text + " %" * (column.unit == "fraction")


def _text_block_height(texts: Sequence[str], size: float) -> float:
    """Return the height of the tallest text when each line is drawn separately."""
    return max(text.count("\n") + 1 for text in texts) * text_height([""], size)


class _TablePainter:
    """Draws tables top down; in a narrow figure, guarantees go below the names."""

    def __init__(
        self, axes: Axes, width: float, narrow: bool, rows: Sequence[Row]
    ) -> None:
        self._all_rows = rows  # a metric has one scale in all tables
        self.axes, self.width, self.narrow = axes, width, narrow
        self.y = 0.0
        self._size, self._small = scale_length_to_font(9), small_font_size()
        self._line = _text_block_height([""], self._size)
        self._gap = (0.65 if narrow else 1.1) * self._line  # between columns
        self._air = 0.3 * self._line  # between rows

    def heading(self, text: str) -> None:
        """Write a table's title."""
        font = FontProperties(size=self._size, weight=rcParams["axes.titleweight"])
        self.y += self._line if self.y else 0
        text = wrap_label(text, self.width, font)
        self.y += self._write(0, self.y, text, self._size, font=font) + self._air

    def legend(self, keys: Sequence[str]) -> None:
        """Write under a table what its marks mean."""
        if keys:
            self.y += self._air
            self.y += self._write(0, self.y, "    ".join(keys), self._small, color=GREY)

    def tables(self, section: BarTable) -> None:
        """Draw a section; columns that have no room continue in a table below."""
        columns = section.columns
        fitting = max(2, int(self.width / scale_length_to_font(0.94)))
        for count in range(math.ceil(len(columns) / fitting), len(columns) + 1):
            each = math.ceil(len(columns) / count)
            parts = [columns[k : k + each] for k in range(0, len(columns), each)]
            if each <= 2 or all(self._has_room(section.rows, part) for part in parts):
                break
        for part in parts:
            self._draw_table(section._replace(columns=part))

    def _has_room(self, rows: Sequence[Row], columns: Sequence[Column]) -> bool:
        *_, step = self._layout(rows, columns)
        return self._least_width(rows, columns) <= step - 0.4 * self._gap

    def _least_width(self, rows: Sequence[Row], columns: Sequence[Column]) -> float:
        """Return the width of the longest value, or word of a title."""
        words = (w for c in columns for w in c.title.replace("-", "- ").split())
        widths = [text_width(escape_without_truncating(w), self._small) for w in words]
        cells = (_cell_text(row, column) for row in rows for column in columns)
        return max(*widths, *(text_width(text, self._size) for text in cells))

    def _layout(
        self, rows: Sequence[Row], columns: Sequence[Column]
    ) -> tuple[list[str], list[str], float, float]:
        """Return wrapped names and guarantees, and the widths of names and a column."""
        least = self._least_width(rows, columns)
        free = self.width - len(columns) * (least + self._gap) - 0.01
        most = max(free, 0.2 * self.width) if self.narrow else 0.24 * self.width
        names = [wrap_label(row.method, most, self._size) for row in rows]
        claims = [wrap_label(row.both_guarantees, most, self._small) for row in rows]
        left = max(text_width(name, self._size) for name in names)
        right = max(text_width(claim, self._small) for claim in (*claims, "guarantee"))
        left, end = (
            (max(left, right), self.width)
            if self.narrow
            else (left, self.width - right - self._gap)
        )
        return names, claims, left, (end - left) / len(columns)

    def _draw_table(self, section: BarTable) -> None:
        """Draw the header, the reference rows and the protocol rows, with rules."""
        rows, columns = section.rows, section.columns
        names, claims, left, step = self._layout(rows, columns)
        starts = [left + self._gap + k * step for k in range(len(columns) + 1)]
        titles = [
            wrap_label(c.title, step - 0.4 * self._gap, self._small) for c in columns
        ]
        titles[-1] = wrap_label(columns[-1].title, step - self._gap, self._small)
        self._draw_header(starts, [*titles, "" if self.narrow else "guarantee"])
        metrics, above = {column.metric for column in columns}, "after"
        for k, row in enumerate(rows):
            if row.world != "after" and metrics.isdisjoint(row.cells):
                continue
            if row.world == "after" != above:
                self._draw_horizontal_rule(0.3)
            above = row.world
            self.y += self._air
            if not row.runs:
                self._write(
                    starts[0], self.y, Note.of(row.reason).short, self._small, c=GREY
                )
            for x, column in zip(starts, columns if row.runs else (), strict=False):
                self._write(x, self.y, _cell_text(row, column), self._size)
                if math.isfinite(row.scores.get(column.metric, math.nan)):
                    self._draw_bar(x, step - self._gap, section, k, column)
            self.y += self._draw_name(names[k], claims[k], starts[-1])
        self._draw_horizontal_rule(0.8)

    def _draw_header(self, starts: Sequence[float], titles: Sequence[str]) -> None:
        self._draw_horizontal_rule(0.8, after=0)
        self.y += self._air + _text_block_height(titles, self._small)
        for x, title in zip(starts, titles, strict=True):
            top = self.y - _text_block_height([title], self._small)
            self._write(x, top, title, self._small)
        self._draw_horizontal_rule(0.5)

    def _draw_name(self, name: str, claim: str, x: float) -> float:
        """Write a row's name and guarantee, and return the row's height."""
        named = _text_block_height([name], self._size)
        claimed = _text_block_height([claim], self._small)
        if self.narrow and claim:
            self._write(0, self.y, name, self._size)
            self._write(0, self.y + named, claim, self._small, color=GREY)
            return named + claimed
        height = max(named, claimed, 1.65 * self._line)
        self._write(0, self.y + (height - named) / 2, name, self._size)
        self._write(x, self.y + (height - claimed) / 2, claim, self._small)
        return height

    def _draw_bar(
        self, x: float, width: float, section: BarTable, k: int, column: Column
    ) -> None:
        """Draw the bar of row k below its value, with any deviation and reference."""
        row, colour, metric = section.rows[k], section.colours[k], column.metric
        full = float(column.unit == "fraction")
        values = (one.scores.get(metric, math.nan) for one in self._all_rows)
        ends = [0.0, full, *filter(math.isfinite, values)]

        def place(value: float) -> float:
            return float(np.interp(value, [min(ends), max(ends) or 1], [x, x + width]))

        top, thick = self.y + 1.1 * self._line, 0.46 * self._line
        cell = row.cells[metric]
        fill = method_bar(colour, row.statement) if colour else _REFERENCE_FILL
        for end, look in [(full, _TRACK)] * bool(full) + [(cell.mean, fill)]:
            bar = Rectangle(
                (place(0), top), place(end) - place(0), thick, linewidth=0.6
            )
            bar.update(look | {"hatch": 2 * (look.get("hatch") or "") or None})
            bar.set_hatch_linewidth(0.4)
            self.axes.add_artist(bar).set(clip_on=False, in_layout=False)
        if cell.std > 0:
            span = [place(cell.mean - cell.std), place(cell.mean + cell.std)]
            self._stroke(span, [top + thick / 2] * 2, 0.8)
        if math.isfinite(aim := section.retrained.get(metric, math.nan)):
            self._stroke(
                [place(aim)] * 2, [top - 0.25 * thick, top + 1.25 * thick], 0.8
            )

    def _draw_horizontal_rule(self, points: float, after: float = 1) -> None:
        self.y += after * self._air
        self._stroke([0, self.width], [self.y, self.y], points)

    def _stroke(self, x: list[float], y: list[float], points: float) -> None:
        line = Line2D(x, y, color=INK, linewidth=points, solid_capstyle="butt")
        self.axes.add_artist(line).set(clip_on=False, in_layout=False)

    def _write(self, x: float, y: float, text: str, size: float, **look: Any) -> float:
        """Write a text downwards from ``y``, and return its height."""
        step = _text_block_height([""], size)
        for k, line in enumerate(text.splitlines()):
            baseline = y + (k + 0.76) * step
            self.axes.text(x, baseline, line, **look).set(size=size, in_layout=False)
        return _text_block_height([text], size)
