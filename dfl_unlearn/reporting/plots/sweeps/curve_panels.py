"""Panels of curves over an axis of a sweep, for ``lines`` and ``privacy-utility``.

A curve has its protocol's colour. Where the values of an axis share a panel, each value
has a marker and dashes, and also a colour if no protocol is shown.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.guarantee_statement import NO_REQUEST, GuaranteeStatement
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.reporting.figure_data.curve_helpers import Series
from dfl_unlearn.reporting.figure_data.curve_layers import (
    AxisScale,
    CurveLayer,
    arrange_in_panels,
    repeats_retraining,
    split_if_crowded,
    with_shared_curves_once,
)
from dfl_unlearn.reporting.figure_data.spectral_gap import graph_names
from dfl_unlearn.reporting.figure_data.sweep_data import (
    MOST_PANELS,
    SweepCurve,
    SweepLines,
    bound_remark,
)
from dfl_unlearn.reporting.plots._style import COLUMN, TWO_COLUMNS
from dfl_unlearn.reporting.plots.method_marks import (
    NO_GUARANTEE,
    method_bar,
    method_marker,
    spread_key,
)
from dfl_unlearn.reporting.plots.paper.facets import setting_panels
from dfl_unlearn.reporting.plots.paper.figure import (
    Rows,
    add_height,
    keep_rows,
    legend_below,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
    text_height,
)
from dfl_unlearn.reporting.plots.paper.user_axes_adapter import BorrowedAxes
from dfl_unlearn.reporting.plots.sweeps.drawing_helpers import (
    format_value_axis,
    mode_column,
    name_graphs,
    set_up_horizontal_axis,
)
from dfl_unlearn.reporting.results.influence_notes import joined_modes
from dfl_unlearn.reporting.results.method_styles import MethodStyle
from dfl_unlearn.reporting.results.sweep_dimensions import GAP
from dfl_unlearn.reporting.results.sweep_filters import column_name
from dfl_unlearn.reporting.scales.colours import CURVES, GREY, INK
from dfl_unlearn.reporting.scales.ticks import spread_ends

_OVERLAID = (
    ("circle", "-"),
    ("triangle-up", (0, (4, 1.5))),
    ("diamond", (0, (1, 1.5))),
    ("cross", (0, (5, 1.5, 1, 1.5))),
    ("triangle-down", (0, (8, 2))),
    ("star", (0, (2, 3))),
)
_REFERENCE_DASHES = ((5, 2), (6, 2, 1, 2), (2.5, 1.5), (10, 2))
_LEVEL_DASHES = (0, (1, 2))
_LEVEL_STEP = 0.035  # between the markers of horizontal lines, in widths of a panel


def draw_curve_panels(
    figure: Figure,
    sweep: SweepLines,
    layers: Sequence[CurveLayer],
    scale: AxisScale,
    *,
    overlay: str | None,
    bands: bool,
    usual_width: float = COLUMN,
    most_panels: int = MOST_PANELS,
) -> list[Axes]:
    """Draw the layers with axes and a legend, keep their data, and return the panels.

    ``usual_width`` is the width of a single panel if the user gives no size.
    """
    validate.of_type(bool, bands=bands)
    if bands and scale.kind == "names":
        raise InvalidArgumentError(
            f"bands: must be False along {scale.name}, whose values are not numbers, "
            "got True; leave it out, or choose a numeric axis"
        )
    panels = arrange_in_panels(sweep, layers, overlay)
    values = [*dict.fromkeys(value for _, own in panels for value in own if value)]
    if len(values) > len(_OVERLAID):
        raise InvalidArgumentError(
            f"overlay: must have at most {len(_OVERLAID)} values, got {len(values)}; "
            "select some with where"
        )
    if not isinstance(figure, BorrowedAxes) or len(figure.given) != len(panels):
        panels = split_if_crowded(panels)
    count = len(panels)
    usual = TWO_COLUMNS if count > 1 else usual_width
    width, narrow = width_and_panel_stacking(figure, usual)
    if narrow:
        columns, high = 1 if count <= 3 else 2, 1.5 if count > 1 else 2.0
    else:
        columns, high = 2 if count == 4 else min(count, 3), 2.0 if count > 1 else 2.5
    grid = setting_panels(
        figure,
        [title for title, _ in panels],
        columns=columns,
        size=(width, scale_length_to_font(high)),
        most=most_panels,
        sharex=True,
        sharey=True,
    )
    curves = [curve for layer in layers for curve in layer.curves]
    lines = [line for curve in curves for line in curve.lines]
    mode = joined_modes(line.influence_mode for line in lines)
    painter = _Painter(sweep, scale, values, bands)
    room = (width - scale_length_to_font(0.9)) / columns - 0.1
    for k, (axes, (_, own)) in enumerate(zip(grid, panels, strict=True)):
        painter.draw_panel(axes, own)
        below = set_up_horizontal_axis(axes, scale, room)
        format_value_axis(axes, lines[0].metric, lines[0].unit, mode)
        if k % columns:
            axes.set_ylabel("")
        if k < count - columns:
            axes.set_xlabel("")
    axes.autoscale_view()
    to_data = (axes.transScale + axes.transLimits).inverted()
    axes.set_xlim(right=to_data.transform((1 / (1 - painter.margin), 0.5))[0])
    above = [0.0]
    for axes, (_, own) in zip(grid, panels, strict=True) if scale.axis == GAP else ():
        names = graph_names(sweep, own.values())
        if 0 < len(names) * text_height([""]) <= room:
            above.append(name_graphs(axes, names))
    add_height(figure, math.ceil(count / columns) * max(above))
    add_height(figure, below + scale_length_to_font(0.2))
    seeds = (value.count for curve in curves for value in curve.values)
    keys = [
        *painter.value_keys.values(),
        *painter.keys.values(),
        spread_key(seeds, band=bands),
    ]
    legend_below(figure, keys)
    keep_rows(figure, lambda: (r for one in layers for r in _rows(sweep, one, scale)))
    return grid


@dataclass
class _Painter:
    """Draws panels, and collects the legend entries of results and overlaid values.

    ``margin`` is the fraction of a panel that markers of horizontal lines take.
    """

    sweep: SweepLines
    scale: AxisScale
    overlaid: Sequence[str]
    bands: bool
    keys: dict[str, Artist] = field(default_factory=dict)
    value_keys: dict[str, Artist] = field(default_factory=dict)
    margin: float = 0.0
    level_names: dict[str, list[str]] = field(default_factory=dict)

    def draw_panel(self, axes: Axes, layers: dict[str, CurveLayer]) -> None:
        """Draw the curves, then the horizontal lines, then the reference models."""
        drawn = with_shared_curves_once(layers)
        curves = [pair for pair in drawn if not self._is_level(pair[1])]
        levels = [pair for pair in drawn if self._is_level(pair[1])]
        for k, (value, curve) in enumerate(curves):
            # Categories are not joined by lines, so their markers stand side by side.
            shift = 0.7 * ((k + 0.5) / len(curves) - 0.5)
            self._draw_curve(axes, curve, value, shift * (self.scale.kind == "names"))
        # Markers of horizontal lines stand in the margin, where no value is meant.
        step = min(_LEVEL_STEP, 0.15 / max(1, len(levels)))
        self.margin = max(self.margin, step * len(levels))
        for k, (value, curve) in enumerate(levels):
            self._draw_level(axes, curve, value, 1 - step * (k + 0.5))
        for value, layer in layers.items():
            for k, series in enumerate(layer.retrained):
                if not repeats_retraining(series, layer.curves):
                    dashes = 0, _REFERENCE_DASHES[k % len(_REFERENCE_DASHES)]
                    look = {"color": INK, "lw": 0.9, "ls": dashes, "zorder": 1}
                    self._draw_reference(axes, series, value, look)
            for series in layer.before:
                look = {"color": GREY, "lw": 0.6, "ls": "-", "zorder": 0.9}
                self._draw_reference(axes, series, value, look)

    def _is_level(self, curve: SweepCurve) -> bool:
        """Return whether a result lacks the axis, as an exact one lacks an ε."""
        has_epsilon = any(line.claim.plottable_epsilon for line in curve.lines)
        is_constant = len(curve.x) > 1 and len(set(curve.values)) == 1
        return not curve.x or (
            self.scale.is_epsilon and is_constant and not has_epsilon
        )

    def _draw_curve(
        self, axes: Axes, curve: SweepCurve, value: str, shift: float
    ) -> None:
        x = np.array(curve.x) + shift
        mean, spread = np.array([(v.mean, v.spread or 0) for v in curve.values]).T
        is_joined = (
            self.scale.kind != "names" and curve.can_connect_points and x.size > 1
        )
        is_solid = all(claim.holds or not claim.status for claim in curve.claims)
        dashes = "-" if is_solid else NO_GUARANTEE
        style, look = self._look(curve, value, dashes if is_joined else "")
        if is_joined:
            axes.plot(x, mean, zorder=2, **look)
        low, high = _spread_ends(curve, mean, spread)
        if is_joined and self.bands:
            axes.fill_between(x, low, high, color=style.colour, alpha=0.15, lw=0)
        elif spread.any():
            axes.errorbar(
                x,
                mean,
                [mean - low, high - mean],
                fmt="none",
                ecolor=style.colour,
                lw=0.8,
            )
        for claim in dict.fromkeys(curve.claims):
            at = np.array([one == claim for one in curve.claims])
            axes.plot(x[at], mean[at], ls="", zorder=3, **method_marker(style, claim))

    def _draw_level(self, axes: Axes, curve: SweepCurve, value: str, at: float) -> None:
        """Draw horizontal lines, with their markers ``at`` a fraction of the width."""
        style, look = self._look(curve, value, _LEVEL_DASHES)
        look |= method_marker(style, curve.claims[0]) | {"lw": 0.9}
        across = axes.get_yaxis_transform()
        for result in dict.fromkeys(curve.values):
            axes.axhline(result.mean, xmax=at, markevery=[1], zorder=2.5, **look)
            low, high = _spread_ends(curve, result.mean, result.spread or 0)
            if self.bands:
                axes.axhspan(low, high, color=style.colour, alpha=0.1, lw=0)
            else:
                axes.vlines(at, low, high, style.colour, lw=0.8, transform=across)
                axes.update_datalim([(0, low), (0, high)], updatex=False)

    def _draw_reference(
        self, axes: Axes, series: Series, value: str, look: dict[str, Any]
    ) -> None:
        label = escape_without_truncating(series.name)
        if value:
            look |= {"ls": "-", "alpha": 0.6}
        self.keys.setdefault(label, Line2D([], [], label=label, **look))
        if value:
            look["ls"] = _OVERLAID[self.overlaid.index(value)][1]
        if self.scale.kind == "names":
            axes.hlines(series.y, series.x - 0.4, series.x + 0.4, **look)
        else:
            axes.plot(series.x, series.y, **look)

    def _look(
        self, curve: SweepCurve, value: str, dashes: Any
    ) -> tuple[MethodStyle, dict[str, Any]]:
        """Return the marker and the line of a curve, and add its legend entries."""
        style = self.sweep.styles[curve.method]
        if curve.world != "after":
            style = MethodStyle(GREY, "circle")
        if not curve.x:
            style, dashes = self._level_style(curve, style)
        is_protocol = any(claim.status for claim in curve.claims)
        if value:
            index = self.overlaid.index(value)
            symbol, own_dashes = _OVERLAID[index]
            own_dashes = dashes and own_dashes
            if curve.x:  # only its dashes tell a level from a curve or another level
                dashes = own_dashes
            if is_protocol:
                style, colour = MethodStyle(style.colour, symbol), GREY
            else:
                style, colour = MethodStyle(CURVES[index], symbol), CURVES[index]
            mark = method_marker(replace(style, colour=colour), NO_REQUEST)
            label = escape_without_truncating(value)
            self.value_keys[value] = Line2D(
                [], [], lw=1.2, ls=own_dashes, label=label, **mark
            )
        look = {"color": style.colour, "lw": 1.2, "ls": dashes}
        shade = style.colour if is_protocol else GREY
        for claim in dict.fromkeys(curve.claims):
            label = self._label(curve, claim)
            if not value:
                self._add_key(
                    label, Line2D([], [], **look | method_marker(style, claim))
                )
            elif not curve.x:
                self._add_key(label, Line2D([], [], color=shade, lw=1.2, ls=dashes))
            elif is_protocol or label != curve.name:
                self._add_key(label, Patch(**method_bar(shade, claim)))
        return style, look

    def _level_style(
        self, curve: SweepCurve, style: MethodStyle
    ) -> tuple[MethodStyle, Any]:
        """Give each further horizontal line of a protocol its own marker and dashes."""
        names = self.level_names.setdefault(curve.method, [])
        if curve.name not in names:
            names.append(curve.name)
        others = [symbol for symbol, _ in _OVERLAID if symbol != style.symbol]
        styles = [style, *(MethodStyle(style.colour, symbol) for symbol in others)]
        k = names.index(curve.name) % len(styles)
        return styles[k], (0, (1 + 2 * k, 2))

    def _add_key(self, label: str, key: Artist) -> None:
        key.set_label(escape_without_truncating(label))
        if label:
            self.keys.setdefault(label, key)

    def _label(self, curve: SweepCurve, claim: GuaranteeStatement) -> str:
        """Return a curve's name, with what keeps it from being misread."""
        label = curve.name
        own = [line for line in curve.lines if line.claim.statement == claim]
        is_nominal = curve.is_over_certificates and any(x.claim.nominal for x in own)
        if claim.status:
            caveat = ", nominal ε" * (self.scale.is_epsilon and is_nominal)
            label += f" ({claim}{caveat})"
        label += curve.privacy_remark * self.scale.is_epsilon
        return label + bound_remark(curve.lines)


