"""Privacy-utility figure of a sweep."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import NullLocator

from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.reporting.plots._style import CURVES, GREY, INK, TWO_COLUMNS, log_axis
from dfl_unlearn.reporting.plots.method_marks import method_marker
from dfl_unlearn.reporting.plots.paper.figure import (
    Rows,
    add_title,
    keep_rows,
    legend_below,
    panel_grid,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
    small_font_size,
)
from dfl_unlearn.reporting.plots.paper.user_axes_adapter import BorrowedAxes
from dfl_unlearn.reporting.plots.sweeps.drawing_helpers import (
    add_notes,
    curve_rows,
    draw_curve_with_std,
    draw_levels,
    format_seed_count,
    format_value_axis,
)
from dfl_unlearn.reporting.results.figure_data.curve_helpers import series_rows
from dfl_unlearn.reporting.results.figure_data.flat_in_epsilon import sweep_notes
from dfl_unlearn.reporting.results.figure_data.method_styles import MethodStyle
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    UTILITY,
    SweepCurve,
    SweepLines,
    label_with_status,
)
from dfl_unlearn.reporting.results.figure_data.sweep_filters import Where
from dfl_unlearn.reporting.results.figure_data.sweep_privacy_utility import (
    PrivacyPanel,
    overlaid_panels,
    overlay_axis,
    panels_with_epsilon,
    split_if_crowded,
    utility_vs_epsilon_panels,
    with_whiskers_apart,
)
from dfl_unlearn.reporting.results.sweep_view import SweepView

_DASHES = ((5, 2), (6, 2, 1, 2), (2.5, 1.5), (10, 2))  # for retrained models


def privacy_utility(
    view: SweepView, figure: Figure, *, where: Where = None, overlay: str | None = None
) -> None:
    """Draw test accuracy (or MSE, or loss) against epsilon for each protocol.

    Epsilon is the largest over the seeds' certificates. Heuristic results are drawn
    hollow at their nominal epsilon; a protocol without an epsilon is a dotted
    horizontal line. An axis that changes the results at a fixed epsilon gets one panel
    per value, each with its own original and retrained accuracy. The values of the axis
    ``overlay``, e.g. ``topology``, share a panel instead: each has a colour, and the
    protocols keep their markers. With more than six such lines, each protocol has its
    own panel. Notes say why a line is flat. If the sweep varies the target epsilon of
    private training, that is the horizontal axis.

    Raises:
        InvalidArgumentError: If ``overlay`` is no axis, or has more than six values.
        MissingInputError: If no setting of the sweep has two values of epsilon.
    """
    sweep = SweepLines(view, where)
    apart = [] if overlay is None else [overlay_axis(sweep, overlay)]
    measured = utility_vs_epsilon_panels(sweep, apart)
    if not measured:
        raise MissingInputError(
            f"sweep: needs one of the metrics {' and '.join(UTILITY)}, got no value "
            "from a complete case; run the sweep, or add one of these metrics"
        )
    panels = panels_with_epsilon(measured)
    if not panels:
        raise MissingInputError(
            "privacy-utility: needs outcomes with at least two values of epsilon, got "
            f"{max(len(p.epsilons) for p in measured)}; sweep over the epsilon of a "
            "protocol or of private training"
        )
    curves = [curve for panel in panels for curve in panel.curves]
    groups, colours = [{"": panel} for panel in panels], {}
    if apart:
        groups = overlaid_panels(sweep, panels, apart[0])
        if not isinstance(figure, BorrowedAxes) or len(figure.given) != len(groups):
            groups = [part for group in groups for part in split_if_crowded(group)]
        groups = list(map(with_whiskers_apart, groups))
        colours = _colours([value for group in groups for value in group])
    drawn = [panel for group in groups for panel in group.values()]
    retrained = [
        *dict.fromkeys(s.name for p in drawn for s in p.reference_lines("reference"))
    ]
    width, narrow = width_and_panel_stacking(figure, TWO_COLUMNS)
    columns = 1 if narrow else min(len(groups), 2)
    down, keys = -(-len(groups) // columns), dict[str, Line2D]()
    grid = panel_grid(figure, len(groups), columns, sharey=True)
    for axes, group in zip(grid, groups, strict=True):
        axes.tick_params(labelleft=True)
        for value, panel in group.items():
            keys |= _draw_panel(
                axes, panel, sweep.styles, retrained, colours.get(value)
            )
        together = tuple(curve for panel in group.values() for curve in panel.curves)
        _label_axes(axes, replace(panel, curves=together))
    resize(figure, width, scale_length_to_font(2.4) * down)
    score = panels[0].metric.replace("-", " ").capitalize()
    add_title(figure, f"{score} against epsilon ({format_seed_count(curves)})")
    swatches = [
        Patch(color=colour, label=escape_without_truncating(value))
        for value, colour in colours.items()
    ]
    legend_below(figure, [*swatches, *keys.values()])
    add_notes(figure, sweep_notes(sweep))
    keep_rows(figure, lambda: (row for panel in panels for row in _frame_rows(panel)))


def _colours(values: Sequence[str]) -> dict[str, str]:
    distinct = dict.fromkeys(values)
    if len(distinct) > len(CURVES):
        raise InvalidArgumentError(
            f"overlay: must have at most {len(CURVES)} values, got {len(distinct)}; "
            "select some with where"
        )
    return dict(zip(distinct, CURVES, strict=False))


def _draw_panel(
    axes: Axes,
    panel: PrivacyPanel,
    styles: Mapping[str, MethodStyle],
    retrained: Sequence[str],
    colour: str | None,
) -> dict[str, Line2D]:
    """Draw curves and references, all in ``colour`` if given; return legend keys."""
    keys = {}
    opacity = 0.45 if colour else None  # of references, which an overlay has many of
    for curve in panel.curves:
        draw = draw_curve_with_std if curve.x else draw_levels
        style = styles[curve.protocol]
        key = draw(axes, curve, replace(style, colour=colour or style.colour))
        if colour:
            key = _copy_in_ink(key)
            key.set(**method_marker(replace(style, colour=INK), curve.claims[0]))
        key.set_label(_legend_name(curve) + curve.privacy_remark)
        keys[f"{curve.name} {key.get_label()}"] = key
    for series in panel.reference_lines("reference"):
        (key,) = axes.plot(series.x, series.y, color=colour or INK, lw=1, zorder=1)
        key.set_alpha(opacity)
        key.set_dashes(_DASHES[retrained.index(series.name) % len(_DASHES)])
        key.set_label(escape_without_truncating(series.name))
        keys[series.name] = _copy_in_ink(key) if colour else key
    for series in panel.reference_lines("before"):
        (key,) = axes.plot(series.x, series.y, label="before")
        key.set(color=colour or GREY, linewidth=0.6, zorder=0.9, alpha=opacity)
        keys["before"] = _copy_in_ink(key) if colour else key
    return keys


def _copy_in_ink(line: Line2D) -> Line2D:
    """Return a legend key that stands for this line in every colour."""
    key = Line2D([], [])
    key.update_from(line)
    key.set_color(INK)
    return key


def _frame_rows(panel: PrivacyPanel) -> Rows:
    yield from curve_rows(panel.curves, panel=panel.name)
    references = (*panel.reference_lines("reference"), *panel.reference_lines("before"))
    same = {"panel": panel.name, "metric": panel.metric, "claim": ""}
    yield from series_rows(references, "drawn_at", "mean", **same)


def _legend_name(curve: SweepCurve) -> str:
    name, status = escape_without_truncating(curve.name), curve.claims[0]
    if status in ("exact", "certified"):  # no caption explains the markers here
        return f"{name} ({status})"
    return label_with_status(
        name if curve.x or not status else f"{name}, no ε",
        status,
        nominal=curve.is_over_certificates,
    )


def _label_axes(axes: Axes, panel: PrivacyPanel) -> None:
    axes.set_xlim(panel.epsilons[0] / 1.3, panel.epsilons[-1] * 1.3)
    log_axis(axes, "x", "{:g}".format)
    if panel.ticks:
        axes.set_xticks(panel.ticks)
        axes.xaxis.set_minor_locator(NullLocator())
    whose = "training" if panel.is_over_training else "the certificate"
    axes.set_xlabel(f"epsilon of {whose}")
    format_value_axis(axes, panel.metric, panel.unit)
    setting = "\n".join(
        escape_without_truncating(part) for part in panel.name.split(", ")
    )
    axes.set_title(setting, fontsize=small_font_size(), fontweight="normal")
