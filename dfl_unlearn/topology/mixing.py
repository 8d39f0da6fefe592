r"""Mixing rules, which assign the gossip weights of a communication graph.

A rule turns a graph with nodes ``0 .. N-1`` into a float64 mixing matrix W of shape
``(N, N)``. ``W[i, j]`` is the weight that peer i gives to peer j. It may be positive
only on the diagonal and where j sends to i (an edge, or the arc j -> i). All rules
except ``out-degree`` and ``user`` always give a doubly stochastic W. Gossip then
preserves the average of the peers' parameters and converges to it at the rate of the
second largest eigenvalue modulus (SLEM).

A rule is a function ``(graph, *, ...)`` that returns a SciPy CSR array (or a dense
array); ``Topology`` checks what it returns.

References:
    Xiao and Boyd (2004), Fast linear iterations for distributed averaging, sections 4.1
    (max-degree, best constant) and 2 (conditions on W). Xiao, Boyd and Lall (2005), A
    scheme for robust distributed sensor fusion based on average consensus
    (Metropolis-Hastings).
"""

import math
import sys
from numbers import Real
from typing import Any, Literal, NamedTuple

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import coo_array, csgraph, csr_array, diags_array, eye_array, issparse

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidMixingMatrixError, InvalidTypeError, TopologyError
from dfl_unlearn.registry import Registry
from dfl_unlearn.topology.adjacency import adjacency_matrix, hop_distances
from dfl_unlearn.topology.rounding import (
    NOISE,
    repair_rounding,
    sum_tolerance,
    sums_to_one,
)
from dfl_unlearn.topology.spectrum import second_and_last_eigenvalues

Stochastic = Literal["doubly", "row", "column"]
type Matrix = csr_array | NDArray[np.float64]

TOLERANCE = 1e-10
SELF_WEIGHT = "self_weight"  # node attribute that keeps the weight of a self-loop

DEFAULT_MIXING = "metropolis-hastings"

mixing_rules: Registry[Matrix] = Registry(
    "mixing", packages=("dfl_unlearn.topology.mixing",)
)


class Links(NamedTuple):
    """The distinct off-diagonal places of an N x N matrix, sorted by row and column."""

    row: NDArray[np.int64]
    col: NDArray[np.int64]
    n: int

    @classmethod
    def of(cls, matrix: csr_array) -> Links:
        """Return the off-diagonal entries of a matrix with sorted indices."""
        n, col = matrix.shape[0], matrix.indices.astype(np.int64, copy=False)
        row = np.repeat(np.arange(n), np.diff(matrix.indptr))
        is_link = (row != col) & (matrix.data != 0)
        return cls(row[is_link], col[is_link], n)


# --- rules ----------------------------------------------------------------------


@mixing_rules.register("metropolis-hastings")
def metropolis_hastings(graph: nx.Graph) -> csr_array:
    r"""Weight each edge by the larger degree of its ends; any undirected graph.

    Edge (i, j) gets weight :math:`1 / (1 + \max(d_i, d_j))`; the rest of each row stays
    on the diagonal, which is always positive. The result is symmetric and doubly
    stochastic.

    Returns:
        W, shape ``(N, N)``.
    """
    return metropolis_hastings_of(_undirected_adjacency(graph, "metropolis-hastings"))


def metropolis_hastings_of(links: Links) -> csr_array:
    """Return ``metropolis_hastings`` of edges that are listed in both directions."""
    degrees = _degrees(links)
    weights = 1.0 / (1.0 + np.maximum(degrees[links.row], degrees[links.col]))
    return _matrix_from_edge_weights(links, weights)


@mixing_rules.register("max-degree")
def max_degree(graph: nx.Graph) -> csr_array:
    """Give every undirected edge the weight 1 / (1 + the largest degree)."""
    links = _undirected_adjacency(graph, "max-degree")
    return _constant_weight_matrix(links, 1.0 / (1.0 + _largest_degree(links)))


