r"""Gradient attribution ("heat") of a GNN's loss to nodes, edges and features.

All derivatives are taken without dropout. The attributed loss is always the mean over
the *same* nodes, so that models can be compared. Features enter only through the first
layer's product X W. A node's attribution :math:`\sum_j |\partial L / \partial x_{vj}|`
is therefore the 1-norm of a row of :math:`(\partial L / \partial (X W)) W^\top`, and no
``(N, d)`` gradient is ever stored.
"""

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from dfl_unlearn.graph.data import GraphData, Mask, Surroundings
from dfl_unlearn.graph.networks.models import GraphModel

Array = NDArray[np.float64]

_ROWS = 64  # rows per block, so that their products with all features stay in cache
_MANY = 2**31  # products above which float32 is used; it takes half the time


@dataclass(frozen=True, kw_only=True, eq=False)
class Heat:
    """Attribution of a loss to the parts of a graph; all values are >= 0.

    ``nodes`` has shape ``(N,)``, ``edges`` ``(E,)``, and ``features`` ``(m, k)`` for
    selected nodes and dimensions.
    """

    nodes: Array
    edges: Array
    features: Array


def heat_of(
    model: GraphModel,
    params: Tensor,
    graph: GraphData,
    target: Mask,
    *,
    nodes: NDArray[np.int64] | None = None,
    dims: tuple[int, ...] | None = None,
) -> Heat:
    """Return the gradient attribution of the mean loss over the mask ``target``.

    The model is evaluated on ``graph``, not on the graph that it is bound to. Single
    features are attributed for ``nodes`` and ``dims`` (None: all dimensions). On large
    graphs the attribution of nodes has a relative error of 1e-6.
    """
    gate = torch.ones(len(graph.edges), dtype=torch.float64, requires_grad=True)
    leaf = params.detach().double().requires_grad_()
    products, logits = model.first_products(leaf, graph, gate)
    chosen = torch.from_numpy(np.flatnonzero(target))
    labels = torch.from_numpy(graph.y)[chosen]
    loss = F.cross_entropy(logits[chosen], labels)
    inner, edges = torch.autograd.grad(loss, [products, gate], allow_unused=True)
    weight = model.named(leaf.detach())["conv1.lin.weight"]
    fast = len(inner) * weight.numel() > _MANY
    given = (inner.float(), weight.float()) if fast else (inner, weight)
    heat = [(part @ given[1]).abs_().sum(dim=1) for part in given[0].split(_ROWS)]
    asked = np.empty(0, dtype=np.int64) if nodes is None else nodes
    single = (inner[torch.from_numpy(asked)] @ weight).abs()
    if dims is not None:
        single = single[:, list(dims)]
    return Heat(
        nodes=torch.cat(heat).double().numpy(),
        edges=np.zeros(len(graph.edges)) if edges is None else edges.abs().numpy(),
        features=single.numpy(),
    )


@dataclass(frozen=True)
class Explanation:
    """The edges (u, v), u < v, that the prediction at ``anchor`` depends on most."""

    anchor: int
    edges: frozenset[tuple[int, int]]

    @property
    def nodes(self) -> frozenset[int]:
        """The endpoints of the edges, and the anchor."""
        return frozenset(end for edge in self.edges for end in edge) | {self.anchor}


def explain(
    model: GraphModel,
    params: Tensor,
    graph: GraphData,
    anchors: NDArray[np.int64],
    *,
    size: int = 10,
) -> list[Explanation]:
    """Explain the prediction at each anchor node by at most ``size`` edges.

    These are the edges with the largest derivative of the predicted class's
    log-probability; ties go to the first edge. An isolated anchor has no edges.
    """
    if not len(anchors):
        return []
    around = Surroundings.of(graph, anchors, model.backbone.reach)
    operators = ((mask[around.nodes], matrix) for mask, matrix in model.operators)
    network = model.operated(*operators) if model.operators else model
    gate = torch.ones(len(around.edges), dtype=torch.float64, requires_grad=True)
    logits = network.layers(params.detach().double(), around.graph, gate=gate)[-1]
    best = logits.log_softmax(dim=1).max(dim=1).values
    found = []
    for anchor in anchors.tolist():
        place = int(np.searchsorted(around.nodes, anchor))
        (slope,) = torch.autograd.grad(best[place], gate, retain_graph=True)
        heat = slope.abs().numpy()
        heat = np.round(
            heat / (heat.max(initial=0.0) or 1.0), 9
        )  # so that rounding errors do not break ties
        order = np.argsort(-heat, kind="stable")[:size]
        edges = around.edges[order[heat[order] > 0]].tolist()
        found.append(Explanation(anchor, frozenset((u, v) for u, v in edges)))
    return found
