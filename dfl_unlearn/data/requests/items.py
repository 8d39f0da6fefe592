"""Sorting and validation of the samples, nodes and edges in a forget request."""

import numbers
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

from dfl_unlearn._base import validate
from dfl_unlearn.errors import InvalidForgetSetError

if TYPE_CHECKING:
    from dfl_unlearn.data.peers import PeerData


def sorted_rows(peer: int | str, indices: Iterable[Any]) -> tuple[int, ...]:
    """Validate indices and return them as ascending Python integers."""
    given = indices.tolist() if hasattr(indices, "tolist") else indices
    rows = tuple(given) if isinstance(given, Iterable) else (given,)
    for row in rows:
        if isinstance(row, bool) or not isinstance(row, numbers.Integral):
            raise InvalidForgetSetError(
                f"indices: must be integers, got {validate.show(row)} for peer "
                f"{validate.show(peer)}; count its records from 0"
            )
    return tuple(sorted(int(row) for row in rows))


def sorted_edges(edges: Iterable[Sequence[int]]) -> tuple[tuple[int, int], ...]:
    """Validate edges and return them as ascending pairs (u, v) with u < v."""
    given = edges.tolist() if hasattr(edges, "tolist") else edges
    pairs = []
    for edge in given:
        ends: tuple[Any, ...] = tuple(edge) if isinstance(edge, Iterable) else ()
        if len(ends) != 2 or not all(
            isinstance(end, numbers.Integral)
            and not isinstance(end, bool)
            and int(end) >= 0
            for end in ends
        ):
            raise InvalidForgetSetError(
                f"edges: must be pairs of nodes, got {validate.show(edge)}; count "
                "nodes from 0"
            )
        u, v = sorted(int(end) for end in ends)
        if u == v:
            raise InvalidForgetSetError(
                f"edges: must join two nodes, got ({u}, {v}); self-loops are not "
                "supported"
            )
        pairs.append((u, v))
    pairs.sort()
    for one, other in pairwise(pairs):
        if one == other:
            raise InvalidForgetSetError(
                f"edges: must be unique, got {one} twice; name each edge once"
            )
    return tuple(pairs)


def check_rows(peer: int, rows: object) -> None:
    """Check that indices are a non-empty, strictly ascending tuple of integers."""
    validate.of_type(tuple, items=rows)
    assert isinstance(rows, tuple)
    if not rows:
        raise InvalidForgetSetError(
            f"indices: must name at least one record, got none for peer {peer}; "
            "there is nothing to forget"
        )
    ordered = sorted_rows(peer, rows)
    for a, b in pairwise(ordered):
        if a == b:
            raise InvalidForgetSetError(
                f"indices: must be unique, got {a} twice for peer {peer}; "
                "name each record once"
            )
    if ordered != rows:
        raise InvalidForgetSetError(
            f"items: must be ascending, got {validate.show(rows)} for peer {peer}; "
            "sort them"
        )


def check_range(data: "PeerData", peer: int, rows: tuple[int, ...]) -> None:
    """Reject indices that are out of range for a peer."""
    size = int(data.sizes[peer])
    for row in (rows[0], rows[-1]):
        if not 0 <= row < size:
            raise InvalidForgetSetError(
                f"index {row} out of range for peer {peer} (has {size} records); "
                f"use 0..{size - 1}"
            )


def check_against(data: "PeerData", peer: int, rows: tuple[int, ...]) -> None:
    """Reject indices that are out of range or already forgotten."""
    check_range(data, peer, rows)
    kept = data.keep[data.rows(peer)][np.asarray(rows)]
    if not kept.all():
        raise InvalidForgetSetError(
            f"indices: must be records that are still there, got "
            f"{rows[int(np.argmin(kept))]} of peer {peer}, which is forgotten "
            "already; leave it out"
        )
