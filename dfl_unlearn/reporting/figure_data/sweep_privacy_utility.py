"""Figure data for a sweep's privacy-utility curves, one panel per setting.

Only the setting that chooses epsilon varies along a curve. Any other setting that
changes a protocol's results gets one panel per value.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.evaluation.tables.metric_table import World
from dfl_unlearn.reporting.figure_data.curve_helpers import Series
from dfl_unlearn.reporting.figure_data.curve_layers import AxisScale, CurveLayer
from dfl_unlearn.reporting.figure_data.sweep_data import (
    BASELINES,
    SummaryLine,
    SweepCurve,
    SweepLines,
    common_name,
    format_axis_values,
    other_axes,
)
from dfl_unlearn.reporting.figure_data.sweep_metric_curves import (
    distinguishing_axes,
    grouped_in_panels,
)
from dfl_unlearn.reporting.results.axis_labels import chooses_protocol, varies_epsilon
from dfl_unlearn.reporting.results.comparison_rows import REFERENCES
from dfl_unlearn.reporting.results.sweep_filters import axis_or_dimension, short_names

MOST_PANELS = 60
"""With more settings than this, all points are shown in a single panel."""
_NOISE = (".noise_multiplier", ".noise_std")


class PrivacyPanel(CurveLayer):
    """The comparable privacy-utility curves of one setting.

    There is one curve per protocol, request and guarantee, sorted by epsilon, so no
    line joins points with and without a guarantee. Results without an epsilon are
    separate curves.
    """

    @property
    def epsilons(self) -> list[float]:
        """All guaranteed and nominal epsilons, ascending."""
        return sorted({x for curve in self.curves for x in curve.x})

    @property
    def is_over_training(self) -> bool:
        """Whether its epsilons are the targets of private training."""
        return any(c.lines[0].claim.training_epsilon is not None for c in self.curves)

    @property
    def lines_by_protocol(self) -> dict[str, list[SummaryLine]]:
        """Each protocol's lines sorted by epsilon, regardless of status."""
        names = {c.lines[0].group[1:]: c.name for c in reversed(self.curves)}
        lines = grouped((names[x.group[1:]], x) for c in self.curves for x in c.lines)
        return {name: sorted(own, key=_epsilon) for name, own in lines.items()}

    def reference_lines(self, world: World) -> list[Series]:
        """Return reference lines for the retrained or the original models.

        A constant value is a horizontal line; if each epsilon has its own training, the
        line follows the values. A private-training baseline has no reference line,
        because its retraining has the same noise.
        """
        words = REFERENCES[world]
        ends = self.epsilons[0] / 1.3, self.epsilons[-1] * 1.3
        paths: dict[tuple[tuple[float, float], ...], str] = {}
        for name, lines in self.lines_by_protocol.items():
            known = [line for line in lines if world in line.worlds]
            means = [float(f"{line.worlds[world].mean:.6g}") for line in known]
            points = zip(map(_epsilon, known), means, strict=True)
            path = tuple(point for point in points if point[0] < np.inf)
            if len(set(means)) == 1 and not self.is_over_training:
                path = tuple((end, means[0]) for end in ends)
            if path and not lines[0].group[1].startswith(BASELINES):
                paths.setdefault(path, name)
        return [
            Series(words if len(paths) == 1 else f"{words} ({name})", *np.array(path).T)
            for path, name in paths.items()
        ]


def panels_with_epsilon(panels: Sequence[PrivacyPanel]) -> list[PrivacyPanel]:
    """Return the panels with an epsilon, and their reference lines.

    The list is empty unless a panel has at least two epsilons.
    """
    if all(len(panel.epsilons) < 2 for panel in panels):
        return []
    return [
        replace(
            p,
            retrained=p.reference_lines("reference"),
            before=p.reference_lines("before"),
        )
        for p in panels
        if p.epsilons
    ]


def epsilon_scale(panels: Sequence[PrivacyPanel]) -> AxisScale:
    """Return the horizontal axis, whose values are the epsilons in three digits."""
    whose = "training" if panels[0].is_over_training else "the certificate"
    ticks = sorted({float(f"{x:.3g}") for panel in panels for x in panel.epsilons})
    return AxisScale(
        (*ticks,), "log", f"epsilon of {whose}", "drawn_at", is_epsilon=True
    )


def utility_vs_epsilon_panels(
    sweep: SweepLines, overlay: str | None = None
) -> tuple[PrivacyPanel, ...]:
    """Return test accuracy, or the error of a regression, against epsilon.

    The values of the setting ``overlay`` get their own panels even if they agree.
    """
    lines = [line for line in sweep.utility if line.after]
    placed = [line for line in lines if line.claim.plottable_epsilon]
    fixed, apart = {}, {}
    for key, own in grouped((line.group[1:], line) for line in placed).items():
        fixed[key], apart[key] = _other_settings(sweep, own, overlay)
    by = [name for name in other_axes(sweep) if any(name in x for x in apart.values())]
    # The protocols that depend on all of these define the panels, which others join.
    leaders = [key for key, own in apart.items() if len(own) == len(by)] or apart
    leading = {line.group: line for line in placed if line.group[1:] in leaders}
    others = [line for line in lines if line.group not in leading]
    members = grouped_in_panels(sweep, list(leading.values()), others, by)
    if lines and not 0 < len(members) <= MOST_PANELS:
        by, members = [], {(): lines}
    series = dict.fromkeys(line.group[1:] for line in lines)
    several = len({request for _, request in series}) > 1 and overlay != "request"
    panels = []
    for values, own in members.items():
        curves = []
        for key in series:
            if part := [line for line in own if line.group[1:] == key]:
                name = common_name([x for x in lines if x.group[1:] == key])
                name += f" {key[1]}" * several
                curves += _distinct_curves(sweep, name, part, fixed.get(key, ()))
        panels.append(PrivacyPanel(dict(zip(by, values, strict=True)), tuple(curves)))
    return tuple(panels)


