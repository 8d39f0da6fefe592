"""The printed and exported table of some rows: its columns, caption and marks."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from dfl_unlearn._core import validate
from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.text_table import TextTable
from dfl_unlearn._core.wording import first_few
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.evaluation.metrics import direction_of, metric_named
from dfl_unlearn.evaluation.metrics import metrics as registry
from dfl_unlearn.evaluation.stream_results import CAPACITY
from dfl_unlearn.reporting.results.best_values import (
    NOISE_FLOOR,
    TIE_MARGIN,
    best_rows,
    competes,
    describe_ties,
    with_ties,
)
from dfl_unlearn.reporting.results.cell import NO_VALUE
from dfl_unlearn.reporting.results.comparison_rows import (
    COLUMNS,
    COSTS,
    FACTS,
    LOWER_BOUND_CAPTION,
    METRICS,
    RECOVERY,
    STOPPED_CAPTION,
    TOTALS_CAPTION,
    Column,
    Row,
    details_of,
)
from dfl_unlearn.reporting.results.default_attack import (
    CHANCE,
    LOSS_ATTACK,
    NO_LEAKAGE,
    REFERENCE_ATTACK,
    describe_chance,
)
from dfl_unlearn.reporting.results.matching_retraining import (
    MATCH_CAPTION,
    MATCH_TITLES,
)
from dfl_unlearn.reporting.results.merged_trials import (
    at_the_worst_peer,
    with_intervals,
)
from dfl_unlearn.unlearning.cost import TIME
from dfl_unlearn.unlearning.summary.forgetting_note import CLASS, CLEAR_DROP, TRIGGER
from dfl_unlearn.unlearning.summary.printed_names import with_method_names

Scores = Mapping[str, float]

_MAY_REMAIN = {TRIGGER: 0.1, CLASS: 0.1, "forget-accuracy": 0.5, REFERENCE_ATTACK: 0.5}
"""Share of retraining's effect that a protocol may miss; the last two are noisy."""
_WORST_PEER = "Each score is that of the worst peer in its run."
_ABBREVIATIONS = {"rr-du": "randomized-restart decentralized unlearning (RR-DU)"}


class Export(NamedTuple):
    """The options of an export; ``to_latex`` describes them."""

    columns: Sequence[str] = ()
    worst: bool = False
    intervals: bool = False

    def arranged(self, row: Row) -> Row:
        """Return a row with the numbers that were asked for."""
        row = at_the_worst_peer(row) if self.worst else row
        return with_intervals(row, worst=self.worst) if self.intervals else row


def row_legend(rows: Sequence[Row]) -> dict[str, str]:
    """Return legend entries for details, abbreviations and the reference's row."""
    methods = [row.method for row in rows if row.runs]
    names = [method.partition(" ")[0] for method in methods]
    terms = {detail.title: detail.meaning for detail in details_of(rows)}
    terms |= {name: text for name, text in _ABBREVIATIONS.items() if name in names}
    if NOISE_FLOOR in methods:
        terms["noise floor"] = "differs from the reference only by its seed"
    for name in ("retrained", "retrain", "fast-retrain"):
        if name in names:
            meaning = "the reference to match, trained from scratch on the retain set"
            return terms | {name: meaning}
    return terms


def table_columns(
    sections: Iterable[Sequence[Row]], named: Iterable[Column]
) -> list[Column]:
    """Return the columns of the printed table, from which all other outputs start.

    These are the standard columns that were measured, and those that are ``named``. Of
    the two membership attacks, a section has the one that suits its request.
    """
    requested = {column.metric: column for column in named}
    rows = [row for own in sections for row in _with_one_attack(own, requested)]
    columns = _measured_columns(rows, requested)
    return [c for c in columns if c.metric != RECOVERY or RECOVERY in requested]


def _measured_columns(
    rows: Sequence[Row], requested: Mapping[str, Column]
) -> list[Column]:
    """Return every column in which some row has a value, in display order."""
    added = (
        column
        for name, column in requested.items()
        if name not in COLUMNS or name in FACTS or not registry.is_built_in(name)
    )
    known = {column.metric: column for column in (*METRICS, *added, *COSTS)}
    return [known[name] for name in known if any(name in row.cells for row in rows)]


