"""Tables of a sweep's report: methods, all results, cases and failures."""

import os
from bisect import bisect
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from urllib.parse import quote

from dfl_unlearn._core import html as h
from dfl_unlearn._core import validate
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.wording import truncated
from dfl_unlearn.evaluation.tables.metric_table import WORLDS
from dfl_unlearn.reporting.html.sweeps.explorer import metric_sort_key
from dfl_unlearn.reporting.html.sweeps.markers_and_menus import format_table_number
from dfl_unlearn.reporting.results.benchmark_table import BenchmarkTable
from dfl_unlearn.reporting.results.cell import Cell
from dfl_unlearn.reporting.results.figure_data.sweep_axis_labels import axis_value_text
from dfl_unlearn.reporting.results.figure_data.sweep_data import SummaryLine, SweepLines
from dfl_unlearn.reporting.results.sweep_cases import Case

MOST_LINES = 5000
MOST_CASES = 1000
OPEN = 20
"""Tables with more rows than this start collapsed."""
_MESSAGE = 600  # maximum characters of an error message
_OPEN_ROWS, _MOST_ROWS = 24, 1000  # of the table of methods


def methods_table(table: BenchmarkTable) -> Html:
    """Return the table of methods and metrics; later settings start collapsed."""
    if not table.blocks:
        return Html()
    table = replace(table, notes=tuple(map(_truncate_message, table.notes)))
    ends = list(accumulate(len(block.rows) for block in table.blocks))
    first, most = (max(1, bisect(ends, rows)) for rows in (_OPEN_ROWS, _MOST_ROWS))
    parts = [Html(replace(table, blocks=table.blocks[:first])._repr_html_())]
    if more := table.blocks[first:most]:
        rest = Html(replace(table, blocks=more, notes=())._repr_html_())
        words = f"Show {len(more)} more setting{'s' * (len(more) > 1)}"
        parts.append(h.collapsible(words, rest, class_="printed"))
    if left := len(table.blocks[most:]):
        parts.append(h.tag("p", f"Omitted: {left:,} settings. All are in table.csv."))
    return h.tag("div", *parts, class_="methods-table")


def summary_table(sweep: SweepLines, *, room: int) -> Html:
    """Return the summary table: a row per point, protocol, request, metric and set.

    Whole metrics are omitted to keep it within ``room`` bytes.
    """
    lines, left_out = _metrics_within_line_limit(sweep.lines, MOST_LINES)
    table = _render_summary(sweep, lines, left_out)
    if len(table) > room:
        most = max(1, int(len(lines) * room / len(table)))
        table = _render_summary(sweep, *_metrics_within_line_limit(sweep.lines, most))
    return table


def _render_summary(
    sweep: SweepLines, lines: Sequence[SummaryLine], left_out: str
) -> Html:
    if not lines:
        return h.tag("p", "No case has results yet.")
    requests = len({line.group[2] for line in lines}) > 1
    head = [
        *sweep.axis_names,
        "protocol",
        "guarantee",
        *(["request"] if requests else []),
        "metric",
        "set",
        "before",
        "after",
        "retrained",
        "± over seeds",
        "unit",
        "seeds",
    ]
    first = len(head) - 6
    rows = [_summary_row(sweep, line, requests) for line in lines]
    where = ", ".join(f"{folder.name}/table.csv" for folder in sweep.view.folders)
    more = (
        f" Omitted from this table: {left_out}. The full data are in {where}."
        if left_out
        else f" Also in {where}."
    )
    words = h.tag(
        "p",
        "Means over seeds before the request, after it, and for the retrained model. "
        "For epsilon, which is a bound, the maximum is shown. ± is the sample "
        "standard deviation over seeds of the value after the request." + more,
    )
    numbers = [*range(first, first + 4), len(head) - 1]
    table = _filterable("summary-table", h.table("", head, rows, numbers))
    if len(rows) > OPEN:
        table = h.collapsible(f"Show {len(rows):,} rows", table)
    return h.join(words, table)


