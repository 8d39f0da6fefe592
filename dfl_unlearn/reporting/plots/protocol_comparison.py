"""The comparison of protocols as a table of bars, sized for one column of a paper.

All text is measured first and then placed in inches from the upper left corner.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from matplotlib import rc_context, rcParams
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.lines import Line2D
from matplotlib.patches import Rectangle

from dfl_unlearn._core import validate
from dfl_unlearn._core.stats import format_bytes, format_count
from dfl_unlearn.data.request_description import describe_with_size
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.reporting.plots._style import TWO_COLUMNS
from dfl_unlearn.reporting.plots.method_marks import method_bar
from dfl_unlearn.reporting.plots.paper.figure import (
    MARGIN,
    add_caption,
    add_title,
    keep_rows,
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
    wrap_to_width,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.comparison_rows import (
    LOWER_BOUND_CAPTION,
    Column,
    Row,
)
from dfl_unlearn.reporting.results.protocol_comparison import (
    ComparisonTable,
    comparison_tables,
)
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.scales.colours import GREY, INK
from dfl_unlearn.unlearning.cost import COST_COLUMNS

_REFERENCE_FILL = {"facecolor": "#a3aab4", "edgecolor": "#a3aab4"}
_SMALLEST = 5  # points
_TRACK = {"facecolor": "#eef0f3", "edgecolor": "none"}
_COSTS: dict[str, tuple[str, str, Callable[[float], str]]] = {
    "gradients": ("gradient evaluations", "cost-gradient-evaluations", format_count),
    "bytes": ("bytes sent", "cost-payload-bytes", format_bytes),
    "messages": ("messages sent", "cost-messages", format_count),
    "peers": ("computing peers", "cost-computing-peers", format_count),
    "time": ("simulated time", "cost-simulated-seconds", "{:,.1f} s".format),
}


@dataclass(frozen=True)
class _BarColumn:
    """A column of bars: one value per row (NaN for none) and an optional maximum."""

    title: str
    values: Sequence[float]
    text: Callable[[float], str]
    full: float | None = None
    reference: float = math.nan
    lower_bounds: Sequence[int] = ()  # rows

    def relative_position(self, value: float) -> float:
        """Return the relative position of a finite value in the column, from 0 to 1."""
        ends = [0.0, self.full or 0.0, *filter(math.isfinite, self.values)]
        return (value - min(ends)) / (max(ends) - min(ends) or 1.0)


@plots.register("comparison")
def comparison(
    view: ResultsView,
    figure: Figure,
    *,
    metrics: Sequence[str] | None = None,
    costs: Sequence[str] | None = None,
) -> None:
    """Metrics, cost and guarantee of each protocol, with the reference models.

    All bars are linear and start at 0; a vertical tick marks the retrained model's
    value. Bars have the method's colour; they are solid only if the result is exact or
    certified, pale if that is conditional, and hatched if it is heuristic.

    Args:
        view: The outcomes and their metrics; each request gets its own table.
        figure: The figure to fill.
        metrics: Any metrics of the printed table. None shows the best indicator of
            forgetting, the test metric, and any passed to ``compare``.
        costs: Any of ``gradients``, ``bytes``, ``messages``, ``peers`` and ``time``
            (simulated), also by their columns' names. None is the first, or the first
            two on a wide figure.

    Raises:
        MissingInputError: If there is no outcome to compare.
        InvalidArgumentError: If no column is selected.
    """
    if not (tables := comparison_tables(view)):
        raise MissingInputError(
            "comparison: needs at least one outcome, got none; plot what compare or "
            "unlearn returns"
        )
    width, narrow = width_and_panel_stacking(figure, TWO_COLUMNS)
    if costs is None:
        costs = ["gradients"] if narrow else ["gradients", "bytes"]
    validate.of_type((list, tuple), why="e.g. ['time']", costs=costs)
    words = {metric: word for word, (_, metric, _) in _COSTS.items()}
    for name in costs:
        validate.one_of((*_COSTS, *words), costs=name)
    costs = [words.get(name, name) for name in costs]
    colours = {
        id(outcome): view.styles[label].colour
        for label, outcome in zip(view.labels, view.outcomes, strict=True)
    }
    pen = _TablePainter(figure.subplots(), width - 2 * MARGIN, narrow, colours)
    caption: list[str] = []
    for table in tables:
        if len(tables) > 1:
            pen.heading(_title(view, table))
        scores = _select_metrics(
            table, metrics, (f"test-{view.run.score}", *view.shown_metrics)
        )
        columns = list(_bar_columns(table, scores, costs))
        if not columns:
            raise InvalidArgumentError(
                "metrics, costs: must name a column, got none; omit one of the two"
            )
        parts = math.ceil(
            len(columns) / max(2, int(width / scale_length_to_font(0.98)))
        )
        each = math.ceil(len(columns) / parts)
        while each > 2 and pen.breaks_a_word(table.displayed_rows, columns, each):
            parts += 1
            each = math.ceil(len(columns) / parts)
        for first in range(0, len(columns), each):  # continue in a table below
            pen.table(table.displayed_rows, columns[first : first + each])
        keys = ["| retrained"] if table.reference else []
        if any(column.lower_bounds for column in columns):
            keys.append("≥ lower bound")
            caption.append(LOWER_BOUND_CAPTION)
        pen.legend(keys)
        if "time" not in costs:
            caption.append(_slower_than_retraining(table.rows))
        caption += table.notes
    given = requested_size_and_font(figure)
    low = pen.y if given.own_style else given.height or pen.y
    if pen.y > low and (size := 0.9 * rcParams["font.size"]) >= _SMALLEST:
        pen.axes.clear()  # the user's axes cannot grow, so the text must shrink
        with rc_context({"font.size": size}):
            comparison(view, figure, metrics=metrics, costs=costs)
        return
    low = max(low, pen.y)
    pen.axes.set(xlim=(0, pen.width), ylim=(low, 0))
    pen.axes.set_axis_off()
    resize(figure, width, pen.y + 2 * MARGIN)
    add_title(figure, _title(view, tables[0]) if len(tables) == 1 else "")
    add_caption(figure, "Metrics, cost and guarantee of each protocol.")
    add_caption(figure, *dict.fromkeys(caption))
    keep_rows(figure, lambda: (_frame_row(t, row) for t in tables for row in t.rows))


def _title(view: ResultsView, table: ComparisonTable) -> str:
    labels, data = view.topology.labels, view.run.data
    return f"Forgetting {describe_with_size(table.request, labels, data)}"


def _select_metrics(
    table: ComparisonTable, names: Sequence[str] | None, usual: Sequence[str]
) -> list[Column]:
    known = {column.metric: column for column in table.printed_columns}
    if names is None:
        return [c for k, c in enumerate(table.columns) if k == 0 or c.metric in usual]
    validate.of_type((list, tuple), why=f"e.g. [{usual[0]!r}]", metrics=names)
    for name in names:
        validate.one_of(tuple(known), metrics=name)
    return [known[name] for name in names]


def _bar_columns(
    table: ComparisonTable, scores: Sequence[Column], costs: Sequence[str]
) -> Iterator[_BarColumn]:
    rows, reference = table.displayed_rows, table.reference
    for column in scores:
        values = [row.scores.get(column.metric, math.nan) for row in rows]
        aim = reference.scores.get(column.metric, math.nan) if reference else math.nan
        full = 1.0 if column.unit == "fraction" else None
        yield _BarColumn(
            escape_without_truncating(column.title),
            values,
            column.format_value,
            full,
            aim,
        )
    for title, metric, text in map(_COSTS.__getitem__, costs):
        values = [row.scores.get(metric, math.nan) for row in rows]
        is_time = metric == "cost-simulated-seconds"
        bounds = [
            k for k, row in enumerate(rows) if is_time and row.time_is_lower_bound
        ]
        yield _BarColumn(title, values, text, lower_bounds=bounds)


def _slower_than_retraining(rows: Sequence[Row]) -> str:
    """Name the protocols whose simulated time exceeds that of retraining, if any."""
    times = {row.method: row.cost.simulated_seconds for row in rows if row.cost}
    names = ", ".join(x for x in times if times[x] > times.get("retrain", math.inf))
    return names and f"Slower than retraining in simulated time: {names}."


def _frame_row(table: ComparisonTable, row: Row) -> dict[str, Any]:
    certificate = row.certificate
    return {
        "forgotten": table.what,
        "name": row.method,
        **{
            column.metric: row.scores.get(column.metric)
            for column in table.printed_columns
        },
        **{name: row.scores.get(name) for name in COST_COLUMNS},
        "claim": row.statement,
        "epsilon": certificate.epsilon if certificate else None,
        "delta": certificate.delta if certificate else None,
        "scope": certificate.scope if certificate else None,
    }


def _text_block_height(texts: Sequence[str], size: float) -> float:
    """Return the height of the tallest text when each line is drawn separately."""
    return max(text.count("\n") + 1 for text in texts) * text_height([""], size)


class _TablePainter:
    """Draws tables top down; in a narrow figure, guarantees go below the names."""

    def __init__(
        self, axes: Axes, width: float, narrow: bool, colours: dict[int, str]
    ) -> None:
        self._colours = colours  # by the id of an outcome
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

    def breaks_a_word(
        self, rows: Sequence[Row], columns: Sequence[_BarColumn], each: int
    ) -> bool:
        """Return whether tables of ``each`` columns are too tight for their titles."""
        for first in range(0, len(columns), each):
            shown = columns[first : first + each]
            *_, step = self._layout(rows, shown)
            if self._widest_word(shown) > step - 0.4 * self._gap:
                return True
        return False

    def _widest_word(self, columns: Sequence[_BarColumn]) -> float:
        words = (w for c in columns for w in c.title.replace("-", "- ").split())
        return max(text_width(word, self._small) for word in words)

    def _layout(
        self, rows: Sequence[Row], columns: Sequence[_BarColumn]
    ) -> tuple[list[str], list[str], float, float]:
        """Return wrapped names and guarantees, and the widths of names and a column."""
        least = max(self._widest_word(columns), text_width("-0.00000", self._small))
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

    def table(self, rows: Sequence[Row], columns: Sequence[_BarColumn]) -> None:
        """Draw the header, the reference rows and the protocol rows, with rules."""
        names, claims, left, step = self._layout(rows, columns)
        starts = [left + self._gap + k * step for k in range(len(columns) + 1)]
        titles = [
            wrap_to_width(c.title, step - 0.4 * self._gap, self._small) for c in columns
        ]
        titles[-1] = wrap_to_width(columns[-1].title, step - self._gap, self._small)
        self._draw_header(starts, [*titles, "" if self.narrow else "guarantee"])
        scored = any(not math.isnan(column.values[0]) for column in columns)
        for k, row in enumerate(rows):
            if not scored and not row.outcome:
                continue
            if scored and row.outcome and not rows[k - 1].outcome:
                self._draw_horizontal_rule(0.3)
            self.y += self._air
            for x, column in zip(starts, columns, strict=False):
                self._draw_cell(x, step - self._gap, column, rows, k)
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

    def _draw_cell(
        self, x: float, width: float, column: _BarColumn, rows: Sequence[Row], k: int
    ) -> None:
        """Write a value, with its bar below."""
        value, row = column.values[k], rows[k]
        if math.isnan(value):
            self._write(
                x, self.y, "no value" if row.outcome else "", self._small, c=GREY
            )
            return
        sign = "≥ " * (k in column.lower_bounds)
        self._write(x, self.y, sign + column.text(value), self._size)
        if math.isinf(value):
            return
        top, thick = self.y + 1.1 * self._line, 0.46 * self._line
        bars: list[tuple[float, dict[str, Any]]]
        bars = [(column.full, _TRACK)] if column.full else []
        colour = self._colours.get(id(row.outcome))
        bars.append(
            (
                value,
                method_bar(colour, row.statement) if colour else _REFERENCE_FILL,
            )
        )
        for end, look in bars:
            start, stop = (x + column.relative_position(at) * width for at in (0, end))
            bar = Rectangle((start, top), stop - start, thick, linewidth=0.6)
            bar.update(look | {"hatch": 2 * (look.get("hatch") or "") or None})
            if hasattr(bar, "set_hatch_linewidth"):  # since Matplotlib 3.10
                bar.set_hatch_linewidth(0.4)
            self.axes.add_artist(bar).set(clip_on=False, in_layout=False)
        if math.isfinite(column.reference):
            at = x + column.relative_position(column.reference) * width
            self._stroke([at, at], [top - 0.25 * thick, top + 1.25 * thick], 0.8)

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
