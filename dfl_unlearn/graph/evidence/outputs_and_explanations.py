"""Attributions, explanations and predictions of one GNN, for comparison with others."""

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn.graph.data import GraphData, GraphDelta
from dfl_unlearn.graph.evidence.gradient_attribution import (
    Explanation,
    explain,
    heat_of,
)
from dfl_unlearn.graph.evidence.surrogate_trees import (
    SurrogateTree,
    fit_surrogate_tree,
    nodes_for_tree_fit,
    tree_inputs,
)
from dfl_unlearn.graph.training import TrainedGraph, share_of

Array = NDArray[np.float64]


@dataclass(frozen=True, kw_only=True, eq=False)
class ModelEvidence:
    """The evidence collected from one GNN on one graph.

    Attributes:
        heat: Each node's fraction of the attribution, summing to 1 (or 0), ``(N,)``.
        forgotten: Attribution of each forgotten item, divided by the total of its kind.
        explanations: Explanations of the anchors, on the original graph.
        rules: The surrogate tree, or None if not requested.
        log_probability: Log-probability of the true class, shape ``(N,)``.
        accuracy: Test accuracy; NaN if there are no test nodes.
    """

    heat: Array
    forgotten: Array
    explanations: list[Explanation]
    rules: SurrogateTree | None
    log_probability: Array
    accuracy: float


def probe_gnn(
    trained: TrainedGraph,
    graph: GraphData,
    delta: GraphDelta,
    anchors: NDArray[np.int64],
    size: int,
    *,
    rules: bool,
) -> ModelEvidence:
    """Probe a GNN on a graph, with the loss of the retained training nodes."""
    model, params = trained.model, trained.params
    target = graph.train.copy()
    target[delta.dead] = False
    heat = heat_of(model, params, graph, target, nodes=delta.blanked, dims=delta.dims)
    total = heat.nodes.sum() or 1.0
    parts = []
    if len(delta.dead):
        parts.append(heat.nodes[delta.dead] / total)
    if len(delta.blanked):
        parts.append(heat.features.ravel() / total)
    if len(delta.edges) and not len(delta.blanked):
        keys = delta.edges[:, 0] * graph.n + delta.edges[:, 1]
        there = np.isin(graph.edges[:, 0] * graph.n + graph.edges[:, 1], keys)
        lost = np.zeros(len(delta.edges))
        lost[: int(there.sum())] = heat.edges[there] / (heat.edges.sum() or 1.0)
        named = len(delta.dead) == 0 or delta.named_edges
        if named:
            parts.append(lost)
    with torch.no_grad():
        logits = model.layers(params, graph)[-1].double()
    predicted = logits.argmax(dim=1).numpy()
    shown = nodes_for_tree_fit(graph) if rules else None
    return ModelEvidence(
        heat=heat.nodes / total,
        forgotten=np.concatenate(parts) / len(parts),
        explanations=explain(model, params, graph, anchors, size=size),
        rules=None
        if shown is None
        else fit_surrogate_tree(tree_inputs(graph, shown), predicted[shown]),
        log_probability=logits.log_softmax(dim=1).numpy()[np.arange(graph.n), graph.y],
        accuracy=share_of(predicted == graph.y, graph.test),
    )
