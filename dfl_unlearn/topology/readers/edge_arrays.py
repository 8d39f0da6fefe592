"""Edge arrays, and their conversion to a simple NetworkX graph.

Validation, merging and construction are vectorised, so a million edges need no Python
call per edge.
"""

import gc
import itertools
import math
import numbers
import warnings
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import coo_array, csgraph, csr_array

from dfl_unlearn._core import validate
from dfl_unlearn.errors import TopologyError
from dfl_unlearn.topology.mixing import SELF_WEIGHT
from dfl_unlearn.topology.rounding import NOISE

Attributes = dict[str, Any]


@dataclass(frozen=True, kw_only=True, eq=False)
class EdgeArrays:
    """A graph as arrays of edges, whose endpoints index a list of vertex names.

    Attributes:
        names: Vertices in the order of their source.
        tails: Source vertex of each edge, shape ``(E,)``.
        heads: Target vertex of each edge, shape ``(E,)``.
        attributes: Attributes of each edge, or None if there are none.
        vertices: Attributes of each vertex, or None if there are none.
        lines: Line number of each edge in its file, shape ``(E,)``, or None.
        directed: Whether the edges are directed.
        matrix: The matrix from which the edges were read, or None.
    """

    names: Sequence[Hashable]
    tails: NDArray[np.int64]
    heads: NDArray[np.int64]
    attributes: list[Attributes] | None = None
    vertices: list[Attributes] | None = None
    lines: NDArray[np.int64] | None = None
    directed: bool = False
    matrix: csr_array | None = None

    @property
    def n(self) -> int:
        """Number of vertices."""
        return len(self.names)

    def text(self, link: int, arrow: str = "\N{EN DASH}") -> str:
        """Format an edge for a message."""
        tail, head = self.tails[link], self.heads[link]
        return format_edge(self.names[tail], self.names[head], arrow)

    def format_location(self, source: str, *links: int) -> str:
        """Format the source of some edges for a message, with line numbers if known."""
        if self.lines is None:
            return source
        lines = " and ".join(str(self.lines[link]) for link in links)
        return f"{source}: line{'s' if len(links) > 1 else ''} {lines}"

    def select_edges(self, which: NDArray[Any]) -> EdgeArrays:
        """Return the edges selected by an index array or a boolean mask."""
        if which.dtype == bool:
            which = np.flatnonzero(which)
        known = self.attributes
        return replace(
            self,
            tails=self.tails[which],
            heads=self.heads[which],
            attributes=None if known is None else [known[k] for k in which.tolist()],
            lines=None if self.lines is None else self.lines[which],
        )


def edges_from_networkx(graph: nx.Graph) -> EdgeArrays:
    """Convert a NetworkX graph to edge arrays, listing each edge once."""
    place = {name: k for k, name in enumerate(graph)}
    if graph.is_multigraph():
        edges = list(graph.edges(data=True))
        tails = np.array([place[u] for u, _, _ in edges], dtype=np.int64)
        heads = np.array([place[v] for _, v, _ in edges], dtype=np.int64)
        known = [attributes for _, _, attributes in edges]
    else:
        rows = [row for _, row in graph.adjacency()]
        counts = np.fromiter(map(len, rows), dtype=np.int64, count=len(rows))
        tails = np.repeat(np.arange(len(rows)), counts)
        heads = np.fromiter(
            map(place.__getitem__, itertools.chain.from_iterable(rows)),
            dtype=np.int64,
            count=len(tails),
        )
        found = itertools.chain.from_iterable(row.values() for row in rows)
        if graph.is_directed():
            known = list(found)
        else:
            once = tails <= heads
            tails, heads = tails[once], heads[once]
            known = list(itertools.compress(found, once.tolist()))
    return EdgeArrays(
        names=list(graph),
        tails=tails,
        heads=heads,
        attributes=known if any(known) else None,
        vertices=[attributes for _, attributes in graph.nodes(data=True)],
        directed=graph.is_directed(),
    )


def check_weights(links: EdgeArrays, source: str) -> None:
    """Reject any ``weight`` attribute that is not a non-negative finite number."""
    for link, attributes in enumerate(links.attributes or ()):
        if "weight" in attributes:
            weight = attributes["weight"]
            if type(weight) is not float or not 0.0 < weight < math.inf:
                check_weight(
                    weight, links.text(link), links.format_location(source, link)
                )


