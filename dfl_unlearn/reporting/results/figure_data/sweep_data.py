"""A sweep's summary for figures: one line per point, protocol, request and metric.

The numbers are those of ``SweepView.point_results``. A line holds a metric's values
for the original, unlearned and retrained model, and one guarantee for all seeds.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import compress
from typing import TYPE_CHECKING, Any

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.wording import counted
from dfl_unlearn.accounting.certificate import VACUOUS
from dfl_unlearn.accounting.guarantee_statement import (
    NO_REQUEST,
    VACUOUS_ABOVE,
    GuaranteeStatement,
)
from dfl_unlearn.evaluation.metrics import info_of
from dfl_unlearn.evaluation.metrics import metrics as registry
from dfl_unlearn.evaluation.tables.metric_table import WORLDS, World
from dfl_unlearn.evaluation.tables.row_schema import INFLUENCE_MODE
from dfl_unlearn.evaluation.training_scores import VACUOUS_TRAINING
from dfl_unlearn.reporting.results.cell import Cell
from dfl_unlearn.reporting.results.combined_guarantee import CombinedGuarantee
from dfl_unlearn.reporting.results.figure_data.method_styles import (
    MethodStyle,
    method_styles,
)
from dfl_unlearn.reporting.results.figure_data.sweep_axis_labels import axis_value_text
from dfl_unlearn.reporting.results.figure_data.sweep_filters import (
    Where,
    matching,
    with_full_names,
)
from dfl_unlearn.reporting.results.influence_notes import (
    mixed_modes_note,
    no_arrival_note,
)
from dfl_unlearn.reporting.results.point_results import PointResult
from dfl_unlearn.reporting.results.row_frames import rows_to_frame
from dfl_unlearn.reporting.results.sweep_dimensions import Dimension
from dfl_unlearn.reporting.results.sweep_view import Attempt, Case, SweepView
from dfl_unlearn.tracing.spread_scores import FRONT_TIME
from dfl_unlearn.unlearning.cost import TIME

if TYPE_CHECKING:
    import pandas as pd

UTILITY = ("test-accuracy", "test-mse", "test-metric", "test-loss")
"""The test scores, one for each value of ``TrainedRun.score``."""
BASELINES = ("dp-gossip",)
"""Protocols that train with differential privacy instead of unlearning."""
MOST_PANELS = 24
"""Limit on the number of settings in one figure."""

Place = tuple[Any, ...]
"""A point of the sweep: one string or number per displayed axis."""
Group = tuple[Place, str, str]
"""Point, protocol, request."""


@dataclass(frozen=True, kw_only=True)
class SeedStatistics:
    """Statistics of a quantity over the seeds of a point.

    Attributes:
        mean: Mean over the seeds, or the maximum for a bound such as epsilon.
        spread: Sample standard deviation; None for fewer than two seeds.
        worst: Value of the worst seed, or None.
        count: Number of seeds with a finite value.
        asked: Number of seeds requested.
        peer_worst: Value of the worst peer over all seeds, or None.
    """

    mean: float
    spread: float | None
    worst: float | None = None
    count: int
    asked: int
    peer_worst: float | None = None

    @classmethod
    def of(cls, cell: Cell) -> "SeedStatistics":
        """Return the statistics of a cell."""
        spread = _finite_or_none(cell.std)
        return cls(mean=cell.mean, spread=spread, count=cell.count, asked=cell.total)

    @classmethod
    def from_summary(cls, row: Mapping[Any, Any]) -> "SeedStatistics":
        """Return the statistics in a row of ``SweepView.summary``."""
        return cls(
            mean=row["mean"],
            spread=_finite_or_none(row["spread"]),
            worst=_finite_or_none(row["worst"]),
            count=row["count"],
            asked=row["asked"],
            peer_worst=_finite_or_none(row["peer_worst"]),
        )


@dataclass(frozen=True, kw_only=True)
class SummaryLine:
    """One metric of one protocol at one point: before, after and retrained.

    Attributes:
        group: Point, protocol and request.
        setting: The same as a mapping: ``sweep``, the axes, ``protocol``, ``request``.
        claim: The guarantee after the request.
        metric: Registered name.
        set: The data it is measured on, or "".
        unit: Unit of the values.
        worlds: The values under ``before``, ``after`` and ``reference``, if present.
        note: Why values are withheld, or "".
        influence_mode: The modes behind a metric of influence, or "".
        name: The user's name for the protocol, or else its label.
    """

    group: Group
    setting: Mapping[str, Any]
    claim: CombinedGuarantee
    metric: str
    set: str
    unit: str
    worlds: Mapping[World, SeedStatistics]
    note: str
    name: str
    influence_mode: str = ""

    @property
    def after(self) -> SeedStatistics | None:
        """The value after the request."""
        return self.worlds.get("after")

    def values_on(self, axes: Iterable[int]) -> Place:
        """Return its point's values on the axes with these indices."""
        return tuple(self.group[0][k] for k in axes)


