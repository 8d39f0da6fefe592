"""Figure data for a sweep's metric along one axis or over two."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.accounting.guarantee_statement import NO_REQUEST
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.evaluation.metrics import metrics as registry
from dfl_unlearn.evaluation.tables.metric_table import World
from dfl_unlearn.reporting.figure_data.curve_helpers import Floats, Series
from dfl_unlearn.reporting.figure_data.curve_layers import AxisScale, CurveLayer
from dfl_unlearn.reporting.figure_data.sweep_data import (
    BASELINES,
    UTILITY,
    SummaryLine,
    SweepCurve,
    SweepLines,
    bound_remark,
    common_name,
    format_axis_values,
    other_axes,
)
from dfl_unlearn.reporting.results.axis_labels import varies_epsilon
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS
from dfl_unlearn.reporting.results.method_styles import method_of
from dfl_unlearn.reporting.results.sweep_dimensions import GAP, PEERS, UNSET
from dfl_unlearn.reporting.results.sweep_filters import axis_or_dimension, short_names
from dfl_unlearn.reporting.results.table_notes import join_names
from dfl_unlearn.tracing.spread_scores import FRONT_TIME, INFLUENCE_METRICS
from dfl_unlearn.unlearning.summary.printed_names import with_method_names

_KINDS = ("data.use", "data.dataset.use", "model.use")
_FLAT = 0.01  # the range of an accuracy, or of another score relative to its size
_PREFERRED: tuple[World, ...] = ("after", "before", "reference")


@dataclass(frozen=True, eq=False)
class HeatGrids:
    """A metric over two axes: a named grid of means ``(up, across)``, or NaN.

    ``claims`` has the ``GuaranteeStatement`` of each grid's cells.
    """

    across: AxisScale
    up: AxisScale
    unit: str
    grids: Mapping[str, Floats]
    claims: Mapping[str, NDArray[np.object_]]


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
    sweep: SweepLines, metric: str, axis: str, overlay: str | None = None
) -> tuple[AxisScale, list[CurveLayer]]:
    """Return a curve per protocol, in a layer per setting of the other axes.

    A result without the dimension, such as retraining's for ``epsilon``, has no ``x``.
    Every layer's setting has the axis ``overlay``.
    """
    world, lines = shown_lines(sweep, metric, [axis])
    lines = [line for line in lines if world in line.worlds]
    levels = [line for line in lines if _lacks(sweep, line, axis)]
    lines = [line for line in lines if not _lacks(sweep, line, axis)]
    scale = _axis_scale(sweep, lines, axis)

    def place(line: SummaryLine) -> float:
        return scale.coordinate_of(line.setting[axis])

    along = _varied_along(sweep, lines, axis)
    by = [overlay] if overlay else []
    by += distinguishing_axes(lines, [*along, *by], other_axes(sweep))
    by += _datasets_and_models(sweep, lines, scale, by)
    by += _in_place_of_absent(sweep, lines, by, along)
    layers = []
    for values, members in grouped_in_panels(sweep, lines, levels, by).items():
        own = [line for line in members if not _lacks(sweep, line, axis)]
        setting = dict(zip(by, values, strict=True))
        curves = []
        for name, part in _by_protocol(own, world).items():
            part.sort(key=place)
            curves.append(SweepCurve(name, tuple(map(place, part)), tuple(part), world))
        flat = [line for line in members if _lacks(sweep, line, axis)]
        curves += _level_curves(sweep, flat, axis, world, setting)
        retrained = _retrained_along(sweep, own, scale) if world == "after" else []
        layers.append(CurveLayer(setting, tuple(curves), retrained))
    return scale, layers


def _retrained_along(
    sweep: SweepLines, lines: Sequence[SummaryLine], scale: AxisScale
) -> list[Series]:
    """Return the first protocol's retrained reference, if it has a place on the axis.

    Along a result, such as a cost, it lies at its own value and not at the protocol's.
    """
    plain = [line for line in lines if not line.group[1].startswith(BASELINES)]
    plain = [line for line in plain if "reference" in line.worlds]
    first = min((line.group[1] for line in plain), default="")
    means = {}
    for line in (line for line in plain if line.group[1] == first):
        value = sweep.value_of_reference(line, scale.axis)
        if value != "" and (scale.kind != "names" or value in scale.values):
            means[scale.coordinate_of(value)] = line.worlds["reference"].mean
    return [Series("retrained", *np.array(sorted(means.items())).T)] if means else []


def varied_along(sweep: SweepLines, curves: Iterable[Sequence[SummaryLine]]) -> str:
    """Return a sentence on the settings that differ along some curves, or ""."""
    names = dict.fromkeys(
        sweep.axis_name(name)
        for lines in curves
        for name in sweep.parts_of(*sweep.view.axes)
        if len({line.setting[name] for line in lines}) > 1
        and not varies_epsilon(sweep.path(name))
        and not sweep.is_of_others(name, lines[0].group[1])
    )
    return f"The points also differ in the {join_names([*names])}." if names else ""


def overlay_along(sweep: SweepLines, name: str, axis: str) -> str:
    """Return the axis or dimension that a user names for an overlay along ``axis``."""
    overlay = _rest_of_axis(sweep, axis_or_dimension(sweep.view, name), axis)
    if overlay == axis or overlay not in ("protocol", *other_axes(sweep)):
        others = short_names(sweep.view, (x for x in sweep.view.axes if x != axis))
        raise InvalidArgumentError(
            f"overlay: must name an axis besides {short_names(sweep.view, [axis])}, "
            f"got {validate.safe_repr(name)}; this sweep has {others or 'none'}, or "
            "give any other column of to_frame()"
        )
    return overlay


def heat_map_grids_by_protocol(
    sweep: SweepLines, metric: str, axes: tuple[str, str]
) -> HeatGrids:
    """Return a grid per protocol and setting of the other axes."""
    world, lines = shown_lines(sweep, metric, axes)
    axes = _rest_of_axis(sweep, *axes), _rest_of_axis(sweep, *axes[::-1])
    lines = [line for line in lines if not any(_lacks(sweep, line, a) for a in axes)]
    across, up = (_axis_scale(sweep, lines, axis) for axis in axes)
    grids, claims = {}, {}
    by = distinguishing_axes(lines, [], ("request",))
    further = distinguishing_axes(lines, [*axes, *by], other_axes(sweep))
    parts = {}
    for request, own in _group_by(lines, by).items():
        for protocol, results in _by_protocol(own, world).items():
            name = " ".join([protocol, *request]).strip()
            others = [x for x in further if _is_set(results, x)]
            for values, part in _group_by(results, others).items():
                setting = format_axis_values(map(sweep.axis_name, others), values)
                parts[", ".join(filter(None, (name, setting)))] = part
    for name, part in parts.items():
        name += bound_remark(part)
        grid = grids[name] = np.full((len(up.values), len(across.values)), np.nan)
        claims[name] = np.full(grid.shape, NO_REQUEST, dtype=object)
        for (x, y), (line,) in _group_by(part, axes).items():
            if value := line.worlds.get(world):
                cell = up.values.index(y), across.values.index(x)
                grid[cell] = value.mean
                if world == "after":
                    claims[name][cell] = line.claim.statement
    return HeatGrids(across, up, lines[0].unit, grids, claims)


def missing_from_heat_map(
    sweep: SweepLines, lines: Sequence[SummaryLine], axes: Sequence[str]
) -> Iterator[str]:
    """Yield a sentence for each axis that some results lack, so they have no cell."""
    for axis in axes:
        lacking = [line for line in lines if _lacks(sweep, line, axis)]
        names = dict.fromkeys(_name_without(sweep, line, axis) for line in lacking)
        if lacking:
            listed = "; ".join(filter(None, names)) or "see the table"
            yield f"Results with no {sweep.axis_name(axis)} are not drawn ({listed})."


def _lacks(sweep: SweepLines, line: SummaryLine, axis: str) -> bool:
    """Return whether a result has no place along a dimension."""
    dimension = sweep.dimensions.get(axis)
    absent = ("", UNSET) if dimension and dimension.unset else ("",)
    return dimension is not None and line.setting[axis] in absent


def _is_set(lines: Iterable[SummaryLine], axis: str) -> bool:
    """Return whether any result states a value of a setting."""
    return any(line.setting[axis] not in ("", UNSET) for line in lines)


def _rest_of_axis(sweep: SweepLines, axis: str, other: str) -> str:
    """Return e.g. the family in place of ``topology``, if its size is drawn too."""
    is_part = other in sweep.dimensions and sweep.dimensions[other].axis == axis
    return f"{axis}.use" if is_part and f"{axis}.use" in sweep.dimensions else axis


def _varied_along(sweep: SweepLines, lines: list[SummaryLine], axis: str) -> list[str]:
    """Return what varies along a curve; for the gap, the graphs of one size, if any."""
    if axis != GAP:
        return [axis]
    size = PEERS if PEERS in sweep.dimensions else "topology.n"
    shapes = [
        name
        for name in other_axes(sweep)
        if sweep.path(name).startswith("topology.") and name != size
    ]
    return shapes if len(_group_by(lines, shapes)) > 1 else [size]


def _datasets_and_models(
    sweep: SweepLines, lines: list[SummaryLine], scale: AxisScale, by: list[str]
) -> Iterator[str]:
    """Yield the settings in which a line would join different datasets or models."""
    for name in other_axes(sweep):
        if sweep.path(name) in _KINDS and scale.kind != "names":
            for own in _group_by(lines, ["protocol", *by]).values():
                kinds = {str(line.setting[name]) for line in own}
                # Along a stated number, objects of one kind may differ in just that.
                if len(set(map(method_of, kinds)) if scale.is_stated else kinds) > 1:
                    yield name
                    break


def _in_place_of_absent(
    sweep: SweepLines, lines: list[SummaryLine], by: list[str], along: list[str]
) -> list[str]:
    """Return the settings that name the panels in which one of ``by`` has no value.

    Private training without a target epsilon has a noise multiplier, for example.
    """

    def presence(name: str) -> list[bool]:
        return [not _lacks(sweep, line, name) for line in lines]

    absences = [[_lacks(sweep, line, name) for line in lines] for name in by]
    return [
        name
        for name, dimension in sweep.dimensions.items()
        if name not in (*by, *along) and dimension.axis and not dimension.is_of_protocol
        if presence(name) in absences and any(presence(name))
        if len(_group_by(lines, [*by, name])) == len(_group_by(lines, by))
    ]


def grouped_in_panels(
    sweep: SweepLines,
    lines: list[SummaryLine],
    levels: list[SummaryLine],
    by: Sequence[str],
) -> dict[tuple[Any, ...], list[SummaryLine]]:
    """Group lines by setting; a protocol without an option joins all of its values."""
    options = [
        a for a in by if a in sweep.dimensions and sweep.dimensions[a].is_of_protocol
    ]
    by_protocol = _group_by(lines, ["protocol"])

    def fits(line: SummaryLine, values: Sequence[Any], free: Sequence[str]) -> bool:
        pairs = zip(by, values, strict=True)
        return all(axis in free or line.setting[axis] == value for axis, value in pairs)

    def has(line: SummaryLine, axis: str) -> bool:
        if line.setting[axis] == UNSET and varies_epsilon(sweep.path(axis)):
            # That means no ε, which needs a panel only beside variants that have one.
            return _is_set(by_protocol[(line.setting["protocol"],)], axis)
        return bool(line.setting[axis] != "")

    def absent(line: SummaryLine) -> list[str]:
        return [axis for axis in options if not has(line, axis)]

    panels: dict[tuple[Any, ...], list[SummaryLine]] = {}
    for line in sorted(lines, key=lambda line: len(absent(line))):
        fitting = [values for values in panels if fits(line, values, absent(line))]
        for values in fitting or [tuple(line.setting[axis] for axis in by)]:
            panels.setdefault(values, []).append(line)
    drawn = {axis: {values[k] for values in panels} for k, axis in enumerate(by)}
    for line in levels:
        free = [axis for axis in by if line.setting[axis] not in drawn[axis]]
        for values in (values for values in panels if fits(line, values, free)):
            panels[values].append(line)
    return panels


def _level_curves(
    sweep: SweepLines,
    lines: list[SummaryLine],
    axis: str,
    world: World,
    panel: Mapping[str, Any],
) -> Iterator[SweepCurve]:
    """Yield a curve without coordinates for each result that lacks the dimension.

    Its name has any number in which it departs from the setting of its ``panel``.
    """
    by = distinguishing_axes(lines, [], other_axes(sweep))
    numbers = [
        x for x in panel if x in sweep.dimensions and sweep.dimensions[x].is_number
    ]
    for line in lines:
        own = [x for x in numbers if line.setting[x] != panel[x] and x not in by]
        name = _name_without(sweep, line, axis, [*by, *own])
        # A protocol chooses other unset options itself, but not an ε.
        lack = (
            UNSET
            if line.setting[axis] and not varies_epsilon(sweep.path(axis))
            else "no"
        )
        words = filter(None, (name, f"{lack} {sweep.axis_name(axis)}"))
        yield SweepCurve(", ".join(words), (), (line,), world)


def _name_without(
    sweep: SweepLines, line: SummaryLine, axis: str, by: Sequence[str] = ()
) -> str:
    """Name a result that lacks a dimension, by its protocol and the settings ``by``.

    It also names the component that lacks it, such as a ring among random graphs.
    """
    dimension = sweep.dimensions[axis]
    component = f"{dimension.path.rpartition('.')[0]}.use"
    names = list(by)
    is_named = dimension.is_of_protocol or component in names
    if component in sweep.dimensions and not is_named:
        names.insert(0, component)
    setting = format_axis_values(
        map(sweep.axis_name, names), (line.setting[name] for name in names)
    )
    return ", ".join(filter(None, (line.setting["protocol"], setting)))


def _axis_scale(
    sweep: SweepLines, lines: Sequence[SummaryLine], axis: str
) -> AxisScale:
    if not lines:
        raise MissingInputError(
            f"axis: must have a value in a complete case, got none of "
            f"{short_names(sweep.view, [axis])}; choose another axis"
        )
    values = (line.setting[axis] for line in lines)
    scale = choose_axis_scale(values, sweep.axis_name(axis))
    is_stated = axis not in sweep.dimensions or bool(sweep.dimensions[axis].axis)
    return replace(
        scale, axis=axis, is_epsilon=varies_epsilon(axis), is_stated=is_stated
    )


def _unevenness(numbers: Floats) -> float:
    steps = np.diff(numbers)
    return float(steps.std() / steps.mean())


def shown_lines(
    sweep: SweepLines, metric: str, axes: Sequence[str]
) -> tuple[World, list[SummaryLine]]:
    """Return which model's values (``world``) to show, and the metric's lines."""
    for axis in axes:
        if axis not in (*sweep.view.axes, *sweep.dimensions):
            names = short_names(sweep.view, sweep.view.axes) or "the sweep's axes"
            raise InvalidArgumentError(
                f"axis: must be one of {names}, got {validate.safe_repr(axis)}; or "
                f"give one of the numbers {', '.join(_numeric_columns(sweep))}"
            )
    lines = [line for line in sweep.lines if line.metric == metric]
    lines = lines or sweep.lines_of_column(metric)
    is_over_protocols = any(sweep.path(x).startswith("unlearning") for x in axes)
    if metric in INFLUENCE_METRICS and not is_over_protocols:
        lines = [
            replace(line, setting={**line.setting, "protocol": ""})
            for line in sweep.once_per_training(lines)
        ]
    else:
        lines = _with_given_names(lines, are_apart=not is_over_protocols)
    for world in _PREFERRED:
        if any(world in line.worlds for line in lines):
            return world, lines
    if lines and metric == FRONT_TIME:
        raise MissingInputError(
            f"{metric}: must be finite in a case, got influence that had not arrived "
            "when training ended; train for more rounds"
        )
    raise MissingInputError(
        f"{metric}: must be measured in a complete case, got no value; "
        f"{_remedy_for_missing(sweep, metric)}"
    )


def _remedy_for_missing(sweep: SweepLines, metric: str) -> str:
    """Return how to measure a metric, or else what can be plotted in its place."""
    if not sweep.lines:
        return "run the sweep"
    if metric in registry:
        return (
            "list it in the metrics of benchmark, or under evaluation.metrics, and run "
            "the sweep in a new folder"
        )
    measured = {line.metric for line in sweep.lines if line.worlds}
    measured.update(_numeric_columns(sweep))
    titled = [name for name in COLUMNS if COLUMNS[name].title == metric]
    if titled and titled[0] in measured:
        return f"that column is the metric {titled[0]!r}"
    return f"choose one of {', '.join(sorted(measured))}"


def _numeric_columns(sweep: SweepLines) -> list[str]:
    """Return the columns of the frame that have a number, without the deviations."""
    columns = sweep.frame_columns
    return [d.name for d in sweep.view.dimensions if d.is_number] + [
        name
        for name, values in columns.items()
        if name.removesuffix("-std") == name or name.removesuffix("-std") not in columns
        if any(type(x) in (int, float) and np.isfinite(x) for x in values.values())
    ]


def _with_given_names(
    lines: list[SummaryLine], *, are_apart: bool
) -> list[SummaryLine]:
    """Call protocols as the user does; variants along a curve keep their label."""
    by_label = grouped((line.group[1], line) for line in lines)
    shared = {label: common_name(own) for label, own in by_label.items()}
    names = (line.name if are_apart else shared[line.group[1]] for line in lines)
    return [
        replace(line, setting={**line.setting, "protocol": name})
        for line, name in zip(lines, names, strict=True)
    ]


def distinguishing_axes(
    lines: list[SummaryLine], along: list[str], others: Sequence[str]
) -> list[str]:
    """Return the ``others`` that give each protocol one line per point ``along``."""
    by: list[str] = []
    for own in _group_by(lines, ["protocol"]).values():
        for axis in others:
            separated = len(_group_by(own, [*along, *by, axis]))
            if separated > len(_group_by(own, along + by)):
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
    return grouped((tuple(line.setting[axis] for axis in axes), line) for line in lines)


def flat_line_notes(curves: Iterable[Sequence[SummaryLine]]) -> Iterator[str]:
    """Yield a note per protocol; a curve has the points of one setting."""
    for name, own in grouped((common_name(curve), curve) for curve in curves).items():
        if flat := list(filter(_is_flat, own)):
            noise = max(point.claim.noise_std for curve in flat for point in curve)
            where = f" in {len(flat)} of {len(own)} settings" * (len(flat) < len(own))
            yield (
                f"{with_method_names(name)} is flat in ε{where}: its noise, with a "
                f"standard deviation of up to {noise:.2g}, gives almost the same "
                "score at every ε."
            )


def _is_flat(points: Sequence[SummaryLine]) -> bool:
    scores = [point.after.mean for point in points if point.after]
    noise = {point.claim.noise_std for point in points if point.after}
    if points[0].metric not in UTILITY or len(noise) < 2:
        return False
    scale = 1.0 if points[0].metric == "test-accuracy" else max(map(abs, scores))
    return max(scores) - min(scores) <= _FLAT * scale
