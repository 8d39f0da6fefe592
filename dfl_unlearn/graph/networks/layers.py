"""GNN layers on sparse features, without PyTorch Geometric.

They compute the same as its ``GCNConv`` and ``GATConv``, with the same parameter names,
but multiply the features as a sparse matrix. A training round on Cora takes a small
fraction of the time (``benchmarks/graph_networks.py``).

Every layer takes hidden values ``(N, d)``, or None for the graph's features. An
optional gate per edge multiplies its messages in both directions after normalization;
the derivative with respect to the gate is the edge's attribution.

On ``ComponentParts``, every parameter may have a further first axis, for the parts.
"""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.graph.data import GraphData
from dfl_unlearn.graph.networks.component_parts import (
    SELECTED,
    at_each_node,
    selected_parts,
)
from dfl_unlearn.models.modules.explicit_generator_dropout import Dropout


class SparseLinear(nn.Module):
    """A bias-free linear map of dense or sparse features; weight ``(out, in)``."""

    def __init__(self, inputs: int, outputs: int) -> None:
        """Initialize the weights."""
        super().__init__()
        self.weight = nn.Parameter(torch.empty(outputs, inputs))
        self.reset_parameters()

    def reset_parameters(self) -> None:
        """Initialize the weights uniformly, as in Glorot and Bengio (2010)."""
        nn.init.xavier_uniform_(self.weight)

    def forward(self, graph: GraphData, hidden: Tensor | None, drop: Dropout) -> Tensor:
        """Return the transformed features of each node, shape ``(N, outputs)``."""
        if self.weight.ndim == 3:  # only in gossip training, which has no dropout
            return selected_parts().transformed(hidden, self.weight)
        if hidden is not None:
            product: Tensor = drop(hidden) @ self.weight.T
            return product
        features, draws = graph.features, drop.draws
        if draws is not None:
            features = features.dropped(drop.rate, draws)
        return features @ self.weight.T


class GraphConvolution(nn.Module):
    """Graph convolution: the sum over neighbours, weighted by ``GraphData.normalized``.

    Kipf and Welling (2017), *Semi-supervised classification with graph convolutional
    networks*, equation 2; PyTorch Geometric's ``GCNConv``.
    """

    def __init__(
        self, inputs: int, outputs: int, *, steps: int = 1, bias: bool = True
    ) -> None:
        """Create the layer; it propagates ``steps`` times, as in SGC."""
        super().__init__()
        self.lin = SparseLinear(inputs, outputs)
        self.bias = nn.Parameter(torch.zeros(outputs)) if bias else None
        self.steps = steps
        self.drop = Dropout(0.0)

    def reset_parameters(self) -> None:
        """Set the bias to 0."""
        if self.bias is not None:
            nn.init.zeros_(self.bias)

    def forward(
        self, graph: GraphData, hidden: Tensor | None, gate: Tensor | None
    ) -> Tensor:
        """Return the layer's output, shape ``(N, outputs)``."""
        out = self.lin(graph, hidden, self.drop)
        for _ in range(self.steps):
            out = (
                graph.propagation @ out
                if gate is None
                else _propagate_gated(graph, out, gate)
            )
        result: Tensor = out if self.bias is None else out + at_each_node(self.bias, 1)
        return result


class GraphAttention(nn.Module):
    """Graph attention: the weights of neighbours depend on their features.

    Veličković et al. (2018), *Graph attention networks*; PyTorch Geometric's
    ``GATConv`` with ``negative_slope=0.2``.
    """

    def __init__(
        self, inputs: int, outputs: int, *, heads: int, dropout: float
    ) -> None:
        """Create the layer; its output has ``heads * outputs`` values per node."""
        super().__init__()
        self.att_src = nn.Parameter(torch.empty(1, heads, outputs))
        self.att_dst = nn.Parameter(torch.empty(1, heads, outputs))
        self.bias = nn.Parameter(torch.zeros(heads * outputs))
        self.lin = SparseLinear(inputs, heads * outputs)
        self.drop = Dropout(dropout)
        self.reset_parameters()

    def reset_parameters(self) -> None:
        """Initialize the attention weights and set the bias to 0."""
        nn.init.xavier_uniform_(self.att_src)
        nn.init.xavier_uniform_(self.att_dst)
        nn.init.zeros_(self.bias)

    def forward(
        self, graph: GraphData, hidden: Tensor | None, gate: Tensor | None
    ) -> Tensor:
        """Return the layer's output, shape ``(N, heads * outputs)``."""
        heads, width = self.att_src.shape[-2:]
        values = self.lin(graph, hidden, self.drop).reshape(-1, heads, width)
        arcs = graph.arcs
        of_source, of_target = (
            at_each_node(vector, 3).flatten(end_dim=-3)
            for vector in (self.att_src, self.att_dst)
        )
        raw = arcs.out_of.transposed_times((values * of_source).sum(-1))
        raw = raw + arcs.into.transposed_times((values * of_target).sum(-1))
        shares = self.drop(arcs.softmax(nn.functional.leaky_relu(raw, 0.2)))
        if gate is not None:
            shares = shares * _arc_gates(graph, gate)
        sums = arcs.aggregate_messages(values, shares).reshape(-1, heads * width)
        return sums + at_each_node(self.bias, 1)


