"""Graph neural networks as functions of one flat parameter vector.

The inputs of a GNN are node indices, so everything that works on a ``FlatModel``, from
curvature to the single-model methods, works on it.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.func import functional_call
from torch.nn import functional as F

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.forget import ForgetRequest, ResolvedRequest
from dfl_unlearn.data.graph_requests import with_node_indices
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.source_records import Index, Texts, find
from dfl_unlearn.engine.personal_state import OPERATORS
from dfl_unlearn.errors import DataError, UnknownNameError, UnsupportedModelError
from dfl_unlearn.graph.data import (
    GraphData,
    apply_request,
    class_conditions,
    node_indices,
)
from dfl_unlearn.graph.networks.component_parts import ComponentParts
from dfl_unlearn.graph.networks.layers import (
    GraphAttention,
    GraphConvolution,
    GraphNet,
    Operator,
)
from dfl_unlearn.graph.retained_graph import (
    graph_digest,
    graph_layout,
    node_checksums,
    restored_graph,
    retained_graph,
)
from dfl_unlearn.models.graph_interface import ModelOnGraph
from dfl_unlearn.models.held_data import Layout
from dfl_unlearn.models.modules.pretraining_assumptions import (
    with_initial_weights_assumption,
)

_LARGEST = 2**24  # inputs are node indices, which float32 holds exactly up to here
_SMALL_NORM = 1.5  # k equal features that sum to 1 have the norm 1 / sqrt(k)
_SMALL_SIZE, _LARGE_SIZE = 0.5, 10.0  # root mean square of the features that are not 0
_USUAL_NORM = 4.0  # about that of a citation graph's word indicators
OPERATED = Assumption(
    name="network without operators",
    value="has those of gnn-delete",
    source="proven",
    state="violated",
    note="they were trained with the forget set",
)
_OWNERS = Assumption(
    name="owners of the nodes",
    value="as before the request",
    source="set",
    note="who holds which node is treated as given and public, although "
    "partition_graph may have derived it from the edges",
)


class Backbone(Protocol):
    """A GNN architecture with its hyperparameters."""

    @property
    def reach(self) -> int:
        """Radius of a node's receptive field, in hops."""
        ...

    def build(self, graphs: tuple[GraphData, ...]) -> GraphNet:
        """Return new layers on graphs with the same features and classes."""
        ...


@dataclass(frozen=True, kw_only=True)
class Sgc:
    """Simple graph convolution, P^L X W + b: linear, so that its loss is convex.

    Wu et al. (2019), *Simplifying graph convolutional networks*.

    Attributes:
        layers: L, the number of propagation steps.
        bias: Whether to add a bias per class.
    """

    layers: int = 2
    bias: bool = True

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.integer(layers=self.layers, at_least=1)

    @property
    def reach(self) -> int:
        """Radius of a node's receptive field, in hops."""
        return self.layers

    def build(self, graphs: tuple[GraphData, ...]) -> GraphNet:
        """Return fresh layers."""
        first = graphs[0]
        layer = GraphConvolution(
            first.num_features, first.num_classes, steps=self.layers, bias=self.bias
        )
        return GraphNet([layer], F.relu, 0.0, graphs)


@dataclass(frozen=True, kw_only=True)
class Gcn:
    """Graph convolutional network of two layers with ReLU between them.

    Attributes:
        hidden: Width of the hidden layer.
        dropout: Dropout rate of the hidden layer.
    """

    hidden: int = 64
    dropout: float = 0.5

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.integer(hidden=self.hidden, at_least=1)
        validate.number(dropout=self.dropout, at_least=0, below=1)

    @property
    def reach(self) -> int:
        """Radius of a node's receptive field, in hops."""
        return 2

    def build(self, graphs: tuple[GraphData, ...]) -> GraphNet:
        """Return fresh layers."""
        first = graphs[0]
        layers: list[GraphConvolution | GraphAttention] = [
            GraphConvolution(first.num_features, self.hidden),
            GraphConvolution(self.hidden, first.num_classes),
        ]
        return GraphNet(layers, F.relu, self.dropout, graphs)


@dataclass(frozen=True, kw_only=True)
class Gat:
    """Graph attention network of two layers with ELU between them.

    Attributes:
        heads: Attention heads of the first layer; the second has one.
        hidden: Width of a head.
        dropout: Dropout rate of the inputs and the attention weights.
    """

    heads: int = 8
    hidden: int = 8
    dropout: float = 0.6

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.integer(heads=self.heads, hidden=self.hidden, at_least=1)
        validate.number(dropout=self.dropout, at_least=0, below=1)

    @property
    def reach(self) -> int:
        """Radius of a node's receptive field, in hops."""
        return 2

    def build(self, graphs: tuple[GraphData, ...]) -> GraphNet:
        """Return fresh layers."""
        first, wide = graphs[0], self.heads * self.hidden
        layers: list[GraphConvolution | GraphAttention] = [
            GraphAttention(
                first.num_features, self.hidden, heads=self.heads, dropout=self.dropout
            ),
            GraphAttention(wide, first.num_classes, heads=1, dropout=self.dropout),
        ]
        return GraphNet(layers, F.elu, 0.0, graphs)