@mixing_rules.register("lazy")
def lazy(graph: nx.Graph, *, kappa: float = 0.5) -> csr_array:
    """Add self-weight to Metropolis-Hastings: (1 - kappa) W + kappa I.

    For ``kappa >= 0.5`` no eigenvalue is negative, so gossip never oscillates.

    Args:
        graph: Undirected, with nodes ``0 .. N-1``.
        kappa: Weight of the identity, in [0, 1).

    Returns:
        W, symmetric and doubly stochastic, shape ``(N, N)``.
    """
    validate.number(kappa=kappa, at_least=0.0, below=1.0)
    weights = metropolis_hastings(graph)
    identity = eye_array(weights.shape[0], format="csr")
    return csr_array((1.0 - kappa) * weights + kappa * identity)


@mixing_rules.register("laplacian")
def laplacian(graph: nx.Graph, *, step: float | None = None) -> csr_array:
    """Take one step of diffusion: W = I - step * Laplacian.

    Args:
        graph: Undirected, with nodes ``0 .. N-1``.
        step: In (0, 1 / largest degree], which keeps W non-negative, and below 2 /
            largest Laplacian eigenvalue, which convergence requires. None gives 1 / (1
            + largest degree), the weights of ``max-degree``.

    Returns:
        W, symmetric and doubly stochastic, shape ``(N, N)``.

    Raises:
        InvalidMixingMatrixError: If ``step`` makes an entry negative. A step at the
            second limit is detected when the Topology is built.
    """
    links = _undirected_adjacency(graph, "laplacian")
    degree = _largest_degree(links)
    if step is None:
        return _constant_weight_matrix(links, 1.0 / (1.0 + degree))
    validate.number(step=step, above=0.0)
    if step * degree > 1.0 + TOLERANCE:
        raise InvalidMixingMatrixError(
            f"step: must be at most 1 / largest degree = {1 / degree:g} to keep the "
            f"weights non-negative, got {step:g}; lower it or leave it out"
        )
    return _constant_weight_matrix(links, step)


@mixing_rules.register("best-constant")
def best_constant(graph: nx.Graph) -> csr_array:
    r"""Use the constant edge weight that mixes fastest and keeps W non-negative.

    In terms of the Laplacian's second smallest and largest eigenvalues, the fastest
    weight is :math:`2 / (\lambda_2 + \lambda_N)`. If that exceeds 1 / (largest degree),
    it would make a diagonal entry negative. The largest allowed weight is then optimal,
    because the SLEM is convex in the weight. The graph must be undirected.

    Returns:
        W, symmetric and doubly stochastic, shape ``(N, N)``.
    """
    links = _undirected_adjacency(graph, "best-constant")
    degree = _largest_degree(links)
    # I - L / (2 degree) is stochastic, and its extreme eigenvalues give those of L.
    second, smallest = second_and_last_eigenvalues(
        _constant_weight_matrix(links, 0.5 / degree)
    )
    fastest = 2.0 / (2.0 * degree * ((1.0 - second) + (1.0 - smallest)))
    return _constant_weight_matrix(links, min(fastest, 1.0 / degree))


@mixing_rules.register("uniform")
def uniform(graph: nx.Graph) -> csr_array:
    """Weight a peer and all its neighbours equally; for regular graphs only.

    Each of a peer's weights is 1 / (1 + its in-degree). This is doubly stochastic if
    all in- and out-degrees are equal, as in complete graphs, rings, tori, hypercubes
    and the directed exponential graph.

    Returns:
        W, doubly stochastic, shape ``(N, N)``.

    Raises:
        InvalidMixingMatrixError: If the weights are not doubly stochastic.
    """
    heard = Links.of(csr_array(adjacency_matrix(graph).T))
    degrees = _degrees(heard)
    weights = _matrix_from_edge_weights(heard, np.divide(1.0, 1 + degrees[heard.row]))
    if not is_doubly_stochastic(weights):
        remedy = (
            "add arcs until all in- and out-degrees are equal, or use out-degree "
            "with the trainer push-sum"
            if graph.is_directed()
            else "use metropolis-hastings"
        )
        raise InvalidMixingMatrixError(
            "mixing 'uniform': every peer must have equally many neighbours for the "
            "columns to sum to 1, got degrees from "
            f"{int(degrees.min())} to {int(degrees.max())}; {remedy}"
        )
    return weights


@mixing_rules.register("out-degree")
def out_degree(graph: nx.Graph) -> csr_array:
    """Split equally among a peer and its out-neighbours; for the trainer push-sum.

    A peer need not know its in-neighbours. Columns sum to one on every graph, but rows
    in general do not.

    Returns:
        W, column stochastic, shape ``(N, N)``.
    """
    sends = adjacency_matrix(graph) + eye_array(len(graph))
    return csr_array(sends.T @ diags_array(1.0 / sends.sum(axis=1)))


