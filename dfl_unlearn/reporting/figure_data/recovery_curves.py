"""Figure data on the rounds after unlearning: one panel per setting and metric."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any

import numpy as np

from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.evaluation.tables.metric_table import ResultsTable
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    Floats,
    Integers,
    check_metrics,
)
from dfl_unlearn.reporting.results.benchmark_table import (
    BenchmarkTable,
    selected_blocks,
)
from dfl_unlearn.reporting.results.cell import Cell
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS, Row
from dfl_unlearn.reporting.results.measured_trials import outcome_trial
from dfl_unlearn.reporting.results.merged_trials import cells_by_round, merge_trials
from dfl_unlearn.reporting.results.method_styles import MethodStyle
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.sweep_filters import Where
from dfl_unlearn.unlearning.summary.forgetting_note import CLASS

METRICS = {
    name: COLUMNS[name].title
    for name in ("test-accuracy", "forget-accuracy", "attack-success")
}
ROUND_ZERO = (
    "Round 0 is directly after the unlearning step; a protocol without recovery rounds "
    "is a dotted line."
)
SUBSAMPLED = (
    "The curves may use a subset of the samples and peers, so their last points can "
    "differ from the scores in a table."
)
RETAINED_CLASSES = (
    "The retained-class accuracy is the test accuracy without the forgotten classes."
)
_TEST = "test-accuracy"


@dataclass(frozen=True, kw_only=True, eq=False)
class RecoveryLine:
    """A method's mean over ``seeds`` in each of K ``rounds``, as fractions ``(K,)``.

    ``spread`` is the sample standard deviation over the seeds; NaN for a single one.
    """

    method: str
    claim: GuaranteeStatement
    style: MethodStyle
    rounds: Integers
    mean: Floats
    spread: Floats
    seeds: int


@dataclass(frozen=True)
class RecoveryPanel:
    """One metric in one setting, which is "" if there is no other.

    ``omits_classes`` says that the test samples of forgotten classes are left out.
    """

    setting: str
    metric: str
    lines: tuple[RecoveryLine, ...]
    omits_classes: bool = False

    @property
    def last_round(self) -> int:
        """The end of the horizontal axis."""
        return max([1, *(int(line.rounds[-1]) for line in self.lines)])


def recovery_of_outcomes(view: ResultsView) -> list[RecoveryPanel]:
    """Return the panels of a run's outcomes; each request is a setting."""
    found: dict[tuple[str, str], list[RecoveryLine]] = {}
    omitting: set[tuple[str, str]] = set()
    _ = view.guarantees  # tests any claim of exactness
    for k, outcome in enumerate(view.outcomes):
        (row,) = merge_trials(
            [outcome_trial(view.methods[k], outcome, ResultsTable(), ())]
        )
        setting = view.asked[k] and f"request {view.asked[k]}"
        data = outcome.run.data
        if len(data.vanished_classes(outcome.request.mask(data))):
            omitting.add((setting, _TEST))
        for metric in METRICS:
            if cells := cells_by_round(row, metric):
                line = _line_of_row(row, view.styles[view.labels[k]], cells)
                found.setdefault((setting, metric), []).append(line)
    return [
        RecoveryPanel(*key, tuple(lines), key in omitting)
        for key, lines in found.items()
    ]


def recovery_of_sweep(
    table: BenchmarkTable, where: Where = None
) -> list[RecoveryPanel]:
    """Return the panels of a sweep, whose curves average the runs of its rows."""
    if not any(trial.recovery for block in table.blocks for trial in block.trials):
        return []
    panels, styles = [], table.styles
    for block, metric in product(selected_blocks(table, where), METRICS):
        lines = tuple(
            _line_of_row(row, styles[row.method], cells)
            for row in block.rows
            if row.world == "after" and (cells := cells_by_round(row, metric))
        )
        if lines:
            title = block.title if len(table.blocks) > 1 else ""
            omits = metric == _TEST and any(CLASS in row.cells for row in block.rows)
            panels.append(RecoveryPanel(title, metric, lines, omits))
    return panels


def metric_titles(panels: Iterable[RecoveryPanel]) -> dict[str, str]:
    """Return each metric's title; a table's test accuracy has all classes."""
    if any(panel.omits_classes for panel in panels):
        return METRICS | {_TEST: "retained-class accuracy"}
    return METRICS


def panels_in_rows(
    panels: Sequence[RecoveryPanel], metrics: Sequence[str] | None = None
) -> tuple[list[RecoveryPanel], int]:
    """Return a panel for every setting and metric, and the number of metrics.

    A panel has no lines if its metric was measured only in other settings.
    """
    known = {(panel.setting, panel.metric): panel for panel in panels}
    measured = [name for name in METRICS if any(p.metric == name for p in panels)]
    if metrics is not None:
        check_metrics(metrics, measured)
    shown = metrics or measured
    return [
        known.get((setting, metric)) or RecoveryPanel(setting, metric, ())
        for setting in dict.fromkeys(p.setting for p in panels if p.metric in shown)
        for metric in shown
    ], len(shown)


def recovery_rows(panels: Iterable[RecoveryPanel]) -> Iterator[Mapping[str, Any]]:
    """Yield one row per point."""
    for panel in panels:
        for line in panel.lines:
            for at, mean, spread in zip(
                line.rounds, line.mean, line.spread, strict=True
            ):
                yield {
                    "setting": panel.setting,
                    "metric": panel.metric,
                    "method": line.method,
                    "claim": line.claim,
                    "round": at,
                    "mean": mean,
                    "spread": spread,
                    "seeds": line.seeds,
                }


def _line_of_row(
    row: Row, style: MethodStyle, cells: Mapping[int, Cell]
) -> RecoveryLine:
    return RecoveryLine(
        method=row.method,
        claim=row.statement,
        style=style,
        rounds=np.array(list(cells)),
        mean=np.array([cell.mean for cell in cells.values()]),
        spread=np.array([cell.std for cell in cells.values()]),
        seeds=max(cell.count for cell in cells.values()),
    )
