"""Comparison table of unlearning protocols, the original and the retrained model.

The terminal, the HTML report, the figure and the data frame are all built from it.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from dfl_unlearn._core.stats import format_bytes, round_up
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.request_description import describe_request
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.engine.training.convergence_warnings import (
    convergence_warning,
    is_score_clearly_better,
)
from dfl_unlearn.evaluation.metrics import info_of, metrics
from dfl_unlearn.evaluation.tables.metric_table import NETWORK, ResultsTable
from dfl_unlearn.reporting.results.figure_data.curve_helpers import (
    CLAIM_WORDS,
    certificate_status,
)
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.weak_forgetting_warning import (
    outcome_forgetting_note,
)
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.cost import Cost

TRIGGER = "attack-success"
CLASS = "test-accuracy-gone"
UNCONVERGED = "Training had not converged"
PREPARATION = "also needs precomputation"
MOST_NAMED = 5
"""Maximum number of protocols that a headline names; beyond it, a range is given."""
COSTS = {
    "gradients": "per-sample gradient evaluations of all peers",
    "bytes": "total size of all messages",
    "peers": "number of peers that compute (the unlearned peer may be one of them)",
    "time": "duration on the simulated network, not wall time",
}
"""Names and descriptions of the cost columns."""
_REFERENCE_MEANING = "the reference to match, trained from scratch on the retain set"
_ABBREVIATIONS = {"rr-du": "randomized-restart decentralized unlearning (RR-DU)"}


@dataclass(frozen=True, kw_only=True)
class Column:
    """A metric column of the comparison table.

    ``metric`` is the registered name and the key in ``Row.scores``, ``meaning`` is for
    the legend, and ``unit`` is ``fraction``, or "" for errors and losses.
    """

    metric: str
    title: str
    meaning: str
    unit: str = "fraction"

    def format_value(self, value: float | None) -> str:
        """Format a value, fractions as percentages."""
        if value is None or math.isnan(value):
            return "-"
        return f"{100 * value:.1f} %" if self.unit == "fraction" else f"{value:.3g}"


@dataclass(frozen=True, kw_only=True)
class Row:
    """One model in the comparison table.

    Attributes:
        name: ``before``, ``retrained``, or the label of a protocol.
        world: ``before``, ``reference``, or ``after`` for a protocol.
        scores: Mean over the peers of each metric that was measured.
        table: The underlying metric rows, with the value of every peer.
        outcome: The protocol's outcome; None for the original and the retrained model.
    """

    name: str
    world: Literal["before", "reference", "after"]
    scores: Mapping[str, float]
    table: ResultsTable
    outcome: Outcome | None = None

    @property
    def cost(self) -> Cost | None:
        """The protocol's cost; None for a row without an outcome."""
        return None if self.outcome is None else self.outcome.cost

    @property
    def cost_cells(self) -> tuple[str, ...]:
        """The cells under ``COSTS``; "-" for a cost that was not stored."""
        return ("",) * len(COSTS) if self.cost is None else _cost_cells(self.cost)

    @property
    def status(self) -> str:
        """The certificate's status; ``none`` without one, "" without an outcome."""
        return (
            "" if self.outcome is None else certificate_status(self.outcome.certificate)
        )

    @property
    def claim(self) -> str:
        """The displayed guarantee: status, epsilon, and any incomplete status."""
        if self.outcome is None:
            return ""
        words, certificate = CLAIM_WORDS[self.status], self.outcome.certificate
        if certificate is not None and certificate.epsilon:
            words += f", ε = {round_up(certificate.epsilon):g}"
        if self.outcome.status != "complete" and self.status != "pending":
            words += f", {self.outcome.status.replace('_', ' ')}"
        return words


