"""A graph with node features and labels, and the effect of a forget request on it.

Node indices never change: a deleted node becomes *dead*, with no edges, no features and
in no mask, so that the original and unlearned models can be compared node by node.
Edges are undirected and unweighted, without self-loops.
"""

import logging
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property
from hashlib import sha256
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.forget import ForgetRequest, ResolvedRequest
from dfl_unlearn.data.graph_requests import node_text, with_node_indices
from dfl_unlearn.data.source_records import Texts, id_values
from dfl_unlearn.errors import DataError, InvalidForgetSetError, UnsupportedRequestError
from dfl_unlearn.graph.sparse_message_passing import MessageArcs, SparseMatrix

Mask = NDArray[np.bool_]

_LOG = logging.getLogger(__name__)
_CLASS_LOST = Assumption(
    name="number of classes",
    value="counted in the labels",
    source="proven",
    state="violated",
    note="one class occurs only in the forget set, so the size of the model reveals "
    "it; give from_networkx or from_pyg all possible labels as classes=[...]",
)


@dataclass(frozen=True, kw_only=True, eq=False)
class GraphData:
    """An immutable graph of N nodes with features and class labels.

    Attributes:
        x: Features, CSR float32, shape ``(N, d)``.
        edges: Each edge once as (u, v) with u < v, ascending, int64, ``(E, 2)``.
        y: Class labels, int64, shape ``(N,)``.
        train: Mask of the training nodes, shape ``(N,)``.
        val: Mask of the validation nodes.
        test: Mask of the test nodes.
        num_classes: C >= 2. It is public, since the model's size reveals it, so do not
            derive it from the labels of nodes that may have to be forgotten.
        name: Name of the dataset.
        source: Its origin, in a sentence.
        alive: Mask of the nodes that are not deleted, shape ``(N,)``; None means all.
        conditions: Assumptions that every guarantee needs because a node's features or
            label were derived from other nodes; empty if they were not.
        names: The name of each node, kept as text; None if nodes have only indices.
        counted: Mask of the nodes from whose labels ``num_classes`` was counted; None
            if it was stated.
        is_renumbered: Whether the given labels were numbers other than those of ``y``.
    """

    x: csr_array
    edges: NDArray[np.int64]
    y: NDArray[np.int64]
    train: Mask
    val: Mask
    test: Mask
    num_classes: int
    name: str = "graph"
    source: str = ""
    alive: Mask = None  # type: ignore[assignment]
    conditions: tuple[Assumption, ...] = ()
    names: Texts | None = field(default=None, repr=False)
    counted: Mask | None = field(default=None, repr=False)
    is_renumbered: bool = field(default=False, repr=False, metadata={"derived": True})

    def __post_init__(self) -> None:
        """Check that the fields are consistent.

        Raises:
            DataError: If a shape, value or ordering is invalid.
        """
        validate.of_type(csr_array, x=self.x)
        validate.integer(num_classes=self.num_classes, at_least=2)
        validate.of_type(str, name=self.name, source=self.source)
        n = self.x.shape[0]
        if self.alive is None:
            object.__setattr__(self, "alive", np.ones(n, dtype=np.bool_))
        for name in ("alive", "train", "val", "test"):
            _check_array(name, getattr(self, name), np.bool_, (n,))
        _check_array("y", self.y, np.int64, (n,))
        if self.names is not None:
            object.__setattr__(self, "names", _node_names(self.names, n))
        if self.counted is not None and len(self.counted) != n:
            object.__setattr__(self, "counted", self.train | self.val | self.test)
        if np.ndim(self.edges) == 2 and np.shape(self.edges)[1] != 2:
            sorted_edges(self.edges)  # its error names the remedy
        _check_array("edges", self.edges, np.int64, (len(self.edges), 2))
        if n and not (self.y.min() >= 0 and self.y.max() < self.num_classes):
            raise DataError(
                f"y: must be in 0..{self.num_classes - 1}, got {self.y.min()} to "
                f"{self.y.max()}; count the classes from 0, and give an unlabelled "
                "node class 0 and no split"
            )
        keys = self.edges[:, 0] * n + self.edges[:, 1]
        if len(keys) and not (
            self.edges.min() >= 0
            and self.edges.max() < n
            and (self.edges[:, 0] < self.edges[:, 1]).all()
            and (np.diff(keys) > 0).all()
        ):
            raise DataError(
                f"edges: must be ascending pairs (u, v) with u < v below {n}, each "
                "once; make them with graph.data.sorted_edges"
            )
        if not np.isfinite(self.x.data).all():
            raise DataError("x: must be finite, got NaN or infinity; remove or impute")

    @property
    def n(self) -> int:
        """Number N of nodes, dead ones included."""
        return len(self.y)

    @property
    def num_features(self) -> int:
        """Number d of features."""
        return int(self.x.shape[1])

    @cached_property
    def features(self) -> SparseMatrix:
        """The features as a ``SparseMatrix``."""
        return SparseMatrix.of(self.x)

    @cached_property
    def degree(self) -> NDArray[np.int64]:
        """Number of neighbours of every node, shape ``(N,)``."""
        return np.bincount(self.edges.ravel(), minlength=self.n)

    @cached_property
    def adjacency(self) -> csr_array:
        """The adjacency matrix A without self-loops, float64, shape ``(N, N)``."""
        u, v = self.edges.T
        places = np.concatenate([u, v]), np.concatenate([v, u])
        return csr_array((np.ones(2 * len(u)), places), shape=(self.n, self.n))

    @cached_property
    def component(self) -> NDArray[np.int32]:
        """The number of every node's connected component, shape ``(N,)``."""
        numbers: NDArray[np.int32] = connected_components(self.adjacency, False)[1]
        return numbers

    @cached_property
    def normalized(self) -> csr_array:
        """P = D^-1/2 (A + I) D^-1/2, D the degrees of A + I; float64, ``(N, N)``."""
        u, v = self.edges.T
        loops = np.arange(self.n)
        scale = 1 / np.sqrt(self.degree + 1.0)
        rows, columns = np.concatenate([u, v, loops]), np.concatenate([v, u, loops])
        values = scale[rows] * scale[columns]
        matrix = csr_array((values, (rows, columns)), shape=(self.n, self.n))
        matrix.sort_indices()
        return matrix

    @cached_property
    def propagation(self) -> SparseMatrix:
        """P as a ``SparseMatrix``; it is symmetric."""
        matrix = SparseMatrix.of(self.normalized)
        matrix.__dict__["turned"] = matrix
        return matrix

    @cached_property
    def arcs(self) -> MessageArcs:
        """The directed arcs used for message passing."""
        return MessageArcs(self.n, self.edges)

    @cached_property
    def arc_weights(self) -> Tensor:
        """The entry of P for each arc, float64."""
        scale = 1 / torch.from_numpy(self.degree + 1.0).sqrt()
        return scale[self.arcs.source] * scale[self.arcs.target]

    def propagated(self, layers: int) -> NDArray[np.float64]:
        """Return P^layers X, the input of a linear GNN; float64, ``(N, d)``."""
        rows = self.x.astype(np.float64)
        for _ in range(layers):
            rows = self.normalized @ rows
        return np.asarray(rows.toarray())

    def fingerprint(self) -> str:
        """Return the SHA-256 of all arrays."""
        digest = sha256(b"dfl-unlearn/graph/1")
        x = self.x.sorted_indices()
        parts = [x.data, x.indices.astype(np.int64), x.indptr.astype(np.int64)]
        parts += [self.edges, self.y, self.train, self.val, self.test, self.alive]
        for array in parts:
            digest.update(f"|{array.dtype.str}{array.shape}|".encode())
            digest.update(np.ascontiguousarray(array).data)
        return digest.hexdigest()

    def __deepcopy__(self, _: dict[int, Any]) -> GraphData:
        """Return the graph itself, since it is immutable."""
        return self