@dataclass(frozen=True)
class SweepCurve:
    """Summary lines at the coordinates ``x``, which is empty if they have none."""

    name: str
    x: tuple[float, ...]
    lines: tuple[SummaryLine, ...]
    world: World = "after"

    @property
    def protocol(self) -> str:
        """The protocol of the first line."""
        return self.lines[0].group[1]

    @property
    def method(self) -> str:
        """What chooses its style: the name of all lines, or else the protocol."""
        return common_name(self.lines)

    @property
    def values(self) -> list[SeedStatistics]:
        """One value per line."""
        return [line.worlds[self.world] for line in self.lines]

    @property
    def claims(self) -> list[GuaranteeStatement]:
        """One guarantee per line; none for the original and the retrained model."""
        after = self.world == "after"
        return [line.claim.statement if after else NO_REQUEST for line in self.lines]

    @property
    def is_over_certificates(self) -> bool:
        """Whether its coordinates, if they are epsilons, are those of certificates."""
        return bool(self.x) and self.lines[0].claim.training_epsilon is None

    @property
    def privacy_remark(self) -> str:
        """A suffix for legends if the protocol ended the privacy of training."""
        claim = self.lines[0].claim
        if not self.x and not claim.status and claim.training_epsilon is None:
            return ", not private"
        ended = any(line.claim.retained_epsilon == math.inf for line in self.lines)
        return ", retained ε = inf" * ended

    @property
    def can_connect_points(self) -> bool:
        """Whether the points may be joined by a line: all coordinates differ."""
        return len(set(self.x)) == len(self.lines)