def _propagate_gated(graph: GraphData, hidden: Tensor, gate: Tensor) -> Tensor:
    """Return one propagation step with gated edges, in the shape of ``hidden``."""
    weights = graph.arc_weights.to(hidden)[:, None] * _arc_gates(graph, gate).to(hidden)
    return graph.arcs.aggregate_messages(hidden[:, None], weights)[:, 0]


def _arc_gates(graph: GraphData, gate: Tensor) -> Tensor:
    """Return each arc's gate, shape ``(A, 1)``; a self-loop's is 1."""
    every = torch.cat([gate, gate.new_ones(1)])
    return every.index_select(0, graph.arcs.edge)[:, None]


Activation = Callable[[Tensor], Tensor]
Operator = tuple[Tensor, Tensor]
"""A deletion operator: a node mask ``(N,)`` and the matrix ``(d, d)`` applied there."""


class GraphNet(nn.Module):
    """GNN layers on fixed graphs, as a function of node indices.

    Node v of the k-th graph has index ``k N + v``, so that methods see the forget set
    on the original graph and the retain set on the updated graph.
    """

    def __init__(
        self,
        layers: list[GraphConvolution | GraphAttention],
        activation: Activation,
        dropout: float,
        graphs: tuple[GraphData, ...],
    ) -> None:
        """Register the layers as ``conv1``, ``conv2``, ...

        The caller may set ``operators``, one per layer.
        """
        super().__init__()
        for k, layer in enumerate(layers, 1):
            self.add_module(f"conv{k}", layer)
        self.depth = len(layers)
        self.activation = activation
        self.drop = Dropout(dropout)
        self.graphs = graphs
        self.operators: tuple[Operator, ...] = ()

    def forward(
        self,
        nodes: Tensor | None = None,
        graph: GraphData | None = None,
        gate: Tensor | None = None,
        edit: Callable[[int, Tensor], Tensor] | None = None,
        **of_pyg: object,
    ) -> Tensor | list[Tensor]:
        """Return the logits of some nodes, or every layer's output at all nodes.

        ``nodes`` holds indices as floats, ``(B, 1)``, and gives logits ``(B, C)``. With
        None, the result is each layer's pre-activation on ``graph``, ``(N, d_k)``, and
        ``gate`` is an optional factor per edge, ``(E,)``.
        """
        are_indices = (
            isinstance(nodes, Tensor)
            and nodes.shape[1:] == (1,)
            and nodes.dtype != torch.bool
        )
        if of_pyg or (nodes is not None and (graph is not None or not are_indices)):
            raise InvalidArgumentError(
                "nodes: must be node indices of shape (B, 1) alone, got features, "
                "edges or a mask; for a module that takes (x, edge_index), call "
                "graph.pyg.to_pyg_model(run.model, outcome.state.params[peer])"
            )
        device = next(self.parameters()).device
        if device.type != "cpu":
            raise InvalidArgumentError(
                f"device: must be 'cpu' for graph neural networks, got '{device}'; "
                "leave out device in SimulationConfig, or move the parameters with "
                ".cpu()"
            )
        if nodes is not None:
            parts = SELECTED.get()
            graphs = self.graphs if parts is None else (parts.graph,)
            every = [self._layer_outputs(graph, None, None)[-1] for graph in graphs]
            return torch.cat(every)[nodes[:, 0].long()]
        assert graph is not None
        return self._layer_outputs(graph, gate, edit)

    def _layer_outputs(
        self,
        graph: GraphData,
        gate: Tensor | None,
        edit: Callable[[int, Tensor], Tensor] | None,
    ) -> list[Tensor]:
        outputs: list[Tensor] = []
        hidden: Tensor | None = None
        for k in range(self.depth):
            if outputs:
                hidden = self.drop(self.activation(outputs[-1]))
            out = self.get_submodule(f"conv{k + 1}")(graph, hidden, gate)
            if self.operators:
                chosen, matrix = self.operators[k]
                if (parts := SELECTED.get()) is not None:
                    chosen = chosen[torch.from_numpy(parts.nodes)]
                out = torch.where(chosen[:, None], out @ matrix.to(out), out)
            outputs.append(out if edit is None else edit(k, out))
        return outputs
