"""Which of a study's settings choose a protocol's epsilon, and which stay fixed."""

from collections.abc import Sequence
from dataclasses import dataclass

from dfl_unlearn._core import validate
from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.reporting.results.figure_data.sweep_axis_labels import (
    protocols_at_plan_index,
    varies_epsilon,
)
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    SummaryLine,
    SweepLines,
    other_axes,
)
from dfl_unlearn.reporting.results.figure_data.sweep_filters import (
    axis_or_dimension,
    short_names,
)

_NOISE = (".noise_multiplier", ".noise_std")


@dataclass(frozen=True, kw_only=True)
class EpsilonSettings:
    """The roles of a study's axes and dimensions in one protocol's curves.

    Attributes:
        along: Those that choose epsilon, and so vary along a curve.
        apart: Those whose values need a panel each, since they change the results.
        fixed: All that are equal along a curve. This includes any that change only
            together with epsilon, and so define no panel.
    """

    along: tuple[str, ...]
    apart: tuple[str, ...]
    fixed: tuple[str, ...]

    @classmethod
    def of(
        cls, sweep: SweepLines, lines: Sequence[SummaryLine], overlay: str | None
    ) -> "EpsilonSettings":
        """Find the roles, given the expanded lines of one protocol and request."""
        lines = [line for line in lines if line.claim.plottable_epsilon is not None]
        along = _choosing_epsilon(sweep, lines, overlay)
        protocol = lines[0].group[1]
        fixed = [
            name
            for name in _other_settings(sweep, along, overlay)
            if name == overlay or not _is_of_others(sweep, name, protocol)
        ]
        apart = fixed
        # Leave out each setting without which every point still has a single result.
        for name in reversed([one for one in apart if one != overlay]):
            rest = [one for one in apart if one != name]
            if _has_one_result(lines, [*along, *rest]):
                apart = rest
        return cls(along=tuple(along), apart=tuple(apart), fixed=tuple(fixed))


def overlay_setting(sweep: SweepLines, name: str) -> str:
    """Return the axis or dimension that a user names for an overlay along epsilon."""
    overlay = axis_or_dimension(sweep.view, name)
    lines = [sweep.expanded(x) for x in sweep.utility if x.claim.plottable_epsilon]
    along = _named_for_epsilon(sweep, lines)
    is_noise = _path(sweep, overlay).endswith(_NOISE)
    if is_noise and lines and _choosing_epsilon(sweep, lines, overlay):
        return overlay  # another setting, such as the rounds, then changes epsilon
    known = [one for one in _single_settings(sweep) if one not in along]
    parts = _parts_of(sweep, overlay)
    if overlay not in along and {*parts} & {*along}:  # such as whole trainings
        parts = [one for one in parts if one not in along]
        if len(parts) == 1:
            return parts[0]
    elif overlay not in along and overlay in other_axes(sweep):
        return overlay
    raise InvalidArgumentError(
        f"overlay: must name an axis besides epsilon, got {validate.safe_repr(name)}; "
        f"this sweep has {short_names(sweep.view, known) or 'none'}"
    )


def settings_besides_epsilon(
    sweep: SweepLines, lines: Sequence[SummaryLine]
) -> list[str]:
    """Return the settings in which one protocol's lines differ, apart from epsilon."""
    return [
        name
        for name in _single_settings(sweep)
        if len({line.setting[name] for line in lines}) > 1
        and not varies_epsilon(_path(sweep, name))
        and not _is_of_others(sweep, name, lines[0].group[1])
    ]


def _parts_of(sweep: SweepLines, axis: str) -> list[str]:
    """Return the dimensions of an axis of whole tables, or else the axis itself."""
    return [name for name, d in sweep.dimensions.items() if d.axis == axis] or [axis]


def _single_settings(sweep: SweepLines) -> list[str]:
    return [name for axis in sweep.view.axes for name in _parts_of(sweep, axis)]


def _path(sweep: SweepLines, name: str) -> str:
    return sweep.dimensions[name].path if name in sweep.dimensions else name


def _named_for_epsilon(sweep: SweepLines, lines: Sequence[SummaryLine]) -> list[str]:
    """Return the varying settings that state the plotted epsilon, or its noise."""
    stating = [
        name
        for name in _single_settings(sweep)
        if varies_epsilon(path := _path(sweep, name)) or path.endswith(_NOISE)
        if len({line.setting[name] for line in lines}) > 1
    ]
    of_training = [name for name in stating if "training." in _path(sweep, name)]
    if any(line.claim.training_epsilon is not None for line in lines):
        return of_training
    # A certificate takes its epsilon from training only if no option of its own does.
    own = [name for name in stating if "unlearning" in _path(sweep, name)]
    return [name for name in own if _changes_epsilon(lines, name)] or stating


def _choosing_epsilon(
    sweep: SweepLines, lines: Sequence[SummaryLine], overlay: str | None
) -> list[str]:
    """Return the settings that state epsilon, or else the first one that changes it."""
    protocol = lines[0].group[1]
    stating = [name for name in _named_for_epsilon(sweep, lines) if name != overlay]
    if own := [name for name in stating if not _is_of_others(sweep, name, protocol)]:
        return own
    overlaid = _parts_of(sweep, overlay) if overlay else []
    free = [name for name in _single_settings(sweep) if name not in overlaid]
    return [name for name in free if _changes_epsilon(lines, name)][:1]


def _changes_epsilon(lines: Sequence[SummaryLine], name: str) -> bool:
    """Return whether the values of a setting have different sets of epsilons."""
    # Three digits, since an epsilon that was calibrated to one target still differs.
    found = grouped(
        (x.setting[name], f"{x.claim.plottable_epsilon:.3g}") for x in lines
    )
    return len({frozenset(epsilons) for epsilons in found.values()}) > 1


def _other_settings(
    sweep: SweepLines, along: Sequence[str], overlay: str | None
) -> list[str]:
    """Return all that does not vary along a curve; an axis stays whole if it can."""
    names = ["sweep"] if "sweep" in sweep.axes else []
    for axis in sweep.view.axes:
        parts = _parts_of(sweep, axis)
        is_whole = axis == overlay or {*along, overlay}.isdisjoint(parts)
        names += [axis] if is_whole else [one for one in parts if one not in along]
    return names if overlay is None or overlay in names else [overlay, *names]


def _has_one_result(lines: Sequence[SummaryLine], names: Sequence[str]) -> bool:
    """Return whether lines that agree in these settings have the same point."""
    results = grouped(
        (
            tuple(line.setting[name] for name in names),
            (line.claim.plottable_epsilon, value.mean, value.spread),
        )
        for line in lines
        if (value := line.after)
    )
    return all(len(set(own)) == 1 for own in results.values())


def _is_of_others(sweep: SweepLines, name: str, protocol: str) -> bool:
    """Return whether a setting concerns only other protocols."""
    fields = [field.strip().split(".") for field in _path(sweep, name).split(",")]
    names: set[str] = set()
    for keys in fields:
        if len(keys) < 3 or keys[0] != "unlearning" or not keys[1].isdecimal():
            return False
        names.update(protocols_at_plan_index(int(keys[1]), sweep.view.plans))
    return bool(names) and not any(
        protocol == one or protocol.startswith((f"{one} ", f"{one}.")) for one in names
    )