def _spread_ends(curve: SweepCurve, mean: Any, spread: Any) -> tuple[Any, Any]:
    longest = max(line.row.stream_length for line in curve.lines)
    low, high = spread_ends(mean, spread, curve.lines[0].unit, longest)
    return np.minimum(low, mean), np.maximum(high, mean)


def _rows(sweep: SweepLines, layer: CurveLayer, scale: AxisScale) -> Rows:
    """Yield one row per point; ``epsilon`` is empty without a guarantee."""
    panel, along = layer.title(sweep), column_name(sweep.view, scale.axis)
    for curve in layer.curves:
        points = zip(curve.lines, curve.values, curve.claims, strict=True)
        for k, (line, value, claim) in enumerate(points):
            guaranteed = (
                line.claim.epsilon if claim.status else line.claim.training_epsilon
            )
            yield {
                "panel": panel,
                "series": curve.name,
                **sweep.as_columns(line.setting),
                "protocol": line.setting["protocol"] and line.group[1],
                **({along: scale.value_at(curve.x[k])} if curve.x else {}),
                "metric": line.metric,
                "mean": value.mean,
                "spread": value.spread,
                "seeds": value.count,
                "claim": claim,
                "epsilon": guaranteed if curve.world == "after" else None,
                "nominal_epsilon": line.claim.nominal if claim.status else None,
                **mode_column(line.influence_mode),
            }
    same = {"panel": panel, "metric": layer.first.metric, "claim": NO_REQUEST}
    for series in (*layer.retrained, *layer.before):
        for x, mean in zip(series.x.tolist(), series.y.tolist(), strict=True):
            at = {along: scale.value_at(x)}
            yield {**same, "series": series.name, **at, "mean": mean}
