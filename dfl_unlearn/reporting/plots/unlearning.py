"""Figure of the network before a request and after each protocol."""

from collections.abc import Sequence

from matplotlib import rcParams
from matplotlib.cm import ScalarMappable
from matplotlib.colors import Normalize
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties

from dfl_unlearn.reporting.figure_data.curve_helpers import Floats
from dfl_unlearn.reporting.figure_data.influence import remaining_metric_of
from dfl_unlearn.reporting.figure_data.unlearning import (
    PeerPanel,
    panel_rows,
    unlearning_panels,
)
from dfl_unlearn.reporting.plots.paper.draw_topology import draw_coloured_topology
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
from dfl_unlearn.reporting.plots.topology import network_panels
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.scales.colours import GREY, MetricScale
from dfl_unlearn.reporting.scales.layouts import fits_small_panels, node_positions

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
