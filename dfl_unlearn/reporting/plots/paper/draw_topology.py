"""Drawing of a topology in one panel: node positions, and labels where they fit."""

import logging
from collections.abc import Iterator, Sequence
from typing import Any

import networkx as nx
import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.colors import LogNorm
from matplotlib.transforms import Bbox
from numpy.typing import NDArray

from dfl_unlearn._core.peer_names import peer_labels
from dfl_unlearn.reporting.plots._style import INFLUENCE, INK, has_glyphs
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
    small_font_size,
    text_height,
    text_width,
    wrap_to_width,
)
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.positions import node_position

_LOG = logging.getLogger(__name__)
_LABELLED = 64
_KAMADA = 100
_SPRING = 1500
_TINY = 4.5  # points; smaller labels are omitted


def node_positions(topology: Topology, top: int) -> NDArray[np.float64]:
    """Return ``(N, 2)`` peer positions in [-1, 1].

    Uses the graph's own positions if it has any, else a deterministic layout. In a
    circular layout, peer ``top`` is at the top.
    """
    if topology.positions is not None:
        return _normalize_positions(topology.positions)
    graph, n = topology.graph, topology.n
    if 0 < (placed := sum(map(bool, map(node_position, graph.nodes.values())))) < n:
        _LOG.warning(
            "only %d of %d peers have a position, so none is used; give every node one",
            placed,
            n,
        )
    degrees = np.array([d for _, d in sorted(graph.degree())])
    dense = graph.number_of_edges() > 0.35 * n * (n - 1) / 2
    if n < 4 or (degrees == 2).all() or (dense and n <= _SPRING):
        angle = np.pi / 2 - 2 * np.pi * (np.arange(n) - top) / n
        return np.stack([np.cos(angle), np.sin(angle)], axis=1)
    plain = nx.Graph(topology.edges.tolist())
    if n <= _KAMADA:
        found = nx.kamada_kawai_layout(plain, weight=None)
    elif n <= _SPRING:
        found = nx.spring_layout(plain, seed=0, iterations=60)
    else:
        found = nx.spectral_layout(plain, weight=None)
    # A peer that has left has no edges and is placed below the others.
    places = _normalize_positions(
        np.array([found.get(i, (2 * i / n - 1, -1.2)) for i in range(n)])
    )
    return _push_apart(places, 1.45 / np.sqrt(n)) if n <= _LABELLED else places


def _normalize_positions(places: NDArray[np.float64]) -> NDArray[np.float64]:
    """Centre positions and scale them to [-1, 1], preserving the aspect ratio."""
    places = places - (places.max(axis=0) / 2 + places.min(axis=0) / 2)
    centred: NDArray[np.float64] = places / (float(np.abs(places).max()) or 1.0)
    return centred


def _push_apart(places: NDArray[np.float64], least: float) -> NDArray[np.float64]:
    """Push apart peers that are closer to each other than ``least``."""
    turn = np.arange(len(places))
    places = places + 1e-6 * np.stack([np.cos(turn), np.sin(turn)], axis=1)
    for _ in range(60):
        apart = places[:, None] - places
        distance = np.linalg.norm(apart, axis=2, keepdims=True).clip(min=1e-9)
        push = 0.4 * apart / distance * (least - distance).clip(min=0)
        places = _normalize_positions(places + push.sum(axis=1))
    return places


