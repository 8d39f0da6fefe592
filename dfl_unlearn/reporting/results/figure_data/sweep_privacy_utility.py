"""Figure data for a sweep's privacy-utility curves, one panel per setting.

Only the setting that chooses epsilon varies along a curve. Any other setting that
changes a protocol's results gets one panel per value.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.evaluation.tables.metric_table import World
from dfl_unlearn.reporting.results.figure_data.curve_helpers import (
    Series,
    horizontal_line,
)
from dfl_unlearn.reporting.results.figure_data.curve_layers import AxisScale, CurveLayer
from dfl_unlearn.reporting.results.figure_data.epsilon_settings import (
    EpsilonSettings,
    settings_besides_epsilon,
)
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    BASELINES,
    SummaryLine,
    SweepCurve,
    SweepLines,
    common_name,
    other_axes,
)
from dfl_unlearn.reporting.results.table_notes import join_names

MOST_PANELS = 60
"""With more settings than this, all points are shown in a single panel."""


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
        lines = grouped((c.name, line) for c in self.curves for line in c.lines)
        return {name: sorted(own, key=_epsilon) for name, own in lines.items()}

    def reference_lines(self, world: World) -> list[Series]:
        """Return reference lines for the retrained or the original models.

        A constant value is a horizontal line; if each epsilon has its own training, the
        line follows the values. A private-training baseline has no reference line,
        because its retraining has the same noise.
        """
        words = "retrained" if world == "reference" else world
        paths, ends = [], (self.epsilons[0] / 1.3, self.epsilons[-1] * 1.3)
        levels: dict[float, list[str]] = {}
        for name, lines in self.lines_by_protocol.items():
            if lines[0].group[1].startswith(BASELINES):
                continue
            lines = [line for line in lines if world in line.worlds]
            means = [float(f"{line.worlds[world].mean:.6g}") for line in lines]
            x = [line.claim.plottable_epsilon for line in lines]
            if self.is_over_training and lines:  # all protocols share each training
                return [Series(words, *np.array([x, means]))]
            if len(set(means)) == 1:
                levels.setdefault(means[0], []).append(name)
            elif lines and len(set(x) - {None}) == len(lines):
                paths.append(
                    Series(f"{words} ({name}, by epsilon)", *np.array([x, means]))
                )
        alone = len(levels) + len(paths) == 1
        for mean, (first, *rest) in levels.items():
            whose = " and ".join(
                [first, *([f"{len(rest)} more"] if rest[1:] else rest)]
            )
            paths.append(
                horizontal_line(words if alone else f"{words} ({whose})", mean, ends)
            )
        return paths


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
    measured = (sweep.expanded(line) for line in sweep.utility if line.after)
    series = grouped((line.group[1:], line) for line in measured)
    if not series:
        return ()
    # Only curves define panels; results without an epsilon join their setting's.
    varied = {
        key: EpsilonSettings.of(sweep, lines, overlay)
        for key, lines in series.items()
        if any(line.claim.plottable_epsilon is not None for line in lines)
    }
    apart = {name for one in varied.values() for name in one.apart}
    chosen = [name for name in other_axes(sweep) if name in apart]
    defining = [key for key, one in varied.items() if apart == {*one.apart}] or varied
    settings = dict.fromkeys(
        tuple(line.setting[name] for name in chosen)
        for key in defining
        for line in series[key]
        if line.claim.plottable_epsilon is not None
    )
    if len(settings) > MOST_PANELS or not settings:
        chosen, settings = [], {(): None}
    panels = []
    several = len({request for _, request in series}) > 1 and overlay != "request"
    for setting in settings:
        curves = []
        for key, lines in series.items():
            name = f"{common_name(lines)} {key[1]}" if several else common_name(lines)
            own = _lines_for_setting(lines, chosen, setting, settings)
            fixed = varied[key].fixed if key in varied else ()
            curves += _distinct_protocol_curves(name, own, fixed)
        if curves:
            values = dict(zip(chosen, setting, strict=True))
            panels.append(PrivacyPanel(values, tuple(curves)))
    return tuple(panels)


def varied_along(sweep: SweepLines, panels: Sequence[PrivacyPanel]) -> list[str]:
    """Return a sentence on what differs between a protocol's points besides epsilon."""
    differing: dict[str, None] = {}
    for panel in panels:
        for lines in panel.lines_by_protocol.values():
            placed = [x for x in lines if x.claim.plottable_epsilon is not None]
            differing |= dict.fromkeys(settings_besides_epsilon(sweep, placed))
    if not differing:
        return []
    names = join_names(list(map(sweep.axis_name, differing)))
    return [f"The points of a panel also differ in the {names}."]


def _lines_for_setting(
    lines: Sequence[SummaryLine],
    chosen: Sequence[str],
    setting: Sequence[Any],
    settings: Iterable[Sequence[Any]],
) -> list[SummaryLine]:
    """Return the lines of a protocol that belong to a setting.

    A result appears in every panel along a name of which no panel has its value, as a
    training without privacy does along the clipping bound.
    """
    mine = list(lines)
    for k, name in enumerate(chosen):
        known = {other[k] for other in settings} - {setting[k]}
        mine = [line for line in mine if line.setting[name] not in known]
    return mine


def _distinct_protocol_curves(
    name: str, lines: Sequence[SummaryLine], fixed: Sequence[str]
) -> list[SweepCurve]:
    """Return a protocol's curves, without duplicate results.

    All points of a curve have one guarantee, and one value of each setting ``fixed``.
    """
    distinct: dict[object, SummaryLine] = {}
    for line in sorted(lines, key=_epsilon):
        result = line.claim.statement, _epsilon(line), line.worlds["after"].mean
        distinct.setdefault(result, line)

    def curve_of(line: SummaryLine) -> object:
        if line.claim.plottable_epsilon is None:
            return line.claim.statement
        return line.claim.statement, *(line.setting[one] for one in fixed)

    return [
        SweepCurve(
            name,
            tuple(filter(None, (p.claim.plottable_epsilon for p in points))),
            tuple(points),
        )
        for points in grouped((curve_of(x), x) for x in distinct.values()).values()
    ]


def _epsilon(line: SummaryLine) -> float:
    return line.claim.plottable_epsilon or np.inf