@mixing_rules.register("user")
def user(graph: nx.Graph, *, matrix: Matrix | None = None) -> csr_array:
    """Use the given weights: those of the graph's edges, or a matrix.

    The rows, the columns or both must sum to one, up to rounding to float32 or to four
    decimals. Rounding is repaired without changing zeros or symmetry. Weights whose
    sums are within 1e-10 of one keep their exact values.

    Args:
        graph: Undirected or directed, with nodes ``0 .. N-1``. The ``weight`` of the
            arc j -> i is ``W[i, j]``, and that of a self-loop is a self-weight. Without
            any self-loop, each peer keeps what its edges leave of 1.
        matrix: W as an array or a tensor, dense or sparse, shape ``(N, N)``; row i is
            peer i. It takes the place of the edge weights.

    Returns:
        W, doubly, row or column stochastic, shape ``(N, N)``.

    Raises:
        InvalidMixingMatrixError: If weights are missing or not stochastic, or fail
            another condition of ``checked``.
    """
    given = _as_csr(_edge_weights(graph) if matrix is None else tensor_to_array(matrix))
    given.data[(given.data < 0) & (given.data >= -NOISE)] = 0.0
    _check_and_clean_entries(given, graph)
    weights = repair_rounding(given, TOLERANCE)
    if weights is None:
        sums = given.sum(axis=1)
        worst = int(np.argmax(np.abs(sums - 1.0)))
        raise InvalidMixingMatrixError(
            f"weights: row {worst} must sum to 1, got {sums[worst]:.12g}; normalize "
            "the rows (for push-sum, the columns), self-weights included, and keep at "
            "least four decimals, or choose another mixing rule"
        )
    _check_irreducible_aperiodic(weights)
    return _as_csr(weights)


# --- properties of a mixing matrix ------------------------------------------------


def is_doubly_stochastic(weights: Matrix) -> bool:
    """Return whether entries are non-negative and rows and columns sum to one.

    Such a W ``(N, N)`` preserves the average and stays within the range of the peers'
    values. ``TOLERANCE`` applies to each entry and each sum.
    """
    matrix = csr_array(weights)
    sums = np.concatenate([matrix.sum(axis=0), matrix.sum(axis=1)])
    return bool(
        matrix.shape[0] == matrix.shape[1]
        and np.all(matrix.data >= -TOLERANCE)
        and np.all(np.abs(sums - 1.0) <= TOLERANCE)
    )


def stochastic_kind(weights: Matrix) -> Stochastic:
    """Classify W by its sums; an invalid W gets "doubly" and fails ``checked``."""
    columns, rows = (np.abs(weights.sum(axis=k) - 1).max() <= TOLERANCE for k in (0, 1))
    if rows == columns:
        return "doubly"
    return "row" if rows else "column"


def checked(
    weights: Matrix, graph: nx.Graph, *, stochastic: Stochastic, connected: bool = True
) -> csr_array:
    """Validate a mixing matrix for a graph and return it as sorted CSR.

    To a tolerance of 1e-10, W must be non-negative and positive only on edges and the
    diagonal. Its rows must sum to one for ``doubly`` and ``row``, and its columns for
    ``doubly`` and ``column``. Convergence (SLEM < 1) is decided exactly, without
    eigenvalues: the positive entries must connect all peers and be aperiodic.

    With ``connected=False``, neither connectivity nor convergence is checked.

    Returns:
        A copy with sorted indices and no stored zeros.

    Raises:
        InvalidMixingMatrixError: If a condition fails; names the entry or the peer.
        InvalidTypeError: If ``weights`` is not a real matrix.
    """
    matrix = _as_csr(weights)
    _check_and_clean_entries(matrix, graph)
    _check_sums(matrix, stochastic)
    if connected:
        _check_irreducible_aperiodic(matrix)
    return matrix


def default_mixing_rule(graph: nx.Graph) -> str:
    """Return the default mixing rule for a graph."""
    return mixing_rules.built_in_name(
        "out-degree" if graph.is_directed() else DEFAULT_MIXING
    )


