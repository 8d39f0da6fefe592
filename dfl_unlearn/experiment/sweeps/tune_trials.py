"""The trials of ``tune`` over all settings and seeds, and which are eligible."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from dfl_unlearn._core.files.atomic_write import to_json
from dfl_unlearn._core.notes import Note
from dfl_unlearn.accounting.guarantee_statement import NO_REQUEST, GuaranteeStatement
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.evaluation.metrics import WORLDS, Direction
from dfl_unlearn.experiment.sweeps.benchmark import PROTOCOL
from dfl_unlearn.experiment.sweeps.objects_to_config import protocol_table
from dfl_unlearn.experiment.sweeps.search_design import Candidate
from dfl_unlearn.reporting.results.benchmark_table import BenchmarkTable
from dfl_unlearn.reporting.results.benchmark_trials import StoredTrial
from dfl_unlearn.reporting.results.cell import NO_VALUE
from dfl_unlearn.reporting.results.comparison_rows import Row
from dfl_unlearn.reporting.results.matching_retraining import (
    ACCURACY_MARGIN,
    KEPT,
    LEFT_MARGIN,
    excess,
    signal_metric,
)
from dfl_unlearn.reporting.results.merged_trials import merge_trials
from dfl_unlearn.unlearning.contracts import UnlearningProtocol
from dfl_unlearn.unlearning.cost import COST_COLUMNS, Cost
from dfl_unlearn.unlearning.protocol_json import protocol_or_stored
from dfl_unlearn.unlearning.protocols.retrain import Retrain

_Setting = tuple[object, ...]
"""Seed, request, and the value on each other axis."""
_OBJECTIVE, _LEFT = "tuning objective", "signal left"  # no metric has such a name
MaxCost = float | Mapping[str, float] | None
COST_FIELDS = {
    "gradients": "gradient_evaluations",
    "bytes": "payload_bytes",
    "time": "simulated_seconds",
}
"""The costs that a budget can limit."""


def cost_limits(max_cost: MaxCost) -> Mapping[str, float]:
    """Return a budget by the keys of ``COST_FIELDS``; a number limits the gradients."""
    if max_cost is None:
        return {}
    return max_cost if isinstance(max_cost, Mapping) else {"gradients": max_cost}


@dataclass(frozen=True, kw_only=True)
class TuningTrial:
    """One choice of hyperparameters, measured on the validation samples.

    Attributes:
        protocol: The protocol.
        values: The values from the search space; empty for the first trial.
        reason: Why a result is missing in some setting, or "".
        settings: The settings in which it has a result.
        scores: The mean of each metric and cost.
        objective: The mean objective; with ``retrained``, its mean distance.
        untouched: The same for the models before the request; NaN if it has none.
        cost: Its gradients as a fraction of retraining's, in the costliest setting.
        preparation: The same for the gradients that precede any request.
        guarantee: Its weakest guarantee.
        epsilon: Its largest guaranteed epsilon, or 0.
        bytes: Like ``cost``, for the bytes sent.
        time: Like ``cost``, for the simulated time.
        accuracy: The mean accuracy on the kept classes; NaN if it was not measured.
        left: How far a backdoor's or class's score exceeds retraining's, at least 0.
            For other requests it is NaN, unless the result is exact.
        time_is_lower_bound: As for an ``Outcome``, in any setting.
        untouched_accuracy: The ``accuracy`` of the models before the request.
        one_gradient: The ``cost`` of one gradient; counts are rounded to that.
    """

    protocol: UnlearningProtocol
    values: Mapping[str, Any]
    reason: str
    settings: frozenset[_Setting] = field(default=frozenset(), repr=False)
    scores: Mapping[str, float] = field(default_factory=dict)
    objective: float = math.nan
    untouched: float = math.nan
    cost: float = math.nan
    preparation: float = math.nan
    guarantee: GuaranteeStatement = NO_REQUEST
    epsilon: float = 0.0
    bytes: float = math.nan
    time: float = math.nan
    accuracy: float = math.nan
    left: float = math.nan
    time_is_lower_bound: bool = False
    untouched_accuracy: float = math.nan
    one_gradient: float = field(default=0.0, repr=False)

    @property
    def claim(self) -> str:
        """Its weakest certificate status."""
        return self.guarantee.status

    @property
    def costs(self) -> dict[str, float]:
        """The costs by the keys of a budget."""
        return {"gradients": self.cost, "bytes": self.bytes, "time": self.time}

    def share_of(self, max_cost: MaxCost) -> float:
        """Return the largest fraction that it uses of a limit, or else ``cost``."""
        limits = cost_limits(max_cost)
        return max((self.costs[k] / limits[k] for k in limits), default=self.cost)

    def keeps(self, max_cost: MaxCost) -> bool:
        """Return whether it is within a budget, apart from rounding."""
        least = replace(self, cost=self.cost - self.one_gradient)
        return least.share_of(max_cost) <= 1 + 1e-9

    def beats(self, other: TuningTrial) -> bool:
        """Return whether it is clearly more accurate, and forgets about as well."""
        is_better = self.accuracy > other.accuracy + ACCURACY_MARGIN
        return is_better and self.left <= other.left + LEFT_MARGIN


class TrialReader:
    """Reads the trials from the sweeps of all seeds."""

    def __init__(
        self,
        tables: Sequence[BenchmarkTable],
        retraining: Retrain,
        metrics: Sequence[str],
        direction: Direction,
        stated: Mapping[str, Any],
    ) -> None:
        """Index the sweeps; the first metric is the objective.

        ``stated`` has, for each case that was run under other defaults, the table of
        the candidate that it stands for.

        Raises:
            UnsupportedRequestError: If retraining has no result to compare costs with.
        """
        self._metrics, self._direction, self._stated = metrics, direction, stated
        self._trials: dict[str, list[StoredTrial]] = {}
        for trial in (t for table in tables for b in table.blocks for t in b.trials):
            case = trial.case
            key = to_json("protocol", stated.get(case.name, case.point[PROTOCOL]))
            self._trials.setdefault(key, []).append(trial)
        self._retraining: dict[_Setting, Cost] = {}
        for trial in self._of(retraining):
            if not (trial.attempt and trial.attempt.cost):
                raise UnsupportedRequestError(
                    "tune: needs the result of retrain as its reference, got "
                    f"{trial.reason}"
                )
            self._retraining[_setting_of(trial)] = trial.attempt.cost

    def read(self, candidate: Candidate) -> TuningTrial:
        """Return a candidate's results."""
        trials = self._of(candidate.protocol)
        done = [t for t in trials if math.isfinite(self._objective(t, "after"))]
        reason = next((t.reason for t in trials if t.reason), "")
        if not reason and len(done) < len(trials):
            text = f"no value: {self._metrics[0]} is missing or not finite"
            reason = Note(text, short="no value")
        given: Any = {"protocol": candidate.protocol, "values": candidate.values}
        if not done:
            return TuningTrial(**given, reason=reason)
        if self._stated:
            given["protocol"] = protocol_or_stored(done[0].record["protocol"])
        rows = {row.world: row for row in merge_trials(list(map(self._scored, done)))}
        row, before = rows["after"], rows["before"]
        costs = (name for name in COST_COLUMNS if name in row.cells)
        fewest = min(cost.gradient_evaluations for cost in self._retraining.values())
        return TuningTrial(
            **given,
            reason=reason,
            settings=frozenset(map(_setting_of, done)),
            scores={name: _mean_of_all(row, name) for name in (*self._metrics, *costs)},
            objective=_mean_of_all(row, _OBJECTIVE),
            untouched=_mean_of_all(before, _OBJECTIVE),
            cost=max(self._relative(trial, "cost") for trial in done),
            preparation=max(self._relative(trial, "preparation") for trial in done),
            guarantee=row.statement,
            epsilon=row.epsilon or 0.0,
            time_is_lower_bound=row.time_is_lower_bound,
            bytes=max(self._relative(trial, "cost", "bytes") for trial in done),
            time=max(self._relative(trial, "cost", "time") for trial in done),
            accuracy=_mean_of_all(row, KEPT),
            left=row.scores[_LEFT],
            untouched_accuracy=_mean_of_all(before, KEPT),
            one_gradient=1 / (fewest or 1),
        )

    def _of(self, protocol: UnlearningProtocol) -> list[StoredTrial]:
        return self._trials[to_json("protocol", protocol_table(protocol))]

    def _scored(self, trial: StoredTrial) -> StoredTrial:
        """Add the quantities that a candidate's row averages to a trial's scores."""
        scores: dict[str, dict[str, float]]
        scores = {world: dict(trial.scores.get(world, {})) for world in WORLDS}
        for world in ("before", "after"):
            scores[world][_OBJECTIVE] = self._objective(trial, world)
        scores["after"][_LEFT] = _left(trial)
        run = repr(_setting_of(trial))  # each setting has its own original models
        return replace(trial, method="candidate", request_id=run, scores=scores)

    def _objective(self, trial: StoredTrial, world: str) -> float:
        value, retrained = (
            trial.scores.get(one, {}).get(self._metrics[0], math.nan)
            for one in (world, "reference")
        )
        return abs(value - retrained) if self._direction == "retrained" else value

    def _relative(
        self, trial: StoredTrial, part: str, kind: str = "gradients"
    ) -> float:
        """Return a trial's ``cost`` or ``preparation`` as a fraction of retraining."""
        spent = getattr(getattr(trial.attempt, part) or Cost(), COST_FIELDS[kind])
        unit = getattr(self._retraining[_setting_of(trial)], COST_FIELDS[kind])
        return float(spent / (unit or 1))


