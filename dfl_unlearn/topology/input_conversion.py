"""Conversion of a graph, matrix, name or path to a ``Topology``."""

import os
from typing import Any

import networkx as nx
import numpy as np
from scipy.sparse import issparse

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError, InvalidTypeError, TopologyError
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.load_and_save import load_topology
from dfl_unlearn.topology.mixing import DEFAULT_MIXING, tensor_to_array
from dfl_unlearn.topology.readers.adjacency_matrix import edges_from_matrix
from dfl_unlearn.topology.readers.edge_arrays import check_weights
from dfl_unlearn.topology.simple_graph import USE_WEIGHTS, build_simple_graph

_REMEDIES = {
    "DataFrame": "convert an edge list with networkx.from_pandas_edgelist, or an "
    "adjacency matrix with frame.to_numpy()",
    "list": "use networkx.Graph(pairs), or numpy.array(rows) for a matrix",
    "tuple": "use networkx.Graph(pairs), or numpy.array(rows) for a matrix",
}


def as_topology(given: Any, *, n: int | None = None) -> Topology:
    """Convert the input to a topology with Metropolis-Hastings weights.

    A directed graph gets ``out-degree`` weights, for the trainer ``push-sum``.

    Args:
        given: A Topology, which is returned unchanged; a NetworkX graph; a dense or
            sparse symmetric adjacency matrix, whose nonzero entries are edges; the name
            of a preset, pinned graph or family; or the path of a file that
            ``load_topology`` reads. Matrix entries other than 1 are kept as edge
            weights, which the mixing rule ignores; ``Topology.from_graph(given,
            "user")`` mixes by them. A tensor is read like an array.
        n: Number of peers, if a name is given.

    Returns:
        The topology.

    Raises:
        InvalidTypeError: If it is none of these.
        InvalidArgumentError: If a matrix is not square and symmetric.
        TopologyError: If the graph is not a valid topology.

    Example:
        >>> import numpy as np
        >>> as_topology(np.ones((3, 3)) - np.eye(3)).n
        3
    """
    if isinstance(given, Topology):
        return given
    if isinstance(given, str | os.PathLike):
        size: dict[str, Any] = {} if n is None else {"n": n}
        return load_topology(given, **size)
    given = tensor_to_array(given)
    if isinstance(given, np.ndarray) or issparse(given):
        return _from_adjacency_matrix(given)
    if isinstance(given, nx.Graph):
        try:
            return Topology.from_graph(given)
        except TopologyError as error:
            if "=True" not in str(error):
                raise
            raise type(error)(f"{error} (to Topology.from_graph)") from error
    kind = type(given).__name__
    remedy = _REMEDIES.get(kind, "e.g. 'ring' or networkx.cycle_graph(8)")
    raise InvalidTypeError(
        "topology: must be a Topology, a NetworkX graph, an adjacency matrix, a name "
        f"or a path, got {kind} {validate.safe_repr(given)}; {remedy}"
    )


def _from_adjacency_matrix(matrix: Any) -> Topology:
    links = edges_from_matrix(matrix, "topology")
    check_weights(links, "topology")
    if links.directed:
        raise InvalidArgumentError(
            "topology: must be a symmetric matrix, got one that differs from its "
            "transpose; use numpy.maximum(matrix, matrix.T), or Topology.from_graph "
            "with a networkx.DiGraph to keep directions. If it holds mixing weights, "
            f"{USE_WEIGHTS}"
        )
    graph, labels = build_simple_graph(links, list(range(links.n)), source="topology")
    return Topology.of_peers(graph, DEFAULT_MIXING, name="", labels=labels)
