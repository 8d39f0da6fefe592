"""Registered graph families, each a function of the number of peers.

A family is a function ``(n, *, ...) -> nx.Graph`` whose nodes are ``0 .. n-1``. Random
families take a ``seed``, use the package's keyed generator and redraw until the graph
is connected, so equal arguments give equal graphs.
"""

import itertools
import math
from collections.abc import Callable, Iterable

import networkx as nx
import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.errors import DisconnectedGraphError, InvalidArgumentError
from dfl_unlearn.registry import Registry
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.simple_graph import check_graph_size

MAX_DRAWS = 100

topologies: Registry[nx.Graph] = Registry(
    "topologies", packages=("dfl_unlearn.topology.generators",)
)


@topologies.register("ring")
def ring(n: int) -> nx.Graph:
    """Connect n >= 3 peers in a cycle, each with the next; diameter n // 2."""
    n = _check_peer_count(n, at_least=3)
    return _graph_from_edges(n, ((i, (i + 1) % n) for i in range(n)))


@topologies.register("path")
def path(n: int) -> nx.Graph:
    """Connect n >= 2 peers in a line: the slowest-mixing connected topology."""
    n = _check_peer_count(n, at_least=2)
    return _graph_from_edges(n, ((i, i + 1) for i in range(n - 1)))


@topologies.register("torus")
def torus(n: int, *, rows: int | None = None) -> nx.Graph:
    """Arrange the peers on a grid that wraps around; four neighbours each.

    Args:
        n: Number of peers, rows x columns with both at least 3.
        rows: Number of rows; None takes the most square grid.

    Returns:
        The graph; peer ``r * columns + c`` is in row r and column c.

    Raises:
        InvalidArgumentError: If ``n`` is not such a product; suggests nearby values.
    """
    n = _check_peer_count(n, at_least=1)
    width = _grid_columns(n, rows, shortest=3)
    height = n // width
    return _graph_from_edges(
        n,
        (
            (r * width + c, other)
            for r in range(height)
            for c in range(width)
            for other in (r * width + (c + 1) % width, (r + 1) % height * width + c)
        ),
    )


@topologies.register("grid")
def grid(n: int, *, rows: int | None = None) -> nx.Graph:
    """Arrange the peers on a grid that does not wrap around; up to four neighbours.

    Args:
        n: Number of peers, rows x columns with both at least 2.
        rows: Number of rows; None takes the most square grid.

    Returns:
        The graph; peer ``r * columns + c`` is in row r and column c.

    Raises:
        InvalidArgumentError: If ``n`` is not such a product; suggests nearby values.
    """
    n = _check_peer_count(n, at_least=1)
    width = _grid_columns(n, rows, shortest=2)
    across = [(i, i + 1) for i in range(n) if (i + 1) % width]
    down = [(i, i + width) for i in range(n - width)]
    return _graph_from_edges(n, across + down)


@topologies.register("star")
def star(n: int) -> nx.Graph:
    """Connect every peer with peer 0, the hub, and with nobody else; n >= 2."""
    n = _check_peer_count(n, at_least=2)
    return _graph_from_edges(n, ((0, i) for i in range(1, n)))


@topologies.register("complete")
def complete(n: int) -> nx.Graph:
    """Connect every pair of n >= 2 peers: one round computes the exact average."""
    n = _check_peer_count(n, at_least=2)
    check_graph_size(n, n * (n - 1) / 2)
    return _graph_from_edges(n, ((i, j) for i in range(n) for j in range(i + 1, n)))


@topologies.register("server")
def server(n: int) -> nx.Graph:
    """Let a server average all peers in every round: federated averaging.

    The models equal those of ``complete``, but the communication cost differs: every
    message goes to or from the server, 2n per round. The server holds no data and is
    not a peer.

    Args:
        n: Number of peers, at least 2.

    Returns:
        The complete graph with the attribute ``server``.

    References:
        McMahan et al. (2017), Communication-efficient learning of deep networks from
        decentralized data.
    """
    graph = complete(n)
    graph.graph["server"] = True
    return graph


