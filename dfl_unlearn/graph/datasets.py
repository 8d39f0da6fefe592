"""Graph datasets by name: small ones from NetworkX, published ones from files."""

from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.errors import InvalidArgumentError, UnknownNameError
from dfl_unlearn.graph.data import GraphData, sorted_edges
from dfl_unlearn.graph.dataset_files import RawGraph, read_coauthor, read_planetoid
from dfl_unlearn.rng import RngTree

_EMBEDDED = {
    "karate": "NetworkX: Zachary's karate club (1977)",
    "lesmis": "NetworkX: characters of Les Misérables (Knuth 1993)",
    "davis": "NetworkX: women and events of the Deep South (Davis et al. 1941)",
}
_PLANETOID = {"cora": "Cora", "citeseer": "CiteSeer", "pubmed": "PubMed"}
_COAUTHOR = {
    "coauthor-cs": ("CS", "ms_academic_cs.npz"),
    "coauthor-physics": ("Physics", "ms_academic_phy.npz"),
}
NAMES = (*_EMBEDDED, *_PLANETOID, *_COAUTHOR)

_COMMON = (
    "treated as public: the effect of forgotten nodes and edges on them is not "
    "covered; "
)
_STRUCTURAL = Assumption(
    name="features of the nodes",
    value="their places in the whole graph, standardized over all nodes",
    source="assumed",
    note=f"{_COMMON}use features='identity', or features intrinsic to each node",
)
_COMMUNITIES = Assumption(
    name="classes of the nodes",
    value="communities found in the whole graph",
    source="assumed",
    note=f"{_COMMON}use labels intrinsic to each node",
)

_EIGENVECTORS = 8
_LARGEST_DENSE = 2000


def load_graph(
    name: str = "karate",
    *,
    features: Literal["own", "identity", "structural"] | None = None,
    split: Literal["random", "public"] = "random",
    seed: int = 0,
    root: str | Path | None = None,
) -> GraphData:
    """Load a graph dataset by name.

    ``karate`` (34 nodes, 78 edges, 2 classes), ``lesmis`` (77, 254) and ``davis`` (32,
    89) come with NetworkX; the classes of the last two are detected communities.
    ``cora``, ``citeseer``, ``pubmed``, ``coauthor-cs`` and ``coauthor-physics`` are
    searched for in the folder ``graphs`` under ``root``, under ``DFL_UNLEARN_DATA`` and
    under the user's cache.

    Args:
        name: One of the names above.
        features: ``own`` (the dataset's), ``identity`` (one-hot per node) or
            ``structural`` (degrees, clustering, centralities and eigenvectors); None
            uses the first available.
        split: A random 60/20/20 % training, validation and test split, or Planetoid's
            public split.
        seed: Seed of the random split.
        root: Folder to search first.

    Returns:
        The graph. If features or classes were computed from the entire graph, its
        ``conditions`` record that, and guarantees are conditional.

    Raises:
        UnknownNameError: If there is no such graph.
        InvalidArgumentError: If it lacks the requested features or public split.

    Example:
        >>> graph = load_graph("karate")
        >>> graph.n, len(graph.edges), graph.num_classes
        (34, 78, 2)
    """
    if name not in NAMES:
        raise UnknownNameError(
            f"name: must be one of {', '.join(NAMES)}, got {validate.safe_repr(name)}"
        )
    validate.one_of((None, "own", "identity", "structural"), features=features)
    validate.one_of(("random", "public"), split=split)
    validate.integer(seed=seed, at_least=0)
    if features == "own" and name in _EMBEDDED:
        raise InvalidArgumentError(
            f"features: must be 'identity' or 'structural' for {name}, got 'own'; its "
            "nodes have none"
        )
    if split == "public" and name not in _PLANETOID:
        raise InvalidArgumentError(
            f"split: must be 'random' for {name}, got 'public'; it has no published one"
        )
    kind = features or ("identity" if name in _EMBEDDED else "own")
    raw, source = _load_raw_graph(name, root, own=kind == "own")
    if kind == "identity":
        x = csr_array(np.eye(len(raw.y), dtype=np.float32))
    elif kind == "structural":
        x = csr_array(structural_features(raw.edges, len(raw.y)))
    else:
        assert raw.x is not None
        x = raw.x
    if split == "public":
        assert raw.public is not None
        parts = raw.public
    else:
        parts = drawn_split(len(raw.y), name, seed)
    train, val, test = (np.isin(np.arange(len(raw.y)), part) for part in parts)
    return GraphData(
        x=x,
        edges=raw.edges,
        y=raw.y,
        train=train,
        val=val,
        test=test,
        num_classes=int(raw.y.max()) + 1,
        name=name,
        source=source,
        conditions=(
            *((_STRUCTURAL,) if kind == "structural" else ()),
            *((_COMMUNITIES,) if name in ("lesmis", "davis") else ()),
        ),
    )


