"""Conversion of arbitrary graphs to simple graphs with nodes ``0 .. N-1``."""

from dataclasses import replace
from typing import cast

import networkx as nx
import numpy as np
from scipy.sparse import csgraph

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import EDGES, PEERS, check_limit
from dfl_unlearn.errors import DisconnectedGraphError, TopologyError
from dfl_unlearn.topology.adjacency import adjacency_matrix
from dfl_unlearn.topology.mixing import has_mixing_weights
from dfl_unlearn.topology.peer_order import ORDERS, Order, order_by_graph, order_by_name
from dfl_unlearn.topology.readers import edge_arrays as _links
from dfl_unlearn.topology.readers.edge_arrays import EdgeArrays
from dfl_unlearn.topology.rounding import is_nearly_symmetric

USE_WEIGHTS = "pass Topology.from_graph(graph_or_matrix, 'user') as the topology"


def relabel_graph(
    graph: nx.Graph | EdgeArrays,
    *,
    mixing: str | None = None,
    order: str = "file",
    make_undirected: bool = False,
    merge_parallel: bool = False,
    largest_component: bool = False,
) -> tuple[nx.Graph, tuple[str, ...]]:
    """Relabel a graph's nodes to ``0 .. N-1`` and drop its self-loops.

    The options are those of ``Topology.from_graph``.

    Returns:
        A copy with sorted nodes and edges and their attributes, and the old names as
        strings.
    """
    if isinstance(graph, EdgeArrays):
        links = graph
    else:
        validate.of_type(nx.Graph, graph=graph)
        check_graph_size(len(graph), graph.number_of_edges(), source="graph")
        links = _links.edges_from_networkx(graph)
    places = (
        order_by_name(links.names, "graph", texts=False)
        if validate_order(order) == "name"
        else order_by_graph(links.names)
    )
    return build_simple_graph(
        links,
        places,
        mixing=mixing,
        directed=not make_undirected,
        make_undirected=make_undirected,
        merge_parallel=merge_parallel,
        largest_component=largest_component,
        source="graph",
    )


def build_simple_graph(
    links: EdgeArrays,
    places: list[int],
    *,
    source: str,
    strict: bool = False,
    directed: bool = False,
    make_undirected: bool = False,
    merge_parallel: bool = False,
    largest_component: bool = False,
    mixing: str | None = None,
    remedy: str = USE_WEIGHTS,
) -> tuple[nx.Graph, tuple[str, ...]]:
    """Build a simple graph from edge arrays whose size is already checked.

    ``places`` gives each peer's vertex index, and ``directed`` keeps directions.
    ``strict`` rejects self-loops instead of warning, and ``source`` names the graph in
    messages. ``remedy`` says how to use mixing weights if no rule ``mixing``
    is stated. The other options are those of ``Topology.from_graph``.

    Returns:
        The graph with sorted nodes and edges, and the name of each node.

    Raises:
        TopologyError: If the graph is empty, or has parallel edges, an invalid weight,
            an arc without its reverse, mixing weights without a rule or, with
            ``strict``, self-loops.
    """
    validate.of_type(
        bool,
        strict=strict,
        directed=directed,
        make_undirected=make_undirected,
        merge_parallel=merge_parallel,
        largest_component=largest_component,
    )
    if links.n == 0:
        raise TopologyError(
            f"{source}: graph has no nodes; a network needs at least 2 peers"
        )
    _links.check_weights(links, source)
    loops = 0 if mixing == "user" else int((links.tails == links.heads).sum())
    if loops and strict:
        raise TopologyError(f"{source}: must have no self-loops, got {loops}")
    if mixing == "user" and links.directed and links.matrix is not None:
        if is_nearly_symmetric(links.matrix):
            links = replace(links, directed=False).select_edges(
                links.tails <= links.heads
            )
        else:  # W[i, j] belongs to the arc j -> i
            links = replace(links, tails=links.heads, heads=links.tails)
            directed = not make_undirected
    links = _links.drop_self_loops(links)
    if links.directed and not directed:
        links = _links.drop_directions(
            links, source, forced=make_undirected, merge=merge_parallel
        )
    links = _links.renumbered_subgraph(links, places)
    links = _links.merge_parallel_edges(links, source, merge=merge_parallel)
    linked = np.array([edge.get("weight", 1) > 0 for edge in links.attributes or ()])
    zeros = len(linked) - int(linked.sum())
    if zeros and mixing == "user":  # no message travels along such an edge
        links, zeros = links.select_edges(linked), 0
    if largest_component:
        kept = _links.largest_component_vertices(links)
        if len(kept) < links.n:
            links = _links.renumbered_subgraph(links, kept.tolist())
    graph = _links.build_networkx_graph(links)
    if mixing is None and links.attributes and has_mixing_weights(graph):
        raise TopologyError(
            f"{source}: must come with a mixing rule if its weights form a mixing "
            f"matrix, got none; to use them, {remedy}; to replace them, give "
            "'metropolis-hastings' in place of 'user'"
        )
    if loops:
        _links.warn_ambiguous_input(
            f"{source}: dropped {loops} self-loop{'s' if loops > 1 else ''}; the "
            "mixing rule sets a peer's self-weight"
        )
    if zeros:
        _links.warn_ambiguous_input(
            f"{source}: kept {zeros} edge{'s' if zeros > 1 else ''} of weight 0; "
            "remove such edges if their peers are not linked"
        )
    return graph, tuple(map(str, links.names))


