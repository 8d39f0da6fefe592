"""Short verbal summary of a sweep, limited to what its tables show."""

from collections import Counter
from collections.abc import Sequence

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.wording import counted
from dfl_unlearn.accounting.certificate import SEES
from dfl_unlearn.accounting.ledger.entries import Scope
from dfl_unlearn.reporting.html.sweeps.markers_and_menus import format_accuracy_or_error
from dfl_unlearn.reporting.results.benchmark_table import BenchmarkTable
from dfl_unlearn.reporting.results.figure_data.curve_helpers import format_seeds
from dfl_unlearn.reporting.results.figure_data.sweep_axis_labels import (
    axis_value_text,
    chooses_protocol,
)
from dfl_unlearn.reporting.results.figure_data.sweep_data import UTILITY, SweepLines
from dfl_unlearn.reporting.results.figure_data.sweep_influence_vs_spectral_gap import (
    GapPanel,
    describe_correlations,
)
from dfl_unlearn.reporting.results.figure_data.sweep_privacy_utility import PrivacyPanel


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


def describe_result(
    sweep: SweepLines, table: BenchmarkTable, networks: Sequence[GapPanel]
) -> tuple[str, ...]:
    """Summarize the sweep in a few sentences, with the ranking of its table."""
    sentences = (
        _describe_what_varied(sweep),
        _describe_marks(table),
        _different_observers_warning(sweep),
        describe_correlations(networks),
    )
    return tuple(filter(None, sentences))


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


def _describe_marks(table: BenchmarkTable) -> str:
    """Count the settings in which the table marks each method's test score."""
    column = next((c for c in table.columns if c.metric in UTILITY), None)
    if column is None or len(table.view.seeds) < 2:  # the table shows no marks
        return ""
    frame = table.to_frame()
    marked = Counter(
        f"{method} ({claim})"
        for method, claim, best in frame[["method", "guarantee", "best"]].to_numpy()
        if claim and column.metric in best.split()
    )
    if not marked:
        return ""
    counts = ", ".join(f"{name} in {count}" for name, count in marked.most_common())
    return (
        f"Of {counted(len(table.blocks), 'setting')}, the table marks the "
        f"{column.title} as best or tied for {counts}."
    )


def _different_observers_warning(sweep: SweepLines) -> str:
    """Return a warning if the epsilons hold against different observers."""
    names: dict[Scope, dict[str, None]] = {}
    for (_, protocol, _), claim in sweep.claims.items():
        for scope in claim.scopes if claim.epsilon else ():
            names.setdefault(scope, {})[protocol] = None
    if len(names) < 2:
        return ""
    words = "; ".join(f"{SEES[s]} ({', '.join(of)})" for s, of in names.items())
    return f"The guarantees hold against different observers: {words}."


def _describe_what_varied(sweep: SweepLines) -> str:
    """Name the methods and the varied settings, and the range of their results."""
    if not sweep.lines:
        return "There is no result to report yet."
    varied = {}
    for k, axis in enumerate(sweep.axes):
        values = [*dict.fromkeys(axis_value_text(p[k]) for p in sweep.places)]
        if values[1:] and not chooses_protocol(axis):
            some = values if len(values) <= 4 else [*values[:2], "…", values[-1]]
            varied[k] = f"{sweep.axis_names[k]} ({', '.join(some)})"
    methods = [*dict.fromkeys(line.group[1] for line in sweep.lines if line.after)]
    who = f"{len(methods)} methods" if methods[1:] else "".join(methods) or "Training"
    text = f"{who}{' across ' if varied else ''}{' and '.join(varied.values())}"
    scores = [(line.after, line) for line in sweep.utility if line.after]
    if not scores:
        return f"{text}."
    ends = []
    scores.sort(key=lambda score: score[0].mean)
    for value, line in (scores[0], scores[-1]):
        place, protocol, _ = line.group
        names = [protocol] if methods[1:] else []
        names += [
            f"{sweep.axis_names[k]} = {axis_value_text(place[k])}" for k in varied
        ]
        ends.append((format_accuracy_or_error(value.mean, line.unit), ", ".join(names)))
    (low, lowest), (high, highest) = ends
    span = (
        f"is {low}"
        if low == high
        else f"ranges from {low} ({lowest}) to {high} ({highest})".replace(" ()", "")
    )
    seeds = format_seeds(value.count for value, _ in scores)
    score = line.metric.replace("-", " ").replace("mse", "MSE")
    if not line.group[2]:
        return f"{text[:1].upper()}{text[1:]}, with {seeds}: {score} {span}."
    return f"{text}, with {seeds}: {score} after unlearning {span}."