BACKBONES: dict[str, Callable[[], Backbone]] = {"sgc": Sgc, "gcn": Gcn, "gat": Gat}


def named_backbone(backbone: Backbone | str) -> Backbone:
    """Return a backbone; ``sgc``, ``gcn`` and ``gat`` give the default settings."""
    if not isinstance(backbone, str):
        if not hasattr(backbone, "build"):
            raise UnsupportedModelError(
                f"backbone: must be one of {', '.join(BACKBONES)}, got a "
                f"{type(backbone).__name__}; a module of PyG cannot be trained here, "
                "so pass such a name, or e.g. Gcn(hidden=16)"
            )
        return backbone
    if backbone not in BACKBONES:
        raise UnknownNameError(
            f"backbone: must be one of {', '.join(BACKBONES)}, got "
            f"{validate.safe_repr(backbone)}"
        )
    return BACKBONES[backbone]()


def backbone_name(backbone: Backbone) -> str:
    """Return the name of a backbone's architecture."""
    names = {kind: name for name, kind in BACKBONES.items()}
    return names.get(type(backbone), type(backbone).__name__)


class GraphModel(ModelOnGraph):
    """A GNN on one graph, or on several graphs with the same nodes.

    Inputs are node indices as floats, shape ``(B, 1)``; ``nodes`` builds them.

    Attributes:
        backbone: The architecture and its hyperparameters.
        graphs: The graphs; node v of the k-th has index ``k N + v``.
        operators: Deletion operators of ``gnn-delete``, one per layer; not parameters.
        uncut_edges: The edges before a partition; no model after a request has them.
        cpu_only: Name of this kind of model in the error that rejects a GPU.
    """

    rows_at_a_time = _LARGEST  # every call computes all nodes
    cpu_only = "graph neural networks"
    contents = "graph"
    name_in_sweeps = "GraphNet"
    editing = (
        "you can clear the nodes, edges and features that graph requests name, the "
        "nodes of a forgotten peer, and the labels of other forgotten samples; you can "
        "also delete such nodes, if all have names and features of their own"
    )
    uncut_edges: Index | None = None
    _class_conditions: tuple[Assumption, ...] = ()  # of the last request

    def __init__(
        self,
        backbone: Backbone | str,
        *graphs: GraphData,
        l2: float = 5e-4,
        operators: tuple[Operator, ...] = (),
    ) -> None:
        """Build the GNN from an architecture, or its name, and at least one graph.

        ``loss`` includes the term ``(l2/2) ||params||^2``. ``operators`` holds one
        deletion operator per layer, or none.
        """
        validate.integer(nodes=len(graphs) * graphs[0].n, at_most=_LARGEST)
        self.backbone = named_backbone(backbone)
        self.graphs = graphs
        self.operators = operators
        net = self.backbone.build(graphs)
        net.operators = operators
        super().__init__(net, "cross-entropy", l2=l2)
        self.condition = Assumption(
            name="rows are independent",
            value="nodes of a graph",
            source="proven",
            state="violated",
            note="a forgotten node's features still reach its neighbours; "
            "ForgetRequest.graph removes them",
        )

    @property
    def graph(self) -> GraphData:
        """The first graph."""
        return self.graphs[0]

    @property
    def convex(self) -> bool:
        """Whether the data term is convex."""
        return isinstance(self.backbone, Sgc) and not self.operators

    @property
    def is_separable(self) -> bool:
        """Whether it has one graph and built-in layers; others may pool all nodes."""
        built_in = type(self) is GraphModel and type(self.backbone) in (Sgc, Gcn, Gat)
        return built_in and len(self.graphs) == 1

    def parts_around(self, groups: Sequence[Index]) -> ComponentParts:
        """Return the connected components that contain each group of nodes."""
        return ComponentParts(self.graph, groups)

    def check_feature_scale(self) -> None:
        """Reject features whose size does not suit the default learning rate."""
        squares = self.graph.x.astype(np.float64).power(2)
        norms = np.sqrt(squares.sum(axis=1))
        if not norms.any():
            return
        norm = float(np.median(norms[norms > 0]))
        size = np.sqrt(squares.sum() / squares.count_nonzero())
        # A higher rate is no remedy: it is unstable on some non-IID partitions.
        is_small = norm < _SMALL_NORM and size < _SMALL_SIZE
        is_large = norm > _LARGE_SIZE and size > _LARGE_SIZE and not self.convex
        if is_small or is_large:
            factor = 2.0 ** round(np.log2(_USUAL_NORM / norm))
            raise DataError(
                "graph: must have node features with a median norm of about "
                f"{_USUAL_NORM:g} for the default training, got {norm:.2g}; multiply "
                f"them by {factor:g}, a factor that guarantees treat as public; or "
                "state a learning_rate or an optimizer"
            )

    def pooled(self) -> GraphModel:
        """Return the GNN for ``PeerData.pooled``, with the edges between peers."""
        if not self.cut_ratio or self.uncut_edges is None:
            return self
        model = self._on_remaining(replace(self.graph, edges=self.uncut_edges), ())
        model.cut_ratio = 0.0
        return model

    def divided(self, owner: Index) -> tuple[PeerData, GraphModel]:
        """Return the data and the GNN for other owners of the same graph's nodes."""
        edges = self.graph.edges if self.uncut_edges is None else self.uncut_edges
        is_cut = owner[edges[:, 0]] != owner[edges[:, 1]]
        model = self._on_remaining(replace(self.graph, edges=edges[~is_cut]), ())
        model.cut_ratio = float(is_cut.sum() / max(1, len(edges)))
        model.made_for, model.uncut_edges = owner, edges
        return model.peer_data(owner, int(owner.max()) + 1), model

    def peer_data(self, owner: Index, peers: int) -> PeerData:
        """Return each peer's training nodes as its samples, with the test nodes."""
        graph = self.graph
        held = [self.nodes(graph.train & (owner == k)) for k in range(peers)]
        test = self.nodes(graph.test)
        data = PeerData.from_tensors(
            [(rows.inputs, rows.labels) for rows in held],
            test=(test.inputs, test.labels),
            num_classes=graph.num_classes,
            name=graph.name,
        )
        return self.identified(replace(data, node_owner=owner))

    def _architecture(self) -> dict[str, object]:
        return {
            "backbone": self.backbone,
            "graphs": self.graphs,
            "operators": self.operators,
            "removed": self.removed,
        }

    def on(self, *graphs: GraphData) -> GraphModel:
        """Return the same GNN on other graphs, for the same parameters."""
        return GraphModel(self.backbone, *graphs, l2=self.l2, operators=self.operators)

    def operated(self, *operators: Operator) -> GraphModel:
        """Return the same GNN with these deletion operators, or with none."""
        return GraphModel(self.backbone, *self.graphs, l2=self.l2, operators=operators)

    def without(self, request: ForgetRequest) -> GraphModel:
        """Return the GNN on the graph without a request's nodes, edges or features."""
        if not request.about_graph:
            return self
        request = with_node_indices(request, self.graph.names, self.graph.n)
        graph, _ = apply_request(self.graph, request)
        model = self._on_remaining(graph, (*self.removed, request))
        model._class_conditions = class_conditions(self.graph, graph)
        return model

    @property
    def record_ids(self) -> Texts | None:
        """The names of the nodes."""
        return self.graph.names

    @property
    def present(self) -> NDArray[np.bool_]:
        """Mask of the nodes that have not been deleted."""
        return self.graph.alive

    def all_records(self) -> TensorBatch:
        """Return all nodes as a labelled batch."""
        return self.nodes(np.ones(self.graph.n, np.bool_))

    def record_checksums(self) -> Index:
        """Return the nodes' checksums, without features that a request has changed."""
        whole, of_name = node_checksums(self.graph)
        changed = [node for request in self.removed for node in request.nodes]
        whole[changed] = of_name[changed]
        return whole

    def find_records(self, checksums: Index) -> Index:
        """Return the node that has each checksum of either kind, or -1."""
        index = find(checksums, np.concatenate(node_checksums(self.graph)))
        return np.where(index >= 0, index % self.graph.n, -1)

    def contents_digest(self) -> str:
        """Return the SHA-256 of the features, edges, split and labels."""
        return graph_digest(self.graph)

    def without_forgotten(self, data: PeerData) -> GraphModel:
        """Return the GNN without forgotten labels, and nodes of forgotten peers."""
        graph = retained_graph(self.graph, data)
        return self if graph is self.graph else self._on_remaining(graph, self.removed)

    def layout(self) -> Layout:
        """Return the split and the classes in use."""
        return graph_layout(self.graph)

    def restored(self, rows: Index, layout: Layout) -> GraphModel:
        """Return the GNN on the nodes ``rows``, with the layout's split and classes."""
        return self._on_remaining(restored_graph(self.graph, rows, layout), ())

    def identified(self, data: PeerData) -> PeerData:
        """Return the data with the names of all nodes, since not all are samples."""
        return replace(data, node_names=self.graph.names)

    def with_removed(self, requests: Sequence[ResolvedRequest]) -> GraphModel:
        """Return the GNN without what requests name, which may be gone already."""
        graph = self.graph
        for request in requests:
            graph, _ = apply_request(graph, request, missing_ok=True)
        return self._on_remaining(graph, tuple(requests))

    def _on_remaining(
        self, graph: GraphData, removed: tuple[ResolvedRequest, ...]
    ) -> GraphModel:
        """Move to a graph, clearing the labels of its deleted nodes."""
        model = self.on(replace(graph, y=np.where(graph.alive, graph.y, 0)))
        model.start, model.condition = self.start, self.condition
        model.cut_ratio = self.cut_ratio
        model._constants, model.removed = self.lasting_condition, removed
        return model

    def personalized(self, personal: Mapping[str, Tensor]) -> GraphModel:
        """Return the GNN with the deletion operators that one peer keeps, if any."""
        layers = sum(name.startswith(f"{OPERATORS}nodes") for name in personal)
        operators = [
            (personal[f"{OPERATORS}nodes{k}"], personal[f"{OPERATORS}operator{k}"])
            for k in range(1, layers + 1)
        ]
        return self.operated(*operators) if operators else self

    @property
    def graph_conditions(self) -> tuple[Assumption, ...]:
        """What a guarantee for a graph request assumes, instead of ``condition``."""
        conditions: list[Assumption | None] = [*self.graph.conditions, _OWNERS]
        conditions += self._class_conditions
        if self.start is not None:
            conditions.append(with_initial_weights_assumption(None, None))
        if self.operators:
            conditions.append(OPERATED)
        return tuple(filter(None, conditions))

    @property
    def renumbers_classes(self) -> bool:
        """Whether a class's number in the data can be another class's given label."""
        return self.graph.is_renumbered

    def owner_mismatch(self, data: PeerData) -> str:
        """Say why a request on the data may miss its items in the graph; "" if not."""
        graph, owner, names = self.graph, data.node_owner, data.node_names
        if owner is None:
            return ""
        if len(owner) != graph.n:
            return f"a graph of {graph.n:,} nodes for data of {len(owner):,}"
        if names is not None and graph.names is not None:
            named = (names != "") & (graph.names != "")  # an erased node has no name
            if (names != graph.names)[named].any():
                return "a graph with other nodes than the data, or in another order"
        ends = owner[graph.edges]
        # No count is given, since a certificate would publish it.
        crosses = (ends[:, 0] != ends[:, 1]).any()
        return "a graph with edges between the data's peers" if crosses else ""

    def graph_fingerprint(self) -> str:
        """Return the SHA-256 of the graph."""
        return self.graph.fingerprint()

    def nodes(self, chosen: NDArray[np.generic], graph: int = 0) -> TensorBatch:
        """Return nodes (a mask or indices) of ``graphs[graph]`` as a labelled batch."""
        index = node_indices(chosen, self.graph.n)
        inputs = (index + graph * self.graph.n).astype(np.float32)[:, None]
        labels = self.graphs[graph].y[index]
        return TensorBatch(torch.from_numpy(inputs), torch.from_numpy(labels))

    def layers(
        self,
        params: Tensor,
        graph: GraphData | None = None,
        *,
        gate: Tensor | None = None,
        edit: Callable[[int, Tensor], Tensor] | None = None,
    ) -> list[Tensor]:
        """Return every layer's output before its activation; the last are the logits.

        Args:
            params: Shape ``(P,)``.
            graph: The graph; None uses the model's first.
            gate: A factor per edge, shape ``(E,)``; see ``graph.networks.layers``.
            edit: Function that modifies the output of layer k, counted from 0.

        Returns:
            One tensor ``(N, d_k)`` per layer.
        """
        self._check_params(params)
        graph = self.graph if graph is None else graph
        given = {"graph": graph, "gate": gate, "edit": edit}
        outputs = functional_call(self._module, self.named(params), (None,), given)
        return cast(list[Tensor], outputs)

    def first_products(
        self, params: Tensor, graph: GraphData, gate: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the first layer's product X W' ``(N, h)``, and the logits ``(N, C)``.

        ``gate`` is a factor per edge, shape ``(E,)``. The results are attached to their
        autograd graph.
        """
        read: list[Tensor] = []
        first = self._module.get_submodule("conv1.lin")
        with first.register_forward_hook(lambda *given: read.append(given[-1])):
            logits = self.layers(params, graph, gate=gate)[-1]
        return read[0], logits

    def logits(self, params: Tensor, graph: GraphData | None = None) -> Tensor:
        """Return the logits of all nodes, shape ``(N, C)``."""
        return self.layers(params, graph)[-1]
