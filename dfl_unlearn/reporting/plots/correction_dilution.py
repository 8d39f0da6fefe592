"""Figure of how gossip dilutes one peer's local correction and its unlearning."""

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from dfl_unlearn.reporting.figure_data.correction_dilution import (
    ChangeShares,
    ForgetLosses,
    forget_losses_during_gossip,
    remaining_correction_fractions,
)
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    evenly_spaced_indices,
    series_rows,
)
from dfl_unlearn.reporting.plots._style import log_axis, number_axis, peer_label
from dfl_unlearn.reporting.plots.influence import (
    EVEN,
    draw_hop_distance_curves,
    label_line_ends,
)
from dfl_unlearn.reporting.plots.paper.figure import (
    Rows,
    add_caption,
    add_title,
    fit_size,
    keep_rows,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    small_font_size,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.scales.colours import INK
from dfl_unlearn.reporting.scales.ticks import percent
from dfl_unlearn.topology.graph import Topology

_MOST_DOTS = 40
_SHORT_NAME = 10  # letters of a peer's name that fit beside a line


@plots.register("dilution")
def dilution(view: ResultsView, figure: Figure) -> None:
    """Remaining fraction of one peer's correction, by hop distance and round.

    Lines are predicted by powers of the mixing matrix. If it is doubly stochastic, they
    converge to 1/N, which is marked. If gossip rounds followed a local correction, dots
    show the measured values, and a second panel the forget set's loss at each distance.
    """
    shares = remaining_correction_fractions(view)
    losses = forget_losses_during_gossip(view)
    narrow = fit_size(figure, 5.0 if losses else 2.3, 3.1)
    if losses:
        first, second = figure.subplots(2, 1) if narrow else figure.subplots(1, 2)
        owner = peer_label(view.topology.labels, losses.source)
        _draw_forget_loss(second, losses, owner)
    else:
        first = figure.subplots()
    _draw_remaining_correction(first, shares, view.topology)
    who = peer_label(view.topology.labels, shares.source)
    add_title(
        figure, f"Remaining fraction of a correction at peer {who}{shares.caveat}"
    )
    add_caption(
        figure,
        f"The fraction of a correction at peer {who} that the peers at each distance "
        "hold while they mix their models. Lines are predicted from the mixing "
        "weights, and any dots are measured.",
    )
    keep_rows(figure, lambda: _frame_rows(shares, losses))


def _frame_rows(shares: ChangeShares, losses: ForgetLosses | None) -> Rows:
    yield from series_rows(shares.predicted, "round", "value", kind="predicted share")
    yield from series_rows(shares.measured, "round", "value", kind="measured share")
    if losses:
        yield from series_rows(losses.curves, "round", "value", kind="loss")
        for name, value in losses.levels.items():
            yield {"kind": "loss", "series": name, "value": value}


def _draw_remaining_correction(
    axes: Axes, shown: ChangeShares, graph: Topology
) -> None:
    """Draw the powers of W by hop distance, with the measured values on top."""
    rounds = shown.predicted[0].x
    draw_hop_distance_curves(axes, shown.predicted)
    if graph.stochastic == "doubly":
        even = 1 / len(graph.members)
        axes.axhline(even, label=f"1/N = {percent(even)}", **EVEN)
    axes.set(xlim=(0, max(rounds[-1], 1)), ylim=shown.log_range)
    log_axis(axes, "y", percent)
    label_line_ends(axes)
    some = evenly_spaced_indices(len(rounds), _MOST_DOTS).tolist()
    dots = {"marker": "o", "markersize": 4, "mec": "white", "mew": 0.6}
    draw_hop_distance_curves(axes, shown.measured, linestyle="", markevery=some, **dots)
    number_axis(axes, "x", "integer")
    axes.grid(axis="y")
    axes.set_xlabel("mixing rounds after the correction")
    axes.set_ylabel("fraction of the correction")


def _draw_forget_loss(axes: Axes, shown: ForgetLosses, who: str) -> None:
    """Draw the loss on the forget set by hop distance and round."""
    draw_hop_distance_curves(axes, shown.curves)
    whose = f"peer {who}" if len(who) <= _SHORT_NAME else "this peer"
    for (name, value), style in zip(shown.levels.items(), (":", "--"), strict=False):
        text = escape_without_truncating(f"{name}, {whose}")
        axes.axhline(value, color=INK, linewidth=1, linestyle=style, label=text)
    axes.set_xlim(0, max(shown.curves[0].x[-1], 1))
    number_axis(axes, "x", "integer")
    axes.grid(axis="y")
    axes.set_xlabel("gossip rounds after the correction")
    number_axis(axes, "y")
    axes.set_ylabel("loss on the forget set")
    axes.set_title(
        escape_without_truncating(shown.name),
        fontsize=small_font_size(),
        fontweight="normal",
    )
    label_line_ends(axes)