@dataclass(frozen=True, kw_only=True)
class ComparisonTable:
    """The comparison table of one forget request.

    Attributes:
        request: The forget request.
        what: Description of the forget set, e.g. ``all data of peer 3 (150 samples)``.
        columns: The measured metrics: those that show forgetting, the most informative
            first, then those on the test set and the retain set.
        rows: The original model, the retrained reference if any, then the protocols.
        notes: Caveats for interpreting the numbers, as sentences.
    """

    request: ForgetRequest
    what: str
    columns: tuple[Column, ...]
    rows: tuple[Row, ...]
    notes: tuple[str, ...]

    @property
    def reference(self) -> Row | None:
        """The row of the retrained reference, if there is one."""
        return next((row for row in self.rows if row.world == "reference"), None)

    @property
    def _retraining_protocol(self) -> str | None:
        """The protocol whose row repeats that of the reference, if there is one."""
        reference = self.reference
        for row in self.rows:
            if reference and row.outcome and _duplicates_reference(row, reference):
                return row.outcome.protocol_name
        return None

    @property
    def displayed_rows(self) -> tuple[Row, ...]:
        """The rows to display: no reference if a retraining protocol repeats it."""
        if self._retraining_protocol is None:
            return self.rows
        return tuple(row for row in self.rows if row is not self.reference)

    @property
    def row_legend(self) -> dict[str, str]:
        """Legend entries for the reference row and for abbreviated protocol names."""
        used = {row.outcome.protocol_name for row in self.rows if row.outcome}
        terms = {name: text for name, text in _ABBREVIATIONS.items() if name in used}
        if self.reference is not None:
            terms[self._retraining_protocol or "retrained"] = _REFERENCE_MEANING
        return terms

    @property
    def headline(self) -> str:
        """A summary of the forget set and the effect on the first metric."""
        tried = [row for row in self.rows if row.outcome is not None]
        if self.request.is_nothing and self.request.test_items:
            return "No peer trained on these records: the models are unchanged."
        if self.request.is_nothing:
            return "The forget set is empty: the models are unchanged."
        if not self.columns:
            return (
                f"Forgetting {self.what} with {_join_names([r.name for r in tried])}."
            )
        column = self.columns[0]
        before = _format_rounded(column, self.rows[0])
        gone = "that class" if self.request.kind == "class" else "the removed classes"
        start = {
            TRIGGER: f"the backdoor's attack success rate was {before}",
            CLASS: f"test accuracy on {gone} was {before}",
        }.get(column.metric, f"{column.title} was {before}")
        parts = _describe_protocols_per_value(column, tried)
        if all(row.name != "retrain" for row in tried):
            said = [
                _format_rounded(column, r) for r in tried if r.name == "fast-retrain"
            ]
            again = [
                _format_rounded(column, r) for r in self.rows if r.world == "reference"
            ]
            parts += [f"{x} with retraining" for x in again if x not in said]
        after = ", and ".join(filter(None, (", ".join(parts[:-1]), *parts[-1:])))
        result = f" Afterwards it is {after}." if after else ""
        return f"Forgetting {self.what}: before unlearning, {start}.{result}"


def default_metric_columns(run: TrainedRun) -> tuple[Column, ...]:
    """Return the default metric columns for a run, in display order."""
    score = run.score
    word = {"mse": "mean squared error"}.get(score, score)
    return (
        Column(
            metric=TRIGGER,
            title="attack success rate",
            meaning="fraction of triggered test images misclassified as the "
            "backdoor's target",
        ),
        Column(
            metric=CLASS,
            title="forgotten-class accuracy",
            meaning="accuracy on the test samples of the forgotten class",
        ),
        *(
            Column(
                metric=f"{part}-{score}",
                title=f"{part} {'MSE' if score == 'mse' else score}",
                meaning=f"{word} on {samples}",
                unit="fraction" if score == "accuracy" else "",
            )
            for part, samples in (
                ("forget", "the samples to be forgotten (the forget set)"),
                ("test", "the held-out test set"),
                ("retain", "the remaining training samples (the retain set)"),
            )
        ),
    )


def comparison_tables(view: ResultsView) -> tuple[ComparisonTable, ...]:
    """Return one comparison table per forget request in the view, in order."""
    columns = {column.metric: column for column in default_metric_columns(view.run)}
    for name in view.shown_metrics:
        columns.setdefault(name, _metric_column(name))
    tables = view.measured(tuple(columns))
    groups: dict[ForgetRequest, list[Row]] = {}
    for label, asked, outcome, table in zip(
        view.labels, view.asked, view.outcomes, tables, strict=True
    ):
        name = label.replace(f" {asked}", "", 1) if asked else label
        row = _build_row(name, "after", table, outcome)
        groups.setdefault(outcome.request, []).append(row)
    return tuple(
        _build_table(view, columns.values(), *group) for group in groups.items()
    )


