"""The result of ``tune``: the chosen protocols, their table and their figure."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dfl_unlearn._core import html as h
from dfl_unlearn._core.key_value_format import format_settings_line
from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.tuning_record import TuningRecord, with_tuning
from dfl_unlearn._core.wording import counted
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.evaluation.metrics import Direction
from dfl_unlearn.experiment.sweeps.search_design import edge_of
from dfl_unlearn.experiment.sweeps.tune_trials import (
    MaxCost,
    ProtocolSearch,
    TuningTrial,
    cost_limits,
)
from dfl_unlearn.reporting.results.comparison_rows import Column
from dfl_unlearn.reporting.results.figure_data.gap_against_cost import (
    CostPanel,
    CostPoint,
    best_at_each_cost,
)
from dfl_unlearn.reporting.results.matching_retraining import ACCURACY_MARGIN
from dfl_unlearn.reporting.results.missing_results import missing_note
from dfl_unlearn.reporting.results.text_table_formats import TextTable
from dfl_unlearn.unlearning.contracts import UnlearningProtocol
from dfl_unlearn.unlearning.cost import LOWER_BOUND, LOWER_BOUND_REASON
from dfl_unlearn.unlearning.protocols.retrain import Retrain

if TYPE_CHECKING:
    import pandas as pd

    from dfl_unlearn.reporting.plots.paper.figure import PaperFigure

_BEST = {
    "lower": "lowest",
    "higher": "highest",
    "retrained": "smallest distance from the retrained model's",
}
_SAME_GAP = 0.005
_NOTHING = "(doing nothing)"
_AT_THE_BUDGET = 0.7  # from this fraction of it, a larger count would hardly fit


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class TuneResult:
    """The result of ``tune``: print it, and pass ``best`` to ``benchmark``.

    Its scores chose the settings, so they are too good; report the benchmark's.

    A protocol in ``best`` stores the seeds and dataset names of its tuning under
    ``tuned_on``, and a table on such a seed says so. On a dataset of the same name, its
    certificate says that it was tuned on the forget set; on others, it assumes not. A
    protocol rebuilt from the values, also by ``dataclasses.replace``, has no such
    record: its certificate takes them as fixed in advance, as those of earlier requests
    do.

    Attributes:
        searches: Each protocol's search space and trials.
        objective: The metric that was optimized.
        direction: Which of its values is best.
        max_cost: The budget, or None.
        trials: The number of trials that was asked for.
        record: The seeds and the names of the datasets.
        validation_samples: Their number, in the first setting.
        retrained: The objective of ``retrain``.
        spares_accuracy: Whether accuracy and cost take part in the choice.

    Example:
        >>> from dfl_unlearn import ForgetRequest, tune
        >>> request = ForgetRequest.class_(3)
        >>> tuned = tune(request=request, protocols="negation", trials=2, rounds=8)
        >>> tuned.to_frame()["settings"].tolist()
        ['', 'recovery_rounds=7']
    """

    searches: tuple[ProtocolSearch, ...]
    objective: Column
    direction: Direction
    max_cost: MaxCost
    trials: int
    record: TuningRecord
    validation_samples: int
    retrained: float
    spares_accuracy: bool = False

    @property
    def best(self) -> list[UnlearningProtocol]:
        """The chosen protocols; one without a trial within the budget is left out.

        Each carries the record of its tuning, which makes its guarantee conditional.
        """
        return [
            with_tuning(trial.protocol, self.record if len(search.trials) > 1 else None)
            for search in self.searches
            if (trial := self._choice(search))
        ]

    @property
    def notes(self) -> tuple[str, ...]:
        """Warnings, e.g. of a value at the edge of its range."""
        return tuple(note for search in self.searches for note in self._notes(search))

    def to_frame(self) -> "pd.DataFrame":
        """Return one row per trial.

        Returns:
            The columns ``method``, ``trial`` (from 1), ``settings`` (the values from
            the search space), ``objective``, each metric, ``cost`` and ``preparation``
            (fractions of retraining's gradients), ``claim``, ``eligible``, ``chosen``
            and ``reason``; then ``validation-accuracy``, ``signal-left``, and ``bytes``
            and ``simulated-time`` as fractions of retraining's, and ``guarantee``.
            ``objective-before`` and ``validation-accuracy-before`` are the scores of
            doing nothing.
        """
        import pandas as pd

        bounded = any(t.time_is_lower_bound for s in self.searches for t in s.trials)
        return pd.DataFrame(
            {
                "method": search.name,
                "trial": number,
                "settings": format_settings_line(trial.values),
                "objective": trial.objective,
                **trial.scores,
                "cost": trial.cost,
                "preparation": trial.preparation,
                "claim": self._claim(search, trial).status,
                "eligible": any(trial is t for t in search.within(self.max_cost)),
                "chosen": trial is self._choice(search),
                "reason": trial.reason,
                "validation-accuracy": trial.accuracy,
                "signal-left": trial.left,
                "bytes": trial.bytes,
                "simulated-time": trial.time,
                **({LOWER_BOUND: trial.time_is_lower_bound} if bounded else {}),
                "guarantee": str(self._claim(search, trial)),
                "objective-before": trial.untouched,
                "validation-accuracy-before": trial.untouched_accuracy,
            }
            for search in self.searches
            for number, trial in enumerate(search.trials, 1)
        )

    def plot(self, path: str | Path | None = None, **options: Any) -> "PaperFigure":
        """Draw each protocol's best objective at each budget, on validation samples.

        Retraining and doing nothing are drawn as references. For the same figure on the
        test set, benchmark the choices of several budgets together with ``retrain``,
        and call ``result.plot("gap.pdf", "gap-cost")``.

        Args:
            path: A ``.pdf``, ``.svg`` or ``.png`` file to save it to, or None.
            **options: ``size``, ``font``, ``font_size`` and ``title``, as in ``plot``.

        Returns:
            The figure.
        """
        from dfl_unlearn.reporting.plots.gap_against_cost import cost_figure

        lines = {}
        for search in self.searches:
            if search.comparable and not isinstance(search.trials[0].protocol, Retrain):
                points = [
                    CostPoint(t.cost, t.objective, self._claim(search, t))
                    for t in search.comparable
                ]
                higher = self.direction == "higher"
                lines[search.name] = best_at_each_cost(points, higher=higher)
        panel = CostPanel(
            title="Best trial within each budget, on validation samples",
            column=self.objective,
            lines=lines,
            untouched=self._complete.untouched if self._complete else math.nan,
            retrained=self.retrained,
            budgets=True,
        )
        figure = cost_figure([panel], **options)
        if path is not None:
            figure.save(path)
        return figure

    def __repr__(self) -> str:
        """Return the table, the chosen values and the warnings."""
        return self._text_table().to_text()

    def _repr_html_(self) -> h.Html:
        """Return the same as HTML, for notebooks."""
        return self._text_table().to_html()

    @property
    def _complete(self) -> TuningTrial | None:
        """A trial with results in all settings, which has those of doing nothing."""
        firsts = (search.comparable[0] for search in self.searches if search.comparable)
        return next((trial for trial in firsts if not trial.reason), None)

    @property
    def _rule(self) -> str:
        """The sentences that say how ``_choice`` decides."""
        if not self.spares_accuracy:
            return "Of trials that tie, the first is chosen."
        rule = "Gaps within half a point of the best tie, and the cheapest is chosen."
        if any(math.isfinite(t.left) for s in self.searches for t in s.trials):
            rule += (
                " A trial is passed over if another forgets as well and is over a point"
                " more accurate."
            )
        return rule

    def _choice(self, search: ProtocolSearch) -> TuningTrial | None:
        """Return the best trial within the budget, and of equal ones the first."""
        sign = -1 if self.direction == "higher" else 1
        eligible = search.within(self.max_cost)
        if not (self.spares_accuracy and eligible):
            return min(eligible, key=lambda trial: sign * trial.objective, default=None)
        # The gap also punishes an accuracy above retraining's, and so rewards damage.
        intact = [t for t in eligible if not any(other.beats(t) for other in eligible)]
        intact.sort(key=lambda trial: sign * trial.objective)
        best = intact[0].objective
        close = [t for t in intact if abs(t.objective - best) <= _SAME_GAP]
        return min(close, key=lambda trial: trial.share_of(self.max_cost))

    def _claim(self, search: ProtocolSearch, trial: TuningTrial) -> GuaranteeStatement:
        if trial.guarantee.holds and len(search.trials) > 1:
            return replace(trial.guarantee, status="certified_conditional")
        return trial.guarantee

    def _text_table(self) -> TextTable:
        def score(value: float) -> str:
            return self.objective.format_value(value).removesuffix(" %")

        accuracies = (t.accuracy for search in self.searches for t in search.trials)
        scored = any(map(math.isfinite, accuracies))
        others = [kind for kind in cost_limits(self.max_cost) if kind != "gradients"]
        rows, chosen = [], {}
        if (complete := self._complete) and math.isfinite(complete.untouched):
            row = ["", "", *(score(complete.untouched), _percent(0)) * 2]
            row += [_percent(complete.untouched_accuracy)] * 2 * scored
            row += [_percent(0)] * (len(others) + 1)
            rows.append([_NOTHING, *row, ""])
        for search in self.searches:
            if (trial := self._choice(search)) is None:
                why = "over budget" if search.comparable else search.trials[0].reason
                rows.append([search.name, Note.of(why).short])
                continue
            claim, first = self._claim(search, trial), search.trials[0]
            costs = first.cost, trial.cost, trial.preparation
            given, tuned, preparation = (_percent(cost) for cost in costs)
            counts = map(str, (len(search.trials), len(search.within(self.max_cost))))
            guarantee = claim.with_epsilon(trial.epsilon)
            row = [*counts, score(first.objective), given]
            row += [score(trial.objective), tuned]
            row += [_percent(first.accuracy), _percent(trial.accuracy)] * scored
            row += [
                "≥ " * (kind == "time" and trial.time_is_lower_bound)
                + _percent(trial.costs[kind])
                for kind in others
            ]
            rows.append([search.name, *row, preparation, guarantee])
            chosen[search.name] = format_settings_line(trial.values) or "as given"
        unit = " (%)" * (self.objective.unit == "fraction")
        name = self.objective.metric
        budget = self._format_costs(cost_limits(self.max_cost), "g")
        budget = budget and f" at a cost of at most {budget}"
        seeds = ", ".join(map(str, self.record.seeds))
        return TextTable(
            head=[
                *("", "trials", "eligible"),
                *(f"default {name}{unit}", "default cost (%)"),
                *(f"tuned {name}{unit}", "tuned cost (%)"),
                *("default accuracy (%)", "tuned accuracy (%)") * scored,
                *(f"tuned {kind} (%)" for kind in others),
                *("preparation (%)", "guarantee"),
            ],
            sections=[(f"Tuned for the {_BEST[self.direction]} {name}{budget}", rows)],
            caption=f"Costs are gradients relative to retrain. Scores are from "
            f"{counted(self.validation_samples, 'validation sample')} and the "
            f"seed{'s' * (len(self.record.seeds) > 1)} {seeds}; report a benchmark on "
            f"other seeds. {self._rule} The chosen values are:",
            legend=chosen,
            notes=self.notes,
            split_at=7,
            directions={},
            best=[()],
        )

    def _format_costs(self, costs: Mapping[str, float], style: str) -> str:
        """Format those costs that the budget limits."""
        named = isinstance(self.max_cost, Mapping)
        return ", ".join(
            f"{100 * costs[kind]:{style}} %" + f" of the {kind}" * named
            for kind in cost_limits(self.max_cost)
        )

    def _choice_notes(
        self, search: ProtocolSearch, trial: TuningTrial
    ) -> Iterator[str]:
        """Yield which trials, or doing nothing, score better than the chosen one."""
        sign = -1 if self.direction == "higher" else 1
        text, metric = self.objective.format_value, self.objective.metric
        eligible = search.within(self.max_cost)
        best = min(eligible, key=lambda one: sign * one.objective)
        if text(best.objective) != text(trial.objective):
            number = next(k for k, one in enumerate(search.trials, 1) if one is best)
            why = "it ties with the chosen one and costs more"
            if any(other.beats(best) for other in eligible):
                why = "another forgets as well and is more accurate"
            yield (
                f"{search.name}: trial {number} has the best {metric}, "
                f"{text(best.objective)}, but {why}."
            )
        if sign * trial.objective > sign * trial.untouched:
            yield (
                f"{search.name}: doing nothing has a better {metric} than the chosen "
                "trial."
            )

    def _notes(self, search: ProtocolSearch) -> Iterator[str]:
        name, trial = search.name, self._choice(search)
        if not search.comparable:
            yield missing_note(name, search.trials[0].reason)
            return
        if trial is None:
            cheapest = min(search.comparable, key=lambda t: t.share_of(self.max_cost))
            least = self._format_costs(cheapest.costs, ".1f")
            yield f"{name} is left out: its cheapest trial costs {least}."
            return
        if trial.accuracy < search.trials[0].accuracy - ACCURACY_MARGIN:
            yield (
                f"{name}: tuning lowers the accuracy from "
                f"{_percent(search.trials[0].accuracy)} % to "
                f"{_percent(trial.accuracy)} %; see to_frame() for the other trials."
            )
        if trial.time_is_lower_bound and "time" in cost_limits(self.max_cost):
            yield (
                f"{name} may exceed the budget, since its time is only a lower bound: "
                f"{LOWER_BOUND_REASON}."
            )
        if trial.reason:
            yield f"In some settings, {missing_note(name, trial.reason)}"
        if len(search.trials) < self.trials and not isinstance(trial.protocol, Retrain):
            why = "has no more settings" if search.space else "is empty"
            yield (
                f"{name} had {len(search.trials)} of {self.trials} trials, since its "
                f"search space {why}; see the argument space."
            )
        for key, value in trial.values.items():
            edge = edge_of(search.space[key], value)
            counts_work = edge == "high" and isinstance(value, int)
            if counts_work and trial.share_of(self.max_cost) >= _AT_THE_BUDGET:
                continue
            least_count = edge == "low" and isinstance(value, int) and value in (0, 1)
            if edge and not least_count:
                yield (
                    f"{name}: {key}={value:g} is at the {edge} edge of its range, "
                    f"{_format_range(search.space[key])}; a wider one may be better."
                )
        yield from self._choice_notes(search, trial)


def _percent(fraction: float) -> str:
    return "-" if math.isnan(fraction) else f"{100 * fraction:.1f}"


def _format_range(values: Any) -> str:
    ends = (values["low"], values["high"]) if isinstance(values, Mapping) else values
    return f"{min(ends):g} to {max(ends):g}"
