"""Surrogate decision trees of a GNN's predictions, and the distance between them.

The tree is fitted to the GNN's predictions and is not part of it. Its fidelity is
always reported: below 0.7 the rules do not describe the GNN. No verdict depends on the
rules, because two retrained models may differ in most of them.
"""

from collections import defaultdict
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.graph.data import GraphData

Rule = tuple[tuple[tuple[int, str], ...], int]
"""Sorted comparisons (feature, ``<=`` or ``>``) without thresholds, and a class."""

READABLE = 0.7
_MOST_FEATURES = 500
_MOST_NODES = 5000


@dataclass(frozen=True, kw_only=True)
class SurrogateTree:
    """A decision tree that imitates a GNN.

    ``rules`` maps each rule to the fraction of nodes that it covers; ``fidelity`` is
    the fraction on which the tree agrees with the GNN.
    """

    rules: dict[Rule, float]
    fidelity: float


def nodes_for_tree_fit(graph: GraphData) -> NDArray[np.int64]:
    """Return the nodes that a tree is fitted to, in ascending order.

    These are all live nodes, subsampled evenly to at most 5,000.
    """
    alive = np.flatnonzero(graph.alive)
    return alive[:: -(-len(alive) // _MOST_NODES)]


def tree_inputs(graph: GraphData, nodes: NDArray[np.int64]) -> NDArray[np.float32]:
    """Return the tree's features, ``(M, 3 k + 1)``: x, P x, P^2 x and the degree.

    Only the k <= 500 most frequent features of the graph are used.
    """
    counts = np.bincount(graph.x.indices, minlength=graph.num_features)
    common = np.sort(np.argsort(-counts, kind="stable")[:_MOST_FEATURES])
    part, near = graph.x[:, common].astype(np.float64), graph.normalized[nodes]
    steps = part[nodes], near @ part, near @ (graph.normalized @ part)
    last = graph.degree[nodes, None]
    found = np.concatenate([*(step.toarray() for step in steps), last], axis=1)
    return found.astype(np.float32)


def fit_surrogate_tree(
    inputs: NDArray[np.float32], predicted: NDArray[np.int64], *, depth: int = 4
) -> SurrogateTree:
    """Fit a tree to predicted classes ``(M,)``, deterministically.

    ``inputs`` comes from ``tree_inputs``, shape ``(M, F)``.
    """
    from sklearn.tree import DecisionTreeClassifier

    tree = DecisionTreeClassifier(max_depth=depth, min_samples_leaf=10, random_state=0)
    tree.fit(inputs, predicted)
    inner = tree.tree_
    covered: dict[Rule, float] = defaultdict(float)
    leaves = [(0, frozenset[tuple[int, str]]())]
    while leaves:
        node, path = leaves.pop()
        if inner.children_left[node] < 0:
            label = int(tree.classes_[inner.value[node][0].argmax()])
            share = inner.n_node_samples[node] / inner.n_node_samples[0]
            covered[tuple(sorted(path)), label] += float(share)
            continue
        feature = int(inner.feature[node])
        leaves.append((inner.children_left[node], path | {(feature, "<=")}))
        leaves.append((inner.children_right[node], path | {(feature, ">")}))
    fidelity = float((tree.predict(inputs) == predicted).mean())
    return SurrogateTree(rules=dict(covered), fidelity=fidelity)


def rule_jaccard_distance(one: SurrogateTree, other: SurrogateTree) -> float:
    """Return the weighted Jaccard distance between the rules of two trees."""
    named = set(one.rules) | set(other.rules)
    pairs = [(one.rules.get(r, 0.0), other.rules.get(r, 0.0)) for r in named]
    return 1 - sum(min(pair) for pair in pairs) / sum(max(pair) for pair in pairs)