def text_table(
    sections: Sequence[tuple[str, Sequence[Row]]],
    named: Iterable[Column],
    notes: Sequence[str],
    *,
    over: str = "",
    metrics: Iterable[str] | None = None,
    reference: Row | None = None,
    export: Export | None = None,
) -> TextTable:
    """Return the table that is printed and exported.

    Args:
        sections: The title and the rows of each setting.
        named: Columns to show, where measured, in addition to the standard ones.
        notes: Caveats.
        over: What the runs of a row are, e.g. ``3 seeds``; "" for a single run.
        metrics: The columns to keep, by metric name; None gives ``table_columns``.
        reference: The retrained model's row, which the only section may leave out.
        export: The options of an export, whose columns have one unit each.

    Raises:
        InvalidArgumentError: If the table cannot show one of the ``metrics``.
    """
    means = {metric for _, own in sections for row in own for metric in row.cells}
    if export:
        sections = [(title, [*map(export.arranged, own)]) for title, own in sections]
        reference = reference and export.arranged(reference)
    requested = {column.metric: column for column in named}
    rows = [row for _, section in sections for row in section]
    if metrics is None:
        columns = table_columns((own for _, own in sections), requested.values())
        sections = [
            (title, _with_one_attack(own, requested)) for title, own in sections
        ]
        rows = [row for _, section in sections for row in section]
    else:
        measured = {c.metric: c for c in _measured_columns(rows, requested)}
        names = [*map(metric_named, [metrics] if isinstance(metrics, str) else metrics)]
        for name in names or [""] * bool(export):  # an export needs a column
            if export and export.worst and name in means - measured.keys():
                raise InvalidArgumentError(
                    f"metrics: must have a value at each peer for peers='worst', got "
                    f"{name!r}, which describes the whole network; leave it out, or "
                    "use peers='mean'"
                )
            validate.one_of(tuple(measured), metrics=name)
        columns = [measured[name] for name in names]
    if export:
        columns = [column.with_one_unit(rows) for column in columns]
    chosen = [column.metric for column in columns]
    details = details_of(rows)
    if metrics is not None and CAPACITY not in chosen:
        details = [x for x in details if not x.name.startswith(CAPACITY)]
    judged = metrics is None and any(row.match for row in rows)

    def cells(row: Row, retrained: Scores) -> list[str]:
        name = row.name
        if not row.runs:  # a note gives the details
            return [name, Note.of(row.reason).short]
        texts = {column: row.text(column) for column in columns}
        if _leads_by_the_forgotten_class(row.scores, retrained):
            texts[COLUMNS[RECOVERY]] = "class kept"
        return [
            name,
            *(row.match.cells() if row.match else ["", "", ""]) * judged,
            *(texts[column] for column in columns),
            *(detail.text(row) for detail in details),
            row.guarantee_with_delta if export else row.guarantee,
        ]

    def lines(section: Sequence[Row]) -> list[list[str]]:
        retrained = next((r.scores for r in _retrained_rows(section, reference)), {})
        return [cells(row, retrained) for row in section]

    footnote = _WORST_PEER if export and export.worst else ""
    caption = "" if footnote else "Metrics are means over the peers."
    legend = {column.title: column.meaning for column in columns if column.meaning}
    if over:
        spread = "standard deviation"
        if export and export.intervals:
            spread = "half the width of its 95 % t interval"
        caption = f"Mean ± {spread} over {over}. {caption}".rstrip()
        legend["guarantee"] = "the weakest certificate and the largest ε of all runs"
    if any("/" in row.text(column) for row in rows for column in columns):
        caption += " (k/n): only k of n runs have a value."
    costs = [column for column in columns if column in COSTS]
    if costs and any(trial.stream for row in rows for trial in row.trials):
        stopped = any(row.has_stopped and row.text(costs[0]) for row in rows)
        caption += f" {TOTALS_CAPTION}" + f" {STOPPED_CAPTION}" * stopped
    if TIME in chosen and any(row.time_is_lower_bound for row in rows):
        caption += f" {LOWER_BOUND_CAPTION}"
    ranges = [_chance(section, chosen, reference) for _, section in sections]
    if chance := describe_chance(ranges):
        caption += f" An {chance}."
        if any(
            map(_has_exact_outlier, (own for _, own in sections), ranges, strict=True)
        ):
            caption += f" {NO_LEAKAGE}"
    ties = describe_ties(
        replicated=bool(over),
        noise_floor=any(row.method == NOISE_FLOOR for row in rows),
    )
    margin = TIE_MARGIN if ties else 0.0
    leading = len(MATCH_TITLES) * judged
    marks = [_best_cells(own, columns, reference, margin) for _, own in sections]
    best = [{(k, leading + place) for k, place in cells} for cells, _ in marks]
    why_marked = _why_marked(columns, marks)
    if judged:
        caption += f" {MATCH_CAPTION}"
        ties = f"a match, {ties}"
        for marked, (_, section) in zip(best, sections, strict=True):
            verdicts = enumerate(row.match and row.match.verdict for row in section)
            marked |= {(k, leading) for k, verdict in verdicts if verdict == "yes"}
    titles = (
        c.title + f" ({c.unit_in_title})" * bool(c.unit_in_title) for c in columns
    )
    strongest_first = sorted(rows, key=lambda row: row.statement.strength, reverse=True)
    return TextTable(
        head=[
            "",
            *MATCH_TITLES * judged,
            *titles,
            *(detail.title for detail in details),
            "guarantee",
        ],
        sections=[
            (with_method_names(title), lines(section)) for title, section in sections
        ],
        caption=caption.lstrip(),
        legend=legend | row_legend(rows),
        notes=[*map(with_method_names, notes)],
        leading=leading,
        split_at=1 + leading + sum(column not in COSTS for column in columns),
        directions={
            k: direction_of(c.metric) for k, c in enumerate(columns, 1 + leading)
        },
        metrics=dict(enumerate(chosen, 1 + leading)),
        units={k: c.unit_in_title for k, c in enumerate(columns, 1 + leading)},
        guarantees={r.guarantee_with_delta: r.mark for r in strongest_first if r.words},
        footnote=footnote,
        best=best,
        ties=ties,
        why_marked=why_marked,
    )