def drawn_split(n: int, name: str, seed: int) -> tuple[NDArray[np.int64], ...]:
    """Return a random 60/20/20 % training, validation and test split of ``range(n)``.

    Each graph ``name`` has its own random stream.
    """
    order = RngTree(seed).child(name).numpy("data-split").permutation(n)
    first, second = round(0.6 * n), round(0.8 * n)
    return order[:first], order[first:second], order[second:]


def structural_features(edges: NDArray[np.int64], n: int) -> NDArray[np.float32]:
    """Return standardized structural node features, shape ``(N, 13)`` or ``(N, 5)``.

    A constant, log(1 + degree), clustering, core number, PageRank times N, and for at
    most 2,000 nodes the 8 leading eigenvectors of P after the first, whose largest
    entry is positive.
    """
    import networkx as nx

    graph = nx.Graph()
    graph.add_nodes_from(range(n))
    graph.add_edges_from(edges.tolist())

    def per_node(values: dict[int, float]) -> NDArray[np.float64]:
        return np.array([values[node] for node in range(n)], dtype=np.float64)

    degree = np.bincount(edges.ravel(), minlength=n)
    cores = per_node(nx.core_number(graph))
    columns = [
        np.log1p(degree),
        per_node(nx.clustering(graph)),
        cores / max(1.0, cores.max()),
        per_node(nx.pagerank(graph)) * n,
    ]
    if n <= _LARGEST_DENSE:
        scale = 1 / np.sqrt(degree + 1.0)
        matrix = nx.to_numpy_array(graph, nodelist=range(n), weight=None) + np.eye(n)
        _, vectors = np.linalg.eigh(scale[:, None] * matrix * scale)
        leading = vectors[:, -2 : -2 - _EIGENVECTORS : -1]
        peaks = leading[np.abs(leading).argmax(axis=0), np.arange(leading.shape[1])]
        columns += list((leading * np.sign(peaks)).T)
    rows = np.column_stack(columns)
    spread = rows.std(axis=0)
    rows = (rows - rows.mean(axis=0)) / np.where(spread > 1e-12, spread, 1)
    return np.column_stack([np.ones(n), rows]).astype(np.float32)


def _load_raw_graph(
    name: str, root: str | Path | None, *, own: bool
) -> tuple[RawGraph, str]:
    """Return a graph as published, and its source."""
    if name in _PLANETOID:
        raw = read_planetoid(name, _PLANETOID[name], root, features=own)
        return raw, "Planetoid (Yang, Cohen and Salakhutdinov 2016); Sen et al. (2008)"
    if name in _COAUTHOR:
        raw = read_coauthor(name, *_COAUTHOR[name], root)
        return raw, "Shchur et al. (2018); Microsoft Academic Graph"
    return _load_networkx_graph(name), _EMBEDDED[name]


def _load_networkx_graph(name: str) -> RawGraph:
    """Return one of NetworkX's graphs; edge weights are left out."""
    import networkx as nx

    make: dict[str, Any] = {
        "karate": nx.karate_club_graph,
        "lesmis": nx.les_miserables_graph,
        "davis": nx.davis_southern_women_graph,
    }
    graph = nx.convert_node_labels_to_integers(make[name](), label_attribute="name")
    y = np.zeros(len(graph), dtype=np.int64)
    if name == "karate":
        y[:] = [graph.nodes[node]["club"] != "Mr. Hi" for node in range(len(graph))]
    else:
        found = nx.community.louvain_communities(graph, weight=None, seed=0)
        for label, members in enumerate(found):
            y[list(members)] = label
    return RawGraph(x=None, edges=sorted_edges(np.array(graph.edges)), y=y)
