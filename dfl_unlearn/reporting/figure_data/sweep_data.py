"""A sweep's summary for figures: one line per point, protocol, request and metric.

The numbers are those of ``SweepView.point_results``. A line holds a metric's values
for the original, unlearned and retrained model, and one guarantee for all seeds.
"""

import math
import re
from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import compress
from typing import Any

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
from dfl_unlearn.evaluation.training_scores import VACUOUS_TRAINING
from dfl_unlearn.reporting.results.attempts import CaseAttempt
from dfl_unlearn.reporting.results.axis_labels import (
    axis_value_text,
    protocol_at_plan_index,
)
from dfl_unlearn.reporting.results.cell import Cell
from dfl_unlearn.reporting.results.combined_guarantee import CombinedGuarantee
from dfl_unlearn.reporting.results.comparison_rows import Column, Row
from dfl_unlearn.reporting.results.method_styles import (
    MethodStyle,
    ProtocolName,
    method_styles,
)
from dfl_unlearn.reporting.results.point_results import PointResult
from dfl_unlearn.reporting.results.row_frames import rows_to_frame
from dfl_unlearn.reporting.results.sweep_cases import shown
from dfl_unlearn.reporting.results.sweep_dimensions import Dimension, training_work
from dfl_unlearn.reporting.results.sweep_filters import (
    Where,
    column_name,
    matching,
    with_full_names,
)
from dfl_unlearn.reporting.results.sweep_view import SweepView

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
class SummaryLine:
    """One metric of one protocol at one point: before, after and retrained.

    Attributes:
        group: Point, protocol and request.
        setting: The same as a mapping, with ``sweep`` and the dimensions too; a
            value that it lacks is "".
        claim: The guarantee after the request.
        metric: Registered name.
        set: The data it is measured on, or "".
        unit: Unit of the values.
        worlds: The cells under ``before``, ``after`` and ``reference``, if finite.
        result: The trials and rows behind it.
        influence_mode: The modes behind a metric of influence, or "".
        name: The user's name for the protocol, or else its label.
    """

    group: Group
    setting: Mapping[str, Any]
    claim: CombinedGuarantee
    metric: str
    set: str
    unit: str
    worlds: Mapping[World, Cell]
    result: PointResult
    name: str
    influence_mode: str = ""

    @property
    def after(self) -> Cell | None:
        """The value after the request."""
        return self.worlds.get("after")

    @property
    def row(self) -> Row:
        """The row of its protocol."""
        return self.result.rows["after"]

    @property
    def missing_seeds(self) -> int:
        """The number of attempts that gave no value in any world."""
        return max(
            0, len(self.row.attempts) - sum(x.count for x in self.worlds.values())
        )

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
    def values(self) -> list[Cell]:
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
        is_plain = not (self.x or claim.status or claim.training_epsilon)
        if is_plain or claim.training_epsilon == math.inf:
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

    @property
    def axes(self) -> tuple[str, ...]:
        """The varied axes."""
        return self.view.axes

    @cached_property
    def axis_names(self) -> tuple[str, ...]:
        """Display names of the axes."""
        return tuple(self.view.names.titles[axis] for axis in self.axes)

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
        named = method_styles(
            ProtocolName.of(x.name, x.group[1]) for x in self._all_lines
        )
        return ChainMap(named, by_label)  # type: ignore[arg-type]  # it is only read

    @property
    def has_requests(self) -> bool:
        """Whether it scores unlearning, and not only training."""
        return any(request for _, _, request in self.results)

    def axis_name(self, axis: str) -> str:
        """Return the display name of an axis or a dimension."""
        if self.path(axis) == "training.trainer.epsilon" and self.has_requests:
            return "epsilon of training"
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

    def as_columns(self, setting: Mapping[str, Any]) -> dict[str, Any]:
        """Return a setting by a frame's names, without the kinds of whole values."""
        kinds = {f"{axis}.use" for axis in self.axes}
        named = {axis: x for axis, x in setting.items() if axis not in kinds}
        return {column_name(self.view, axis): x for axis, x in named.items()}

    def path(self, name: str) -> str:
        """Return the dotted path of an axis or a dimension."""
        return self.dimensions[name].path if name in self.dimensions else name

    def parts_of(self, *axes: str) -> list[str]:
        """Return the dimensions of each axis of whole tables, or else the axis."""
        parts = grouped((one.axis, name) for name, one in self.dimensions.items())
        return [name for axis in axes for name in parts.get(axis, [axis])]

    def is_of_others(self, name: str, protocol: str) -> bool:
        """Return whether a setting concerns only other protocols."""
        names: set[str] = set()
        for field in self.path(name).split(","):
            keys = field.strip().split(".")
            if len(keys) < 3 or keys[0] != "unlearning" or not keys[1].isdecimal():
                return False
            names.add(protocol_at_plan_index(int(keys[1]), self.view.plan))
        return any(names) and re.split("[ .]", protocol)[0] not in names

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
        return self._frame_columns_in("after")

    @cached_property
    def _reference_columns(self) -> Mapping[str, Mapping[Group, Any]]:
        return self._frame_columns_in("reference")

    def _frame_columns_in(self, world: World) -> dict[str, dict[Group, Any]]:
        results = {group: x for group, x in self.results.items() if world in x.rows}
        rows = [result.rows[world] for result in results.values()]
        metrics = list(dict.fromkeys(metric for row in rows for metric in row.cells))
        frame = rows_to_frame(rows, metrics, pooled=True)
        frame["name"] = [row.name for row in rows]
        firsts = (result.trials[0] for result in results.values())
        frame["setting"] = [self.view.names.title(t.case, t.request) for t in firsts]
        return {
            str(name): dict(zip(results, column.tolist(), strict=True))
            for name, column in frame.items()
        }

    def value_of_reference(self, line: SummaryLine, axis: str) -> Any:
        """Return the value of a line's retrained models on an axis; "" if none."""
        if axis not in self._further_columns or axis in line.result.trials[0].facts:
            return line.setting[axis]
        value = self._reference_columns.get(axis, {}).get(line.group)
        return _or_blank(None if value == math.inf else value)

    @cached_property
    def points_by_case(self) -> Mapping[str, Place]:
        """The point of each case, by case name."""
        names = {axis: self.view.names.in_figures(axis) for axis in self.view.axes}
        points = {}
        for case in self.view.cases:
            cells = {axis: _or_blank(shown(x)) for axis, x in case.point.items()}
            points[case.name] = tuple(
                names[axis].get(x, x) for axis, x in cells.items()
            )
        return points

    @cached_property
    def places(self) -> tuple[Place, ...]:
        """The points with a complete case, in the order of the cases."""
        done = (case.name for case in self.view.cases if case.status == "done")
        return tuple(dict.fromkeys(self.points_by_case[name] for name in done))

    @cached_property
    def lines(self) -> tuple[SummaryLine, ...]:
        """The lines that ``where`` selects, in the order of the cases."""
        lines = self._all_lines
        settings, names = [x.setting for x in lines], [x.name for x in lines]
        where = with_full_names(self.view, self.where)
        return tuple(compress(lines, matching(self.view, settings, where, names)))

    def lines_of_column(self, name: str) -> list[SummaryLine]:
        """Return lines for a numeric column of the frame that is no measured metric."""
        unit = info_of(registry.get(name)).unit if name in registry else ""
        column: Any = {"metric": name, "unit": unit, "set": "", "influence_mode": ""}
        return [
            replace(line, worlds={"after": cell}, **column)
            for group, line in {line.group: line for line in self.lines}.items()
            if math.isfinite((cell := self._cell_of_column(name, group)).mean)
        ]

    def _cell_of_column(self, name: str, group: Group) -> Cell:
        result = self.results[group]
        row = result.rows["after"]
        if cell := row.cells.get(name) or row.facts.get(name):
            return cell
        for dimension in self.view.dimensions:
            if dimension.name == name and dimension.is_number:
                return dimension.cell(trial.case.name for trial in result.trials)
        value = self.frame_columns.get(name, {}).get(group, "")
        mean = value if type(value) in (int, float) else math.nan
        return Cell(mean=mean, std=math.nan, count=row.runs, total=row.runs)

    def caveats(self, lines: Sequence[SummaryLine]) -> Iterator[str]:
        """Yield sentences on unequal work, vacuous epsilons and missing results."""
        yield from training_work((x.result.trials[0].case for x in lines), self.axes)
        claims = [line.claim for line in lines]
        if any(claim.statement.is_vacuous for claim in claims):
            yield f"Some guarantees are {VACUOUS}."
        if any(VACUOUS_ABOVE < (x.training_epsilon or 0) < math.inf for x in claims):
            yield VACUOUS_TRAINING
        cases = self.view.cases
        if lacking := [case for case in cases if case.refused or case.error]:
            yield (
                "Results that were refused or failed are not drawn. The sweep has such "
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
            max(own, key=lambda line: len(line.row.attempts)) for own in alike.values()
        ]

    @cached_property
    def _all_lines(self) -> tuple[SummaryLine, ...]:
        cases = grouped((place, case) for case, place in self.points_by_case.items())
        return tuple(
            line for group in self.results for line in self._of(group, cases[group[0]])
        )

    def _of(self, group: Group, cases: Sequence[str]) -> Iterator[SummaryLine]:
        """Yield a line for each metric of a result, given the cases of its point."""
        (place, protocol, request), result = group, self.results[group]
        setting = {"sweep": self.view.name, "protocol": protocol, "request": request}
        setting.update(zip(self.axes, place, strict=True))
        for name, dimension in self.dimensions.items():
            if name in self._further_columns:
                value = self.frame_columns[name][group]
                setting[name] = _or_blank(None if value == math.inf else value)
            else:
                setting[name] = _or_blank(self.view.names.value_in(dimension, cases))
        given = self.view.names.given_methods(result.trials[0].case)
        kinds = {metric: kind for (_, metric), kind in result.measured.items()}
        for metric, kind in kinds.items():
            cells = {w: result.cell(w, metric) for w in WORLDS}
            yield SummaryLine(
                group=group,
                setting=setting,
                claim=self.claims[group],
                metric=metric,
                set=kind.set,
                unit=kind.unit,
                worlds={w: x for w, x in cells.items() if math.isfinite(x.mean)},
                result=result,
                name=given.get(protocol, protocol),
                influence_mode=kind.mode,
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
    def claims(self) -> Mapping[Group, CombinedGuarantee]:
        """The guarantee for each point, protocol and request."""
        rows = {group: result.rows["after"] for group, result in self.results.items()}
        targets = {
            k: _target(row.attempts[0]) for k, row in rows.items() if row.attempts
        }
        certified = {
            (group[1:], f"{epsilon:.3g}")
            for group, target in targets.items()
            if target == math.inf
            if (epsilon := rows[group].combined.certificate_epsilon)
        }
        # One axis must not mix two kinds of epsilon. It stays that of the certificates
        # if they vary after training without privacy.
        known = set(targets.values()) - {math.inf}
        if len(known) < 2 or None in known or len(dict(certified)) < len(certified):
            targets = {}
        claims = {}
        for group, row in rows.items():
            claim = row.combined
            spent = (
                None if claim.training_epsilon == math.inf else claim.training_epsilon
            )
            claims[group] = replace(claim, training_epsilon=targets.get(group, spent))
        return claims


def _target(attempt: CaseAttempt) -> float | None:
    """Return the target of private training, if any; infinity without privacy."""
    return attempt.training_epsilon or (None if attempt.epsilon_before else math.inf)


def common_name(lines: Sequence[SummaryLine]) -> str:
    """Return the name that a protocol's lines share, or else its label."""
    names = {line.name for line in lines}
    return names.pop() if len(names) == 1 else lines[0].group[1]


def bound_remark(lines: Iterable[SummaryLine]) -> str:
    """Return a suffix for a label if any of these values is only a lower bound."""
    is_bound = any(x.row.is_lower_bound(Column.of(x.metric, "")) for x in lines)
    return ", lower bound" * is_bound


def other_axes(sweep: SweepLines) -> list[str]:
    """Return all that can tell lines apart; an axis comes after its dimensions."""
    names = ["request"]
    names += (
        name for axis in sweep.view.axes for name in (*sweep.parts_of(axis), axis)
    )
    asked = (name for name in sweep.dimensions if name in sweep.columns)
    return list(dict.fromkeys((*names, *asked)))


def format_axis_values(names: Iterable[str], values: Iterable[object]) -> str:
    """Format ``axis = value`` pairs, skipping those without a value."""
    return ", ".join(
        f"{name} = {axis_value_text(value)}"
        for name, value in zip(names, values, strict=True)
        if value != ""
    )


def _or_blank(value: Any) -> Any:
    """Return a setting's value; "" if it is missing."""
    is_missing = value is None or (isinstance(value, float) and math.isnan(value))
    return "" if is_missing else value
