"""Peer positions for figures; they affect no result."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import networkx as nx
import numpy as np
from numpy.typing import ArrayLike, NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import as_label, format_peer
from dfl_unlearn.errors import InvalidArgumentError

Positions = Mapping[Any, ArrayLike] | ArrayLike
"""Node or peer -> (x, y), as from NetworkX's layouts, or an array ``(N, 2)``."""

_PAIRS = (
    ("x", "y"),
    ("X", "Y"),
    ("longitude", "latitude"),
    ("Longitude", "Latitude"),
    ("lon", "lat"),
)


def node_position(attributes: Mapping[Any, Any]) -> tuple[float, float] | None:
    """Return the finite position in a node's attributes, or None."""
    return next(filter(None, map(_parse_point, _position_candidates(attributes))), None)


def graph_positions(graph: nx.Graph) -> NDArray[np.float64] | None:
    """Return node positions ``(N, 2)``, or None if one is missing or all are equal."""
    points = []
    for attributes in graph.nodes.values():
        if (point := node_position(attributes)) is None:
            return None
        points.append(point)
    return np.array(points) if len(set(points)) > 1 else None


def validate_positions(
    positions: Positions, labels: Sequence[str]
) -> list[tuple[float, float]]:
    """Return one (x, y) per peer, from positions keyed by node name or peer index.

    Raises:
        InvalidArgumentError: If a peer has no finite position, or all are equal.
    """
    if isinstance(positions, Mapping):
        given = _positions_by_peer(positions, labels)
    else:
        rows: Any = positions.tolist() if hasattr(positions, "tolist") else positions
        validate.of_type(
            (dict, list, tuple, np.ndarray),
            why="e.g. networkx.spring_layout(graph, seed=0)",
            positions=rows,
        )
        given = list(rows)
    if len(given) != len(labels):
        raise InvalidArgumentError(
            f"positions: must be one (x, y) for each of {len(labels)} peers, got "
            f"{len(given)}; give those of the run's own graph"
        )
    points = []
    for peer, value in enumerate(given):
        if (point := _parse_point(value)) is None:
            raise InvalidArgumentError(
                "positions: must be two finite numbers for "
                f"{format_peer(labels, peer)}, got {validate.safe_repr(value)}; give "
                "every peer its (x, y)"
            )
        points.append(point)
    if len(set(points)) == 1 < len(points):
        raise InvalidArgumentError(
            f"positions: must differ, got {points[0]} for every peer; omit them for "
            "an automatic layout"
        )
    return points


def _positions_by_peer(
    positions: Mapping[Any, Any], labels: Sequence[str]
) -> list[Any]:
    """Look up positions by name or by index, whichever covers more peers."""
    named = {as_label(str(node)): value for node, value in positions.items()}
    return min(
        [named.get(name) for name in labels],
        [positions.get(peer) for peer in range(len(labels))],
        key=lambda values: sum(value is None for value in values),
    )


def _position_candidates(attributes: Mapping[Any, Any]) -> Iterator[Any]:
    yield attributes.get("pos")
    for x, y in _PAIRS:
        yield attributes.get(x), attributes.get(y)
    yield attributes.get("graphics")  # GML
    if isinstance(look := attributes.get("viz"), Mapping):  # GEXF
        yield look.get("position")


def _parse_point(value: Any) -> tuple[float, float] | None:
    if isinstance(value, str):  # Graphviz writes "x,y", and "!" after a pinned one
        value = value.strip("()[]! ").replace(",", " ").split()
    elif isinstance(value, Mapping):
        value = value.get("x"), value.get("y")
    try:
        x, y, *depth = map(float, value)
    except TypeError, ValueError, OverflowError:
        return None
    return (x, y) if len(depth) < 2 and math.isfinite(x) and math.isfinite(y) else None
