"""The rows of each point of a sweep, for its long summary and for its curves.

A table pools the requests of ``each-peer`` and has one row for the original models.
Here, each request stays apart, and each protocol has the reference rows of its runs.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.evaluation.tables.row_schema import INFLUENCE_MODE
from dfl_unlearn.reporting.results.attempts import largest
from dfl_unlearn.reporting.results.benchmark_trials import StoredTrial
from dfl_unlearn.reporting.results.cell import LARGEST, NO_VALUE, Cell
from dfl_unlearn.reporting.results.combined_guarantee import CombinedGuarantee
from dfl_unlearn.reporting.results.comparison_rows import Column, Row
from dfl_unlearn.reporting.results.influence_notes import is_mixed, joined_modes
from dfl_unlearn.reporting.results.merged_trials import merge_trials
from dfl_unlearn.reporting.results.sweep_cases import Case, point_key
from dfl_unlearn.reporting.results.trial import Measurement

if TYPE_CHECKING:
    import pandas as pd

_COLUMNS = {
    **dict.fromkeys(("protocol", "request", "world", "set", "metric", "unit"), "str"),
    "claim": "str",
    **dict.fromkeys(("nominal_epsilon", "mean", "spread"), "float64"),
    **dict.fromkeys(("count", "asked"), "int64"),
    **dict.fromkeys(("how", "note"), "str"),
    "retained_epsilon": "float64",
    INFLUENCE_MODE: "str",
    "refuted": "bool",
    "guarantee": "str",
}


@dataclass(frozen=True, eq=False)
class PointResult:
    """The trials of one protocol and request at one point, of ``asked`` seeds."""

    trials: Sequence[StoredTrial]
    asked: int

    @cached_property
    def rows(self) -> dict[str, Row]:
        """Its row for each world that was measured, and always for ``after``."""
        return {row.world: row for row in merge_trials(self.trials)}

    @cached_property
    def measured(self) -> dict[tuple[str, str], Measurement]:
        """A measurement of each world and metric, with the modes of all seeds."""
        pairs = grouped(pair for t in self.trials for pair in t.measurements.items())
        return {
            key: own[0]._replace(mode=joined_modes(one.mode for one in own))
            for key, own in pairs.items()
        }

    def cell(self, world: str, metric: str) -> Cell:
        """Return a metric's cell in the row of a world."""
        cells = self.rows[world].cells if world in self.rows else {}
        return cells.get(metric, NO_VALUE)


def point_results(
    trials: Sequence[StoredTrial], cases: Sequence[Case]
) -> list[PointResult]:
    """Group the trials of some cases that have a result."""
    points = {case.name: point_key(case) for case in cases}
    asked = Counter(points.values())
    done = (trial for trial in trials if trial.has_result)
    groups = grouped(((points[t.case.name], t.label, t.request_id), t) for t in done)
    return [PointResult(own, asked[point]) for (point, _, _), own in groups.items()]


def summary_frame(
    results: Sequence[PointResult], points: "pd.DataFrame"
) -> "pd.DataFrame":
    """Return ``SweepView.summary``; ``points`` has its first columns for each case."""
    import pandas as pd

    keys = [(result, *key) for result in results for key in result.measured]
    lines = [_summary_line(*key) for key in keys]
    frame = pd.DataFrame(lines, columns=list(_COLUMNS)).astype(_COLUMNS)
    is_needed = {
        "retained_epsilon": frame["retained_epsilon"].notna().any(),
        INFLUENCE_MODE: (frame[INFLUENCE_MODE] != "").any(),
        "refuted": frame["refuted"].any(),
    }
    frame = frame.drop(columns=[name for name in is_needed if not is_needed[name]])
    cases = [result.trials[0].case.name for result, _, _ in keys]
    return points.loc[cases].reset_index(drop=True).join(frame)


def _summary_line(result: PointResult, world: str, metric: str) -> dict[str, Any]:
    row, kind = result.rows["after"], result.measured[world, metric]
    cell = result.cell(world, metric)
    claim = row.combined if world == "after" else CombinedGuarantee()
    values = [trial.scores.get(world, {}).get(metric, 0) for trial in row.trials]
    column = Column(metric, "", "")
    infinite = sum(map(math.isinf, values))
    notes = {
        "no reference": any(metric in trial.lone_attacks for trial in result.trials),
        "lower bound": result.rows.get(world, row).is_lower_bound(column),
        f"infinite in {infinite} of {cell.total} seeds": infinite,
        "mixed modes": is_mixed(kind.mode),
    }
    return {
        "protocol": result.trials[0].label,
        "request": result.trials[0].request_id,
        "world": world,
        "set": kind.set,
        "metric": metric,
        "unit": kind.unit,
        "claim": claim.status,
        "nominal_epsilon": largest((claim.epsilon, claim.nominal)),
        "mean": cell.mean,
        "spread": cell.std,
        "count": cell.count,
        "asked": result.asked,
        "how": "max" if metric in LARGEST else "mean",
        "note": "; ".join(note for note, holds in notes.items() if holds),
        "retained_epsilon": claim.retained_epsilon,
        INFLUENCE_MODE: kind.mode,
        "refuted": claim.statement.is_refuted,
        "guarantee": str(claim.statement),
    }