def _shown_attack(rows: Sequence[Row]) -> str:
    """Return the attack that suits a section, if all its rows have that one."""
    suits = all(row.attack == REFERENCE_ATTACK for row in rows)
    measured = all(REFERENCE_ATTACK in r.cells for r in rows if LOSS_ATTACK in r.cells)
    return REFERENCE_ATTACK if suits and measured else LOSS_ATTACK


def _with_one_attack(rows: Sequence[Row], requested: Iterable[str]) -> list[Row]:
    """Drop the other attack from a section, unless the user has named it."""
    hidden = {LOSS_ATTACK, REFERENCE_ATTACK} - {_shown_attack(rows), *requested}
    return [
        replace(row, cells={m: c for m, c in row.cells.items() if m not in hidden})
        for row in rows
    ]


def _chance(
    rows: Sequence[Row], shown: Sequence[str], reference: Row | None
) -> tuple[float, float]:
    """Return retraining's AUC in a section and its margin of chance, or NaN."""
    attack = _shown_attack(rows)
    retrained = _retrained_rows(rows, reference)
    scores = retrained[0].scores if retrained and attack in shown else {}
    return scores.get(attack, math.nan), scores.get(CHANCE, math.nan)


def _has_exact_outlier(rows: Sequence[Row], chance: tuple[float, float]) -> bool:
    (centre, margin), attack = chance, _shown_attack(rows)
    values = (row.scores.get(attack, centre) for row in rows if row.is_exact)
    return any(abs(value - centre) > margin for value in values)


def _retrained_rows(rows: Sequence[Row], reference: Row | None) -> list[Row]:
    """Return the rows with the retrained model's values, the reference first."""
    references = [row for row in (reference, *rows) if row and row.world == "reference"]
    return references + [row for row in rows if row.is_retraining]


def _excess(metric: str, scores: Scores, retrained: Scores) -> float:
    return scores.get(metric, math.nan) - retrained.get(metric, math.nan)


def _leads_by_the_forgotten_class(after: Scores, retrained: Scores) -> bool:
    """Return whether only that class lifts the test accuracy to retraining's."""
    return (
        math.isnan(after.get(RECOVERY, 0))
        and _excess(CLASS, after, retrained) > 0
        and _excess("test-accuracy", after, retrained) >= 0
    )


