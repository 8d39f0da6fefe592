"""Top of a run's report: the headline and the comparison table of the protocols."""

import re
from typing import Literal, NamedTuple

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn.reporting.html import text_formatting
from dfl_unlearn.reporting.html.runs.certificates import certificate_blocks
from dfl_unlearn.reporting.results.comparison_rows import COSTS, Column, Row, details_of
from dfl_unlearn.reporting.results.protocol_comparison import (
    ComparisonTable,
    comparison_tables,
)
from dfl_unlearn.reporting.results.rows_as_text import row_legend
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.simulation.run_summary import describe_events
from dfl_unlearn.unlearning.cost import LOWER_BOUND_REASON


class RenderedExample(NamedTuple):
    """An additional result as HTML, and its place in the report."""

    html: Html
    place: Literal["opening", "after_comparison", "end"] = "end"


Example = tuple[str, str, str, ResultsView] | RenderedExample
"""An additional result for a report: title, description, source code and view."""


def rendered(example: Example) -> RenderedExample:
    """Return an additional result as HTML."""
    if isinstance(example, RenderedExample):
        return example
    return RenderedExample(other_run_section(*example))


def result_section(view: ResultsView) -> Html:
    """Return the run's own comparison, for a report with another opening."""
    return h.section("Unlearning", *_comparisons(view))


def result_header(view: ResultsView) -> Html:
    """Return the header, with a headline and a comparison table per request."""
    tables = comparison_tables(view)
    if not tables:
        lead = (
            f"{view.topology.n} peers trained for {view.run.config.rounds} rounds; "
            f"{describe_events(view.run) or 'nothing has been forgotten yet'}."
        )
        title, body = text_formatting.run_name(view), h.tag("p", lead, class_="lead")
    elif len(tables) == 1:
        title, body = _title(tables[0]), _comparison_block(view, tables[0])
    else:
        title = f"{len(tables)} forget requests"
        body = h.join(
            *(
                h.join(h.tag("h3", _title(t)), _comparison_block(view, t))
                for t in tables
            )
        )
    return h.tag("header", h.tag("h1", title), _setup_line(view), body)


def other_run_section(title: str, text: str, code: str, view: ResultsView) -> Html:
    """Return a section on another run: code, comparison and certificates."""
    return h.section(
        title,
        h.tag("p", text) if text else Html(),
        h.text_block(code) if code else Html(),
        *_comparisons(view),
        certificate_blocks(view),
    )


def _comparisons(view: ResultsView) -> list[Html]:
    return [
        h.join(
            h.tag("h3", _title(table)),
            _setup_line(view),
            _comparison_block(view, table),
        )
        for table in comparison_tables(view)
    ]


def _title(table: ComparisonTable) -> str:
    return (
        "Nothing to forget" if table.request.is_nothing else f"Forgetting {table.what}"
    )


def _setup_line(view: ResultsView) -> Html:
    run = view.run
    kind = (run.model.recipe or {}).get("use", "model")
    facts = (
        f"{view.topology.n} peers",
        view.topology.name,
        run.data.name,
        f"{kind} with {run.model.num_parameters:,} parameters",
        f"{run.config.rounds:,} round{'s' * (run.config.rounds != 1)}",
        f"private training: {privacy}" if (privacy := run.privacy) else "",
    )
    return h.tag("p", " · ".join(filter(None, facts)), class_="soft small")


def _comparison_block(view: ResultsView, table: ComparisonTable) -> Html:
    lead = text_formatting.as_sentence(table.finding)
    head = ["model", *(c.title for c in (*table.printed_columns, *COSTS))]
    head += [detail.title for detail in details_of(table.rows)]
    rows = (_comparison_row_cells(table, row) for row in table.displayed_rows)
    notes = (*_departure_notes(view, table), *table.notes)
    return h.tag(
        "div",
        h.tag("p", _emphasize_percentages(lead), class_="lead"),
        h.table("", [*head, "guarantee"], rows, range(1, len(head))),
        *(h.tag("p", note, class_="remark") for note in notes),
        _legend(table),
        class_="comparison",
    )


def _emphasize_percentages(sentence: str) -> Html:
    """Set percentages in bold and prevent line breaks inside short names."""
    parts = re.split(r"(\d+ %|\b\w{1,12}-\w{1,12}\b)", sentence)
    parts[1::2] = [
        h.tag("b" if part.endswith("%") else "span", part, class_="whole")
        for part in parts[1::2]
    ]
    return h.join(*parts)


def _comparison_row_cells(table: ComparisonTable, row: Row) -> list[object]:
    scores = [
        _score_cell(column, row.scores.get(column.metric), first=k == 0)
        for k, column in enumerate(table.printed_columns)
    ]
    scores += [h.as_html(row.text(column)) for column in COSTS]
    scores += [h.as_html(detail.text(row)) for detail in details_of(table.rows)]
    if row.outcome is None:
        return [h.tag("span", row.method, class_="reference-row"), *scores, ""]
    rest = row.guarantee.removeprefix(str(row.statement)).removeprefix(", ")
    return [
        h.tag("span", row.method, data_claim=row.both_guarantees),  # on a narrow screen
        *scores,
        h.join(
            text_formatting.guarantee_badge(row.statement),
            " ",
            h.tag("span", rest, class_="whole"),
        ),
    ]


def _score_cell(column: Column, value: float | None, *, first: bool) -> Html:
    """Return a metric cell; a fraction gets a bar, coloured in the first column."""
    if column.unit != "fraction" or value is None or not 0 <= value <= 1:
        return h.as_html(column.format_value(value))
    kind = "bar forgotten" if first else "bar"
    bar = h.tag("span", class_=kind, style=f"--part:{value:.1%}")
    return h.join(column.format_value(value), bar)


def _departure_notes(view: ResultsView, table: ComparisonTable) -> list[str]:
    left = view.run.network_after(table.request).left
    if not left:
        return []
    who = text_formatting.abbreviate_names([view.called(peer) for peer in sorted(left)])
    words = (
        f"{who} {'has' if len(left) == 1 else 'have'} left the network. Every row is "
        f"a mean over the {view.topology.n - len(left)} remaining peers"
    )
    return [text_formatting.as_sentence(words)]


def _legend(table: ComparisonTable) -> Html:
    terms = [
        (column.title, column.meaning) for column in (*table.printed_columns, *COSTS)
    ]
    if any(row.time_is_lower_bound for row in table.rows):
        terms.append(("≥", f"a lower bound on a protocol's time: {LOWER_BOUND_REASON}"))
    terms += row_legend(table.displayed_rows).items()
    if any(row.statement.holds for row in table.rows):
        claim = (
            "a smaller ε is stronger; no guarantee covers an observer who kept a "
            "model from before the request"
        )
        terms.append(("guarantee", claim))
    told = (h.join(" ", h.tag("b", word), f": {meaning}.") for word, meaning in terms)
    return h.tag("p", "Metrics are means over the peers.", *told, class_="gloss")
