"""Figures for the verification of graph unlearning; each fills an empty figure."""

from collections.abc import Iterable
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import FuncFormatter, NullLocator
from numpy.typing import NDArray

from dfl_unlearn.graph.evidence.gradient_attribution import Explanation
from dfl_unlearn.graph.verify import VerificationData, VerificationReport
from dfl_unlearn.reporting.plots._style import WIDTH, log_axis
from dfl_unlearn.reporting.plots.paper.figure import Rows, keep_rows
from dfl_unlearn.reporting.scales.colours import (
    BLUE,
    GREY,
    INFLUENCE,
    INK,
    ORANGE,
    PALE,
    RED,
)
from dfl_unlearn.reporting.scales.ticks import percent

_MOST_NODES = 60
_MOST_ANCHORS = 4
_DECADES = 4.0  # orders of magnitude of attribution shown


def attribution(report: VerificationReport, figure: Figure) -> None:
    """Plot each node's attribution against its mean in retrained models.

    For a model that never saw the data, all nodes lie around the diagonal, including
    the forgotten ones.
    """
    seen = _evidence(report)
    usual = np.mean([each.heat for each in seen.references], axis=0)
    figure.set_size_inches(WIDTH, 3.7)
    both = figure.subplots(1, 2, sharex=True, sharey=True)
    top = max(usual.max(), seen.before.heat.max(), seen.after.heat.max()) * 1.5
    low = top / 10 ** (_DECADES + 1)
    special = np.isin(np.arange(len(usual)), seen.touched)
    for axes, heat, title in (
        (both[0], seen.before.heat, "before"),
        (both[1], seen.after.heat, "after"),
    ):
        axes.plot([low, top], [low, top], color=GREY, linewidth=0.8, zorder=1)
        x, y = np.maximum(usual, low), np.maximum(heat, low)
        axes.scatter(x[~special], y[~special], s=6, color=PALE, edgecolor=GREY, lw=0.2)
        axes.scatter(x[special], y[special], s=16, color=RED, lw=0, zorder=3)
        axes.set(xlim=(low, top), ylim=(low, top))
        log_axis(axes, "x", percent)
        log_axis(axes, "y", percent)
        axes.set_title(title)
        axes.set_xlabel("fraction of attribution, retrained models")
    both[0].set_ylabel("fraction of attribution, this model")
    marks = [
        Line2D([], [], marker="o", linestyle="", color=RED, markersize=4),
        Line2D([], [], marker="o", linestyle="", color=PALE, mec=GREY, markersize=3),
    ]
    both[0].legend(marks, ["in the request", "other nodes"], loc="upper left")
    keep_rows(figure, lambda: _node_rows(seen, range(len(usual)), usual))


def neighbourhood(report: VerificationReport, figure: Figure) -> None:
    """Plot attribution around the forget set: before, after and retrained."""
    import networkx as nx

    seen = _evidence(report)
    nodes = _most_deviant_neighbourhood(seen)
    graph = nx.Graph()
    graph.add_nodes_from(nodes.tolist())
    inside = np.isin(seen.graph.edges, nodes).all(axis=1)
    edges = seen.graph.edges[inside]
    graph.add_edges_from(edges.tolist())
    place = nx.spring_layout(graph, seed=0, k=1.6 / np.sqrt(len(nodes)), iterations=80)
    at = np.array([place[node] for node in nodes.tolist()])
    ends = {node: k for k, node in enumerate(nodes.tolist())}
    lines = np.array([[at[ends[u]], at[ends[v]]] for u, v in edges.tolist()])
    figure.set_size_inches(WIDTH, 3.1)
    panels = figure.subplots(1, 3)
    heats = (seen.before.heat, seen.after.heat, seen.references[0].heat)
    top = float(np.ceil(np.log10(max(1e-9, *(heat.max() for heat in heats)))))
    special = np.isin(nodes, seen.touched)
    for axes, heat, title in zip(
        panels, heats, ("before", "after", "a retrained model"), strict=True
    ):
        for one, other in lines:
            axes.plot(*zip(one, other, strict=True), color=GREY, lw=0.5, zorder=1)
        drawn = axes.scatter(
            *at.T,
            c=np.log10(np.maximum(heat[nodes], 10 ** (top - _DECADES))),
            cmap=INFLUENCE,
            vmin=top - _DECADES,
            vmax=top,
            s=np.where(special, 46, 22),
            edgecolor=np.where(special, BLUE, GREY),
            linewidth=np.where(special, 1.8, 0.4),
            zorder=2,
        )
        axes.set_title(title)
        axes.set_axis_off()
    bar = figure.colorbar(drawn, ax=panels, shrink=0.75, pad=0.01)
    ticks = [top - _DECADES, top - _DECADES / 2, top]
    bar.set_ticks(ticks, labels=[percent(10**tick) for tick in ticks])
    bar.set_label("fraction of attribution")
    keep_rows(figure, lambda: _node_rows(seen, nodes, heats[2]))


