"""Conversion of user-supplied NetworkX and PyTorch Geometric graphs.

``GraphData`` has no edge directions, weights, self-loops or class names. They are
dropped, which is reported in the log and in the graph's ``source``.
"""

import logging
from collections.abc import Hashable, Iterable, Mapping, Sequence
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array, eye_array

from dfl_unlearn._core import validate
from dfl_unlearn._core.roster import Roster
from dfl_unlearn.data.graph_requests import node_text
from dfl_unlearn.data.source_records import Texts
from dfl_unlearn.errors import DataError, InvalidArgumentError, InvalidTypeError
from dfl_unlearn.graph.data import GraphData, Mask, sorted_edges
from dfl_unlearn.graph.datasets import drawn_split
from dfl_unlearn.graph.node_values import in_node_order, is_keyed

Chosen = str | Iterable[Hashable] | None
"""A node selection: the name of a boolean attribute, node names, a mask, or None."""

_PARTS = ("train", "val", "test")
_MOST_NAMES = 10
_LOG = logging.getLogger(__name__)


def from_networkx(
    graph: Any,
    label: str,
    *,
    features: str | Sequence[str] | None = None,
    train: Chosen = None,
    val: Chosen = None,
    test: Chosen = None,
    seed: int = 0,
    classes: Iterable[Hashable] | None = None,
) -> GraphData:
    """Convert a NetworkX graph with labelled nodes.

    Node k is the k-th of ``list(graph)``. It keeps its name, by which
    ``ForgetRequest.graph`` and ``GraphParts`` find it.

    Args:
        graph: A ``networkx.Graph`` of any kind.
        label: Attribute that holds a node's class, of any type. Nodes without it, or
            with None or NaN, stay in the graph but belong to no split.
        features: An attribute that holds a number or a vector, or several scalar
            attributes; None gives one-hot node features, as in ``load_graph``.
        train: Training nodes: their names, a boolean attribute, or a mask in the
            graph's order or by name. None samples a 60/20/20 % split.
        val: Validation nodes.
        test: Test nodes; None means all others if ``train`` is given.
        seed: Seed of the random split.
        classes: All possible labels. With None they are those of the nodes, so that
            forgetting the last node of a class has no guarantee.

    Returns:
        The graph.

    Raises:
        InvalidTypeError: If it is not a NetworkX graph.
        DataError: If nodes lack an attribute, or its shapes differ; without
            ``classes``, also if a label is a fraction, empty, or -1 beside 0.

    Example:
        >>> import networkx as nx
        >>> club = nx.karate_club_graph()
        >>> found = from_networkx(club, "club")
        >>> found.source
        "a NetworkX graph; classes: 0 is 'Mr. Hi', 1 is 'Officer'; weights left out"
    """
    import networkx as nx

    if not isinstance(graph, nx.Graph):
        raise InvalidTypeError(
            f"graph: must be a networkx.Graph, got {type(graph).__name__}; use "
            "from_pyg for PyTorch Geometric, or load_graph for a name"
        )
    names = list(graph)
    places = {name: place for place, name in enumerate(names)}
    labels = [_to_python_scalar(graph.nodes[name].get(label)) for name in names]
    if all(each is None for each in labels):
        raise DataError(
            "label: must be an attribute of the nodes, got "
            f"{validate.safe_repr(label)}; they have "
            f"{validate.safe_repr(_node_attribute_names(graph))}"
        )
    arcs = np.array([(places[u], places[v]) for u, v in graph.edges()], dtype=np.int64)
    parts = [
        None if given is None else _selected_node_mask(graph, places, part, given)
        for part, given in zip(_PARTS, (train, val, test), strict=True)
    ]
    return _build_graph(
        x=None if features is None else _feature_matrix(graph, names, features),
        arcs=arcs.reshape(-1, 2),
        labels=np.fromiter(labels, dtype=object, count=len(labels)),
        parts=parts,
        name=str(graph.name) or "graph",
        source="a NetworkX graph",
        names=_texts(names),
        classes=classes,
        directed=graph.is_directed(),
        weighted=any("weight" in data for _, _, data in graph.edges(data=True)),
        seed=seed,
    )


