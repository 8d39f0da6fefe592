"""Short verbal summary of a sweep, limited to what its tables show."""

import math
from collections import Counter
from collections.abc import Sequence

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.accounting.certificate import SEES
from dfl_unlearn.accounting.ledger.entries import Scope
from dfl_unlearn.reporting.figure_data.sweep_data import UTILITY, SweepLines
from dfl_unlearn.reporting.figure_data.sweep_privacy_utility import PrivacyPanel
from dfl_unlearn.reporting.html.preferred_protocol import SIGNALS
from dfl_unlearn.reporting.results.benchmark_table import Block
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS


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


def describe_range(blocks: Sequence[Block]) -> str:
    """Name the ends of the range of what is not forgotten, or else of the score."""
    rows = [
        (row, block) for block in blocks for row in block.rows if row.world == "after"
    ]
    metric = next(
        (m for m in (*SIGNALS, *UTILITY) if any(m in row.scores for row, _ in rows)), ""
    )
    scored = [
        pair for pair in rows if math.isfinite(pair[0].scores.get(metric, math.nan))
    ]
    if not scored:
        return ""
    scored.sort(key=lambda pair: pair[0].scores[metric])
    column = COLUMNS[metric]
    low, high = (
        f"{column.format_value(row.scores[metric])} "
        f"({row.name}{f', {block.words[0] or block.title}' if blocks[1:] else ''})"
        for row, block in (scored[0], scored[-1])
    )
    when = "" if scored[0][0].is_training else " after unlearning"
    span = f"is {low}" if low == high else f"ranges from {low} to {high}"
    return f"The {column.title}{when} {span}."
