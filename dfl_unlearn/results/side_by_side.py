"""Protocols on one request beside the network before it and the retrained one.

The terminal, the page, the figure and the data frame all show this one table.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from dfl_unlearn._base.stats import round_up, size
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.requests.text import request_words
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.training.convergence import clearly_better, unconverged
from dfl_unlearn.evaluation.metrics import info_of, metrics
from dfl_unlearn.results.figures.series import CLAIM_WORDS, claim_status
from dfl_unlearn.results.view import ResultsView
from dfl_unlearn.store.table import NETWORK, ResultsTable
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.cost import Cost

TRIGGER = "attack-success"
CLASS = "test-accuracy-gone"
UNCONVERGED = "Training had not converged"
PREPARATION = "also needs a preparation"
MOST_NAMED = 5
"""Protocols that a headline names; of more it gives the range."""
COSTS = {
    "gradients": "per sample, summed over all peers",
    "bytes": "sent in all messages",
    "peers": "how many compute",
    "time": "on the simulated network",
}
"""The cost columns of every comparison, and what they mean."""


@dataclass(frozen=True, kw_only=True)
class Column:
    """One score of the table.

    Attributes:
        metric: Registered name, and the key in a row's ``scores``.
        short: One word for a narrow table.
        title: A few words for a wide table or an axis.
        meaning: What is measured, for a legend.
        unit: ``fraction``, or "" for errors and losses.
    """

    metric: str
    short: str
    title: str
    meaning: str
    unit: str = "fraction"

    def shown(self, value: float | None) -> str:
        """Return a value as text; fractions in percent."""
        if value is None or math.isnan(value):
            return "-"
        return f"{100 * value:.1f} %" if self.unit == "fraction" else f"{value:.3g}"


@dataclass(frozen=True, kw_only=True)
class Row:
    """One network of the table.

    Attributes:
        name: ``before``, ``retrained``, or the label of a protocol.
        world: ``before``, ``reference``, or ``after`` for a protocol.
        scores: Metric -> mean over the peers, as far as it was measured.
        table: The metric rows behind the scores, with every peer's value.
        outcome: What the protocol gave back; None in the two yardsticks.
    """

    name: str
    world: Literal["before", "reference", "after"]
    scores: Mapping[str, float]
    table: ResultsTable
    outcome: Outcome | None = None

    @property
    def cost(self) -> Cost | None:
        """What the protocol took; None in the yardsticks."""
        return None if self.outcome is None else self.outcome.cost

    @property
    def costs(self) -> tuple[str, ...]:
        """The cells under ``COSTS``; "-" for what an older outcome did not store."""
        return ("",) * len(COSTS) if self.cost is None else _cost_cells(self.cost)

    @property
    def status(self) -> str:
        """The certificate's status, ``none`` without one, "" in the yardsticks."""
        return "" if self.outcome is None else claim_status(self.outcome.certificate)

    @property
    def claim(self) -> str:
        """The status in words with its epsilon, and whether the work is unfinished."""
        if self.outcome is None:
            return ""
        words, certificate = CLAIM_WORDS[self.status], self.outcome.certificate
        if certificate is not None and certificate.epsilon:
            words += f", ε = {round_up(certificate.epsilon):g}"
        if self.outcome.status != "complete" and self.status != "pending":
            words += f", {self.outcome.status.replace('_', ' ')}"
        return words


@dataclass(frozen=True, kw_only=True)
class SideBySide:
    """What came of one request.

    Attributes:
        request: The request.
        what: What was forgotten, e.g. ``all data of peer 3 (150 rows)``.
        columns: The scores that were measured: those of what is forgotten, the most
            telling one first, then those of the test rows and the kept rows.
        rows: Before, retrained where there is a reference, then the protocols.
        notes: What a reader must know to read the numbers rightly, in sentences.
    """

    request: ForgetRequest
    what: str
    columns: tuple[Column, ...]
    rows: tuple[Row, ...]
    notes: tuple[str, ...]

    @property
    def headline(self) -> str:
        """What was forgotten and what that did to the first column, in one sentence."""
        tried = [row for row in self.rows if row.outcome is not None]
        if self.request.is_nothing:
            return "Nothing was to be forgotten: the network is as it was trained."
        if not self.columns:
            return f"Forgetting {self.what} by {_listed([r.name for r in tried])}."
        column = self.columns[0]
        before = _rounded(column, self.rows[0])
        gone = (
            "that class"
            if self.request.kind == "class"
            else "the classes that go with it"
        )
        start = {
            TRIGGER: f"the planted trigger fooled the network on {before} of the "
            "images before",
            CLASS: f"accuracy on {gone} was {before} before",
        }.get(column.metric, f"{column.meaning} was {before} before")
        parts = _afterwards(column, tried)
        if all(row.name != "retrain" for row in tried):
            again = [row for row in self.rows if row.world == "reference"]
            parts += [f"{_rounded(column, row)} if retrained" for row in again]
        return f"Forgetting {self.what}: {start}; {'; '.join(parts)}."