def draw_topology_with_influence(
    axes: Axes,
    network: Topology,
    places: NDArray[np.float64],
    shares: NDArray[np.float64],
    norm: LogNorm,
    source: int,
    *,
    inches: tuple[float, float],
    named: bool = False,
) -> None:
    """Draw the topology with each peer coloured by its fraction of the influence.

    ``places`` is ``(N, 2)``, from ``node_positions``. ``shares`` is ``(N,)``; exactly 0
    is white. ``source`` is circled. ``inches`` is the panel's minimum width and height.
    With ``named``, peers' names are shown next to their numbers.
    """
    n, edges, half = network.n, network.edges, 36 * np.array(inches)
    names = peer_labels(network.labels) if named and n <= _LABELLED else ()
    dot = float(
        np.clip(
            np.sqrt(1.1 * half.prod() / n), 2, scale_length_to_font(19 if named else 14)
        )
    )
    inner = (half - dot / 2 - 4 - (1.6 * small_font_size() if any(names) else 0)).clip(
        min=1
    )
    unit = float((inner / np.abs(places).max(axis=0).clip(min=1e-9)).min())  # points
    if 1 < n <= _LABELLED:
        nearest = np.sort(np.linalg.norm(places[:, None] - places, axis=2))[:, 1]
        dot = float(np.clip(0.9 * unit * np.median(nearest), min(dot, 8), dot))
    thin = float(np.clip(3.5 * dot / max(len(edges), 1), 0.15, 1.0))
    lines = LineCollection(list(places[edges]), colors="#aab1bb", linewidths=thin)
    axes.add_collection(lines).set_zorder(1)
    # Clip tiny fractions to the scale; white is only for peers not reached.
    levels = norm(np.where(shares > 0, np.maximum(shares, norm.vmin or 0), 1e-300))
    # Draw the most influenced peers last so that others do not hide them.
    order = np.argsort(shares, kind="stable")
    x, y = places.T
    dots = axes.scatter(x[order], y[order], dot**2, INFLUENCE(levels)[order], zorder=2)
    dots.set(edgecolor="#7b828d", linewidth=min(0.7, dot / 16))
    ring = axes.scatter(x[source], y[source], (dot + 2.5) ** 2, "none", zorder=4)
    ring.set(edgecolor=INK, linewidth=1.2)
    axes.set(xlim=(-half[0] / unit, half[0] / unit), aspect="equal")
    axes.set(ylim=(-half[1] / unit, half[1] / unit))
    axes.set_axis_off()
    size, at = min(0.6 * dot, scale_length_to_font(9)), unit * places
    if n > _LABELLED or size < _TINY:
        return
    look: Any = {"ha": "center", "in_layout": False, "zorder": 5}
    taken: list[Bbox] = []
    for i in order[::-1]:
        if not (box := _text_box(at[i], str(i), size)).count_overlaps(taken):
            taken.append(box)
            ink = "white" if shares[i] > 0 and levels[i] > 0.55 else INK
            axes.text(
                x[i], y[i], str(i), size=size, c=ink, va="center_baseline", **look
            )
    for name, middle in _place_names(names, at, dot, half, source):
        text = axes.text(middle[0] / unit, middle[1] / unit, name, va="center", **look)
        text.set(
            size=small_font_size(),
            bbox={"fc": "white", "alpha": 0.7, "lw": 0, "pad": 0},
        )


def _place_names(
    names: Sequence[str],
    at: NDArray[np.float64],
    dot: float,
    half: NDArray[np.float64],
    source: int,
) -> Iterator[tuple[str, NDArray[np.float64]]]:
    """Yield the names that fit next to their node, with their centres.

    Lengths are in points from the panel's centre; its corner is at ``half``.
    """
    taken = [Bbox([point - dot / 2, point + dot / 2]) for point in at]
    for i in sorted(range(len(names)), key=lambda peer: peer != source):
        if not names[i] or not has_glyphs(names[i]):
            continue
        name = wrap_to_width(
            escape_without_truncating(names[i]),
            scale_length_to_font(0.9),
            small_font_size(),
        )
        reach = np.array(_text_box(at[i], name, small_font_size()).size) / 2
        for side in ((0, -1), (0, 1), (1, 0), (-1, 0)):
            middle = at[i] + np.array(side) * (reach + dot / 2 + 1)
            middle = middle.clip(reach - half, half - reach)
            if not (box := _text_box(middle, name, small_font_size())).count_overlaps(
                taken
            ):
                taken.append(box)
                yield name, middle
                break


def _text_box(middle: NDArray[np.float64], text: str, size: float) -> Bbox:
    reach = 36 * np.array([text_width(text, size) + 0.01, text_height([text], size)])
    return Bbox([middle - reach, middle + reach])
