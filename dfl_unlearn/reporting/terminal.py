"""Plain-text summaries of a run and its outcomes for the terminal."""

import textwrap
from collections.abc import Sequence
from dataclasses import replace

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn.engine.trained_run import (
    TrainedRun,
    describe_events,
    describe_scored_test_samples,
)
from dfl_unlearn.evaluation.tables.metric_table import ResultsTable
from dfl_unlearn.reporting.results.protocol_comparison import (
    COSTS,
    ComparisonTable,
    comparison_tables,
)
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.tracing.exact_influence import best_influence
from dfl_unlearn.tracing.reach_time_summary import MEASURED
from dfl_unlearn.unlearning.contracts import Outcome

WIDTH = 100
_ROUNDS = (1, 2, 4, 8, 16, 64)


def training_result_lines(trained: TrainedRun) -> list[str]:
    """Return a line on the training result, and any on test samples and events."""
    history = trained.history
    assert history is not None
    last, peers = history.accuracy[-1], len(trained.topology.members)
    part = describe_scored_test_samples(trained)
    return [
        f"TRAINED  {peers} peers, {trained.state.round} rounds, "
        f"{trained.info['seconds']:.2f} s of wall time: "
        f"{trained.rising_score} {last.mean():.4f} "
        f"(worst peer {last.min():.4f})",
        *(
            [f"         {part}; evaluate_rows='all' uses the whole test set"]
            if part
            else []
        ),
        *([f"         {events}"] if (events := describe_events(trained)) else []),
    ]


def influence_table_lines(trained: TrainedRun, source: int) -> list[str]:
    """Return a table of a peer's influence by hop and round; [] without a record."""
    if trained.record is None:
        return []
    trace = best_influence(trained, source)
    shares = trace.by_hop()
    rounds = len(trace.rounds)
    chosen = sorted({min(r, rounds) for r in (*_ROUNDS, rounds)})
    who = format_peer(trained.topology.labels, source)
    width = max(11, len(f" round {rounds}"))
    lines = [
        f"INFLUENCE  How the influence of {who}'s data spreads{MEASURED[trace.mode]}",
        "  A peer's share is the effect of these data on its model, divided by the sum "
        "over all models.",
        f"  Rows group the peers by their distance from {who}. Cells show the average "
        "share per peer.",
        "  hops peers" + "".join(f"{f'round {r}':>{width}}" for r in chosen),
    ]
    for hop in range(shares.shape[1]):
        cells = "".join(f"{shares[r - 1, hop]:>{width}.2%}" for r in chosen)
        lines.append(f"  {hop:>4} {(trace.hops == hop).sum():>5}{cells}")
    reach = replace(trace.reach(), who=who)
    return [*lines, *wrap_lines(str(reach), first="  ", later="  ")]


def comparison_lines(
    outcomes: Sequence[Outcome], tables: Sequence[ResultsTable]
) -> list[str]:
    """Return the comparison table for outcomes of one request and their metrics."""
    return table_lines(comparison_tables(ResultsView.of(outcomes, tables))[0])


def table_lines(side: ComparisonTable, *, legend: bool = True) -> list[str]:
    """Return the headline, table, legend and notes of a comparison."""
    head, *rows = table_cells(side)
    cells = [*_wrap_column_titles(head, rows), *rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    gap = "  " if sum(widths) + 2 * len(widths) <= WIDTH else " "
    lines = [*wrap_lines(side.headline), ""]
    for name, *numbers, claim in cells:
        right = (c.rjust(w) for c, w in zip(numbers, widths[1:], strict=False))
        lines.append("  " + gap.join([name.ljust(widths[0]), *right, claim]).rstrip())
    lines += ["", *_legend(side)] if legend else []
    for note in side.notes:
        lines += wrap_lines(f"Note: {note}", first="  ", later="    ")
    return lines


def certificate_lines(outcomes: Sequence[Outcome]) -> list[str]:
    """Return the certificate summaries; a limitation common to all appears once."""
    claims = [o.certificate.summary for o in outcomes if o.certificate is not None]
    shared = len(claims) > 1 and len({limit for _, _, limit in claims}) == 1
    lines = []
    for head, amount, limit in claims:
        lines += [*wrap_lines(head, later="  "), *wrap_lines(amount, later="    ")]
        lines += [] if shared else wrap_lines(limit, later="    ")
    if shared:
        lines += wrap_lines(
            claims[0][2].replace("  not covered:", "These guarantees do not cover")
            + "."
        )
    return lines


def table_cells(side: ComparisonTable) -> list[list[str]]:
    """Return the header and the sanitized cells of each row, the guarantee last."""
    scores = [column.title for column in side.columns]
    cells = [["", *scores, *COSTS, "guarantee"]]
    for row in side.displayed_rows:
        scores = [c.format_value(row.scores.get(c.metric)) for c in side.columns]
        name = f"({row.name})" if row.outcome is None else row.name
        cells.append([name, *scores, *row.cost_cells, row.claim])
    return [[validate.strip_control_chars(cell) for cell in line] for line in cells]


def wrap_lines(text: str, *, first: str = "", later: str = "") -> list[str]:
    """Sanitize and wrap text, without splitting names or a number from its %."""
    lines = textwrap.wrap(
        validate.strip_control_chars(text).replace(" %", "\0%"),
        WIDTH,
        initial_indent=first,
        subsequent_indent=later,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace("\0", " ") for line in lines]


def _wrap_column_titles(
    head: Sequence[str], rows: Sequence[list[str]]
) -> list[list[str]]:
    """Wrap each column title to the width of its column; align at the last line."""
    titles = []
    for title, *cells in zip(head, *rows, strict=True):
        words = title.replace("-", "- ").split()
        width = max(1, *map(len, (*words, *cells)))
        titles.append(textwrap.wrap(title, width, break_long_words=False))
    height = max(map(len, titles))
    padded = ([""] * (height - len(lines)) + lines for lines in titles)
    return [list(line) for line in zip(*padded, strict=True)]


def _legend(side: ComparisonTable) -> list[str]:
    """Return one legend entry per column, and those that explain rows."""
    terms = {column.title: column.meaning for column in side.columns}
    terms |= COSTS | side.row_legend
    width = max(map(len, terms))
    lines = ["  Metrics are means over the peers."]
    for term, meaning in terms.items():
        first = f"  {validate.strip_control_chars(term):<{width}}  "
        lines += wrap_lines(meaning, first=first, later=" " * len(first))
    return lines
