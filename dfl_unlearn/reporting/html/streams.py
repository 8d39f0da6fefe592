"""The report of a comparison on a stream, and the section with streams' steps."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

import numpy as np

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.text_table import TextTable
from dfl_unlearn.evaluation.stream_results import FELL_BEHIND, REFUSED
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    Series,
    format_seeds,
    label_with_guarantee,
    suits_log_axis,
)
from dfl_unlearn.reporting.figure_data.requests import RequestCurve, stream_curves
from dfl_unlearn.reporting.figure_data.sweep_data import UTILITY
from dfl_unlearn.reporting.html.document import (
    Chart,
    chart,
    document,
    escape_for_plotly,
    in_panels,
    round_for_json,
)
from dfl_unlearn.reporting.html.plotly_traces import (
    FILLS,
    Trace,
    axis,
    error_bars,
    extent,
    in_shades,
    marker_trace,
    method_colour,
    status_marker,
    widen_hidden,
)
from dfl_unlearn.reporting.html.result_table import result_table
from dfl_unlearn.reporting.html.runs.certificates import (
    guarantees_of_rows,
    limitations_of,
)
from dfl_unlearn.reporting.html.sweeps.markers_and_menus import format_over_seeds
from dfl_unlearn.reporting.html.sweeps.summary_text import describe_range
from dfl_unlearn.reporting.html.text_formatting import footer
from dfl_unlearn.reporting.results.cell import NO_VALUE
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS, COSTS, Column, Row
from dfl_unlearn.reporting.results.method_styles import (
    RETRAINED,
    MethodStyle,
    method_styles,
)

_MOST_SETTINGS = 12
_REFERENCE = MethodStyle(RETRAINED, "circle")


def stream_page(
    printed: TextTable, rows: Sequence[Row], requests: Sequence[str], setup: Html
) -> str:
    """Return the HTML report of a stream, given its printed table and the rows."""
    title = printed.sections[0][0]
    lead = h.tag("p", describe_range([("", rows)]), class_="lead")
    body = h.join(
        h.tag("header", h.tag("h1", title), setup, lead, result_table(printed, [rows])),
        steps_section([("", rows)]),
        guarantees_of_rows([("", rows)]),
        requests_section([requests], "ol"),
        limitations_of(c for row in rows for x in row.attempts for c in x.certificates),
        footer(),
        between="\n",
    )
    return document(f"dfl_unlearn: {title}", body)


def requests_section(lists: Iterable[Sequence[str]], kind: str) -> Html:
    """Return the words for requests, in lists of the ``kind`` "ol" or "ul"."""
    parts = [h.tag(kind, *(h.tag("li", x) for x in own)) for own in lists if own]
    return h.section("Forget request", *parts) if parts else Html()


def steps_section(settings: Sequence[tuple[str, Sequence[Row]]]) -> Html:
    """Return the test score and the costs by request, for each setting's stream."""
    every = []
    for title, rows in settings:
        trials = [t for row in rows if row.world == "after" for t in row.trials]
        own = stream_curves(trials)
        if any(curve.rows for curve in own):
            every.append((title, own))
    panels = every[:_MOST_SETTINGS]
    curves = [curve for _, own in panels for curve in own]
    steps = [row for curve in curves for row in curve.rows]
    measured = [m for m in UTILITY if any(m in row.cells for row in steps)]
    if not measured:
        return Html()
    columns = COLUMNS[measured[0]], *COSTS[:2]
    known = method_styles(curve.method for curve in curves if curve.method)
    styles = in_shades({x.method: known[x.method] for x in curves if x.method})
    last = max(n for curve in curves for n in (len(curve.rows), *curve.refused))
    xaxis, yaxes, data = axis("request", [1, last], "integer"), [], []
    for k, column in enumerate(columns):
        traces = [
            [_trace(x, column, styles) for x in own if x.rows] for _, own in panels
        ]
        span = extent([*chain(*traces)], "y")
        log = column in COSTS and suits_log_axis(span)
        yaxes.append(axis(column.title, span, column.unit, log=log))
        foot = float(np.dot([0.98, 0.02], yaxes[k]["range"]))
        for place, ((_, own), drawn) in enumerate(zip(panels, traces, strict=True)):
            widen_hidden(drawn, xaxis, yaxes[k])
            for curve in own if column not in COSTS else ():
                drawn.extend(_marks(curve, column, styles, foot))
            data += [trace | {"panel": place * len(columns) + k} for trace in drawn]
    words = "Costs are the totals of the requests so far. "
    if max(seeds := [row.runs for row in steps]) > 1:
        words += f"Means over {format_seeds(seeds)}, with one standard deviation. "
    if left := len(every) - len(panels):
        words += f"{left} more settings are omitted; plot them with where=. "
    titles = [title for title, _ in panels]
    figure = Chart(
        name="steps",
        title=f"The {columns[0].title} and the costs after each request",
        alt=f"Each protocol's {columns[0].title} and costs by the request's number.",
        data=data,
        layout={"xaxis": xaxis}
        | in_panels(titles, each=len(columns), yaxes=yaxes * len(panels)),
        caption=words + FILLS,
    )
    return h.section("Requests", chart(figure))


def _marks(
    curve: RequestCurve, column: Column, styles: Mapping[str, MethodStyle], foot: float
) -> Iterator[Trace]:
    """Yield rings where a curve fell behind, and crosses level with its last step."""
    means = [foot, *(row.cells.get(column.metric, NO_VALUE).mean for row in curve.rows)]
    colour = method_colour(styles.get(curve.method, _REFERENCE))
    for cause, steps, symbol in (
        (FELL_BEHIND, sorted({*curve.behind}), "circle-open"),
        (REFUSED, sorted({*curve.refused}), "x-thin-open"),
    ):
        name = f"{curve.name} {cause}" + " in a seed" * any(
            x.runs > 1 for x in curve.rows
        )
        heights = [means[step - (cause == REFUSED)] for step in steps]
        look = {"symbol": symbol, "size": 17, "color": colour, "line": {"width": 2}}
        if steps:
            series = Series(name, np.array(steps), np.array(heights))
            yield marker_trace(series, look, "%{fullData.name}: request %{x}")


def _trace(
    curve: RequestCurve, column: Column, styles: Mapping[str, MethodStyle]
) -> Trace:
    cells = [row.cells.get(column.metric, NO_VALUE) for row in curve.rows]
    means, claim = [cell.mean for cell in cells], curve.claim
    style = styles.get(curve.method, _REFERENCE)
    colour, dash = method_colour(style), "solid" if curve.method else "dash"
    return {
        "type": "scatter",
        "mode": "lines+markers",
        "name": escape_for_plotly(label_with_guarantee(curve.name, claim)),
        "x": list(range(1, len(cells) + 1)),
        "y": round_for_json(means),
        "error_y": error_bars(means, [cell.std for cell in cells], colour, column.unit),
        "line": {"color": colour, "width": 1.6, "dash": dash},
        "marker": status_marker(claim, style, 7),
        "text": [format_over_seeds(cell, column) for cell in cells],
        "hovertemplate": f"{escape_for_plotly(curve.name)}, request %{{x}}: %{{text}}"
        "<extra></extra>",
    }