def has_fractional_weights(graph: nx.Graph) -> bool:
    """Return whether all edges have a weight up to 1, and at least one is below."""
    weights = [weight for _, _, weight in graph.edges(data="weight")]
    small = all(isinstance(weight, Real) and weight < 1.001 for weight in weights)
    return small and min(weights, default=1) < 1


def has_mixing_weights(graph: nx.Graph) -> bool:
    """Return whether the rule ``user`` accepts the weights of a graph's edges."""
    if not has_fractional_weights(graph):
        return False
    try:
        user(graph)
    except InvalidMixingMatrixError:
        return False
    return True


def tensor_to_array(given: Any) -> Any:
    """Return a PyTorch tensor as a NumPy array, and anything else unchanged."""
    torch = sys.modules.get("torch")
    if torch is None or not isinstance(given, torch.Tensor):
        return given
    dense = given.detach().cpu().to_dense()
    return (dense.double() if dense.is_floating_point() else dense).numpy()


# --- helpers ----------------------------------------------------------------------


def _edge_weights(graph: nx.Graph) -> csr_array:
    """Return W as the edges give it; missing self-weights fill the rows up to 1."""
    n, own = len(graph), nx.get_node_attributes(graph, SELF_WEIGHT)
    edges = [*graph.edges(data="weight"), *((i, i, w) for i, w in own.items())]
    if not graph.is_directed():
        edges += [(v, u, weight) for u, v, weight in edges if u != v]
    for u, v, weight in edges:
        if not isinstance(weight, Real):
            raise InvalidMixingMatrixError(
                "mixing 'user': every edge must have a weight, got "
                f"{validate.safe_repr(weight)} from peer {u} to peer {v}; set its "
                "attribute 'weight', or choose another mixing rule"
            )
    table = np.array(edges, dtype=np.float64).reshape(-1, 3)
    senders, receivers = table[:, :2].T.astype(np.int64)
    matrix = csr_array((table[:, 2], (receivers, senders)), shape=(n, n))
    if (senders == receivers).any() or sums_to_one(matrix, 0) or sums_to_one(matrix, 1):
        return matrix
    sent, received = matrix.sum(axis=0), matrix.sum(axis=1)
    tolerance = sum_tolerance(matrix, 1)
    if (uneven := abs(sent - received) > tolerance + sum_tolerance(matrix, 0)).any():
        peer = int(np.argmax(uneven))
        raise InvalidMixingMatrixError(
            "weights: without self-loops, each peer must send as much as it receives, "
            f"got {sent[peer]:g} and {received[peer]:g} at peer {peer}; add self-loops "
            "with which the incoming weights (for push-sum, the outgoing) sum to 1"
        )
    rest = 1.0 - (sent + received) / 2
    return csr_array(matrix + diags_array(np.where(rest > tolerance, rest, 0.0)))


def _undirected_adjacency(graph: nx.Graph, rule: str) -> Links:
    if graph.is_directed():
        raise TopologyError(
            f"mixing {rule!r}: must have an undirected graph, got a directed one; "
            "use mixing='uniform' (regular digraphs such as exponential), 'user' or "
            "'out-degree' (any digraph, with the trainer push-sum), "
            "or drop the directions with make_undirected=True"
        )
    return Links.of(adjacency_matrix(graph))


def _degrees(links: Links) -> NDArray[np.int64]:
    return np.bincount(links.row, minlength=links.n).astype(np.int64)


def _largest_degree(links: Links) -> int:
    return max(1, int(_degrees(links).max()))


def _constant_weight_matrix(links: Links, weight: float) -> csr_array:
    return _matrix_from_edge_weights(links, np.full(len(links.row), weight))


def _matrix_from_edge_weights(links: Links, weights: NDArray[np.float64]) -> csr_array:
    """Put weights on the edges and fill the diagonal so that rows sum to one."""
    peers, degrees = np.arange(links.n), _degrees(links)
    starts, is_linked = np.cumsum(degrees) - degrees, degrees > 0
    rest = np.ones(links.n)
    rest[is_linked] -= np.add.reduceat(weights, starts[is_linked])
    own = peers[rest >= 1e-15]  # 1 - d (1/d) may round to either side of zero
    rows, columns = np.concatenate([links.row, own]), np.concatenate([links.col, own])
    order = np.argsort(rows * links.n + columns, kind="stable")
    values = np.concatenate([weights, rest[own]])[order]
    pointers = np.searchsorted(rows[order], np.arange(links.n + 1))
    return csr_array((values, columns[order], pointers), shape=(links.n, links.n))