def overlay_setting(sweep: SweepLines, name: str) -> str:
    """Return the axis or dimension that a user names for an overlay along epsilon."""
    overlay = axis_or_dimension(sweep.view, name)
    settings = sweep.parts_of(*sweep.view.axes)
    lines = [line for line in sweep.utility if line.claim.plottable_epsilon]
    along = [x for x in settings if _states_epsilon(sweep, x) and _changes(lines, x)]
    parts = sweep.parts_of(overlay)
    rest = [part for part in parts if part not in along]
    # Along a curve of one noise, another setting changes epsilon, such as the rounds.
    is_noise = sweep.path(overlay).endswith(_NOISE)
    if overlay in other_axes(sweep) and (rest == parts or is_noise):
        return overlay
    if len(rest) == 1 < len(parts):  # of an axis of whole tables, such as trainings
        return rest[0]
    known = short_names(sweep.view, (one for one in settings if one not in along))
    raise InvalidArgumentError(
        f"overlay: must name an axis besides epsilon, got {validate.safe_repr(name)}; "
        f"this sweep has {known or 'none'}"
    )


def _other_settings(
    sweep: SweepLines, lines: Sequence[SummaryLine], overlay: str | None
) -> tuple[list[str], list[str]]:
    """Return what is equal along a protocol's curves, and which of that needs panels.

    A curve follows the settings that state epsilon, or else the first that changes it.
    A setting that changes only together with epsilon needs no panel.
    """
    is_others = partial(sweep.is_of_others, protocol=lines[0].group[1])
    overlaid = sweep.parts_of(overlay) if overlay else []
    changing = [
        name
        for name in sweep.parts_of(*sweep.view.axes)
        if name not in overlaid and not is_others(name) and _changes(lines, name)
    ]
    along = [name for name in changing if _states_epsilon(sweep, name)] or changing[:1]
    fixed = [overlay] if overlay else []
    for axis in sweep.axes:
        # An axis stays whole, unless that would cut a curve, also another protocol's.
        parts = sweep.parts_of(axis)
        is_whole = {*along, overlay}.isdisjoint(parts) and not chooses_protocol(axis)
        names = [axis] if is_whole else parts
        fixed += [x for x in names if x not in (*along, overlay) and not is_others(x)]
    apart = fixed
    for name in reversed([one for one in fixed if one != overlay]):
        rest = [one for one in apart if one != name]
        if _has_one_result(lines, [*along, *rest]):
            apart = rest
    return fixed, apart


def _states_epsilon(sweep: SweepLines, name: str) -> bool:
    return varies_epsilon(sweep.path(name)) or sweep.path(name).endswith(_NOISE)


def _changes(lines: Sequence[SummaryLine], name: str) -> bool:
    """Return whether the values of a setting have different sets of epsilons."""
    # Three digits, since an epsilon that was calibrated to one target still differs.
    found = grouped((line.setting[name], f"{_epsilon(line):.3g}") for line in lines)
    return len({frozenset(epsilons) for epsilons in found.values()}) > 1


def _has_one_result(lines: Sequence[SummaryLine], names: Sequence[str]) -> bool:
    """Return whether lines that agree in these settings have the same point."""
    settings = [tuple(line.setting[name] for name in names) for line in lines]
    points = [(_epsilon(x), x.after.mean, x.after.spread) for x in lines if x.after]
    return len(set(zip(settings, points, strict=True))) == len(set(settings))


def _distinct_curves(
    sweep: SweepLines, name: str, lines: Sequence[SummaryLine], fixed: Sequence[str]
) -> list[SweepCurve]:
    """Return a protocol's curves, without duplicate results.

    All points of a curve have one guarantee, and one value of each setting ``fixed``.
    Several results without an epsilon are named by the settings in which they differ.
    """
    distinct: dict[object, SummaryLine] = {}
    for line in sorted(lines, key=_epsilon):
        result = line.claim.statement, _epsilon(line), line.worlds["after"].mean
        distinct.setdefault(result, line)
    levels = [line for line in distinct.values() if not line.claim.plottable_epsilon]
    placed = grouped(
        ((line.claim.statement, *(line.setting[one] for one in fixed)), line)
        for line in distinct.values()
        if line.claim.plottable_epsilon
    )
    curves = [SweepCurve(name, (*map(_epsilon, x),), (*x,)) for x in placed.values()]
    by = distinguishing_axes(levels, [], other_axes(sweep))
    for line in levels:
        own = format_axis_values(map(sweep.axis_name, by), map(line.setting.get, by))
        curves.append(SweepCurve(f"{name}, {own}" if own else name, (), (line,)))
    return curves


def _epsilon(line: SummaryLine) -> float:
    return line.claim.plottable_epsilon or np.inf
