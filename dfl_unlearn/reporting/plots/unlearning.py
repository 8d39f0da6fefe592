"""Figure of the network before a request and after each protocol."""

from collections.abc import Sequence

import numpy as np
from matplotlib import rcParams
from matplotlib.cm import ScalarMappable
from matplotlib.colors import LinearSegmentedColormap, LogNorm, Normalize, to_hex
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties

from dfl_unlearn.evaluation.refutation import REMAINING_EFFECT, REMAINING_INFLUENCE
from dfl_unlearn.reporting.plots._style import (
    BLUE,
    GREY,
    INFLUENCE,
    NO_VALUE,
    SKY,
    percent,
)
from dfl_unlearn.reporting.plots.paper.draw_topology import (
    draw_coloured_topology,
    node_positions,
)
from dfl_unlearn.reporting.plots.paper.figure import (
    MARGIN,
    add_caption,
    keep_rows,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
    small_font_size,
    text_height,
    wrap_label,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.plots.topology import fits_small_panels, network_panels
from dfl_unlearn.reporting.results.comparison_rows import Column
from dfl_unlearn.reporting.results.default_attack import describe_chance
from dfl_unlearn.reporting.results.figure_data.curve_helpers import Floats
from dfl_unlearn.reporting.results.figure_data.influence import remaining_metric_of
from dfl_unlearn.reporting.results.figure_data.unlearning import (
    PeerPanel,
    chance_of_attack,
    panel_rows,
    unlearning_panels,
)
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.unlearning.summary.forgetting_note import CLASS, DRAWN, TRIGGER

_TWO_SIDED = LinearSegmentedColormap.from_list(
    "two-sided",
    [
        "#08306b",
        BLUE,
        SKY,
        *(to_hex(INFLUENCE(level)) for level in (0.0, 0.4, 0.7, 1.0)),
    ],
)
_REMAINING = (REMAINING_INFLUENCE, REMAINING_EFFECT)
_LEAST_RANGE = 0.1  # of a fraction, so that noise does not fill the colour scale
_SMALLEST_NODE = 4.0  # points; on a long ring, nodes overlap to keep their colour


@plots.register("unlearning")
def unlearning(view: ResultsView, figure: Figure, *, metric: str | None = None) -> None:
    """The network before the request and after each protocol, coloured by a metric.

    All panels share their layout and colour scale. The forget set's owners are circled.

    Args:
        view: The outcomes.
        figure: The figure to fill.
        metric: Any metric with a value per peer; None selects the remaining influence
            if it was measured, and else one that shows forgetting for the request.
    """
    if metric is None:
        metric = remaining_metric_of(view)
    column, panels = unlearning_panels(view, metric)
    places = node_positions(view.topology, view.source_peer)
    scale = MetricScale(column, panels)
    draw_peer_panels(figure, panels, scale, places)
    add_caption(figure, f"Colour: {scale.caption}.")
    given = view.topology.positions
    keep_rows(
        figure, lambda: panel_rows(column, panels, places if given is None else given)
    )


class MetricScale:
    """The colour scale of some panels, with a short ``label`` and a ``caption``."""

    def __init__(self, column: Column, panels: Sequence[PeerPanel]) -> None:
        """Fit the scale to the finite values."""
        values = np.concatenate([panel.values for panel in panels])
        finite = values[np.isfinite(values)]
        low, high = (finite.min(), finite.max()) if len(finite) else (0.0, 1.0)
        colours, norm = INFLUENCE, Normalize
        if column.metric in (TRIGGER, CLASS, DRAWN, "contains"):
            low = 0.0  # pale must mean forgotten
        if column.metric.startswith("mia-") and column.metric.endswith("-auc"):
            # An attack learns something on either side of retraining's value.
            ranges = chance_of_attack(column.metric, panels)
            centre = ranges[0][0] if len(ranges) == 1 else 0.5
            reach = max(high - centre, centre - low, _LEAST_RANGE)
            colours, low, high = _TWO_SIDED, centre - reach, centre + reach
        elif column.metric in _REMAINING:  # the means tell larger values apart
            low, high = 0.0, 1.0
        elif column.unit == "fraction" and 0 <= low <= high <= 1:
            step = 1.0 if high - low > 0.5 else _LEAST_RANGE
            low = min(step * np.floor(low / step), 1 - step)
            high = max(step * np.ceil(high / step), low + step)
        elif low == high:
            high = low + (abs(low) or 1.0)
        elif 0 < 100 * low < high:
            norm = LogNorm
        if column.metric in ("forget-mse", "forget-loss"):  # dark is remembered
            colours = colours.reversed()
        self.column, self.norm = column, norm(low, high)
        self.colours = colours.with_extremes(bad=NO_VALUE, under=colours(0.0))
        self.label = f"{column.title} at each peer"
        if any(panel.owners for panel in panels):
            self.label += "; circled: owner of the forget set"
        if any(not np.isfinite(p.mean) for p in panels):
            self.label += "; grey: no finite value"
        elif len(finite) < len(values):
            self.label += "; grey: has left"
        self.caption = self.label
        if colours is _TWO_SIDED:
            chance = describe_chance(ranges) or "0.5 is chance"
            self.caption += f". {chance}, and does not exclude leakage"

    def rgba(self, values: Floats) -> Floats:
        """Return the colours of values, shape ``(N, 4)``."""
        return np.asarray(self.colours(self.norm(np.ma.masked_invalid(values))))

    def ticks(self) -> list[str]:
        """Return the labels of the scale's start, middle and end."""
        if self.column.metric in _REMAINING:
            return ["0 %", "50 %", "≥ 100 %"]
        values = self.norm.inverse(np.array([0.0, 0.5, 1.0]))
        return [self.column.format_value(x).replace(".0 %", " %") for x in values]

    def summary(self, panel: PeerPanel) -> str:
        """Return the line below a panel's name."""
        leaves = panel.world == "before" and panel.outcome.request.leaves
        mean = "others' mean" if leaves else "mean"
        if self.column.metric in _REMAINING:  # only an exact result may show 0
            return f"{mean} {percent(panel.mean)}"
        return f"{mean} {self.column.format_value(panel.mean)}"


def draw_peer_panels(
    figure: Figure, panels: Sequence[PeerPanel], scale: MetricScale, places: Floats
) -> None:
    """Draw the panels above one colour bar; ``places`` has shape ``(N, 2)``."""
    width, narrow = width_and_panel_stacking(figure)
    most = 2 if narrow else 5 if fits_small_panels(panels[0].topology) else 3
    rows = -(-len(panels) // most)
    columns = -(-len(panels) // rows)
    font = FontProperties(size=rcParams["axes.titlesize"], weight="bold")
    room = width / columns - 2 * MARGIN
    names = [wrap_label(panel.name, room, font) for panel in panels]
    lift = text_height(["mean"]) + scale_length_to_font(0.07)
    grid = network_panels(
        figure,
        len(panels),
        columns=columns,
        layouts=[places],
        above=lift + text_height(names, font.get_size()),
        key=escape_without_truncating(scale.label),
        aligned=False,
    )
    for axes, panel, name in zip(grid.panels, panels, names, strict=True):
        draw_coloured_topology(
            axes,
            panel.topology,
            places,
            scale.rgba(panel.values),
            circled=panel.owners,
            marked=panel.owners[:3],
            inches=grid.inches,
            named=len(panels) == 1,
            smallest=_SMALLEST_NODE,
        )
        grid.make_room_for_bar(axes)
        axes.set_title(name, loc="center", y=1, pad=72 * lift)
        text = axes.text(0.5, 1, scale.summary(panel), transform=axes.transAxes)
        text.set(ha="center", va="bottom", color=GREY, size=small_font_size())
    levels = ScalarMappable(Normalize(0, 1), scale.colours)
    bar = figure.colorbar(levels, grid.bar, orientation="horizontal")
    bar.outline.set_visible(False)
    grid.bar.set_xticks([0, 0.5, 1], scale.ticks(), size=small_font_size())
    grid.bar.set_xlabel(grid.key, fontsize=small_font_size())