def case_notes(
    run: TrainedRun, outcomes: Sequence[Outcome], tables: Sequence[ResultsTable]
) -> list[str]:
    """Return the notes on unconverged training and on protocols that forgot nothing."""
    sign = convergence_warning(run)
    for outcome, table in zip(outcomes, tables, strict=True):
        known = [_build_row("", world, table) for world in ("before", "reference")]
        measured = [row for row in known if row.scores]
        # Without the accuracy on a forgotten class, keeping it would look like a gain.
        if outcome.request.kind != "class" or CLASS in known[1].scores:
            tried = [_build_row(outcome.label, "after", table, outcome)]
            sign = sign or _describe_beating_baselines(run, measured, tried)
    idle = [
        outcome_forgetting_note(outcome.label, outcome, table)
        for outcome, table in zip(outcomes, tables, strict=True)
    ]
    return list(filter(None, [sign and _unconverged_note(sign), *idle]))


def _unconverged_note(sign: str) -> str:
    return (
        f"{UNCONVERGED}: {sign}. Any improvement here comes from further training, not "
        "from unlearning; train for more rounds."
    )


def _duplicates_reference(row: Row, reference: Row) -> bool:
    """Return whether a row is a retraining protocol with the reference's result."""
    outcome = row.outcome
    if outcome is None or outcome.protocol_name not in ("retrain", "fast-retrain"):
        return False
    if outcome.protocol_name == "fast-retrain" and not (
        outcome.reference and outcome.state.params.equal(outcome.reference.state.params)
    ):
        return False  # another solver may reach the same scores with another model
    scores = [row.scores.get(metric, math.nan) for metric in reference.scores]
    return np.array_equal(scores, list(reference.scores.values()), equal_nan=True)


def _cost_cells(cost: Cost) -> tuple[str, str, str, str]:
    peers, seconds = cost.computing_peers, cost.simulated_seconds
    return (
        f"{cost.gradient_evaluations:,}",
        format_bytes(cost.payload_bytes),
        "-" if peers is None else f"{peers:,}",
        "-" if math.isnan(seconds) else f"{seconds:,.{1 if seconds >= 1 else 2}f} s",
    )


def _metric_column(metric: str) -> Column:
    """Return the column for any registered metric."""
    entry = metrics.get(metric)
    meaning = (entry.__doc__ or metric).strip().partition("\n")[0].rstrip(".")
    share = info_of(entry).unit == "fraction" and not metric.endswith("-auc")
    unit = "fraction" if share else ""
    return Column(metric=metric, title=metric, meaning=meaning, unit=unit)


def _build_table(
    view: ResultsView,
    columns: Iterable[Column],
    request: ForgetRequest,
    tried: Sequence[Row],
) -> ComparisonTable:
    run = view.run
    reference_rows = [_build_row("before", "before", tried[0].table)]
    again = (_build_row("retrained", "reference", row.table) for row in tried)
    reference_rows += [row for row in again if row.scores][:1]
    what = describe_request(request, run.topology.labels, run.data)
    if request.kind in ("peer", "class") and not request.is_nothing:
        count = request.size(run.data)
        what = f"{what[:-1]}, " if what.endswith(")") else f"{what} ("
        what += f"{count:,} sample{'' if count == 1 else 's'})"
    measured = {metric for row in tried for metric in row.scores}
    shown = [column for column in columns if column.metric in measured]
    before, *others = (row.scores.get(TRIGGER, math.nan) for row in reference_rows)
    if others and others[0] > 0.8 * before:  # the retain set also teaches the backdoor
        shown.sort(key=lambda column: column.metric == TRIGGER)
    absent = [
        f"{name} cannot be measured here; evaluate(outcome, {name!r}) gives the reason."
        for name in view.shown_metrics
        if name not in measured
    ]
    return ComparisonTable(
        request=request,
        what=what,
        columns=tuple(shown),
        rows=(*reference_rows, *tried),
        notes=(
            *view.remarks,
            *absent,
            *dict.fromkeys(_table_notes(run, reference_rows, tried)),
        ),
    )


def _build_row(
    name: str,
    world: Literal["before", "reference", "after"],
    table: ResultsTable,
    outcome: Outcome | None = None,
) -> Row:
    scores = {
        row["metric"]: row["value"]
        for row in table.rows
        if row["peer"] == NETWORK and row["world"] == world
    }
    return Row(name=name, world=world, scores=scores, table=table, outcome=outcome)