@topologies.register("erdos-renyi")
def erdos_renyi(n: int, *, p: float | None = None, seed: int = 0) -> nx.Graph:
    """Connect every pair of peers with probability p, independently.

    Args:
        n: Number of peers, at least 2.
        p: In (0, 1]; None gives 2 ln(n) / n, twice the connectivity threshold.
        seed: Random seed.

    Returns:
        A connected graph.

    References:
        Erdos and Renyi (1959), On random graphs I.
    """
    n = _check_peer_count(n, at_least=2)
    share = min(1.0, 2 * math.log(n) / n) if p is None else p
    validate.number(p=share, above=0.0, at_most=1.0)
    check_graph_size(n, share * n * (n - 1) / 2)
    return _redraw_until_connected(
        lambda generator: nx.fast_gnp_random_graph(
            n, share if 1.0 - share < 1.0 else 0.0, seed=generator
        ),
        seed,
        f"p: must be large enough for a connected graph of {n} peers, got {share:g}; "
        f"use at least {min(1.0, 2 * math.log(n) / n):.3g}",
    )


@topologies.register("expander")
@topologies.register("random-regular")
def random_regular(n: int, *, degree: int = 4, seed: int = 0) -> nx.Graph:
    """Give every peer the same number of random neighbours: sparse and fast-mixing.

    Args:
        n: Number of peers, above ``degree``; n * degree must be even.
        degree: Neighbours of each peer, at least 2 (1 where n is 2).
        seed: Random seed.

    Returns:
        A connected graph.

    Raises:
        InvalidArgumentError: If n * degree is odd.

    References:
        Steger and Wormald (1999), Generating random regular graphs quickly.
    """
    validate.integer(degree=degree, at_least=1)
    n = _check_peer_count(n, at_least=degree + 1)
    check_graph_size(n, n * degree / 2)
    if n * degree % 2:
        raise InvalidArgumentError(
            f"degree: n * degree must be even, got {n} * {degree}; "
            f"use degree {degree + 1} or another n"
        )
    return _redraw_until_connected(
        lambda generator: nx.random_regular_graph(degree, n, seed=generator),
        seed,
        f"degree: must be at least 2 for a connected graph of {n} peers, got {degree}",
    )


@topologies.register("small-world")
@topologies.register("watts-strogatz")
def watts_strogatz(n: int, *, k: int = 4, p: float = 0.2, seed: int = 0) -> nx.Graph:
    """Rewire a fraction of a ring lattice's edges: a small-world graph.

    Args:
        n: Number of peers, above ``k``.
        k: Neighbours of each peer before rewiring, even.
        p: Probability that an edge is rewired, in [0, 1].
        seed: Random seed.

    Returns:
        A connected graph.

    Raises:
        InvalidArgumentError: If ``k`` is odd.

    References:
        Watts and Strogatz (1998), Collective dynamics of small-world networks.
    """
    validate.integer(k=k, at_least=2)
    validate.number(p=p, at_least=0.0, at_most=1.0)
    n = _check_peer_count(n, at_least=k + 1)
    check_graph_size(n, n * k / 2)
    if k % 2:
        raise InvalidArgumentError(
            f"k: must be even, half to either side, got {k}; use {k - 1} or {k + 1}"
        )
    return _redraw_until_connected(
        lambda generator: nx.watts_strogatz_graph(n, k, p, seed=generator),
        seed,
        f"k: must be large enough for a connected graph of {n} peers, got {k}; "
        "use 4 or more",
    )


@topologies.register("scale-free")
@topologies.register("barabasi-albert")
def barabasi_albert(n: int, *, m: int = 2, seed: int = 0) -> nx.Graph:
    """Add peers by preferential attachment: a scale-free graph with a few hubs.

    Args:
        n: Number of peers, above ``m``.
        m: Number of edges added with each new peer, at least 1.
        seed: Random seed.

    Returns:
        The graph, always connected.

    References:
        Barabasi and Albert (1999), Emergence of scaling in random networks.
    """
    validate.integer(m=m, at_least=1)
    n = _check_peer_count(n, at_least=m + 1)
    check_graph_size(n, m * (n - m))
    return _redraw_until_connected(
        lambda generator: nx.barabasi_albert_graph(n, m, seed=generator),
        seed,
        f"m: must be at least 1, got {m}",
    )


