"""The curves of a sweep's settings, and their arrangement in panels."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.reporting.figure_data.curve_helpers import Series
from dfl_unlearn.reporting.figure_data.sweep_data import (
    MOST_PANELS,
    Group,
    SummaryLine,
    SweepCurve,
    SweepLines,
    format_axis_values,
)
from dfl_unlearn.reporting.results.method_styles import method_of

MOST_TICKS = 10
"""An axis with more values gets round ticks instead."""
_MOST_OVERLAID_CURVES = 6


@dataclass(frozen=True)
class AxisScale:
    """An axis's ordered values, their spacing, and its names in figures and frames.

    Unless it ``is_stated`` by the user, its values are not round.
    """

    values: tuple[Any, ...]
    kind: Literal["log", "linear", "names"]
    name: str = ""
    axis: str = ""
    is_epsilon: bool = False
    is_stated: bool = True

    def coordinate_of(self, value: Any) -> float:
        """Return the coordinate of a value."""
        return float(self.values.index(value) if self.kind == "names" else value)

    def value_at(self, coordinate: float) -> Any:
        """Return the value at a coordinate, which for numbers may be any."""
        if self.kind == "names":
            return self.values[int(coordinate)]
        return next((x for x in self.values if x == coordinate), coordinate)


@dataclass(frozen=True)
class CurveLayer:
    """The curves of one setting, and lines for its retrained and original models.

    ``setting`` has the value of each axis in which it differs from the other layers.
    """

    setting: Mapping[str, Any]
    curves: tuple[SweepCurve, ...]
    retrained: Sequence[Series] = ()
    before: Sequence[Series] = ()

    @property
    def first(self) -> SummaryLine:
        """A line that has the metric and the unit of all."""
        return self.curves[0].lines[0]

    def title(self, sweep: SweepLines, *, without: str | None = None) -> str:
        """Format the setting, except for one axis."""
        axes = [axis for axis in self.setting if axis != without]
        values = (self.setting[axis] for axis in axes)
        return format_axis_values(map(sweep.axis_name, axes), values)


Panel = tuple[str, dict[str, CurveLayer]]
"""A title, and the layers by their value on the overlaid axis, or under "" alone."""


def arrange_in_panels(
    sweep: SweepLines, layers: Iterable[CurveLayer], overlay: str | None
) -> list[Panel]:
    """Give the layers that differ only on the axis ``overlay`` a common panel."""
    if overlay is None:
        return [(layer.title(sweep), {"": layer}) for layer in layers]
    panels: dict[tuple[Any, ...], Panel] = {}
    for layer in layers:
        others = tuple(x for axis, x in layer.setting.items() if axis != overlay)
        title = layer.title(sweep, without=overlay)
        _, by_value = panels.setdefault(others, (title, {}))
        value = layer.setting[overlay]
        is_name = isinstance(value, str)  # a number needs the name of its axis
        label = (
            value
            if is_name
            else format_axis_values([sweep.axis_name(overlay)], [value])
        )
        by_value[label or "not varied"] = layer
    return list(panels.values())


def split_if_crowded(panels: Sequence[Panel]) -> list[Panel]:
    """Give each protocol its own panel where an overlay has too many curves.

    Horizontal lines and retraining stay in all of them, for comparison.
    """
    parts: list[Panel] = []
    for title, layers in panels:
        rivals = [
            curve.name
            for layer in layers.values()
            for curve in layer.curves
            if _is_rival(curve)
        ]
        if len(layers) == 1 or len(rivals) <= _MOST_OVERLAID_CURVES:
            parts.append((title, layers))
            continue
        for name in dict.fromkeys(rivals):
            own = {value: _only(name, layer) for value, layer in layers.items()}
            parts.append((f"{title}, {name}" if title else name, own))
    return parts if len(parts) <= MOST_PANELS else list(panels)


def is_retraining(curve: SweepCurve) -> bool:
    """Return whether a curve shows results of the protocol ``retrain``."""
    return curve.world == "after" and method_of(curve.protocol) == "retrain"


def with_shared_curves_once(
    layers: Mapping[str, CurveLayer],
) -> list[tuple[str, SweepCurve]]:
    """Return a panel's curves with their overlaid values; "" if all values share one.

    A result is shared if it lacks the overlaid setting, as training without privacy
    lacks a clipping bound. Retraining is also shared if the overlaid axis, e.g. a
    protocol's ε, does not affect it.
    """
    pairs = [(value, c) for value, layer in layers.items() for c in layer.curves]
    copies = grouped((_cases_of(curve), curve) for _, curve in pairs)
    shared = {key: own[0] for key, own in copies.items() if len(own) == len(layers) > 1}
    retrained = [curve for _, curve in pairs if is_retraining(curve)]
    distinct = {(curve.name, curve.x, *curve.values) for curve in retrained}
    if len(retrained) > 1 and len(distinct) == 1:
        pairs = [pair for pair in pairs if not is_retraining(pair[1])]
        shared[_cases_of(retrained[0])] = retrained[0]
    own = [pair for pair in pairs if _cases_of(pair[1]) not in shared]
    return own + [("", curve) for curve in shared.values()]


def repeats_retraining(reference: Series, curves: Iterable[SweepCurve]) -> bool:
    """Return whether a curve of ``retrain`` already shows a reference line."""
    for curve in filter(is_retraining, curves):
        means = np.array([value.mean for value in curve.values])
        if all(np.isclose(y, means).any() for y in reference.y):
            return True
    return False


def _cases_of(curve: SweepCurve) -> tuple[Group, ...]:
    return tuple(line.group for line in curve.lines)


def _is_rival(curve: SweepCurve) -> bool:
    return bool(curve.x) and not is_retraining(curve)


def _only(name: str, layer: CurveLayer) -> CurveLayer:
    kept = (c for c in layer.curves if c.name == name or not _is_rival(c))
    return replace(layer, curves=tuple(kept))