@dataclass(frozen=True, kw_only=True, eq=False)
class Surroundings:
    """The receptive field of some nodes: the subgraph their GNN outputs depend on.

    ``graph`` is renumbered, but its edges keep their weights from the full graph.
    ``nodes`` (ascending) and ``edges``, shape ``(E', 2)``, use the full graph's
    indices.
    """

    graph: GraphData
    nodes: NDArray[np.int64]
    edges: NDArray[np.int64]

    @classmethod
    def of(
        cls, graph: GraphData, centres: NDArray[np.int64], hops: int
    ) -> Surroundings:
        """Return the subgraph induced by the nodes within ``hops`` of the centres.

        The output of a GNN of that depth equals that on the full graph at the centres,
        but not farther out.
        """
        near = np.zeros(graph.n, dtype=np.bool_)
        near[centres] = True
        for _ in range(hops):
            near |= graph.adjacency @ near > 0
        kept = near[graph.edges].all(axis=1)
        nodes, edges = np.flatnonzero(near), graph.edges[kept]
        part = GraphData(
            x=graph.x[nodes],
            edges=np.searchsorted(nodes, edges),
            y=graph.y[nodes],
            num_classes=graph.num_classes,
            train=graph.train[nodes],
            val=graph.val[nodes],
            test=graph.test[nodes],
            alive=graph.alive[nodes],
            name=graph.name,
        )
        inside = torch.from_numpy(near)
        arcs = inside[graph.arcs.source] & inside[graph.arcs.target]
        part.__dict__["arc_weights"] = graph.arc_weights[arcs]
        return cls(graph=part, nodes=nodes, edges=edges)