def from_pyg(
    data: Any,
    *,
    split: int | None = None,
    seed: int = 0,
    classes: Iterable[Hashable] | None = None,
) -> GraphData:
    """Convert a PyTorch Geometric graph, such as ``Planetoid(root, "Cora")[0]``.

    Args:
        data: A ``torch_geometric.data.Data`` with ``edge_index`` and ``y``, and with
            ``x`` and masks where it has them.
        split: Column to use if the masks hold several splits.
        seed: Seed of the random 60/20/20 % split, if there are no masks.
        classes: All possible labels; see ``from_networkx``.

    Returns:
        The graph, with the same node indices.

    Raises:
        InvalidTypeError: If it is not such a graph.
        DataError: If a field has the wrong shape.
    """
    arcs, y = (getattr(data, name, None) for name in ("edge_index", "y"))
    if arcs is None or y is None:
        raise InvalidTypeError(
            "data: must be one graph with edge_index and y, got "
            f"{type(data).__name__}; for a dataset, pass dataset[0]"
        )
    labels = np.asarray(y)
    n = len(labels)
    if labels.ndim == 2 and labels.shape[1] > 1:
        if not ((labels == 0) | (labels == 1)).all() or (labels.sum(axis=1) > 1).any():
            raise DataError(
                f"y: must be one class per node, got shape {labels.shape}; choose one "
                "of several tasks"
            )
        labels = np.where(labels.any(axis=1), labels.argmax(axis=1), -1)
    labels = labels.reshape(n).astype(object)
    if (labels == -1).any() and 0 in labels:  # unless the classes are -1 and 1
        labels[labels == -1] = None
    masks = [getattr(data, f"{part}_mask", None) for part in _PARTS]
    x = getattr(data, "x", None)
    if x is not None:
        x = np.asarray(x.to_dense() if hasattr(x, "to_dense") else x, dtype=np.float32)
    extra = (getattr(data, name, None) for name in ("edge_attr", "edge_weight"))
    return _build_graph(
        x=x,
        arcs=np.asarray(arcs).T,
        labels=labels,
        parts=[
            None if mask is None else _split_mask(part, np.asarray(mask), n, split)
            for part, mask in zip(_PARTS, masks, strict=True)
        ],
        name="graph",
        source="a PyTorch Geometric graph",
        names=None,
        classes=classes,
        directed=True,
        weighted=any(each is not None for each in extra),
        seed=seed,
    )


def _build_graph(
    *,
    x: NDArray[np.float32] | None,
    arcs: NDArray[np.int64],
    labels: NDArray[Any],
    parts: list[Mask | None],
    name: str,
    source: str,
    names: Texts | None,
    classes: Iterable[Hashable] | None,
    directed: bool,
    weighted: bool,
    seed: int,
) -> GraphData:
    """Build the graph, and report what was dropped from the input."""
    n = len(labels)
    y, order, notes = _encode_labels(labels, classes)
    edges = sorted_edges(arcs)
    if directed:
        ways = len(np.unique(arcs[arcs[:, 0] != arcs[:, 1]], axis=0))
        if ways < 2 * len(edges):
            notes.append("directions left out")
    if weighted:
        notes.append("weights left out")
    loops = int((arcs[:, 0] == arcs[:, 1]).sum())
    if loops:
        notes.append(f"loops left out: {loops}")
    known = np.flatnonzero(y >= 0)
    if len(known) < n:
        notes.append(f"without a class, in no part of the data: {n - len(known)}")
    if all(part is None for part in parts):
        chosen = [
            np.isin(np.arange(n), known[part])
            for part in drawn_split(len(known), name, seed)
        ]
    else:
        chosen = _validated_splits(parts, y)
        if parts[-1] is None:
            notes.append("all other nodes are for tests")
    said = "; ".join([source, *notes])
    if notes:
        _LOG.warning("%s", said)
    own = eye_array(n, dtype=np.float32) if x is None else x.reshape(len(x), -1)
    return GraphData(
        x=csr_array(own),
        edges=edges,
        y=np.maximum(y, 0),
        train=chosen[0],
        val=chosen[1],
        test=chosen[2],
        num_classes=len(order),
        is_renumbered=Roster(tuple(map(str, order))).has_integer_names,
        names=names,
        counted=y >= 0 if classes is None else None,
        name=validate.strip_control_chars(name),
        source=said,
    )