@dataclass(frozen=True, eq=False)
class SweepLines:
    """A sweep's summary, organized for figures and the HTML report.

    ``columns`` are what a figure draws along or overlays. Any column of the sweep's
    frame among them becomes one of the ``dimensions``.
    """

    view: SweepView
    where: Where = None
    columns: Sequence[str | None] = ()

    @cached_property
    def axes(self) -> tuple[str, ...]:
        """The varied axes, preceded by ``sweep`` if several sweeps were joined."""
        several = len({case.sweep for case in self.view.cases}) > 1
        return (*(("sweep",) if several else ()), *self.view.axes)

    @cached_property
    def axis_names(self) -> tuple[str, ...]:
        """Display names of the axes."""
        return tuple(self.view.names.titles.get(axis, axis) for axis in self.axes)

    @cached_property
    def _texts(self) -> dict[str, Mapping[Any, str]]:
        return {axis: self.view.names.in_figures(axis) for axis in self.view.axes}

    @cached_property
    def _given_methods(self) -> dict[Place, dict[str, str]]:
        places = self.points_by_case
        return {
            places[c.name]: self.view.names.given_methods(c) for c in self.view.cases
        }

    @cached_property
    def setting_axes(self) -> tuple[int, ...]:
        """Indices of the axes whose values get their own panels in reports.

        These vary, do not select or configure a protocol, and give at most
        ``MOST_PANELS`` combinations.
        """
        chosen: list[int] = []
        for k, axis in enumerate(self.axes):
            old, new = (
                len({tuple(place[j] for j in some) for place in self.places})
                for some in (chosen, [*chosen, k])
            )
            if not axis.startswith("unlearning") and old < new <= MOST_PANELS:
                chosen.append(k)
        return tuple(chosen)

    @cached_property
    def styles(self) -> Mapping[str, MethodStyle]:
        """The colour and marker of each protocol, whatever ``where`` selects."""
        by_label = method_styles(line.group[1] for line in self._all_lines)
        return by_label | method_styles(line.name for line in self._all_lines)

    def axis_name(self, axis: str) -> str:
        """Return the display name of an axis or a dimension."""
        if axis in self.axes:
            return self.axis_names[self.axes.index(axis)]
        return self.dimensions[axis].title if axis in self.dimensions else axis

    @cached_property
    def dimensions(self) -> Mapping[str, Dimension]:
        """The dimensions that are no axis by themselves, by name."""
        known = {d.name: d for d in self.view.dimensions if d.path not in self.axes}
        return known | {
            name: Dimension(
                name=name, path=name, axis="", title=name.replace("-", " "), values={}
            )
            for name in self._further_columns
        }

    @cached_property
    def _further_columns(self) -> list[str]:
        known = {*self.axes, "request", *(d.name for d in self.view.dimensions)}
        return [
            name
            for name in self.columns
            if name is not None and name not in known and name in self.frame_columns
        ]

    @cached_property
    def results(self) -> Mapping[Group, PointResult]:
        """The result of each point, protocol and request."""
        firsts = ((result.trials[0], result) for result in self.view.point_results)
        places = self.points_by_case
        return {(places[t.case.name], t.label, t.request_id): x for t, x in firsts}

    @cached_property
    def frame_columns(self) -> Mapping[str, Mapping[Group, Any]]:
        """The columns of a study's frame, with each group's value after the request."""
        rows = [result.rows["after"] for result in self.results.values()]
        metrics = list(dict.fromkeys(metric for row in rows for metric in row.cells))
        frame = rows_to_frame(rows, metrics, pooled=True)
        frame["name"] = [row.name for row in rows]
        firsts = (result.trials[0] for result in self.results.values())
        frame["setting"] = [self.view.names.title(t.case, t.request) for t in firsts]
        return {
            str(name): dict(zip(self.results, column.tolist(), strict=True))
            for name, column in frame.items()
        }

    def expanded(self, line: SummaryLine) -> SummaryLine:
        """Return a line whose ``setting`` also has the dimensions, "" where absent."""
        more = self._dimension_values[line.group[0]]
        for name in self._further_columns:
            value = _builtin_axis_value(self.frame_columns[name][line.group])
            more = more | {name: "" if value == math.inf else value}
        return replace(line, setting={**line.setting, **more})

    @cached_property
    def _dimension_values(self) -> dict[Place, dict[str, Any]]:
        cases = grouped((place, case) for case, place in self.points_by_case.items())
        return {
            place: {
                name: _builtin_axis_value(self.view.names.value_in(dimension, own))
                for name, dimension in self.dimensions.items()
                if name not in self._further_columns
            }
            for place, own in cases.items()
        }

    @cached_property
    def points_by_case(self) -> Mapping[str, Place]:
        """The point of each case, by case name."""
        frame = self.view.case_frame.assign(sweep=self.view.sweeps)
        return dict(
            zip(frame["case"].tolist(), self._points_of_rows(frame), strict=True)
        )

    def case_texts(self, case: Case) -> list[str]:
        """Return a case's table cells: its sweep, if joined, and its point."""
        place = self.points_by_case[case.name]
        if self.axes[:1] == ("sweep",):
            place = (case.sweep, *place[1:])
        return [axis_value_text(value) for value in place]

    @cached_property
    def places(self) -> tuple[Place, ...]:
        """The points with a complete case, in the order of the cases."""
        done = (case.name for case in self.view.cases if case.status == "done")
        return tuple(dict.fromkeys(self.points_by_case[name] for name in done))

    @cached_property
    def lines(self) -> tuple[SummaryLine, ...]:
        """The lines that ``where`` selects, in the order of the summary."""
        where = with_full_names(self.view, self.where)
        lines = self._all_lines
        if where.keys() - {*self.axes, "protocol", "request"}:
            lines = tuple(map(self.expanded, lines))
        wanted = where.get("protocol", ())
        wanted = wanted if isinstance(wanted, list | tuple) else [wanted]
        settings = [
            {**line.setting, "protocol": line.name}
            if line.name in wanted
            else line.setting
            for line in lines
        ]
        kept = matching(self.view, settings, where)
        return tuple(compress(self._all_lines, kept))

    def lines_of_column(self, name: str) -> list[SummaryLine]:
        """Return lines for a numeric column of the frame that is no measured metric."""
        by_case = next((d.values for d in self.view.dimensions if d.name == name), {})
        unit = info_of(registry.get(name)).unit if name in registry else ""
        lines = []
        for group, line in {line.group: line for line in self.lines}.items():
            result = self.results[group]
            row = result.rows["after"]
            cell = row.cells.get(name) or row.facts.get(name)
            if cell is None:
                values: list[Any] = [self.frame_columns.get(name, {}).get(group)]
                if by_case:
                    values = [by_case.get(trial.case.name) for trial in result.trials]
                cell = Cell.of([x for x in values if type(x) in (int, float)])
                if not by_case:  # the value already stands for all runs
                    cell = replace(cell, count=row.runs, total=row.runs)
            if math.isfinite(cell.mean):
                blank = replace(line, metric=name, set="", note="", influence_mode="")
                after = SeedStatistics.of(cell)
                lines.append(replace(blank, unit=unit, worlds={"after": after}))
        return lines

    def bound_remark(self, metric: str, groups: Iterable[Group]) -> str:
        """Return a suffix for a label if any of these values is only a lower bound."""
        attempts = (a for group in groups for a in self.attempts.get(group, ()))
        is_bound = metric == TIME and any(a.time_is_lower_bound for a in attempts)
        return ", lower bound" * is_bound

    def influence_notes(self, lines: Sequence[SummaryLine]) -> list[str]:
        """Return the caveats on lines of influence: mixed modes and missing seeds."""
        fronts = [line for line in lines if line.metric == FRONT_TIME]
        runs = sum(len(self.attempts.get(line.group, ())) for line in fronts)
        arrived = sum(value.count for line in fronts for value in line.worlds.values())
        mixed = mixed_modes_note(line.influence_mode for line in lines)
        return list(
            filter(None, (mixed, no_arrival_note(max(0, runs - arrived), runs)))
        )

    def caveats(self, lines: Iterable[SummaryLine]) -> Iterator[str]:
        """Yield sentences on vacuous epsilons among some lines, and on missing ones."""
        claims = [line.claim for line in lines]
        if any(claim.statement.is_vacuous for claim in claims):
            yield f"Some guarantees are {VACUOUS}."
        if any((claim.training_epsilon or 0) > VACUOUS_ABOVE for claim in claims):
            yield VACUOUS_TRAINING
        cases = self.view.cases
        if lacking := [case for case in cases if case.refused or case.error]:
            yield (
                "Results that were refused or failed are not drawn. The study has such "
                f"results in {len(lacking):,} of {counted(len(cases), 'case')}, and "
                "its table gives the reasons."
            )

    def once_per_training(self, lines: Iterable[SummaryLine]) -> list[SummaryLine]:
        """Keep one protocol's line of each setting and request: that of most seeds."""
        kept = [
            k for k, axis in enumerate(self.axes) if not axis.startswith("unlearning")
        ]
        alike = grouped(((x.metric, x.group[2], x.values_on(kept)), x) for x in lines)
        return [
            max(own, key=lambda line: len(self.attempts.get(line.group, ())))
            for own in alike.values()
        ]

    @cached_property
    def _all_lines(self) -> tuple[SummaryLine, ...]:
        return tuple(
            self._line(group, own)
            for group, result in self.results.items()
            for own in grouped((line["metric"], line) for line in result.lines).values()
        )

    def _line(self, group: Group, rows: Sequence[Mapping[Any, Any]]) -> SummaryLine:
        """Merge the summary's rows of one metric, one for each world."""
        place, protocol, request = group
        fixed = {"sweep": self.view.name, "protocol": protocol, "request": request}
        known = {row["world"]: row for row in rows if math.isfinite(row["mean"])}
        worlds = {
            w: SeedStatistics.from_summary(known[w]) for w in WORLDS if w in known
        }
        last = rows[-1]
        return SummaryLine(
            group=group,
            setting=fixed | dict(zip(self.axes, place, strict=True)),
            claim=self.claims[group],
            metric=last["metric"],
            set=last["set"],
            unit=last["unit"],
            worlds=worlds,
            note=next((row["note"] for row in reversed(rows) if row["note"]), ""),
            name=self._given_methods[place].get(protocol, protocol),
            influence_mode=last[INFLUENCE_MODE],
        )

    def lines_for_metric(self, metric: str) -> tuple[SummaryLine, ...]:
        """Return the lines that have a value of a metric."""
        return tuple(
            line for line in self.lines if line.metric == metric and line.worlds
        )

    @cached_property
    def utility(self) -> tuple[SummaryLine, ...]:
        """The lines of the first test score that was measured."""
        return next(filter(None, map(self.lines_for_metric, UTILITY)), ())

    @cached_property
    def attempts(self) -> Mapping[Group, list[Attempt]]:
        """The attempts of all seeds, for each point, protocol and request."""
        return {group: x.rows["after"].attempts for group, x in self.results.items()}

    @cached_property
    def claims(self) -> Mapping[Group, CombinedGuarantee]:
        """The guarantee for each point, protocol and request."""
        claims = {group: x.rows["after"].combined for group, x in self.results.items()}
        targets = {
            k: own[0].training_epsilon for k, own in self.attempts.items() if own
        }
        for group, claim in claims.items():
            if claim.training_epsilon is not None:
                spent = _finite_or_none(claim.training_epsilon)
                claims[group] = replace(claim, training_epsilon=spent)
        if len(set(targets.values())) == 1 or None in targets.values():
            return claims  # one axis must not mix two kinds of epsilon
        return claims | {
            k: replace(claims[k], training_epsilon=x) for k, x in targets.items()
        }

    def _points_of_rows(self, frame: "pd.DataFrame") -> list[Place]:
        """Return the point of every row of a frame with the axes as columns."""
        columns = []
        for axis in self.axes:
            names = self._texts.get(axis, {})
            cells = map(_builtin_axis_value, frame[axis].tolist())
            columns.append([names.get(cell, cell) for cell in cells])
        return list(zip(*columns, strict=True)) if columns else [()] * len(frame)

    @cached_property
    def networks(self) -> Mapping[Place, tuple[str, int]]:
        """The topology family and number of peers at each point."""
        frame = self.view.networks
        families = zip(frame["family"], frame["peers"].tolist(), strict=True)
        return dict(zip(self._points_of_rows(frame), families, strict=True))


def common_name(lines: Sequence[SummaryLine]) -> str:
    """Return the name that a protocol's lines share, or else its label."""
    names = {line.name for line in lines}
    return names.pop() if len(names) == 1 else lines[0].group[1]


def other_axes(sweep: SweepLines) -> list[str]:
    """Return all that can tell lines apart; an axis comes after its dimensions."""
    names = ["sweep", "request"]
    for axis in sweep.view.axes:
        names += [name for name, d in sweep.dimensions.items() if d.axis == axis]
        names.append(axis)
    asked = (name for name in sweep.dimensions if name in sweep.columns)
    return list(dict.fromkeys((*names, *asked)))


def format_axis_values(names: Iterable[str], values: Iterable[object]) -> str:
    """Format ``axis = value`` pairs, skipping axes that a joined sweep lacks."""
    return ", ".join(
        f"{name} = {axis_value_text(value)}"
        for name, value in zip(names, values, strict=True)
        if value != ""
    )


def _finite_or_none(value: Any) -> float | None:
    return float(value) if value is not None and math.isfinite(value) else None


def _builtin_axis_value(value: Any) -> Any:
    """Convert a frame's axis value to a built-in type; missing values become ""."""
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    return value.item() if hasattr(value, "item") else value
