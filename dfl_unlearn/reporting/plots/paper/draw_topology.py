"""Drawing of a topology in one panel, with labels where they fit."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.colors import Normalize, to_rgba
from matplotlib.transforms import Bbox
from numpy.typing import NDArray
from scipy.spatial import KDTree

from dfl_unlearn._core.peer_names import peer_labels, peer_numbers
from dfl_unlearn.reporting.plots.paper.missing_glyphs import has_glyphs
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    scale_length_to_font,
    small_font_size,
    text_height,
    text_width,
    wrap_label,
)
from dfl_unlearn.reporting.scales.colours import INFLUENCE, INK, NO_VALUE, is_dark
from dfl_unlearn.reporting.scales.layouts import edge_count, edge_segments
from dfl_unlearn.topology.graph import Topology

_LABELLED = 64
_ALL_NAMED = 12
_MOST_DIGITS = 2  # that fit into a node
_TINY = 4.5  # points; smaller labels are omitted
_LEADERS = (0, 5, 10, 16, 23, 31, 40, 52, 66)  # points from node to name


def most_affected_peers(
    shares: NDArray[np.float64], owners: Sequence[int], count: int
) -> list[int]:
    """Return the first owners, then the other peers with the largest shares."""
    first = list(owners[:3])
    order = np.argsort(-shares, kind="stable")[: count + 1].tolist()
    return [*first, *(i for i in order if i not in first and shares[i] > 0)][
        : count + 1
    ]


def draw_topology_with_influence(
    axes: Axes,
    network: Topology,
    places: NDArray[np.float64],
    shares: NDArray[np.float64],
    norm: Normalize,
    owners: Sequence[int],
    *,
    inches: tuple[float, float],
    named: bool = False,
    marked: Sequence[int] | None = None,
    present: NDArray[np.bool_] | None = None,
) -> None:
    """Draw the topology with each peer coloured by its fraction of the influence.

    ``places`` is ``(N, 2)``, from ``node_positions``. ``shares`` is ``(N,)``; exactly 0
    is white, and a peer that has left is grey, like one outside the mask ``present``.
    The ``owners`` are circled. ``inches`` is the panel's minimum width and height.

    The peers in ``marked`` are named, by default some owners and the most affected
    peers. So are all of up to 12 peers, and with ``named`` those of up to 64 that fit.
    """
    # Clip tiny fractions to the scale; white is only for peers not reached.
    levels = norm(np.maximum(shares, norm.vmin or 0))
    colours = INFLUENCE(levels)
    colours[shares == 0] = to_rgba("white")
    colours[list(network.left)] = to_rgba(NO_VALUE)
    if present is not None:
        colours[~present] = to_rgba(NO_VALUE)
    if marked is None:
        marked = most_affected_peers(shares, owners, 5 if named else 3)
    draw_coloured_topology(
        axes,
        network,
        places,
        colours,
        circled=owners,
        marked=marked,
        inches=inches,
        named=named,
        priority=shares,
    )


def draw_coloured_topology(
    axes: Axes,
    network: Topology,
    places: NDArray[np.float64],
    colours: NDArray[np.float64],
    *,
    circled: Sequence[int],
    marked: Sequence[int],
    inches: tuple[float, float],
    named: bool = False,
    priority: NDArray[np.float64] | None = None,
    smallest: float = 1.0,
) -> None:
    """Draw the topology with ``colours`` ``(N, 4)``; see the function for influence.

    Nodes are at least ``smallest`` points wide. Where they overlap, the one with the
    highest ``priority`` is on top, by default the darkest.
    """
    n, half = network.n, 36 * np.array(inches)
    numbers, labels = inner_and_outer_texts(network.labels)
    largest = scale_length_to_font(19 if named else 14)
    dot = float(np.clip(np.sqrt(1.1 * half.prod() / n), 2, largest))
    for_names = min(1.6 * small_font_size(), 0.12 * half.min()) if any(labels) else 0
    edge = dot / 2 + 4 + for_names
    extent = np.abs(places).max(axis=0).clip(min=1e-9)
    unit = float(((half - edge).clip(min=1) / extent).min())  # points
    segments = edge_segments(network, places)
    unit = min(unit, float((half / np.abs(segments).max((0, 1), initial=1e-9)).min()))
    at = unit * places
    room = 0.8 * KDTree(at).query(at, [2])[0][:, 0].clip(max=2 * dot)
    # Equal sizes, except for nodes that the user placed unusually close together.
    usual = np.quantile(room, 0.02 if network.positions is None else 0.5)
    dot = min(dot, float(usual))
    sizes = np.minimum(room, max(dot, 3)).clip(min=smallest)
    dot = float(sizes.max())
    thin = float(np.clip(7 * dot / max(edge_count(network), 1), 0.3, 1.0))
    lines = LineCollection(list(segments), colors="#aab1bb", linewidths=thin)
    axes.add_collection(lines).set_zorder(1)
    x, y = places.T
    priority = -colours.sum(axis=1) if priority is None else priority
    order = np.argsort(priority, kind="stable")
    dots = axes.scatter(x[order], y[order], sizes[order] ** 2, colours[order], zorder=2)
    dots.set(edgecolor="#7b828d", linewidth=min(0.7, dot / 16, np.median(room) / 16))
    circled = list(circled)
    wider = (sizes[circled] + 2.5) ** 2
    ring = axes.scatter(x[circled], y[circled], wider, "none", zorder=4)
    ring.set(edgecolor=INK, linewidth=1.2)
    axes.set(xlim=(-half[0] / unit, half[0] / unit), aspect="equal")
    axes.set(ylim=(-half[1] / unit, half[1] / unit))
    axes.set_axis_off()
    size = min(0.6 * dot, scale_length_to_font(9))
    numbered = (sizes > 0.8 * dot) & (n <= _LABELLED and size >= _TINY)
    numbered &= np.array(numbers) != ""
    look: Any = {"ha": "center", "in_layout": False, "zorder": 5}
    if n <= _ALL_NAMED:
        marked = [*marked, *(i for i in range(n) if labels[i])]
    names = {}
    for i in dict.fromkeys([*marked, *(range(n) if named and n <= _LABELLED else ())]):
        if labels[i] and has_glyphs(labels[i]):
            names[i] = labels[i]
        elif i in marked and numbers[i] and not numbered[i]:
            names[i] = numbers[i]
    taken = []
    for i, name, box in _place_names(names, marked, at, sizes, half):
        taken.append(box)
        middle = box.get_points().mean(axis=0)
        text = axes.text(middle[0] / unit, middle[1] / unit, name, va="center", **look)
        text.set(size=small_font_size(), color=INK)
        text.set_bbox({"fc": "white", "alpha": 0.8, "lw": 0, "pad": 0})
        end = at[i].clip(box.min, box.max)
        length = float(np.linalg.norm(end - at[i]))
        if i in marked and length > sizes[i] / 2 + 0.5:
            start = at[i] + (end - at[i]) * sizes[i] / 2 / length
            axes.plot(*np.stack([start, end], axis=1) / unit, c=INK, lw=0.5, zorder=3)
    for i in np.flatnonzero(numbered).tolist():
        if not (box := _text_box(at[i], numbers[i], size)).count_overlaps(taken):
            taken.append(box)
            ink = "white" if is_dark(colours[i]) else INK
            axes.text(
                x[i], y[i], numbers[i], size=size, c=ink, va="center_baseline", **look
            )


def inner_and_outer_texts(labels: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the number within each node, and the name beside it; either may be ""."""
    numbers, names = peer_numbers(labels), peer_labels(labels)
    if len(labels) <= _LABELLED and max(map(len, numbers)) > _MOST_DIGITS:
        return [""] * len(labels), list(labels)
    pairs = zip(names, numbers, strict=True)
    return numbers, ["" if name == number else name for name, number in pairs]


