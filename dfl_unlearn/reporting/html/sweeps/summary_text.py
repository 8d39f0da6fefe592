"""Short verbal summary of a sweep, limited to what its tables show."""

from collections import Counter
from collections.abc import Sequence

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.accounting.certificate import SEES
from dfl_unlearn.accounting.ledger.entries import Scope
from dfl_unlearn.evaluation.stream_results import CAPACITY, SERVED
from dfl_unlearn.reporting.figure_data.sweep_data import UTILITY, SweepLines
from dfl_unlearn.reporting.figure_data.sweep_privacy_utility import PrivacyPanel
from dfl_unlearn.reporting.html.preferred_protocol import SIGNALS
from dfl_unlearn.reporting.results.cell import NO_VALUE
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS, Column, Row

_MOST_TIED = 3
_OF_STREAMS = {CAPACITY: "capacity, in requests,", SERVED: "number of requests served"}


def describe_progress(sweep: SweepLines) -> str:
    """Describe how many cases are complete, failed, started and not started."""
    cases = sweep.view.cases
    counts: Counter[str] = Counter(case.status for case in cases)
    if counts["done"] == len(cases):
        return f"All {len(cases)} cases are complete."
    others = [
        f"{counts[status]} {words}"
        for status, words in (
            ("failed", "failed"),
            ("partial", "started"),
            ("missing", "not started"),
        )
        if counts[status]
    ]
    return f"{counts['done']} of {len(cases)} cases are complete, {', '.join(others)}."


def epsilon_was_swept(sweep: SweepLines, panels: Sequence[PrivacyPanel]) -> bool:
    """Return whether a setting of a protocol or of training changed its epsilon."""
    other = ("topology", "data", "model", "forget")
    rest = [k for k, axis in enumerate(sweep.axes) if axis.startswith(other)]
    lines = (line for panel in panels for c in panel.curves for line in c.lines)
    found = grouped(
        ((line.group[1:], line.values_on(rest)), line.claim.plottable_epsilon)
        for line in lines
        if line.claim.plottable_epsilon
    )
    return any(len(set(epsilons)) > 1 for epsilons in found.values())


def different_observers_warning(sweep: SweepLines) -> str:
    """Return a warning if the epsilons hold against different observers."""
    names: dict[Scope, dict[str, None]] = {}
    for (_, protocol, _), claim in sweep.claims.items():
        for scope in claim.scopes if claim.epsilon else ():
            names.setdefault(scope, {})[protocol] = None
    if len(names) < 2:
        return ""
    words = "; ".join(f"{SEES[s]} ({', '.join(of)})" for s, of in names.items())
    return f"The guarantees hold against different observers: {words}."


def describe_range(settings: Sequence[tuple[str, Sequence[Row]]]) -> str:
    """Name the ends of the range of the table's first result, or else of the score.

    That result is a capacity, or what is not forgotten, and every run must have it.
    """
    rows = [
        (row, f", {title}" * (len(settings) > 1))
        for title, own in settings
        for row in own
        if row.world == "after" and row.runs
    ]
    measured = {metric for row, _ in rows for metric in row.cells}
    metric = next((m for m in (CAPACITY, SERVED, *SIGNALS) if m in measured), "")
    if not all(_has_all_runs(row, metric) for row, _ in rows):
        metric = next((m for m in UTILITY if m in measured), "")
    scored = [pair for pair in rows if _has_all_runs(pair[0], metric)]
    if not scored:
        return ""
    column = COLUMNS[metric]
    scored.sort(key=lambda x: (x[0].scores[metric], x[0].is_lower_bound(column)))
    names = grouped((_mean(row, column), row.name + where) for row, where in scored)
    low, high = (
        f"{value} ({_tied(names[value], len(scored))})"
        for value in (_mean(scored[k][0], column) for k in (0, -1))
    )
    when = "" if scored[0][0].is_training else " after unlearning"
    span = f"ranges from {low} to {high}"
    if low == high:
        span = f"is {low}"
    elif scored[0][0].scores[metric] == scored[-1][0].scores[metric]:
        span = f"is {low} or {high}"  # a value and an equal lower bound are no range
    return f"The {_OF_STREAMS.get(metric, column.title + when)} {span}."


def _tied(names: Sequence[str], rows: int) -> str:
    """Name the first few of the rows that have one value."""
    if len(names) == rows > _MOST_TIED:
        return f"all {rows} results"
    more = len(names) - _MOST_TIED
    return "; ".join(names[:_MOST_TIED]) + f"; and {more} more" * (more > 0)


def _has_all_runs(row: Row, metric: str) -> bool:
    return row.cells.get(metric, NO_VALUE).count == row.runs


def _mean(row: Row, column: Column) -> str:
    if row.is_lower_bound(column):
        return row.text(column)
    return column.format_value(row.scores[column.metric])
