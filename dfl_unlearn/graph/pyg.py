"""Export of the GNNs to PyTorch Geometric, and GNNExplainer as a cross-check.

Needs the extra ``graph``.
"""

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional as F

from dfl_unlearn._core import validate
from dfl_unlearn._core.missing_dependency_errors import install_command
from dfl_unlearn.errors import DependencyError
from dfl_unlearn.graph.evidence.gradient_attribution import Explanation
from dfl_unlearn.graph.networks.models import Gat, Gcn, GraphModel, Sgc
from dfl_unlearn.graph.training import TrainedGraph
from dfl_unlearn.models.modules.initialization import use_as_global_rng


def to_pyg_model(model: GraphModel, params: Tensor) -> nn.Module:
    """Return an equivalent GNN built from PyTorch Geometric's layers.

    ``model`` must have no deletion operators. The module takes dense features ``(N,
    d)`` and an edge index ``(2, 2 E)``.

    Raises:
        DependencyError: If torch_geometric is not installed.
    """
    net = _PygNetwork(model)
    state = {name: value.clone() for name, value in model.named(params).items()}
    if isinstance(model.backbone, Sgc) and "conv1.bias" in state:
        state["conv1.lin.bias"] = state.pop("conv1.bias")
    net.load_state_dict(state)
    return net.to(params.dtype).eval()


def gnn_explanations(
    trained: TrainedGraph,
    anchors: NDArray[np.int64],
    *,
    size: int = 10,
    epochs: int = 200,
    seed: int = 0,
) -> list[Explanation]:
    """Explain the predictions of some nodes with GNNExplainer.

    Ying et al. (2019), *GNNExplainer*. It fits a mask over all edges per node, which is
    stochastic and slow: seconds per node on a small graph, half a minute on Cora. It is
    meant for comparison with ``explain``; no verdict depends on it.

    Args:
        trained: The trained GNN.
        anchors: The nodes to explain.
        size: Maximum number of edges per explanation.
        epochs: Optimization steps per mask.
        seed: Seed of the mask's initialization.

    Returns:
        One explanation per anchor, as from ``explain``.

    Raises:
        DependencyError: If torch_geometric is not installed.
    """
    validate.integer(size=size, epochs=epochs, at_least=1)
    network = to_pyg_model(trained.model, trained.params.float())
    from torch_geometric.explain import Explainer, GNNExplainer

    graph = trained.graph
    features = torch.from_numpy(graph.x.toarray())
    found = []
    for anchor in anchors.tolist():
        explainer = Explainer(
            model=network,
            algorithm=GNNExplainer(epochs=epochs),
            explanation_type="model",
            edge_mask_type="object",
            model_config={
                "mode": "multiclass_classification",
                "task_level": "node",
                "return_type": "raw",
            },
        )
        with use_as_global_rng(torch.Generator().manual_seed(seed)):
            mask = explainer(
                features, to_edge_index(graph.edges), index=anchor
            ).edge_mask
        heat = mask.reshape(2, -1).sum(dim=0).numpy()
        order = np.argsort(-heat, kind="stable")[:size]
        edges = graph.edges[order[heat[order] > 0]].tolist()
        found.append(Explanation(anchor, frozenset((u, v) for u, v in edges)))
    return found


def to_edge_index(edges: NDArray[np.int64]) -> Tensor:
    """Return edges, shape ``(E, 2)``, in both directions, shape ``(2, 2 E)``."""
    ends = torch.from_numpy(np.ascontiguousarray(edges.T))
    return torch.cat([ends, ends.flip(0)], dim=1)


class _PygNetwork(nn.Module):
    """PyTorch Geometric layers with this package's parameter names."""

    def __init__(self, model: GraphModel) -> None:
        try:
            from torch_geometric import nn as layers
        except ImportError as error:
            raise DependencyError(
                "torch_geometric: must be installed for GNNExplainer, got none; "
                + install_command("graph")
            ) from error
        super().__init__()
        kind, graph = model.backbone, model.graph
        d, c = graph.num_features, graph.num_classes
        self.conv2: Any = None
        self.conv1: Any
        self.between: Any = F.relu
        if isinstance(kind, Sgc):
            self.conv1 = layers.SGConv(d, c, K=kind.layers, bias=kind.bias)
        elif isinstance(kind, Gcn):
            self.conv1 = layers.GCNConv(d, kind.hidden)
            self.conv2 = layers.GCNConv(kind.hidden, c)
        else:
            assert isinstance(kind, Gat)
            self.conv1 = layers.GATConv(d, kind.hidden, heads=kind.heads)
            wide = kind.hidden * kind.heads
            self.conv2 = layers.GATConv(wide, c, heads=1, concat=False)
            self.between = F.elu

    def forward(self, x: Tensor, edge_index: Tensor) -> Any:
        """Return the logits, shape ``(N, C)``."""
        hidden = self.conv1(x, edge_index)
        if self.conv2 is None:
            return hidden
        return self.conv2(self.between(hidden), edge_index)