@dataclass(frozen=True, kw_only=True, eq=False)
class GraphDelta:
    """The changes that a request made to a graph.

    Attributes:
        dead: Deleted nodes, ascending, shape ``(m,)``.
        edges: Deleted edges, including those of deleted nodes, shape ``(k, 2)``.
        blanked: Remaining nodes whose features were zeroed, ascending.
        dims: The zeroed feature dimensions; None means all.
        trained: Deleted nodes that were training nodes.
        named_edges: Number of edges that the request named explicitly.
        notes: Sentences for the report.
    """

    dead: NDArray[np.int64]
    edges: NDArray[np.int64]
    blanked: NDArray[np.int64]
    dims: tuple[int, ...] | None
    trained: NDArray[np.int64]
    named_edges: int = 0
    notes: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """Number of nodes, feature rows and edges that the request named."""
        return len(self.dead) + len(self.blanked) + self.named_edges

    @property
    def touched(self) -> NDArray[np.int64]:
        """Deleted and zeroed nodes; if no node is deleted, also edge endpoints."""
        named = [self.dead, self.blanked]
        if not len(self.dead):
            named.append(self.edges.ravel())
        return np.unique(np.concatenate(named))


def on_one_graph(request: ForgetRequest, graph: GraphData) -> ResolvedRequest:
    """Look up the nodes of a request for a single model's graph."""
    validate.of_type(ForgetRequest, request=request)
    if not request.about_graph:
        raise UnsupportedRequestError(
            f"request: must be about a graph, got kind {request.kind!r}; make it with "
            "ForgetRequest.graph"
        )
    return with_node_indices(request, graph.names, graph.n)


