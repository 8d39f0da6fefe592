"""A graph as the records of ``models.held_data``: what remains, and how it is found."""

from dataclasses import replace

import numpy as np
from scipy.sparse import csr_array

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.sample_checksums import combined, of_numbers, of_texts
from dfl_unlearn.data.source_records import Index
from dfl_unlearn.graph.data import GraphData, sorted_edges
from dfl_unlearn.models.held_data import Layout, record_indices


def retained_graph(graph: GraphData, data: PeerData) -> GraphData:
    """Clear the labels of forgotten samples, and all nodes of a forgotten peer."""
    if data.keep.all():
        return graph
    kept = np.isin(np.arange(graph.n), record_indices(data.store)[data.keep])
    tested = np.isin(np.arange(graph.n), record_indices(data.test))
    forgotten = graph.train & ~kept & ~tested
    if not forgotten.any():
        return graph
    graph = replace(graph, train=graph.train & ~forgotten, y=graph.y * ~forgotten)
    if (owner := data.node_owner) is None:
        return graph
    departed = np.isin(owner, np.setdiff1d(owner[forgotten], owner[kept]))
    ends = departed[graph.edges]
    if (ends[:, 0] != ends[:, 1]).any():  # other peers still read these nodes
        return graph
    rows = np.where(graph.alive & ~departed, np.arange(graph.n), -1)
    return _taken(graph, rows)


def graph_digest(graph: GraphData) -> str:
    """Hash a graph without what no peer reads: other labels, and stored zeros."""
    features = graph.x.copy()
    features.sum_duplicates()
    features.eliminate_zeros()
    labels = graph.y * (graph.train | graph.test)
    unused = np.zeros_like(graph.val)
    return replace(graph, x=features, y=labels, val=unused).fingerprint()


def node_checksums(graph: GraphData) -> tuple[Index, Index]:
    """Return each node's checksum of its name and features, and of its name alone."""
    names = of_texts(range(graph.n) if graph.names is None else graph.names)
    entries = graph.x.tocoo()
    terms = of_numbers(np.column_stack([entries.col, entries.data]))
    features = np.zeros(graph.n, np.int64)
    np.add.at(features, entries.row, terms * (entries.data != 0))
    return combined(names, features), names


def graph_layout(graph: GraphData) -> Layout:
    """Return the split and the classes in use, which deleting a node may change."""
    used = np.isin(np.arange(graph.num_classes), graph.y[graph.train | graph.test])
    return {"train": graph.train, "val": graph.val, "test": graph.test, "classes": used}


def restored_graph(graph: GraphData, rows: Index, layout: Layout) -> GraphData:
    """Return the nodes ``rows`` with the split and class numbers of a layout."""
    taken = _taken(graph, rows)
    now = np.unique(taken.y[layout["train"] | layout["test"]])
    then = np.flatnonzero(layout["classes"])
    count = len(layout["classes"])
    # Classes are numbered in sorted order, so losing one keeps the others' order.
    numbers = np.minimum(np.arange(graph.num_classes), count - 1)
    if len(now) == len(then):
        numbers[now] = then
    return replace(
        taken,
        y=numbers[taken.y] * taken.alive,
        num_classes=count,
        train=layout["train"],
        val=layout["val"],
        test=layout["test"],
    )


def _taken(graph: GraphData, rows: Index) -> GraphData:
    """Return the graph whose node k is ``rows[k]``, or dead if that is -1."""
    alive = (rows >= 0) & graph.alive[rows]
    index = np.full(graph.n, -1)
    index[rows[alive]] = np.flatnonzero(alive)
    ends = index[graph.edges]
    features = csr_array(graph.x[rows], copy=True)
    features.data *= np.repeat(alive, np.diff(features.indptr))
    features.eliminate_zeros()
    return replace(
        graph,
        x=features,
        edges=sorted_edges(ends[(ends >= 0).all(axis=1)]),
        y=graph.y[rows] * alive,
        train=graph.train[rows] & alive,
        val=graph.val[rows] & alive,
        test=graph.test[rows] & alive,
        alive=alive,
        names=None if graph.names is None else np.where(alive, graph.names[rows], ""),
        counted=None if graph.counted is None else graph.counted[rows] & alive,
    )