def distances(report: VerificationReport, figure: Figure) -> None:
    """Plot the distance from retrained models per measure; above 1 is too far."""
    figure.set_size_inches(WIDTH, 2.7)
    axes = figure.subplots()
    axes.axvspan(-1, 1, color=PALE, lw=0)
    rows = np.arange(len(report.measures))[::-1]
    far = 3.0
    for row, found in zip(rows.tolist(), report.measures.values(), strict=True):
        colour = INK if found.informative else GREY
        before, after = (z / found.limit for z in (found.z_before, found.z_after))
        axes.plot([before, after], [row, row], color=colour, lw=0.8)
        axes.plot(before, row, "o", color=ORANGE, mec=colour, ms=7)
        axes.plot(after, row, "D", color=BLUE, mec=colour, ms=6)
        far = max(far, 1.3 * before, 1.3 * after)
    axes.set_xscale("symlog", linthresh=1)
    ticks = (-1, 0, 1, 2, 5, 10, 20, 50, 100)
    axes.set_xlim(-1.2, far)
    axes.set_xticks([tick for tick in ticks if tick < far], minor=False)
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    axes.xaxis.set_minor_locator(NullLocator())
    axes.set_yticks(rows, [name.replace("-", " ") for name in report.measures])
    axes.set_ylim(-0.6, len(report.measures) - 0.4)
    axes.set_xlabel(
        "distance from retrained models (another retrained model stays below 1)"
    )
    marks = [
        Line2D([], [], marker="o", linestyle="", color=ORANGE, mec=INK, markersize=7),
        Line2D([], [], marker="D", linestyle="", color=BLUE, mec=INK, markersize=6),
    ]
    names = ["before", "after"]
    figure.legend(marks, names, loc="outside upper right", ncols=2)
    keep_rows(
        figure,
        lambda: (
            {
                "measure": name,
                "before": m.z_before / m.limit,
                "after": m.z_after / m.limit,
            }
            for name, m in report.measures.items()
        ),
    )


def explanations(report: VerificationReport, figure: Figure) -> None:
    """Plot the explanations of predictions near the forget set, before and after."""
    seen = _evidence(report)
    pairs = list(zip(seen.before.explanations, seen.after.explanations, strict=True))
    pairs.sort(key=lambda pair: -len(pair[0].edges ^ pair[1].edges))
    shown = pairs[:_MOST_ANCHORS]
    columns = max(1, len(shown))
    figure.set_size_inches(WIDTH, 4.4)
    panels = figure.subplots(2, columns, squeeze=False)
    for axes in panels.flat:
        axes.set_axis_off()
    for column, (before, after) in enumerate(shown):
        _draw_explanation(panels[0, column], before, before, after, seen, "before")
        _draw_explanation(panels[1, column], after, before, after, seen, "after")
    marks = [
        Line2D([], [], color=INK, lw=1.6),
        Line2D([], [], color=RED, lw=1.6, linestyle="--"),
        Line2D([], [], color=BLUE, lw=2.2),
    ]
    names = ["in both", "only before", "only after"]
    figure.legend(marks, names, loc="outside lower center", ncols=3)
    keep_rows(
        figure,
        lambda: (
            {"node": one.anchor, "world": world, "from": u, "to": v}
            for pair in shown
            for world, one in zip(("before", "after"), pair, strict=True)
            for u, v in sorted(one.edges)
        ),
    )


def _node_rows(
    seen: VerificationData, nodes: Iterable[int], retrained: NDArray[Any]
) -> Rows:
    for node in nodes:
        yield {
            "node": node,
            "requested": node in seen.touched,
            "before": seen.before.heat[node],
            "after": seen.after.heat[node],
            "retrained": retrained[node],
        }


def _draw_explanation(
    axes: Axes,
    one: Explanation,
    before: Explanation,
    after: Explanation,
    seen: VerificationData,
    title: str,
) -> None:
    """Draw one explanation, in a layout shared by before and after."""
    import networkx as nx

    whole = nx.Graph()
    whole.add_nodes_from(sorted(before.nodes | after.nodes))
    whole.add_edges_from(sorted(before.edges | after.edges))
    place = nx.kamada_kawai_layout(whole) if len(whole) > 1 else {one.anchor: (0, 0)}
    for u, v in sorted(one.edges):
        both = (u, v) in before.edges and (u, v) in after.edges
        style: dict[str, Any] = {"color": INK, "lw": 1.6}
        if not both and title == "before":
            style = {"color": RED, "lw": 1.6, "linestyle": "--"}
        elif not both:
            style = {"color": BLUE, "lw": 2.2}
        axes.plot(*zip(place[u], place[v], strict=True), zorder=1, **style)
    for node in sorted(one.nodes):
        gone = node in seen.touched
        axes.plot(
            *place[node],
            "o",
            ms=9 if node == one.anchor else 6,
            color=RED if gone else "white",
            mec=INK,
            mew=2.0 if node == one.anchor else 0.8,
            zorder=2,
        )
    axes.set_title(f"node {one.anchor}, {title}", fontsize=8.5)
    axes.margins(0.15)


def _most_deviant_neighbourhood(seen: VerificationData) -> NDArray[np.int64]:
    """Return the neighbourhood of the node whose attribution deviated most."""
    usual = np.mean([each.heat for each in seen.references], axis=0)
    off = np.abs(seen.before.heat - usual)[seen.touched]
    near = np.zeros(seen.graph.n, dtype=np.bool_)
    near[seen.touched[np.argmax(off * (seen.graph.degree[seen.touched] > 0))]] = True
    for _ in range(3):
        wider = near | (seen.graph.adjacency @ near > 0)
        free = np.flatnonzero(wider & ~near)
        order = np.argsort(-usual[free], kind="stable")
        near[free[order][: _MOST_NODES - near.sum()]] = True
    return np.flatnonzero(near)


def _evidence(report: VerificationReport) -> VerificationData:
    assert report.evidence is not None, (
        "a report read from a file has no evidence to plot"
    )
    return report.evidence