def _place_names(
    names: Mapping[int, str],
    marked: Sequence[int],
    at: NDArray[np.float64],
    sizes: NDArray[np.float64],
    half: NDArray[np.float64],
) -> Iterator[tuple[int, str, Bbox]]:
    """Yield the peers whose names have a free place, with their text and its box.

    A marked peer's name may be far from its node, and may hide a few other nodes.
    Lengths are in points from the panel's centre; its corner is at ``half``.
    """
    turn = np.pi / 12 * np.array(sorted(range(24), key=lambda k: k % 6 != 0))
    ways = np.stack([np.sin(turn), -np.cos(turn)], axis=1)  # first below the node
    nodes, centres, reaches = KDTree(at), np.empty((0, 2)), np.empty((0, 2))
    # Where all are named, long lines come second, and take no place next to a node.
    attempts: list[tuple[int, Sequence[int]]]
    attempts = [(i, _LEADERS[:1]) for i in names if len(at) <= _ALL_NAMED]
    attempts += [(i, _LEADERS if i in marked else _LEADERS[:1]) for i in names]
    placed = set()
    for i, leaders in attempts:
        if i in placed:
            continue
        name = wrap_label(names[i], scale_length_to_font(1.1))
        reach = np.array(_text_box(at[i], name, small_font_size()).size) / 2
        far = np.array(leaders)[:, None, None]
        outward = ways * (sizes[i] / 2 + 2 + far) + (2 * ways).clip(-1, 1) * reach
        tried = (at[i] + outward).reshape(-1, 2).clip(reach - half, half - reach)
        gaps = np.abs(tried[:, None] - at) - reach
        distances = np.linalg.norm(gaps.clip(min=0), axis=2)
        hidden = (distances < sizes / 2 + 0.3).sum(axis=1)
        lines = np.linspace(at[i], at[i].clip(tried - reach, tried + reach), 24)
        apart, near = nodes.query(lines)
        crossed = ((apart < sizes[near] / 2) & (near != i)).mean(axis=0)
        cost = distances[:, i].round() * (1 + 6 * crossed) + 60 * hidden
        cost[hidden > (0.03 * len(at) if i in marked else 0)] = np.inf
        cost[crossed * distances[:, i] > 3 * sizes.max()] = np.inf
        cost[distances[:, i] < sizes[i] / 2] = np.inf
        clash = np.abs(tried[:, None] - centres) < reach + reaches + (2, 0)
        cost[clash.all(axis=2).any(axis=1)] = np.inf
        # A line that runs under another name would seem to end there.
        under = np.abs(lines[:, :, None] - centres) < reaches
        cost[under.all(axis=3).any(axis=(0, 2))] = np.inf
        if np.isfinite(cost.min()) and (reach <= half).all():
            middle = tried[cost.argmin()]
            # Keep later names off the line to the node, too.
            line = np.linspace(at[i], middle, 12 if i in marked else 0).reshape(-1, 2)
            centres = np.concatenate([centres, [middle], line])
            reaches = np.concatenate([reaches, [reach], np.zeros_like(line)])
            placed.add(i)
            yield i, name, Bbox([middle - reach, middle + reach])


def _text_box(middle: NDArray[np.float64], text: str, size: float) -> Bbox:
    reach = 36 * np.array([text_width(text, size) + 0.01, text_height([text], size)])
    return Bbox([middle - reach, middle + reach])