@dataclass(frozen=True, kw_only=True)
class ProtocolSearch:
    """One protocol's search space and trials, the first of which is as given."""

    name: str
    space: Mapping[str, Any]
    trials: tuple[TuningTrial, ...]

    @cached_property
    def comparable(self) -> tuple[TuningTrial, ...]:
        """The trials with all of the protocol's results and the first's guarantee."""
        settings = frozenset().union(*(trial.settings for trial in self.trials))
        complete = [t for t in self.trials if t.settings and t.settings == settings]
        return tuple(t for t in complete if not _is_weaker(t, complete[0]))

    def within(self, max_cost: MaxCost) -> list[TuningTrial]:
        """Return the comparable trials that keep a budget; ``retrain`` needs none."""
        if max_cost is None or isinstance(self.trials[0].protocol, Retrain):
            return list(self.comparable)
        return [t for t in self.comparable if t.keeps(max_cost)]


def _is_weaker(trial: TuningTrial, first: TuningTrial) -> bool:
    if trial.guarantee.strength < first.guarantee.strength:
        return True
    # A calibrated epsilon differs by rounding.
    return bool(first.epsilon) and trial.epsilon > first.epsilon * (1 + 1e-6)


def _mean_of_all(row: Row, metric: str) -> float:
    """Return a row's mean; NaN if a run has no value, since that could flatter it."""
    cell = row.cells.get(metric, NO_VALUE)
    return cell.mean if cell.count == row.runs else math.nan


def _left(trial: StoredTrial) -> float:
    """Return ``TuningTrial.left`` in one setting; NaN if it is not known."""
    if trial.attempt and trial.attempt.claim == "exact":
        return 0.0
    signal = signal_metric([trial.scores])
    # A score below retraining's shows damage, not better forgetting.
    return max(excess(trial.scores, signal), 0.0) if signal else math.nan


def _setting_of(trial: StoredTrial) -> _Setting:
    return *trial.run, *trial.setting.values()
