"""Figures of a forget set's influence: by hop, by peer, and by arrival round."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.colors import ListedColormap
from matplotlib.figure import Figure
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import peer_numbers
from dfl_unlearn._core.wording import capitalized
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.evaluation.refutation import REMAINING_EFFECT, REMAINING_INFLUENCE
from dfl_unlearn.reporting.figure_data.curve_helpers import Series, series_rows
from dfl_unlearn.reporting.figure_data.influence import (
    SCHEDULE_NOTE,
    arrival_rounds,
    arrival_rows,
    from_before,
    influence_by_peer_and_round,
    influence_fraction_rows,
    influence_scale_floor,
    log_spaced_trace_rows,
    mean_influence_by_hop,
    means_by_hop,
    network_note,
    panel_means_by_hop,
    remaining_metric_of,
    round_name,
)
from dfl_unlearn.reporting.figure_data.unlearning import unlearning_panels
from dfl_unlearn.reporting.plots._style import (
    log_axis,
    number_axis,
    peer_label,
    percent_axis,
)
from dfl_unlearn.reporting.plots.method_marks import method_marker
from dfl_unlearn.reporting.plots.paper.figure import (
    add_caption,
    add_title,
    fit_size,
    keep_rows,
    legend_below,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.layout import LINE_NAME
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
    small_font_size,
    text_width,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.plots.topology import (
    NOT_JOINED,
    REMAINS,
    SHARE,
    select_snapshot_rows,
    set_influence_ticks,
    trace_subject,
    white_key,
)
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.user_selection import InfluenceView, chosen_peer
from dfl_unlearn.reporting.scales.colours import (
    BLUE,
    GREY,
    INFLUENCE,
    INK,
    NO_VALUE,
    ORANGE,
    influence_norm,
    norm_of_traces,
)
from dfl_unlearn.reporting.scales.ticks import percent
from dfl_unlearn.tracing.influence_trace import InfluenceTrace
from dfl_unlearn.tracing.reach_time_summary import MEASURED

EVEN: Any = {"color": GREY, "linewidth": 1, "linestyle": (0, (4, 3)), "zorder": 1}
"""Style of the reference line at the uniform share 1/N."""
_MOST_COLUMNS = 600
_ROW_LABELS = 40
_FRONTS = ((ORANGE, "o"), (BLUE, "s"))


@plots.register("influence-hops")
def influence_hops(
    view: InfluenceView, figure: Figure, *, metric: str | None = None
) -> None:
    """Mean influence at each hop distance: by round, or what each protocol leaves.

    For a run, a curve starts in the first round in which a message can have travelled
    that far. A horizontal line marks the uniform share 1/N.

    Args:
        view: A run, or outcomes.
        figure: The figure to fill.
        metric: ``remaining-influence`` or ``remaining-effect``, for outcomes. None
            takes the first that a comparison has measured, or else the former. With
            ``peer``, the figure shows the rounds of training.

    Raises:
        InvalidArgumentError: If ``metric`` is another one, or there is no request.
    """
    if metric is None and isinstance(view, ResultsView) and chosen_peer(view) is None:
        metric = remaining_metric_of(view)
    if metric is None:
        draw = _draw_rounds_by_hop if view.influence().protocol else _draw_spread_by_hop
        draw(view, figure)
        return
    validate.one_of((REMAINING_INFLUENCE, REMAINING_EFFECT), metric=metric)
    if not isinstance(view, ResultsView) or not view.outcomes:
        raise InvalidArgumentError(
            f"metric: must be left out without a request, got {metric!r}; give the "
            "result of unlearn or compare"
        )
    _draw_remaining_by_hop(view, figure, metric)


def _draw_remaining_by_hop(view: ResultsView, figure: Figure, metric: str) -> None:
    """Draw a curve for each protocol, and a dashed one for the original models."""
    _, panels = unlearning_panels(view, metric)
    curves = [panel_means_by_hop(panel) for panel in panels]
    fit_size(figure, 2.1, 2.8, 5.5)
    axes = figure.subplots()
    for panel, curve in zip(panels, curves, strict=True):
        look = EVEN | {"marker": ".", "markersize": 4}
        if panel.world == "after":
            look = method_marker(view.styles[panel.name], panel.outcome.guarantee, 4.2)
            look["linewidth"] = 1.2
        # Curves near 0 coincide, so the legend gives their means.
        label = f"{escape_without_truncating(panel.name)}: {percent(panel.mean)}"
        axes.plot(curve.x, curve.y, label=label, **look)
    owners = {peer for outcome in view.outcomes for peer in outcome.request.peers}
    scheduled = view.run.config.schedule is not None
    label = _of_graph(hops_from(view.topology.labels, sorted(owners)), scheduled)
    _finish_remaining(axes, curves, label, metric)
    origin = _origin(view.topology.labels, sorted(owners))
    add_title(figure, "What remains, by hop distance")
    averaged = "all peers"
    if any(len(panel.measured) < view.topology.n for panel in panels):
        averaged = "the peers that stay in the network"
    add_caption(
        figure,
        f"The {metric.replace('-', ' ')} after each protocol, as a mean over the peers "
        f"at each distance from {origin}. The legend gives the mean over {averaged}.",
    )
    if scheduled:
        add_caption(figure, SCHEDULE_NOTE)
    legend_below(figure, list(axes.lines))
    keep_rows(figure, lambda: series_rows(curves, "hops", metric))


def _draw_rounds_by_hop(view: InfluenceView, figure: Figure) -> None:
    """Draw a curve for some rounds of one protocol, and a dashed one for before."""
    (trace,), labels = from_before([view.influence()]), view.topology.labels
    rows = select_snapshot_rows(trace, 5)
    curves = [
        means_by_hop(round_name(trace, k), trace.norms[k], trace.hops) for k in rows
    ]
    fit_size(figure, 2.1, 2.8, 5.5)
    axes = figure.subplots()
    axes.plot(curves[0].x, curves[0].y, label=curves[0].name, marker=".", **EVEN)
    draw_hop_distance_curves(axes, curves[:0:-1], marker=".")
    label = _of_graph(hops_from(labels, trace.owners), trace.scheduled)
    _finish_remaining(axes, curves, label, REMAINING_INFLUENCE)
    title = trace_title(trace, "{}", labels)
    add_title(figure, title)
    add_caption(figure, title, REMAINS, "A point is the mean at one distance.")
    add_caption(figure, network_note(trace, labels))
    legend_below(figure, [axes.lines[0], *axes.lines[:0:-1]])
    keep_rows(figure, lambda: series_rows(curves, "hops", REMAINING_INFLUENCE))


def _finish_remaining(
    axes: Axes, curves: Sequence[Series], label: str, metric: str
) -> None:
    top = max(1.0, *(curve.y.max(initial=0.0) for curve in curves))
    axes.set_ylim(-0.05 * top, 1.07 * top)
    percent_axis(axes)
    axes.set_xlim(-0.3, max(axes.dataLim.x1, 1) + 0.3)
    number_axis(axes, "x", "integer")
    axes.grid(axis="y")
    axes.set(xlabel=label, ylabel=metric.replace("-", " "))


def _draw_spread_by_hop(view: InfluenceView, figure: Figure) -> None:
    trace, labels = view.influence(), view.topology.labels
    n = len(view.topology.members)
    curves = mean_influence_by_hop(trace)
    labelled = 0.8 + 0.15 * len(curves)
    fit_size(figure, max(2.3, labelled), max(3.1, labelled))
    axes = figure.subplots()
    draw_hop_distance_curves(axes, curves)
    axes.axhline(1 / n, label=f"uniform {percent(1 / n)}", **EVEN)
    axes.set_ylim(influence_scale_floor(n), 1.3)
    axes.set_xlim(trace.rounds[0], max(trace.rounds[-1], trace.rounds[0] + 1))
    log_axis(axes, "x", "integer")
    log_axis(axes, "y", percent)
    axes.grid(axis="y")
    axes.set_xlabel("round")
    axes.set_ylabel("mean fraction per peer")
    title = trace_title(trace, "{}, by hop distance", labels)
    add_title(figure, _of_graph(title, trace.scheduled).replace("\n", " "))
    add_caption(
        figure,
        f"{title}. {SHARE} A curve is a mean over the peers at one distance.",
        network_note(trace, labels),
    )
    label_line_ends(axes)
    keep_rows(figure, lambda: series_rows(curves, "round", "share"))


@plots.register("influence-heatmap")
def influence_heatmap(view: InfluenceView, figure: Figure) -> None:
    """Fraction of the influence at every peer by round, sorted by hop distance.

    White is exactly 0, e.g. where no message can have carried the data yet. A peer is
    grey until it joins. For an outcome, it shows the remaining influence instead.
    """
    trace, labels = view.influence(), view.topology.labels
    n = len(view.topology.members)
    shown = influence_by_peer_and_round(trace, _MOST_COLUMNS)
    order, shares = shown.peers, shown.shares
    # Clip to the palest colour; white is reserved for exactly 0.
    norm = norm_of_traces([trace]) if trace.protocol else influence_norm(n)
    shares = np.where(shares > 0, np.maximum(shares, norm.vmin or 0), np.nan)
    edges = shown.edges - 0.5 * bool(trace.protocol)  # linear: a round is in the middle
    width, narrow = width_and_panel_stacking(figure)
    names = _peer_labels_that_fit(labels, order, 0.36 * width)
    height = 0.9 + 0.135 * len(names) if names else 2.8 if narrow else 4.3
    resize(figure, width, scale_length_to_font(max(height, 2.3)))
    axes = figure.subplots()
    image = axes.pcolormesh(
        edges,
        np.arange(len(order) + 1),
        np.ma.masked_invalid(shares),
        cmap=INFLUENCE,
        norm=norm,
        rasterized=True,
    )
    key = "remaining influence" if trace.protocol else "fraction of the influence"
    key += f"\n{white_key(trace)}"
    if shown.absent.any():
        key += f"\n{NOT_JOINED}"
        axes.pcolormesh(
            edges,
            np.arange(len(order) + 1),
            np.ma.masked_equal(shown.absent, False),
            cmap=ListedColormap([NO_VALUE]),
            rasterized=True,
        )
    axes.invert_yaxis()
    (number_axis if trace.protocol else log_axis)(axes, "x", "integer")
    axes.set_xlabel("round")
    borders = np.flatnonzero(np.diff(trace.hops[order])) + 1
    # A white line would hide a thin band, and white means that a peer was not reached.
    is_thick = np.diff([0, *borders, len(order)]) >= len(order) / _ROW_LABELS
    for border in borders[is_thick[:-1] & is_thick[1:]]:
        axes.axhline(float(border), color="white", linewidth=1.2)
    _label_rows(axes, names, trace, order, labels)
    title = trace_title(trace, "{}", labels)
    add_title(figure, title)
    add_caption(figure, title, REMAINS if trace.protocol else SHARE)
    add_caption(figure, network_note(trace, labels))
    bar = figure.colorbar(image, ax=axes, aspect=28, pad=0.02, fraction=0.05)
    bar.set_label(key, size=small_font_size())
    bar.outline.set_visible(False)
    set_influence_ticks(bar.ax, n, norm, which="y")
    keep_rows(
        figure,
        lambda: influence_fraction_rows(
            trace, labels, log_spaced_trace_rows(trace, _MOST_COLUMNS)
        ),
    )


@plots.register("influence-front")
def influence_front(view: InfluenceView, figure: Figure) -> None:
    """Round in which a peer reaches 10 % and 50 % of the uniform influence, by hop.

    The dashed line is the lower bound of one round per hop, from the round in which
    the peer joined. It is omitted where a hop need not take a round, as in time-varying
    topologies, whose hops refer to the run's fixed topology.
    """
    trace, labels = view.influence(), view.topology.labels
    fit_size(figure, 2.1, 2.8, 5.5)
    axes = figure.subplots()
    shown, far = arrival_rounds(trace), int(trace.hops.max())
    members = view.topology.members
    last = trace.rounds[-1]
    late = ""
    for (peers, front), (colour, marker) in zip(shown.fronts, _FRONTS, strict=True):
        label = front.name
        if len(peers) < len(members):
            label += f" ({len(peers)} of {len(members)} peers)"
            late = f"Peers that stay below it up to round {last} have no point."
        dots = axes.scatter(front.x, front.y, 26, colour, marker=marker, zorder=3)
        dots.set(edgecolor="white", linewidth=0.5, alpha=0.9, label=label)
    if cone := shown.cone:
        axes.plot(cone.x, cone.y, color=INK, lw=1.2, ls=(0, (4, 3)), label=cone.name)
    axes.set_ylim(shown.log_range)
    log_axis(axes, "y", "integer")
    number_axis(axes, "x", "integer")
    axes.set_xlim(-0.4, far + 0.4)
    axes.grid(axis="y")
    axes.set_xlabel(_of_graph(hops_from(labels, trace.owners), trace.scheduled))
    axes.set_ylabel("arrival round")
    title = trace_title(trace, "arrival of the {}", labels)
    add_title(figure, title)
    add_caption(
        figure,
        f"{title}. A point is the first round in which a peer holds that part of the "
        "share that it would have if all shares were equal.",
        late,
        network_note(trace, labels),
    )
    legend_below(figure, axes.get_legend_handles_labels()[0])
    keep_rows(figure, lambda: arrival_rows(view, shown))


def hops_from(labels: Sequence[str], owners: Sequence[int]) -> str:
    """Return the label of an axis of distances from some peers."""
    return escape_without_truncating(f"hops from {_origin(labels, owners)}")


def _origin(labels: Sequence[str], owners: Sequence[int]) -> str:
    if len(owners) == 1:
        return f"peer {peer_label(labels, owners[0])}"
    return "the nearest owner"


def _of_graph(label: str, scheduled: bool) -> str:
    """Qualify a label of distances if training did not use the graph that has them."""
    return f"{label}\nin the fixed topology" if scheduled else label


def trace_title(trace: InfluenceTrace, words: str, labels: Sequence[str] = ()) -> str:
    """Return a title that flags an estimate; ``words`` has ``{}`` for its subject."""
    text = words.format(trace_subject(trace, labels))
    none = "" if trace.norms.any() else ": there is none"
    return f"{capitalized(text)}{none}{MEASURED[trace.mode]}"


def draw_hop_distance_curves(axes: Axes, curves: Sequence[Series], **look: Any) -> None:
    """Draw a curve per hop distance, the nearest one darkest."""
    colours = INFLUENCE(np.linspace(0.98, 0.38, len(curves)))
    for curve, colour in zip(curves, colours, strict=True):
        # A line would not show a curve that starts in the last round.
        dot: Any = {}
        if np.isfinite(curve.y).sum() == 1:
            dot = {"marker": "o", "markersize": 5}
        axes.plot(curve.x, curve.y, color=colour, label=curve.name, **(dot | look))


def label_line_ends(axes: Axes) -> None:
    """Label every visible line at its right end, without overlaps."""
    bottom, scale = axes.get_ylim()[0], axes.yaxis.get_transform()
    lines = [one for one in axes.lines if (np.ravel(one.get_ydata()) >= bottom).any()]
    low, high = scale.transform(np.array(axes.get_ylim()))
    ends = scale.transform(np.array([np.ravel(line.get_ydata())[-1] for line in lines]))
    wanted = np.nan_to_num((ends - low) / (high - low)).clip(0, 1)
    for line, y in zip(lines, wanted, strict=True):
        axes.annotate(
            str(line.get_label()),
            (1.0, y),
            xycoords="axes fraction",
            xytext=(5, y),
            textcoords=("offset points", "axes fraction"),
            va="center",
            fontsize=small_font_size(),
            label=LINE_NAME,
            color=line.get_color(),
        )


def _peer_labels_that_fit(
    labels: Sequence[str], order: NDArray[np.int64], width: float
) -> list[str]:
    """Return peer labels: names if all fit, else numbers; [] for many peers."""
    if len(order) > _ROW_LABELS:
        return []
    names = [escape_without_truncating(peer_label(labels, i)) for i in order]
    fit = max(text_width(name) for name in names) <= width
    numbers = peer_numbers(labels)
    return names if fit else [numbers[i] for i in order]


def _label_rows(
    axes: Axes,
    names: Sequence[str],
    trace: InfluenceTrace,
    order: NDArray[np.int64],
    labels: Sequence[str],
) -> None:
    """Label the rows with peers if they fit, else with hop distances."""
    if names:
        axes.set_yticks(np.arange(len(order)) + 0.5, names)
        axes.tick_params(axis="y", length=0, labelsize=small_font_size())
        axes.set_ylabel(_of_graph("peer, nearest first", trace.scheduled))
        return
    hops = trace.hops[order]
    distances = np.unique(hops)
    middles = [np.flatnonzero(hops == hop).mean() + 0.5 for hop in distances]
    axes.set_yticks(middles, list(map(str, distances)))
    axes.set_ylabel(_of_graph(hops_from(labels, trace.owners), trace.scheduled))
