"""The rows of each point of a sweep, for its long summary and for its curves.

A table pools the requests of ``each-peer`` and has one row for the original models.
Here, each request stays apart, and each protocol has the reference rows of its runs.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.evaluation.tables.before_after_summary import worst_index
from dfl_unlearn.evaluation.tables.row_schema import INFLUENCE_MODE
from dfl_unlearn.reporting.results.benchmark_trials import StoredTrial
from dfl_unlearn.reporting.results.cell import LARGEST, NO_VALUE, Cell
from dfl_unlearn.reporting.results.combined_guarantee import CombinedGuarantee, largest
from dfl_unlearn.reporting.results.comparison_rows import Row
from dfl_unlearn.reporting.results.influence_notes import is_mixed, joined_modes
from dfl_unlearn.reporting.results.merged_trials import merge_trials
from dfl_unlearn.reporting.results.trial import Trial
from dfl_unlearn.unlearning.cost import TIME

if TYPE_CHECKING:
    import pandas as pd

_COLUMNS = {
    **dict.fromkeys(("protocol", "request", "world", "set", "metric", "unit"), "str"),
    "claim": "str",
    **dict.fromkeys(("nominal_epsilon", "mean", "spread"), "float64"),
    **dict.fromkeys(("count", "asked"), "int64"),
    **dict.fromkeys(("worst", "peer_spread", "peer_worst"), "float64"),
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
    def lines(self) -> list[dict[str, Any]]:
        """A line of ``SweepView.summary`` for each measured world and metric."""
        keys = dict.fromkeys(key for trial in self.trials for key in trial.measurements)
        return [self._line(*key) for key in keys]

    def _line(self, world: str, metric: str) -> dict[str, Any]:
        row = self.rows.get(world)
        measured = [t for t in self.trials if (world, metric) in t.measurements]
        shown = [trial for trial in measured if metric in trial.scores[world]]
        kind = measured[0].measurements[world, metric]
        mode = joined_modes(t.measurements[world, metric].mode for t in measured)
        cell = row.cells.get(metric, NO_VALUE) if row else NO_VALUE
        claim = row.combined if row and world == "after" else CombinedGuarantee()
        note = ""
        if len(shown) < len(measured) or any(metric in t.lone_attacks for t in shown):
            note = "no reference"
        elif metric == TIME and row and row.time_is_lower_bound:
            note = "lower bound"
        elif infinite := sum(math.isinf(t.scores[world][metric]) for t in shown):
            note = f"infinite in {infinite} of {len(shown)} seeds"
        return {
            "protocol": self.trials[0].label,
            "request": self.trials[0].request_id,
            "world": world,
            "set": kind.set,
            "metric": metric,
            "unit": kind.unit,
            "claim": claim.status,
            "nominal_epsilon": largest((claim.epsilon, claim.nominal)),
            "mean": cell.mean,
            "spread": cell.std,
            "count": cell.count,
            "asked": self.asked,
            **_extremes(shown, world, metric),
            "how": "max" if metric in LARGEST else "mean",
            "note": "; ".join(filter(None, (note, "mixed modes" * is_mixed(mode)))),
            "retained_epsilon": claim.retained_epsilon,
            INFLUENCE_MODE: mode,
            "refuted": claim.statement.is_refuted,
            "guarantee": str(claim.statement),
        }


def point_results(
    trials: Sequence[StoredTrial], points: Mapping[str, int]
) -> list[PointResult]:
    """Group the trials that have a result, given the number of each case's point."""
    asked = Counter(points.values())
    done = (trial for trial in trials if trial.has_result)
    groups = grouped(((points[t.case.name], t.label, t.request_id), t) for t in done)
    return [PointResult(own, asked[point]) for (point, _, _), own in groups.items()]


def summary_frame(
    results: Sequence[PointResult], points: "pd.DataFrame"
) -> "pd.DataFrame":
    """Return ``SweepView.summary``; ``points`` has its first columns for each case."""
    import pandas as pd

    lines = [line for result in results for line in result.lines]
    frame = pd.DataFrame(lines, columns=list(_COLUMNS)).astype(_COLUMNS)
    is_needed = {
        "retained_epsilon": frame["retained_epsilon"].notna().any(),
        INFLUENCE_MODE: (frame[INFLUENCE_MODE] != "").any(),
        "refuted": frame["refuted"].any(),
    }
    frame = frame.drop(columns=[name for name in is_needed if not is_needed[name]])
    cases = [result.trials[0].case.name for result in results for _ in result.lines]
    return points.loc[cases].reset_index(drop=True).join(frame)


def _extremes(trials: Sequence[Trial], world: str, metric: str) -> dict[str, float]:
    """Return the worst seed's and peer's values, and the spread over the peers."""
    if not trials:
        return dict.fromkeys(("worst", "peer_spread", "peer_worst"), math.nan)
    measured = [trial.measurements[world, metric] for trial in trials]
    over, unit = measured[0].set, measured[0].unit

    def worst(values: Any, retrained: Any) -> float:
        if world == "reference":
            if over == "forget":  # no retrained model remembers that set
                return float(np.fmax.reduce(values, initial=math.nan))
            retrained = np.full(len(values), math.nan)
        place = worst_index(values, retrained, metric, over, unit)
        return math.nan if place is None else float(values[place])

    known = (one.values[~np.isnan(one.values)] for one in measured)
    spreads = [float(x.std()) for x in known if x.size and np.isfinite(x).all()]
    return {
        "worst": worst(
            [trial.scores[world][metric] for trial in trials],
            [t.scores.get("reference", {}).get(metric, math.nan) for t in trials],
        ),
        "peer_spread": Cell.of(spreads).mean,
        "peer_worst": worst(
            np.concatenate([one.values for one in measured]),
            [x for trial in trials for x in _retrained_by_peer(trial, world, metric)],
        ),
    }


def _retrained_by_peer(trial: Trial, world: str, metric: str) -> Iterator[float]:
    """Yield the retrained model's value at each peer that has a value in a world."""
    other = trial.measurements.get(("reference", metric))
    known = dict(zip(other.positions, other.values, strict=True)) if other else {}
    return (known.get(i, math.nan) for i in trial.measurements[world, metric].positions)