def cases_table(sweep: SweepLines, page_folder: Path | None) -> Html:
    """Return the table of cases, linking those stored below ``page_folder``."""
    cases = sweep.view.cases[:MOST_CASES]
    head = [*sweep.axis_names, "seed", "case", "status", "seconds", "digest"]
    rows = [
        [
            *sweep.case_texts(case),
            case.seed,
            _case_link(case, page_folder),
            case.status,
            "-" if case.seconds is None else f"{case.seconds:.2f}",
            h.tag("code", case.digest[:16] or "-", class_="whole"),
        ]
        for case in cases
    ]
    left = len(sweep.view.cases) - len(cases)
    words = (
        h.tag("p", f"Omitted from this table: {left:,} cases. All are in cases.csv.")
        if left
        else Html()
    )
    at = len(sweep.axes)
    table = _filterable("cases-table", h.table("", head, rows, [at, at + 3]))
    return h.join(words, h.collapsible(f"Show {len(rows):,} cases", table))


def failures_table(sweep: SweepLines) -> Html:
    """Return the failed cases and how to retry them; empty if none failed."""
    failed = [case for case in sweep.view.cases if case.status == "failed"]
    if not failed:
        return Html()
    rows = [
        [
            *sweep.case_texts(case),
            case.seed,
            h.collapsible("name", h.tag("code", case.name, class_="whole")),
            _truncate_message(case.error),
            "-" if case.seconds is None else f"{case.seconds:.2f}",
        ]
        for case in failed[:MOST_CASES]
    ]
    head = [*sweep.axis_names, "seed", "case", "error", "seconds until failure"]
    again = [
        h.tag(
            "p",
            "Try them again with ",
            h.tag("code", f"dfl-unlearn sweep FILE.toml --name {name} --retry-failed"),
            ", or ",
            h.tag("code", "run_sweep(sweep, folder, retry_failed=True)"),
            ".",
        )
        for name in dict.fromkeys(case.sweep for case in failed)
    ]
    numbers = [len(sweep.axes), len(head) - 1]
    table = _filterable("failures-table", h.table("", head, rows, numbers))
    return h.join(h.tag("h3", "Failed cases"), *again, table)


def _summary_row(sweep: SweepLines, line: SummaryLine, requests: bool) -> list[object]:
    place, protocol, request = line.group
    after = line.after
    shown = after or next(iter(line.worlds.values()), None)
    return [
        *map(axis_value_text, place),
        protocol,
        line.claim.words,
        *([request] if requests else []),
        line.metric
        + f" ({line.influence_mode})" * bool(line.influence_mode)
        + sweep.bound_remark(line.metric, [line.group]),
        line.set,
        *(_format_mean(line, line.worlds.get(world)) for world in WORLDS),
        "-" if after is None else format_table_number(after.spread, line.unit),
        line.unit,
        "0" if shown is None else _format_seed_count(shown, line.asked),
    ]


def _format_mean(line: SummaryLine, value: Cell | None) -> str:
    if value is None:
        return "-"
    return format_table_number(value.mean, line.unit)


def _format_seed_count(value: Cell, asked: int) -> str:
    if value.count >= asked:
        return str(value.count)
    return f"{value.count} of {asked}"


def _metrics_within_line_limit(
    lines: Sequence[SummaryLine], most: int
) -> tuple[list[SummaryLine], str]:
    """Select whole metrics up to ``most`` lines, and describe those omitted."""
    counts = Counter(line.metric for line in lines)
    kept: set[str] = set()
    used = 0
    for metric in sorted(counts, key=metric_sort_key):
        if used + counts[metric] <= most:
            used += counts[metric]
            kept.add(metric)
    if kept:
        found = [line for line in lines if line.metric in kept]
    else:
        found = list(lines[:most])
    dropped = sorted(counts.keys() - kept)
    if len(found) == len(lines):
        return found, ""
    return found, f"{len(lines) - len(found):,} rows ({', '.join(dropped)})"


def _case_link(case: Case, page_folder: Path | None) -> Html:
    name = h.tag("code", case.name, class_="whole")
    if page_folder is None or not case.folder.is_dir():
        return name
    at = os.path.relpath(case.folder, page_folder).replace(os.sep, "/")
    if at.startswith(".."):
        return name
    page = "report.html" if (case.folder / "report.html").is_file() else ""
    return h.tag("a", name, href=quote(f"{at}/{page}"))


def _filterable(name: str, table: Html) -> Html:
    return h.tag("div", table, class_="filtered", id=name)


def _truncate_message(text: str) -> str:
    return truncated(validate.strip_control_chars(text.replace("\n", " ")), _MESSAGE)