def apply_request(
    graph: GraphData, request: ForgetRequest, *, missing_ok: bool = False
) -> tuple[GraphData, GraphDelta]:
    """Return the graph without a request's nodes, features or edges, and the changes.

    A deleted node loses its edges and features and leaves the masks; its label stays in
    the array but is never read. Removed features become 0. A deleted edge's endpoints
    remain. Node indices do not change. ``missing_ok`` skips items that the graph lacks.

    Raises:
        UnsupportedRequestError: If the request is not about a graph.
        InvalidForgetSetError: If it names nonexistent or already deleted items, or
            leaves no training node.
    """
    request = on_one_graph(request, graph)
    nodes = np.array(request.nodes, dtype=np.int64)
    if missing_ok:
        nodes = np.intersect1d(nodes, np.flatnonzero(graph.alive))
    _check_nodes_exist(graph, nodes)
    blanked = nodes if request.kind == "node_features" else nodes[:0]
    dead = nodes if request.kind in ("nodes", "subgraph") else nodes[:0]
    gone = np.isin(graph.edges, dead).any(axis=1)
    gone |= _edge_mask(graph, request.edges, missing_ok)
    alive = graph.alive.copy()
    alive[dead] = False
    after = replace(
        graph,
        x=_zero_features(graph, dead, blanked, request.feature_dims),
        edges=graph.edges[~gone],
        alive=alive,
        train=graph.train & alive,
        val=graph.val & alive,
        test=graph.test & alive,
    )
    if not after.train.any():
        raise InvalidForgetSetError(
            f"request: must leave nodes to train on, got all {int(graph.train.sum())}; "
            "name fewer"
        )
    lost = np.setdiff1d(graph.y[graph.train], after.y[after.train])
    delta = GraphDelta(
        dead=dead,
        edges=graph.edges[gone],
        blanked=blanked,
        dims=request.feature_dims,
        trained=dead[graph.train[dead]],
        named_edges=len(request.edges),
        notes=tuple(
            f"class {c} vanished: no node of it is left to train on, so that a "
            "retrained model cannot predict it"
            for c in lost
        ),
    )
    return after, delta


def class_conditions(before: GraphData, after: GraphData) -> tuple[Assumption, ...]:
    """Return a violated assumption if only deleted nodes made a class count."""
    if before.counted is None:
        return ()
    then, now = (before.y[before.counted & each.alive] for each in (before, after))
    return (_CLASS_LOST,) if len(np.setdiff1d(then, now)) else ()


def changed_nodes(before: GraphData, after: GraphData, layers: int) -> Mask:
    """Return a mask ``(N,)`` of the nodes whose GNN output may change, dead ones too.

    The mask is computed from the matrices, not by counting hops: deleting an edge
    changes its endpoints' degrees, and thus the messages to *their* neighbours. It
    covers a GNN of depth ``layers`` that aggregates with P; one with attention can
    differ at no other node.
    """
    changed = _rows_differ(before.x, after.x)
    mixed = _rows_differ(before.normalized, after.normalized)
    reach = (before.adjacency + after.adjacency).astype(np.bool_)
    for _ in range(layers):
        changed = changed | mixed | (reach @ changed)
    found: Mask = changed | (before.alive != after.alive)
    return found


def sorted_edges(pairs: NDArray[np.integer]) -> NDArray[np.int64]:
    """Return ``(K, 2)`` endpoint pairs sorted, without self-loops or duplicates.

    Raises:
        DataError: If the shape is wrong or the values are not integers.
    """
    given = np.asarray(pairs)
    if given.size and (given.ndim != 2 or given.shape[1] != 2):
        turned = given.ndim == 2 and len(given) == 2
        remedy = "transpose it with .T" if turned else "give both ends of each edge"
        raise DataError(
            f"edges: must be pairs with shape (K, 2), got {given.shape}; {remedy}"
        )
    whole = given.astype(np.int64)
    if not np.array_equal(whole, given):
        raise DataError("edges: must be integer node indices, got fractions")
    ends = np.sort(whole.reshape(-1, 2), axis=1)
    return np.unique(ends[ends[:, 0] != ends[:, 1]], axis=0)


def node_indices(chosen: Any, n: int) -> NDArray[np.int64]:
    """Return node indices, in order, from indices or a boolean or 0/1 mask."""
    given = np.asarray(chosen)
    if given.dtype == object:  # e.g. a column of pandas
        given = np.array(given.tolist())
    mask = given.dtype == np.bool_ or (
        n > 2 and given.shape == (n,) and bool(((given == 0) | (given == 1)).all())
    )
    return np.flatnonzero(given) if mask else given.astype(np.int64)