def _table_notes(
    run: TrainedRun, reference_rows: Sequence[Row], tried: Sequence[Row]
) -> Iterator[str]:
    for row in tried:
        if row.outcome and row.outcome.preparation:
            gradients, sent, _, seconds = _cost_cells(row.outcome.preparation)
            yield (
                f"{row.name} {PREPARATION}, done once before any request and not "
                f"counted in its row: {gradients} gradients, {sent}, {seconds} of "
                "simulated time."
            )
    if sign := convergence_warning(run) or _describe_beating_baselines(
        run, reference_rows, tried
    ):
        yield _unconverged_note(sign)
    if _retraining_changes_nothing(reference_rows):
        yield (
            "Even retraining hardly changes the forget accuracy, because the retain "
            "set contains similar samples. That column cannot show unlearning here; "
            "to see an effect, plant a backdoor or forget a whole class."
        )
    for row in tried:
        assert row.outcome is not None
        if note := outcome_forgetting_note(row.name, row.outcome, row.table):
            yield note
        if row.outcome.certificate and "conditional" in row.status:
            yield from unproven_assumption_notes(row.outcome.certificate)
    said: dict[str, list[Row]] = {}
    for row in tried:
        assert row.outcome is not None
        for key, text in row.outcome.info.items():
            if key.startswith("note"):
                said.setdefault(str(text), []).append(row)
    for text, rows in said.items():
        names = _join_names([row.name for row in rows])
        plain = len(rows) == len(tried) > 1 or names.lower() in text.lower()
        yield text if plain else f"{names}: {text}"


def unproven_assumption_notes(certificate: Certificate) -> Iterator[str]:
    """Yield one note per unproven assumption of a conditional certificate."""
    notes = {a.name: a.note for a in certificate.assumptions if a.note}
    for reason in certificate.reasons:
        name = reason.rpartition(": ")[0]
        if name in notes:
            yield f"Conditional on the {name}: {notes[name]}."
        else:
            yield f"Conditional: {reason}."


def _describe_beating_baselines(
    run: TrainedRun, reference_rows: Sequence[Row], tried: Sequence[Row]
) -> str:
    """Name a protocol that clearly beats the original and retrained model, or ""."""
    if len(reference_rows) < 2:
        return ""  # the forget set may have harmed the model

    def score(row: Row) -> float:
        value = row.scores.get(f"test-{run.score}", math.nan)
        return value if run.score == "accuracy" else -value

    again = reference_rows[1].scores
    if CLASS in again:  # compare only models that have lost the class
        tried = [r for r in tried if r.scores.get(CLASS, 1) <= again[CLASS] + 0.01]
        reference_rows = reference_rows[1:]
    best = max(tried, key=score, default=reference_rows[-1])
    if is_score_clearly_better(run, score(best), max(map(score, reference_rows))):
        return f"{best.name} does better on the test set than retraining"
    return ""


def _retraining_changes_nothing(reference_rows: Sequence[Row]) -> bool:
    """Return whether no column separates the retrained from the original model."""
    if len(reference_rows) < 2 or {TRIGGER, CLASS} & set(reference_rows[0].scores):
        return False
    before, again = (
        row.scores.get("forget-accuracy", math.nan) for row in reference_rows
    )
    return abs(before - again) < 0.01


def _describe_protocols_per_value(column: Column, tried: Sequence[Row]) -> list[str]:
    """Return one phrase per value of a column, naming the protocols that reach it."""
    rows = sorted(tried, key=lambda row: row.scores.get(column.metric, math.inf))
    if len(rows) > MOST_NAMED:
        low, high = _format_rounded(column, rows[0]), _format_rounded(column, rows[-1])
        span = low if low == high else f"{low} to {high}"
        return [f"{span} with the {len(rows)} protocols"]
    values = dict.fromkeys(_format_rounded(column, row) for row in rows)
    return [
        f"{value} with "
        + _join_names(
            [row.name for row in tried if _format_rounded(column, row) == value]
        )
        for value in values
    ]


def _format_rounded(column: Column, row: Row) -> str:
    value = row.scores.get(column.metric, math.nan)
    if column.unit == "fraction" and math.isfinite(value):
        return f"{100 * value:.0f} %"
    return column.format_value(value)


def _join_names(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