def _encode_labels(
    labels: NDArray[Any], classes: Iterable[Hashable] | None
) -> tuple[NDArray[np.int64], list[Any], list[str]]:
    """Return labels from 0 (-1 if missing), the classes in order and notes on them."""
    from pandas import isna

    given = [None if isna(each) is True else each for each in labels.tolist()]
    try:
        found = set(given) - {None}
    except TypeError:
        raise DataError(
            f"label: must be one class per node, got {validate.safe_repr(given[0])}; "
            "name the attribute with the classes"
        ) from None
    if classes is not None:
        declared = set(map(_to_python_scalar, classes))
        if others := sorted(found - declared, key=str):
            raise DataError(
                f"label: must be one of classes, got {validate.safe_repr(others[0])}; "
                "add it there, or give an unlabelled node None"
            )
        found = declared
    elif "" in found or {-1, 0} <= found:
        raise DataError(
            f"label: must be a class or None, got {'' if '' in found else -1!r}, which "
            "may mean either; give unlabelled nodes None, or list it in classes"
        )
    mostly_distinct = len(found) > 20 and 2 * len(found) > len(given)
    if len(found) < 2 or (mostly_distinct and classes is None):
        raise DataError(
            f"label: must be a class that nodes share, got {len(found)} different "
            f"values at {len(given)} nodes; name the attribute with the classes"
        )
    fractions = [x for x in found if isinstance(x, float) and not x.is_integer()]
    if fractions and classes is None:  # they may well be classes, such as half stars
        raise DataError(
            f"label: must be a class, got the fraction {min(fractions)}; graphs have "
            "no regression, so bin the values, or list them in classes"
        )
    order = sorted(found, key=_label_sort_key)
    numbers = {each: number for number, each in enumerate(order)}
    notes = []
    if order != list(range(len(order))):
        said = [f"{k} is {validate.safe_repr(each)}" for k, each in enumerate(order)]
        if len(said) > _MOST_NAMES:
            said[_MOST_NAMES:] = [f"{len(said) - _MOST_NAMES} more in their order"]
        notes.append(f"classes: {', '.join(said)}")
    y = np.array([numbers.get(each, -1) for each in given], dtype=np.int64)
    return y, order, notes


def _label_sort_key(label: Any) -> tuple[bool, float, str]:
    """Return a sort key that puts numbers, also numeric strings, first by value."""
    try:
        return False, float(label), ""
    except TypeError, ValueError:
        return True, 0.0, str(label)


def _validated_splits(parts: list[Mask | None], y: NDArray[np.int64]) -> list[Mask]:
    """Return the three splits; reject train-test overlap and unlabelled nodes."""
    train, val, test = parts
    none = np.zeros(len(y), dtype=np.bool_)
    if train is None:
        raise InvalidArgumentError(
            "train: must be given with val or test, got none; pass it, or pass none "
            "of them for a random split"
        )
    if test is None:
        test = (y >= 0) & ~train & ~(none if val is None else val)
    found = [train, none if val is None else val, test]
    for name, part in zip(_PARTS, found, strict=True):
        unknown = int((part & (y < 0)).sum())
        if unknown:
            raise DataError(
                f"{name}: must be nodes with a class, got {unknown} without; leave "
                "them out"
            )
    both = int((train & test).sum())
    if both:
        raise DataError(
            f"test: must share no node with train, got {both} in both; accuracy on "
            "them would be meaningless"
        )
    return found