@topologies.register("stochastic-block")
def stochastic_block(
    n: int, *, blocks: int = 2, p_in: float = 0.6, p_out: float = 0.1, seed: int = 0
) -> nx.Graph:
    """Connect peers densely within communities and sparsely between them.

    Args:
        n: Number of peers, at least two per block.
        blocks: Number of communities of (nearly) equal size, at least 1.
        p_in: Probability of an edge within a community, in (0, 1].
        p_out: Probability of an edge between communities, in [0, 1].
        seed: Random seed.

    Returns:
        A connected graph; the node attribute ``block`` is a peer's community.

    References:
        Holland, Laskey and Leinhardt (1983), Stochastic blockmodels: first steps.
    """
    validate.integer(blocks=blocks, at_least=1)
    validate.number(p_in=p_in, above=0.0, at_most=1.0)
    validate.number(p_out=p_out, at_least=0.0, at_most=1.0)
    n = _check_peer_count(n, at_least=2 * blocks)
    inside = n / blocks
    check_graph_size(n, n * ((inside - 1) * p_in + (n - inside) * p_out) / 2)
    sizes = [n // blocks + (b < n % blocks) for b in range(blocks)]
    graph = _redraw_until_connected(
        lambda generator: _draw_blocks(sizes, p_in, p_out, generator),
        seed,
        f"p_in, p_out: must be large enough for a connected graph of {n} peers in "
        f"{blocks} blocks, got {p_in:g} and {p_out:g}; raise them",
    )
    block = np.repeat(np.arange(blocks), sizes).tolist()
    nx.set_node_attributes(graph, dict(enumerate(block)), "block")
    return graph


def _draw_blocks(
    sizes: list[int], p_in: float, p_out: float, generator: np.random.Generator
) -> nx.Graph:
    """Draw a stochastic block model; NetworkX's draws differ between its versions."""
    graph = nx.empty_graph(sum(sizes))
    ends = np.cumsum(sizes).tolist()
    # The order of these sets determines which pair gets which draw.
    blocks = [set(range(end - k, end)) for end, k in zip(ends, sizes, strict=True)]
    for one, other in itertools.combinations_with_replacement(blocks, 2):
        pairs, p = itertools.product(one, other), p_out
        if one is other:
            inside = itertools.combinations(one, 2)
            graph.add_edges_from(x for x in inside if generator.random() < p_in)
            pairs, p = itertools.product((), ()), p_in
        # The gaps between edges are geometric, so absent edges need no draws.
        while 0 < 1 - p < 1:
            gap = math.floor(math.log(generator.random()) / math.log(1 - p))
            if (pair := next(itertools.islice(pairs, gap, None), None)) is None:
                break
            graph.add_edge(*pair)
        graph.add_edges_from(pairs if p == 1 else ())
    return graph


@topologies.register("hypercube")
def hypercube(n: int) -> nx.Graph:
    """Connect peers whose indices differ in one bit; log2(n) neighbours each.

    Args:
        n: Number of peers, a power of 2, at least 2.

    Returns:
        The hypercube.

    Raises:
        InvalidArgumentError: If ``n`` is not a power of 2; suggests the nearest two.
    """
    n = _check_peer_count(n, at_least=2)
    if n & (n - 1):
        low = 1 << (n.bit_length() - 1)
        raise InvalidArgumentError(
            f"n: must be a power of 2, got {n}; nearby values are {low} and {2 * low}"
        )
    digits = [1 << k for k in range(n.bit_length() - 1)]
    return _graph_from_edges(n, ((i, i ^ digit) for i in range(n) for digit in digits))


@topologies.register("exponential")
def exponential(n: int) -> nx.DiGraph:
    """Send to the peers 1, 2, 4, 8, ... positions ahead; directed, use ``uniform``.

    Args:
        n: Number of peers, at least 2.

    Returns:
        The static exponential graph, with in- and out-degree ceil(log2(n)).

    References:
        Ying et al. (2021), Exponential graph is provably efficient for decentralized
        deep training, section 3.
    """
    n = _check_peer_count(n, at_least=2)
    jumps = [1 << k for k in range((n - 1).bit_length())]
    arcs = ((i, (i + jump) % n) for i in range(n) for jump in jumps)
    graph = nx.DiGraph()
    graph.add_nodes_from(range(n))
    graph.add_edges_from(sorted(arcs))
    return graph


@topologies.register("random-digraph")
def random_digraph(n: int, *, extra: float = 2.0, seed: int = 0) -> nx.DiGraph:
    """Add random arcs to a directed ring; for push-sum.

    Args:
        n: Number of peers, at least 2.
        extra: Additional arcs per peer, capped at the complete graph; 0 gives the
            directed ring.
        seed: Random seed.

    Returns:
        A strongly connected digraph with unequal in- and out-degrees.
    """
    n = _check_peer_count(n, at_least=2)
    validate.number(extra=extra, at_least=0)
    validate.integer(seed=seed, at_least=0)
    count = round(n * min(extra, n - 2))
    check_graph_size(n, n + count)
    drawn = RngTree(seed).numpy("topology").choice(n * (n - 2), count, replace=False)
    graph = nx.cycle_graph(n, nx.DiGraph)
    graph.add_edges_from((k % n, (k + 2 + k // n) % n) for k in drawn.tolist())
    return graph


@topologies.register("single")
def single(n: int = 1) -> nx.Graph:
    """Use a single peer, which makes gossip training centralized training."""
    validate.integer(n=n, at_least=1, at_most=1, why="use another family for more")
    return _graph_from_edges(1, ())


def _check_peer_count(n: int, *, at_least: int) -> int:
    validate.integer(n=n, at_least=at_least)
    check_graph_size(n, 0)
    return int(n)


def _graph_from_edges(n: int, edges: Iterable[tuple[int, int]]) -> nx.Graph:
    graph = nx.Graph()
    graph.add_nodes_from(range(n))
    graph.add_edges_from(sorted(tuple(sorted(edge)) for edge in edges))
    return graph


def _grid_columns(n: int, rows: int | None, *, shortest: int) -> int:
    """Return the columns of a grid of n peers, whose sides are at least so long."""
    height = _squarest_grid_rows(n, shortest) if rows is None else rows
    if height is None:
        sizes = range(max(shortest**2, n - 12), n + 13)
        near = [m for m in sizes if _squarest_grid_rows(m, shortest)]
        near = sorted(sorted(near, key=lambda m: abs(m - n))[:3])
        raise InvalidArgumentError(
            f"n: must be rows x columns, both at least {shortest}, got {n}; nearby "
            f"values are {', '.join(map(str, near))}"
        )
    validate.integer(rows=height, at_least=shortest)
    if n % height or n // height < shortest:
        fit = [r for r in range(shortest, n // shortest + 1) if n % r == 0]
        raise InvalidArgumentError(
            f"rows: must divide n={n} into at least {shortest} columns, got {height}; "
            f"use one of {', '.join(map(str, fit)) or 'another n'}"
        )
    return n // height


def _squarest_grid_rows(n: int, shortest: int) -> int | None:
    """Return the largest divisor of n from ``shortest`` to sqrt(n), or None."""
    fit = [r for r in range(shortest, math.isqrt(n) + 1) if n % r == 0]
    return fit[-1] if fit else None


def _redraw_until_connected(
    draw: Callable[[np.random.Generator], nx.Graph], seed: int, advice: str
) -> nx.Graph:
    """Redraw with an incremented key until the graph is connected."""
    validate.integer(seed=seed, at_least=0)
    for count in range(MAX_DRAWS):
        found = draw(RngTree(seed).numpy("topology", draw=count))
        graph = _graph_from_edges(found.number_of_nodes(), found.edges)
        if nx.is_connected(graph):
            return graph
    raise DisconnectedGraphError(
        f"{advice}; all {MAX_DRAWS} draws from seed {seed} were disconnected"
    )