def _as_csr(weights: Matrix) -> csr_array:
    if not issparse(weights) and not isinstance(weights, np.ndarray):
        raise InvalidTypeError(
            "weights: must be a NumPy array or a SciPy sparse matrix, "
            f"got {type(weights).__name__}"
        )
    if weights.ndim != 2 or weights.dtype.kind not in "fiu":
        raise InvalidTypeError(
            "weights: must be a real matrix, got "
            f"{weights.ndim} dimensions of type {weights.dtype}"
        )
    matrix = csr_array(weights, dtype=np.float64, copy=True)
    try:  # SciPy trusts the indices and could otherwise write out of bounds
        matrix.check_format(full_check=True)
    except ValueError as error:
        raise InvalidMixingMatrixError(
            f"weights: must be a valid sparse matrix, got one whose {error}; build it "
            "with scipy.sparse.coo_array"
        ) from error
    matrix.sum_duplicates()
    matrix.sort_indices()
    return matrix


def _check_and_clean_entries(matrix: csr_array, graph: nx.Graph) -> None:
    """Reject negative, non-finite and non-edge entries; zero those in tolerance."""
    n = graph.number_of_nodes()
    if matrix.shape != (n, n):
        raise InvalidMixingMatrixError(
            f"weights: must have shape ({n}, {n}), one row per peer, got {matrix.shape}"
        )
    entries = coo_array(matrix)
    rows, columns = entries.coords
    values = matrix.data
    bad = np.flatnonzero(~(np.isfinite(values) & (values >= -TOLERANCE)))
    if bad.size:
        i, j, value = rows[bad[0]], columns[bad[0]], values[bad[0]]
        raise InvalidMixingMatrixError(
            f"weights[{i}, {j}]: must be non-negative and finite, got {value:g}"
        )
    links = coo_array(adjacency_matrix(graph))
    allowed = np.sort(links.col.astype(np.int64) * n + links.row)
    keys = rows.astype(np.int64) * n + columns
    on_graph = (rows == columns) | np.isin(keys, allowed, assume_unique=True)
    off = np.flatnonzero(~on_graph & (values > TOLERANCE))
    if off.size:
        i, j, value = rows[off[0]], columns[off[0]], values[off[0]]
        raise InvalidMixingMatrixError(
            f"weights[{i}, {j}]: must be 0 because peer {j} does not send to peer {i}, "
            f"got {value:g}; add the edge or remove the weight"
        )
    values[(values < 0) | ~on_graph] = 0.0
    matrix.eliminate_zeros()


def _check_sums(matrix: csr_array, stochastic: Stochastic) -> None:
    for axis, word in ((1, "row"), (0, "column")):
        if stochastic not in {"doubly", word}:
            continue
        sums = matrix.sum(axis=axis)
        worst = int(np.argmax(np.abs(sums - 1.0)))
        if abs(sums[worst] - 1.0) > TOLERANCE:
            raise InvalidMixingMatrixError(
                f"weights: {word} {worst} must sum to 1, got {sums[worst]:.12g}; "
                f"stochastic={stochastic!r} was declared. Topology.from_graph(weights, "
                "'user') finds the kind and repairs rounding"
            )


def _check_irreducible_aperiodic(matrix: csr_array) -> None:
    """Reject a stochastic matrix with SLEM 1, i.e. a reducible or periodic one."""
    count, parts = csgraph.connected_components(matrix, connection="strong")
    if count > 1:
        stray = int(np.flatnonzero(parts != parts[0])[0])
        raise InvalidMixingMatrixError(
            f"weights: must connect all peers, got none between peers 0 and {stray} "
            "in one of the directions (SLEM 1); give every edge a positive weight"
        )
    if matrix.diagonal().any():
        return
    level = hop_distances(matrix, indices=0).astype(np.int64)
    rows, columns = coo_array(matrix).coords
    period = math.gcd(*np.unique(np.abs(level[rows] + 1 - level[columns])).tolist())
    if period != 1:
        raise InvalidMixingMatrixError(
            f"weights: must have SLEM < 1, got 1 (values return only every {period} "
            "rounds); give a peer a positive self-weight"
        )