def _node_names(names: Any, n: int) -> Texts | None:
    """Return names as texts; None, with a warning, if they are of other nodes."""
    if len(names) != n:  # e.g. after ``replace`` with further nodes
        _LOG.warning("names: %d do not fit %d nodes, and are left out", len(names), n)
        return None
    if isinstance(names, np.ndarray) and set(map(type, names)) == {str}:
        return names
    return np.array([node_text(name) for name in id_values(names)], dtype=object)


def _rows_differ(one: csr_array, other: csr_array) -> Mask:
    """Return which rows of two matrices differ in any bit."""
    difference = (one != other).astype(np.int64)
    return np.asarray(difference.sum(axis=1)).ravel() > 0


def _check_nodes_exist(graph: GraphData, nodes: NDArray[np.int64]) -> None:
    """Reject nodes that do not exist or are already deleted."""
    strange = nodes[(nodes < 0) | (nodes >= graph.n)]
    if len(strange):
        raise InvalidForgetSetError(
            f"nodes: must be in 0..{graph.n - 1}, got {_format_first_values(strange)}; "
            f"this graph has {graph.n} nodes. If that is a node's name, add by='name'"
        )
    dead = nodes[~graph.alive[nodes]]
    if len(dead):
        raise InvalidForgetSetError(
            f"nodes: must still be there, got {_format_first_values(dead)}, forgotten "
            "already; leave them out"
        )


def _edge_mask(
    graph: GraphData, edges: Iterable[tuple[int, int]], missing_ok: bool
) -> Mask:
    """Return a mask of the named edges; reject edges that the graph lacks."""
    named = np.array(list(edges), dtype=np.int64).reshape(-1, 2)
    keys = graph.edges[:, 0] * graph.n + graph.edges[:, 1]
    wanted = named[:, 0] * graph.n + named[:, 1]
    absent = named[~np.isin(wanted, keys) | (named >= graph.n).any(axis=1)]
    if len(absent) and not missing_ok:
        raise InvalidForgetSetError(
            f"edges: must be edges of the graph, got {_format_first_values(absent)}; "
            "its edges are in graph.edges"
        )
    return np.isin(keys, wanted)


def _format_first_values(values: NDArray[np.int64]) -> str:
    """Format the first few values for an error message."""
    words = ", ".join(str(value) for value in values[:5].tolist())
    return words + (f" and {len(values) - 5} more" if len(values) > 5 else "")


def _zero_features(
    graph: GraphData,
    dead: NDArray[np.int64],
    blanked: NDArray[np.int64],
    dims: tuple[int, ...] | None,
) -> csr_array:
    """Return the features with those of some nodes zeroed."""
    if dims is not None and dims[-1] >= graph.num_features:
        raise InvalidForgetSetError(
            f"features: must be in 0..{graph.num_features - 1}, got {dims[-1]}; this "
            f"graph has {graph.num_features} features"
        )
    x = graph.x
    rows = np.repeat(np.arange(graph.n), np.diff(x.indptr))
    hit = np.isin(rows, blanked)
    if dims is not None:
        hit &= np.isin(x.indices, dims)
    x = csr_array(
        (np.where(hit | np.isin(rows, dead), 0, x.data), x.indices, x.indptr),
        shape=x.shape,
        copy=True,
    )
    x.eliminate_zeros()
    return x


def _check_array(
    name: str, array: Any, dtype: type[np.generic], shape: tuple[int, ...]
) -> None:
    """Reject an array of the wrong dtype or shape."""
    named: dict[str, Any] = {name: array}
    validate.of_type(np.ndarray, **named)
    if array.dtype != dtype or array.shape != shape:
        raise DataError(
            f"{name}: must be {np.dtype(dtype).name} with shape {shape}, got "
            f"{array.dtype} with shape {array.shape}; convert it"
        )