def score_columns(run: TrainedRun) -> tuple[Column, ...]:
    """Return all columns that a comparison on this run can have, in their order."""
    score = run.score
    word = {"mse": "squared error"}.get(score, score)
    return (
        Column(
            metric=TRIGGER,
            short="trigger",
            title="trigger works",
            meaning="share of test images with the trigger that get the planted class",
        ),
        Column(
            metric=CLASS,
            short="class",
            title="class still known",
            meaning="accuracy on the test rows of the forgotten class",
        ),
        *(
            Column(
                metric=f"{part}-{score}",
                short=short,
                title=f"{short} {word if part == 'test' else 'rows'}",
                meaning=f"{word} on the {short} rows",
                unit="fraction" if score == "accuracy" else "",
            )
            for part, short in (
                ("forget", "forgotten"),
                ("test", "test"),
                ("retain", "kept"),
            )
        ),
    )


def side_by_side(view: ResultsView) -> tuple[SideBySide, ...]:
    """Return one table per request of a view, in its order; none for a run alone."""
    columns = {column.metric: column for column in score_columns(view.run)}
    for name in view.shown_metrics:
        columns.setdefault(name, _further(name))
    tables = view.measured(tuple(columns))
    groups: dict[ForgetRequest, list[Row]] = {}
    for label, asked, outcome, table in zip(
        view.labels, view.asked, view.outcomes, tables, strict=True
    ):
        name = label.replace(f" {asked}", "", 1) if asked else label
        row = _row(name, "after", table, outcome)
        groups.setdefault(outcome.request, []).append(row)
    return tuple(
        _of_request(view, columns.values(), *group) for group in groups.items()
    )


def _cost_cells(cost: Cost) -> tuple[str, str, str, str]:
    peers, seconds = cost.computing_peers, cost.simulated_seconds
    return (
        f"{cost.gradient_evaluations:,}",
        size(cost.payload_bytes),
        "-" if peers is None else f"{peers:,}",
        "-" if math.isnan(seconds) else f"{seconds:,.{1 if seconds >= 1 else 2}f} s",
    )


def _further(metric: str) -> Column:
    """Return the column of any registered metric."""
    entry = metrics.get(metric)
    meaning = (entry.__doc__ or metric).strip().partition("\n")[0].rstrip(".")
    share = info_of(entry).unit == "fraction" and not metric.endswith("-auc")
    unit = "fraction" if share else ""
    return Column(metric=metric, short=metric, title=metric, meaning=meaning, unit=unit)


def _of_request(
    view: ResultsView,
    columns: Iterable[Column],
    request: ForgetRequest,
    tried: Sequence[Row],
) -> SideBySide:
    run = view.run
    yardsticks = [_row("before", "before", tried[0].table)]
    again = (_row("retrained", "reference", row.table) for row in tried)
    yardsticks += [row for row in again if row.scores][:1]
    what = request_words(request, run.topology.labels)
    if request.kind in ("peer", "class") and not request.is_nothing:
        count = request.size(run.data)
        what = f"{what[:-1]}, " if what.endswith(")") else f"{what} ("
        what += f"{count:,} row{'' if count == 1 else 's'})"
    measured = {metric for row in tried for metric in row.scores}
    shown = [column for column in columns if column.metric in measured]
    before, *others = (row.scores.get(TRIGGER, math.nan) for row in yardsticks)
    if others and others[0] > 0.8 * before:  # other rows than these teach the trigger
        shown.sort(key=lambda column: column.metric == TRIGGER)
    absent = [
        f"{name} cannot be measured here; evaluate(outcome, {name!r}) says why."
        for name in view.shown_metrics
        if name not in measured
    ]
    return SideBySide(
        request=request,
        what=what,
        columns=tuple(shown),
        rows=(*yardsticks, *tried),
        notes=(*view.remarks, *absent, *dict.fromkeys(_notes(run, yardsticks, tried))),
    )