def _split_mask(name: str, given: NDArray[Any], n: int, split: int | None) -> Mask:
    """Return a boolean mask from a boolean or 0/1 array, selecting ``split``."""
    if given.ndim == 2 and given.shape[1] == 1:
        given = given[:, 0]
    if given.ndim == 2:
        if split is None:
            raise InvalidArgumentError(
                f"split: must be one of 0..{given.shape[1] - 1}, got none; this graph "
                "comes with several"
            )
        validate.integer(split=split, at_least=0, at_most=given.shape[1] - 1)
        given = given[:, split]
    if given.shape != (n,) or not np.isin(given, (0, 1)).all():
        raise DataError(
            f"{name}: must be a boolean mask over {n} nodes, got shape {given.shape} "
            f"of {given.dtype}; convert it to a mask"
        )
    return given.astype(np.bool_)


def _selected_node_mask(
    graph: Any, places: dict[Hashable, int], part: str, given: str | Iterable[Hashable]
) -> Mask:
    """Return the mask of the nodes that an attribute, names or a mask select."""
    if isinstance(given, str):
        said = [graph.nodes[name].get(given) for name in places]
        if all(each is None for each in said):
            raise InvalidArgumentError(
                f"{part}: must be an attribute of the nodes or their names, got "
                f"{validate.safe_repr(given)}; they have "
                f"{validate.safe_repr(_node_attribute_names(graph))}"
            )
        return _split_mask(
            part, np.array([each or 0 for each in said]), len(said), None
        )
    listed: Any = given.tolist() if hasattr(given, "tolist") else given
    names = list(listed)
    values = list(given.values()) if isinstance(given, Mapping) else names
    is_mask = _is_mask(values, len(places))
    if is_mask and isinstance(given, Mapping):
        names = [name for name in given if given[name]]
    elif is_mask:
        mask = given if is_keyed(given) else values
        return in_node_order(part, mask, _texts(places), len(places)).astype(np.bool_)
    strange = [name for name in names if name not in places]
    if strange:
        raise InvalidArgumentError(
            f"{part}: must be names of nodes, got {validate.safe_repr(strange[0])}; "
            "they are in list(graph)"
        )
    found = np.zeros(len(places), dtype=np.bool_)
    found[[places[name] for name in names]] = True
    return found


def _is_mask(values: list[Any], n: int) -> bool:
    """Return whether values are booleans, or a 0 or 1 for each of n nodes."""
    if values and all(isinstance(value, bool | np.bool_) for value in values):
        return True
    binary = all(isinstance(value, Real) and value in (0, 1) for value in values)
    return binary and len(values) == n > 2


def _texts(names: Iterable[Hashable]) -> Texts:
    return np.array([node_text(name) for name in names], dtype=object)


def _feature_matrix(
    graph: Any, names: list[Hashable], features: str | Sequence[str]
) -> NDArray[np.float32]:
    """Return the node feature matrix; all nodes must have the same width."""
    wanted = [features] if isinstance(features, str) else list(features)
    rows = []
    for name in names:
        try:
            parts = [
                np.atleast_1d(np.asarray(graph.nodes[name][each], dtype=np.float32))
                for each in wanted
            ]
        except KeyError, ValueError, TypeError:
            raise DataError(
                "features: must be numbers at every node, got none in "
                f"{validate.safe_repr(features)} of node {validate.safe_repr(name)}; "
                f"they have {validate.safe_repr(_node_attribute_names(graph))}"
            ) from None
        rows.append(np.concatenate([part.reshape(-1) for part in parts]))
    widths = {len(row) for row in rows}
    if len(widths) > 1:
        raise DataError(
            f"features: must have the same length at every node, got {min(widths)} to "
            f"{max(widths)}; pad or select them"
        )
    return np.stack(rows)


def _to_python_scalar(value: Any) -> Any:
    """Return a label as a Python scalar, e.g. 2 for ``array([2])``."""
    found = value.tolist() if hasattr(value, "tolist") else value
    return found[0] if isinstance(found, list) and len(found) == 1 else found


def _node_attribute_names(graph: Any) -> list[str]:
    return sorted({str(name) for _, data in graph.nodes(data=True) for name in data})
