"""Figure data for a sweep's metric along one axis or over two."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.evaluation.tables.metric_table import World
from dfl_unlearn.reporting.results.figure_data.curve_helpers import Floats, Series
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    BASELINES,
    SummaryLine,
    SweepCurve,
    SweepLines,
    format_axis_values,
    use_whiskers_if_bands_overlap,
)

_PREFERRED: tuple[World, ...] = ("after", "before", "reference")


@dataclass(frozen=True)
class AxisScale:
    """An axis's ordered values, their spacing, and its display name."""

    values: tuple[Any, ...]
    kind: Literal["log", "linear", "names"]
    name: str = ""

    def coordinate_of(self, value: Any) -> float:
        """Return the coordinate of a value."""
        return float(self.values.index(value) if self.kind == "names" else value)


@dataclass(frozen=True)
class AxisCurves:
    """A metric along an axis in one setting, which is "" if there is no other."""

    setting: str
    scale: AxisScale
    curves: tuple[SweepCurve, ...]
    retrained: Series | None


@dataclass(frozen=True, eq=False)
class HeatGrids:
    """A metric over two axes: a named grid of means ``(up, across)``, or NaN."""

    across: AxisScale
    up: AxisScale
    unit: str
    grids: Mapping[str, Floats]


def choose_axis_scale(values: Iterable[Any], name: str = "") -> AxisScale:
    """Choose a scale: logarithmic if ratios are more even than differences."""
    distinct = tuple(dict.fromkeys(values))
    if any(isinstance(v, bool) or not isinstance(v, int | float) for v in distinct):
        return AxisScale(distinct, "names", name)
    numbers = np.array(sorted(distinct), dtype=np.float64)
    ratios = len(numbers) > 2 and numbers[0] > 0
    log = ratios and _unevenness(np.log(numbers)) < _unevenness(numbers)
    return AxisScale(tuple(sorted(distinct)), "log" if log else "linear", name)


def protocol_curves_along_axis(
    sweep: SweepLines, metric: str, axis: str
) -> list[AxisCurves]:
    """Return a curve per protocol, in a panel per setting of the other axes."""
    world, lines = _select_world_and_lines(sweep, metric, [axis])
    lines = [line for line in lines if world in line.worlds]
    scale = _axis_scale(sweep, lines, axis)

    def place(line: SummaryLine) -> float:
        return scale.coordinate_of(line.setting[axis])

    others = ("sweep", "request", *sweep.view.axes)
    by = _distinguishing_axes(lines, [axis], others)
    panels = []
    for values, own in _group_by(lines, by).items():
        curves = []
        for name, part in _by_protocol(own, world).items():
            part.sort(key=place)
            curves.append(SweepCurve(name, tuple(map(place, part)), tuple(part), world))
        plain = [line for line in own if not line.group[1].startswith(BASELINES)]
        plain = [p for p in plain if world == "after" and "reference" in p.worlds]
        first = min((line.group[1] for line in plain), default="")
        means = {
            place(p): p.worlds["reference"].mean for p in plain if p.group[1] == first
        }
        points = np.array(sorted(means.items())).T
        panels.append(
            AxisCurves(
                format_axis_values(map(sweep.axis_name, by), values),
                scale,
                use_whiskers_if_bands_overlap(curves),
                Series("retrained", *points) if means else None,
            )
        )
    return panels


def heat_map_grids_by_protocol(
    sweep: SweepLines, metric: str, axes: tuple[str, str]
) -> HeatGrids:
    """Return a grid per protocol; it never averages over another axis."""
    world, lines = _select_world_and_lines(sweep, metric, axes)
    across, up = (_axis_scale(sweep, lines, axis) for axis in axes)
    grids = {}
    by = _distinguishing_axes(lines, [], ("sweep", "request"))
    parts = {
        " ".join([name, *values]).strip(): part
        for values, own in _group_by(lines, by).items()
        for name, part in _by_protocol(own, world).items()
    }
    for name, part in parts.items():
        if len(_group_by(part, axes)) < len(part):
            others = (axis for axis in sweep.view.axes if axis not in axes)
            varied = [axis for axis in others if len(_group_by(part, [axis])) > 1]
            raise InvalidArgumentError(
                "axes: must leave one value per cell, got several, which differ in "
                f"{', '.join(varied)}; fix them with where={{{varied[0]!r}: ...}}"
            )
        grid = grids[name] = np.full((len(up.values), len(across.values)), np.nan)
        for (x, y), (line,) in _group_by(part, axes).items():
            if value := line.worlds.get(world):
                grid[up.values.index(y), across.values.index(x)] = value.mean
    return HeatGrids(across, up, lines[0].unit, grids)


def _axis_scale(
    sweep: SweepLines, lines: Iterable[SummaryLine], axis: str
) -> AxisScale:
    return choose_axis_scale(
        (line.setting[axis] for line in lines), sweep.axis_name(axis)
    )


def _unevenness(numbers: Floats) -> float:
    steps = np.diff(numbers)
    return float(steps.std() / steps.mean())


def _select_world_and_lines(
    sweep: SweepLines, metric: str, axes: Sequence[str]
) -> tuple[World, list[SummaryLine]]:
    """Return which model's values (``world``) to show, and the metric's lines."""
    names = ", ".join(sweep.view.axes)
    for axis in axes:
        if axis not in sweep.view.axes:
            raise InvalidArgumentError(
                f"axis: must be one of {names}, got {validate.safe_repr(axis)}"
            )
    lines = [line for line in sweep.lines if line.metric == metric]
    for world in _PREFERRED:
        if any(world in line.worlds for line in lines):
            return world, lines
    raise MissingInputError(
        f"{metric}: must be measured in a complete case, got no value; list it under "
        "evaluation.metrics and run the sweep"
    )


def _distinguishing_axes(
    lines: list[SummaryLine], along: list[str], others: Sequence[str]
) -> list[str]:
    """Return the ``others`` that give each protocol one line per point ``along``."""
    by: list[str] = []
    for own in _group_by(lines, ["protocol"]).values():
        for axis in others:
            repeated = len(_group_by(own, along + by)) < len(own)
            if repeated and axis not in along + by and len(_group_by(own, [axis])) > 1:
                by.append(axis)
    return by


def _by_protocol(
    lines: list[SummaryLine], world: World
) -> dict[str, list[SummaryLine]]:
    """Group lines by protocol; the first represents all in the other worlds.

    Protocols are never merged, even with equal values, since their guarantees may
    differ.
    """
    groups = {name: own for (name,), own in _group_by(lines, ["protocol"]).items()}
    return groups if world == "after" else {"": next(iter(groups.values()))}


def _group_by(
    lines: Iterable[SummaryLine], axes: Sequence[str]
) -> dict[tuple[Any, ...], list[SummaryLine]]:
    groups: dict[tuple[Any, ...], list[SummaryLine]] = {}
    for line in lines:
        groups.setdefault(tuple(line.setting[axis] for axis in axes), []).append(line)
    return groups