def validate_order(order: object) -> Order:
    """Validate the ``order`` option and return it."""
    validate.one_of(ORDERS, order=order)
    return cast(Order, order)


def check_graph_size(peers: int, edges: float, *, source: str = "graph") -> None:
    """Reject graphs with over 100,000 peers or 5,000,000 (expected) edges."""
    check_limit(PEERS, peers, source)
    check_limit(EDGES, edges, source)


def check_connected(
    graph: nx.Graph, labels: tuple[str, ...], *, source: str = "graph"
) -> None:
    """Reject a graph in which some peer cannot reach another.

    Raises:
        DisconnectedGraphError: Lists the sizes and peers of up to five components.
    """
    count, _ = csgraph.connected_components(
        adjacency_matrix(graph), directed=graph.is_directed(), connection="strong"
    )
    if count == 1:
        return
    find = (
        nx.strongly_connected_components
        if graph.is_directed()
        else nx.connected_components
    )
    remedy = "add edges"
    if graph.is_directed():
        remedy = (
            "arcs count in their direction only: pass make_undirected=True, add arcs"
        )
    raise DisconnectedGraphError(
        f"{source}: must be connected, got "
        f"{describe_components(list(find(graph)), labels)}; {remedy}, or pass "
        "largest_component=True to keep one component"
    )


def describe_components(components: list[set[int]], labels: tuple[str, ...]) -> str:
    """Describe the number of components, and the sizes and peers of the first five."""
    parts = sorted(sorted(part) for part in components)
    more = ", ..." if len(parts) > 5 else ""
    sizes = ", ".join(str(len(part)) for part in parts[:5])
    sets = ", ".join(_format_component(part, labels) for part in parts[:5])
    return f"{len(parts)} components of sizes {sizes}{more}: {sets}{more}"


def _format_component(part: list[int], labels: tuple[str, ...]) -> str:
    """Format a component as ``{0..11}`` or ``{13, 14}``, or with the peers' names."""
    words: list[str] = []
    run: list[int] = []
    for peer, following in zip(part, [*part[1:], -1], strict=True):
        run.append(peer)
        if following == peer + 1 and labels[following] == str(following):
            continue
        numbered = len(run) > 2 and labels[run[0]] == str(run[0])
        words += (
            [f"{run[0]}..{run[-1]}"] if numbered else [labels[peer] for peer in run]
        )
        run = []
    shown = [validate.strip_control_chars(word)[:80] for word in words[:10]]
    return "{" + ", ".join(shown + ["..."] * (len(words) > 10)) + "}"