def check_weight(weight: object, edge: str, source: str) -> None:
    """Reject a weight that is not a non-negative finite number, up to rounding."""
    good = isinstance(weight, numbers.Real) and not isinstance(weight, bool)
    value = float(weight) if isinstance(weight, numbers.Real) else math.nan
    if not good or not (math.isfinite(value) and value >= -NOISE):
        shown = f"{value:g}" if good else validate.safe_repr(weight)
        raise TopologyError(
            f"{source}: edge {edge}: weight must be positive and finite, got "
            f"{shown}; correct it, set it to 0, or remove the edge"
        )


def drop_self_loops(links: EdgeArrays) -> EdgeArrays:
    """Drop self-loops; their weights become the vertex attribute ``self_weight``."""
    loops = links.tails == links.heads
    # A matrix states every self-weight, also those that are zero.
    own: dict[int, Any] = {}
    if links.attributes is not None:
        own = {} if links.matrix is None else dict.fromkeys(range(links.n), 0.0)
        for link in np.flatnonzero(loops).tolist():
            vertex, attributes = int(links.tails[link]), links.attributes[link]
            own[vertex] = own.get(vertex, 0.0) + float(attributes.get("weight", 1))
    if own:
        vertices = list(links.vertices or [{}] * links.n)
        for vertex, weight in own.items():
            vertices[vertex] = {**vertices[vertex], SELF_WEIGHT: weight}
        links = replace(links, vertices=vertices)
    return links.select_edges(~loops) if loops.any() else links


def drop_directions(
    links: EdgeArrays, source: str, *, forced: bool, merge: bool
) -> EdgeArrays:
    """Drop directions; an arc without its reverse is an error unless ``forced``.

    An arc and its reverse become one edge with their common weight, unless ``merge`` is
    set. Other parallel edges are left in place.
    """
    keys = links.tails * links.n + links.heads
    reverse = links.heads * links.n + links.tails
    alone = ~np.isin(keys, reverse)
    if alone.any() and not forced:
        arc = int(np.flatnonzero(alone)[0])
        tail, head = links.names[links.tails[arc]], links.names[links.heads[arc]]
        raise TopologyError(
            f"{source}: directed graph (edge {format_edge(tail, head, '→')} has no "
            f"{format_edge(head, tail, '→')}); pass directed=True or "
            "make_undirected=True"
        )
    back = np.flatnonzero((links.tails > links.heads) & ~alone)
    if merge or len(np.unique(keys)) < len(keys):  # arcs cannot be paired uniquely
        return replace(links, directed=False)
    order = np.argsort(keys)
    partner = order[np.searchsorted(keys, reverse[back], sorter=order)]
    if links.attributes is not None:
        known = list(links.attributes)
        for arc, other in zip(back.tolist(), partner.tolist(), strict=True):
            one, two = known[other], known[arc]
            if one.get("weight") != two.get("weight"):
                raise TopologyError(
                    f"{source}: edge {links.text(other)}: weight must be the same in "
                    f"both directions, got {one.get('weight')} and "
                    f"{two.get('weight')}; make them equal, or pass directed=True, or "
                    "merge_parallel=True to add them"
                )
            known[other] = {**one, **two}
        links = replace(links, attributes=known)
    kept = np.ones(len(keys), dtype=bool)
    kept[back] = False
    return replace(links.select_edges(kept), directed=False)


def merge_parallel_edges(links: EdgeArrays, source: str, *, merge: bool) -> EdgeArrays:
    """Sort the edges, and merge or reject parallel ones."""
    tails, heads = links.tails, links.heads
    if not links.directed:
        tails, heads = np.minimum(tails, heads), np.maximum(tails, heads)
    keys = tails * links.n + heads
    order = np.argsort(keys, kind="stable")
    first = np.ones(len(keys), dtype=bool)
    first[1:] = np.diff(keys[order]) > 0
    if not first.all() and not merge:
        again = int(np.flatnonzero(~first)[0])
        one, two = order[again - 1 : again + 1].tolist()
        raise TopologyError(
            f"{links.format_location(source, one, two)}: must have no parallel edges, "
            f"got {links.text(one)} more than once; keep one of them, or pass "
            "merge_parallel=True to join them and add their weights"
        )
    ordered = replace(links, tails=tails, heads=heads).select_edges(order)
    if first.all():
        return ordered
    joined: list[Attributes] | None = None
    if ordered.attributes is not None:
        joined = []
        for opens, attributes in zip(first.tolist(), ordered.attributes, strict=True):
            if opens:
                joined.append(dict(attributes))
                continue
            weights = [a["weight"] for a in (joined[-1], attributes) if "weight" in a]
            joined[-1] = {**attributes, **joined[-1]}
            if weights:
                joined[-1]["weight"] = sum(weights)
    plain = replace(ordered, attributes=None).select_edges(first)
    return replace(plain, attributes=joined)


