"""The report of a comparison on a stream, and the section with streams' steps."""

from collections.abc import Mapping, Sequence
from itertools import chain

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.text_table import TextTable
from dfl_unlearn.accounting.certificate import certificate_limitations
from dfl_unlearn.accounting.ledger.entries import NoiseMode
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    format_seeds,
    label_with_guarantee,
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
    method_colour,
    status_marker,
    widen_hidden,
)
from dfl_unlearn.reporting.html.result_table import result_table
from dfl_unlearn.reporting.html.sweeps.markers_and_menus import format_over_seeds
from dfl_unlearn.reporting.html.sweeps.summary_text import describe_range
from dfl_unlearn.reporting.html.text_formatting import footer
from dfl_unlearn.reporting.results.cell import NO_VALUE
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS, Column, Row
from dfl_unlearn.reporting.results.method_styles import (
    RETRAINED,
    MethodStyle,
    method_styles,
)

_MOST_SETTINGS = 12


def stream_page(printed: TextTable, rows: Sequence[Row]) -> str:
    """Return the HTML report of a stream, given its printed table and the rows."""
    title = printed.sections[0][0]
    lead = h.tag("p", describe_range([("", rows)]), class_="lead")
    issued = (x.certificate for row in rows for x in row.attempts if x.certificate)
    modes: set[NoiseMode] = {one.noise_mode for one in issued} or {"simulated"}
    limits = h.bullet_list(certificate_limitations(*sorted(modes)))
    body = h.join(
        h.tag("header", h.tag("h1", title), lead, result_table(printed, [rows])),
        steps_section([("", rows)]),
        h.section("What this does not prove", limits),
        footer(),
        between="\n",
    )
    return document(f"dfl_unlearn: {title}", body)


def steps_section(settings: Sequence[tuple[str, Sequence[Row]]]) -> Html:
    """Return the test score by request, with a panel per setting that has a stream."""
    every = []
    for title, rows in settings:
        trials = [t for row in rows if row.world == "after" for t in row.trials]
        if curves := [curve for curve in stream_curves(trials) if curve.rows]:
            every.append((title, curves))
    panels = every[:_MOST_SETTINGS]
    curves = [curve for _, own in panels for curve in own]
    steps = [row for curve in curves for row in curve.rows]
    measured = [m for m in UTILITY if any(m in row.cells for row in steps)]
    if not measured:
        return Html()
    column = COLUMNS[measured[0]]
    styles = method_styles(curve.method for curve in curves if curve.method)
    traces = [[_trace(curve, column, styles) for curve in own] for _, own in panels]
    xaxis = axis("request", [1, *(len(curve.rows) for curve in curves)], "integer")
    yaxis = axis(column.title, extent([*chain(*traces)], "y"), column.unit)
    for own in traces:
        widen_hidden(own, xaxis, yaxis)
    words = "A curve ends where its protocol refused a request. "
    if max(seeds := [row.runs for row in steps]) > 1:
        words += f"Means over {format_seeds(seeds)}, with one standard deviation. "
    if left := len(every) - len(panels):
        words += f"{left} more settings are omitted; plot them with where=. "
    figure = Chart(
        name="steps",
        title=f"The {column.title} after each request",
        alt=f"The {column.title} of each protocol by the number of the request.",
        data=[trace | {"panel": k} for k, own in enumerate(traces) for trace in own],
        layout={"xaxis": xaxis, "yaxis": yaxis} | in_panels([x for x, _ in panels]),
        caption=words + FILLS,
    )
    return h.section("Requests", chart(figure))


def _trace(
    curve: RequestCurve, column: Column, styles: Mapping[str, MethodStyle]
) -> Trace:
    cells = [row.cells.get(column.metric, NO_VALUE) for row in curve.rows]
    means, claim = [cell.mean for cell in cells], curve.rows[-1].statement
    style = styles.get(curve.method) or MethodStyle(RETRAINED, "circle")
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