def _gains_by_remembering(
    metric: str, before: Scores, after: Scores, retrained: Scores
) -> bool:
    """Return whether a protocol looks good in a column because it did not forget."""
    if metric == RECOVERY:
        effects = {name: _excess(name, before, retrained) for name in _MAY_REMAIN}
        clear = [name for name in effects if effects[name] >= CLEAR_DROP]
        return any(  # the most direct measure decides
            _excess(name, after, retrained) > _MAY_REMAIN[name] * effects[name]
            for name in clear[:1]
        )
    on_test_set = metric.startswith(("test-", "own-test-", "relative-gap"))
    if on_test_set and metric not in (CLASS, "test-accuracy-kept"):
        return after.get(CLASS, 0) > retrained.get(CLASS, 0) + 0.01
    return False


class _Marks(NamedTuple):
    """A section's marked rows and columns, and why some better rows have no mark."""

    cells: list[tuple[int, int]]
    passed_over: list[tuple[str, str]]  # a reason and a row's name


def _best_cells(
    rows: Sequence[Row], columns: Sequence[Column], reference: Row | None, margin: float
) -> _Marks:
    """Return the best values of a section; column 0 has the names."""
    retrained = _retrained_rows(rows, reference)
    before = next((row.scores for row in rows if row.world == "before"), {})
    goal = dict(retrained[0].scores) if retrained else {}
    if _shown_attack(rows) != REFERENCE_ATTACK:
        goal.pop(REFERENCE_ATTACK, None)
    rivals = [
        k
        for k, row in enumerate(rows)
        if row.world == "after"
        and row.runs
        and competes(row.protocol)
        and not row.is_setting
    ]
    floor = next((row.cells for row in rows if row.method == NOISE_FLOOR), {})
    marks = _Marks([], [])
    for place, column in enumerate(columns, start=1):
        metric, direction = column.metric, direction_of(column.metric)
        if metric == REFERENCE_ATTACK:
            continue  # within its range of chance, no value is better than another
        printed = dict(enumerate(row.printed_value(column) for row in rows))
        excluded = {k: "not competing" for k in printed if k not in rivals}
        for k in rivals:
            if _gains_by_remembering(metric, before, rows[k].scores, goal):
                excluded[k] = "gaining by not forgetting"
            elif doubt := doubt_about(rows[k], column):
                excluded[k] = doubt
        eligible = {k: None if k in excluded else printed[k] for k in rivals}
        targets = (
            r.printed_value(column) for r in retrained if not doubt_about(r, column)
        )
        target = next((value for value in targets if value is not None), None)
        is_fraction = column.unit == "fraction"
        scale = 100 if is_fraction else 1  # printed in percent
        marked = with_ties(
            best_rows(eligible, direction, target),
            {k: rows[k].cells[metric] for k in rivals if eligible[k] is not None},
            direction=direction,
            retrained=math.nan if target is None else float(target) / scale,
            floor=floor.get(metric) if is_fraction else None,
            margin=margin if is_fraction else 0.0,
        )
        marks.cells.extend((k, place) for k in marked)
        marks.passed_over.extend(
            (reason, rows[other].name)
            for other, reason in excluded.items()
            for k in marked
            if best_rows({j: printed[j] for j in (k, other)}, direction, target)
            == [other]
        )
    return marks


def doubt_about(row: Row, column: Column) -> str:
    """Return why a cell cannot be compared with others, or ""."""
    if row.reason or row.cells.get(column.metric, NO_VALUE).count < row.runs:
        return "lacking a run"
    return "only a lower bound" * row.is_lower_bound(column)


def _why_marked(columns: Sequence[Column], marks: Sequence[_Marks]) -> str:
    """Return why some rows seem to beat the marked values; "" if none does."""
    marked = (columns[place - 1] for one in marks for _, place in one.cells)
    near = dict.fromkeys(
        c.title for c in marked if direction_of(c.metric) == "retrained"
    )
    sentences = [f"Best is closest to retraining in {', '.join(near)}."] * bool(near)
    passed_over = dict.fromkeys(pair for one in marks for pair in one.passed_over)
    for reason, names in grouped(passed_over).items():
        sentences.append(f"Better, but {reason}: {first_few(names)}.")
    return " ".join(sentences)