def largest_component_vertices(links: EdgeArrays) -> NDArray[np.int64]:
    """Return the vertices of the largest component; the first one wins a tie."""
    n = links.n
    matrix = coo_array((np.ones(len(links.tails)), (links.tails, links.heads)), (n, n))
    _, parts = csgraph.connected_components(
        matrix, directed=links.directed, connection="strong"
    )
    sizes = np.bincount(parts)
    biggest = parts[np.flatnonzero(sizes[parts] == sizes.max())[0]]
    return np.flatnonzero(parts == biggest)


def renumbered_subgraph(links: EdgeArrays, order: Sequence[int]) -> EdgeArrays:
    """Return the subgraph of the listed vertices, renumbered in that order."""
    chosen = np.asarray(order, dtype=np.int64)
    place = np.full(links.n, -1, dtype=np.int64)
    place[chosen] = np.arange(len(chosen))
    inside = (place[links.tails] >= 0) & (place[links.heads] >= 0)
    kept = links if inside.all() else links.select_edges(inside)
    known = links.vertices
    return replace(
        kept,
        names=[links.names[k] for k in order],
        vertices=None if known is None else [known[k] for k in order],
        tails=place[kept.tails],
        heads=place[kept.heads],
    )


def build_networkx_graph(links: EdgeArrays) -> nx.Graph:
    """Build the NetworkX graph with nodes ``0 .. N-1`` from sorted edges."""
    graph = nx.DiGraph() if links.directed else nx.Graph()
    vertices: Sequence[Attributes] = links.vertices or [{}] * links.n
    with gc_paused():
        graph.add_nodes_from(enumerate(vertices))
        size = len(links.tails)
        if links.attributes is None:
            known: list[Attributes] = [{} for _ in range(size)]
        else:
            known = list(map(dict, links.attributes))
        if links.directed:
            ends = links.tails.tolist(), links.heads.tolist()
            graph.add_edges_from(zip(*ends, known, strict=True))
            return graph
        # Fill adjacency rows directly: adding edges one by one is several times slower.
        rows = np.concatenate([links.tails, links.heads])
        columns = np.concatenate([links.heads, links.tails])
        order = np.argsort(rows * links.n + columns, kind="stable")
        others = np.fromiter(graph, object, links.n)[columns[order]].tolist()
        shared = np.fromiter(known, object, size)[order % max(size, 1)].tolist()
        stops = np.cumsum(np.bincount(rows, minlength=links.n)).tolist()
        start = 0
        for (_, row), stop in zip(graph.adjacency(), stops, strict=True):
            row.update(zip(others[start:stop], shared[start:stop], strict=True))
            start = stop
    return graph


def format_edge(u: object, v: object, arrow: str = "\N{EN DASH}") -> str:
    """Format an edge for a message, without control characters."""
    ends = [validate.strip_control_chars(str(end))[:80] for end in (u, v)]
    return arrow.join(ends)


def warn_ambiguous_input(text: str) -> None:
    """Warn about how an ambiguous input was interpreted."""
    warnings.warn(text, UserWarning, stacklevel=4)


@contextmanager
def gc_paused() -> Iterator[None]:
    """Pause the garbage collector, which is slow while creating millions of objects."""
    running = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if running:
            gc.enable()


def try_parse_float(text: str, *, comma: bool = False) -> float | str:
    """Parse a float, optionally with a decimal comma, or return the text unchanged."""
    # float() would also accept 1_0 and non-ASCII digits.
    plain = text.isascii() and "_" not in text
    try:
        return float(text.replace(",", ".") if comma else text) if plain else text
    except ValueError:
        return text