def _row(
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


def _notes(
    run: TrainedRun, yardsticks: Sequence[Row], tried: Sequence[Row]
) -> Iterator[str]:
    for row in tried:
        if row.outcome and row.outcome.preparation:
            gradients, sent, _, seconds = _cost_cells(row.outcome.preparation)
            yield (
                f"{row.name} {PREPARATION}, once before any request and not "
                f"included in its row: {gradients} gradients, {sent}, {seconds} of "
                "simulated time."
            )
    if sign := unconverged(run) or _gain(run, yardsticks, tried):
        yield (
            f"{UNCONVERGED}: {sign}. What a protocol gains here comes "
            "from further training, not from forgetting; train more rounds."
        )
    if _alike(yardsticks):
        yield (
            "Even retraining hardly changes the accuracy on the forgotten rows, since "
            "other rows teach the same. That column cannot show forgetting here; a "
            "planted trigger or a whole class can."
        )
    for row in tried:
        if row.outcome and row.outcome.certificate and "conditional" in row.status:
            yield from _conditions(row.outcome.certificate)
    said: dict[str, list[Row]] = {}
    for row in tried:
        assert row.outcome is not None
        for key, text in row.outcome.info.items():
            if key.startswith("note"):
                said.setdefault(str(text), []).append(row)
    for text, rows in said.items():
        names = _listed([row.name for row in rows])
        plain = len(rows) == len(tried) > 1 or names.lower() in text.lower()
        yield text if plain else f"{names}: {text}"


def _conditions(certificate: Certificate) -> Iterator[str]:
    """Yield why a claim is conditional, in the words of its assumptions."""
    notes = {a.name: a.note for a in certificate.assumptions if a.note}
    for reason in certificate.reasons:
        name = reason.rpartition(": ")[0]
        if name in notes:
            yield f"Conditional on the {name}: {notes[name]}."
        else:
            yield f"Conditional: {reason}."


def _gain(run: TrainedRun, yardsticks: Sequence[Row], tried: Sequence[Row]) -> str:
    """Return which protocol is clearly better than before and than retraining."""
    if len(yardsticks) < 2:
        return ""  # the forgotten rows may have done harm

    def score(row: Row) -> float:
        value = row.scores.get(f"test-{run.score}", math.nan)
        return value if run.score == "accuracy" else -value

    again = yardsticks[1].scores
    if CLASS in again:  # only networks that have lost the class can be compared
        tried = [r for r in tried if r.scores.get(CLASS, 1) <= again[CLASS] + 0.01]
        yardsticks = yardsticks[1:]
    best = max(tried, key=score, default=yardsticks[-1])
    if clearly_better(run, score(best), max(map(score, yardsticks))):
        return f"{best.name} does better on the test rows than retraining"
    return ""


def _alike(yardsticks: Sequence[Row]) -> bool:
    """Tell whether no column sets the retrained network apart from the one before."""
    if len(yardsticks) < 2 or {TRIGGER, CLASS} & set(yardsticks[0].scores):
        return False
    before, again = (row.scores.get("forget-accuracy", math.nan) for row in yardsticks)
    return abs(before - again) < 0.01


def _afterwards(column: Column, tried: Sequence[Row]) -> list[str]:
    """Return each value of a column with the protocols that end at it."""
    rows = sorted(tried, key=lambda row: row.scores.get(column.metric, math.inf))
    if len(rows) > MOST_NAMED:
        low, high = _rounded(column, rows[0]), _rounded(column, rows[-1])
        span = low if low == high else f"{low} to {high}"
        return [f"{span} after the {len(rows)} protocols"]
    values = dict.fromkeys(_rounded(column, row) for row in rows)
    return [
        f"{value} after "
        + _listed([row.name for row in tried if _rounded(column, row) == value])
        for value in values
    ]


def _rounded(column: Column, row: Row) -> str:
    value = row.scores.get(column.metric, math.nan)
    if column.unit == "fraction" and math.isfinite(value):
        return f"{100 * value:.0f} %"
    return column.shown(value)


def _listed(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
