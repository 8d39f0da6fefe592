"""Parts of a graph side by side, so that one pass evaluates each with its own model."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar

import numpy as np
import torch
from scipy.sparse import block_diag, triu
from torch import Tensor

from dfl_unlearn._core.context_variables import temporarily_set
from dfl_unlearn.data.source_records import Index
from dfl_unlearn.graph.data import GraphData, sorted_edges
from dfl_unlearn.graph.sparse_message_passing import SparseMatrix

SELECTED: ContextVar[ComponentParts | None] = ContextVar("parts", default=None)
"""The parts that ``GraphNet`` computes in place of its graph."""


class ComponentParts:
    """The disjoint union of k parts, each made of connected components of a graph.

    Attributes:
        nodes: The nodes of each part in turn, ascending within it.
        sizes: The number of nodes of each part.
        part_of_node: The part of each of these nodes.
        graph: The union.
    """

    def __init__(self, graph: GraphData, groups: Sequence[Index]) -> None:
        """Make one part of the components that contain each group of nodes."""
        component = graph.component
        parts = [np.flatnonzero(np.isin(component, component[x])) for x in groups]
        self.nodes = nodes = np.concatenate(parts)
        self.sizes = [len(part) for part in parts]
        part_of_node = np.repeat(np.arange(len(parts)), self.sizes)
        self.part_of_node = torch.from_numpy(part_of_node)
        self._stride = graph.n
        self._keys = part_of_node * graph.n + nodes  # ascending
        self._features = [SparseMatrix.of(graph.x[part]) for part in parts]
        self._products: list[Tensor] = []
        adjacency = block_diag([graph.adjacency[part][:, part] for part in parts])
        self.graph = GraphData(
            x=graph.x[nodes],
            edges=sorted_edges(np.column_stack(triu(adjacency).nonzero())),
            y=graph.y[nodes],
            num_classes=graph.num_classes,
            train=graph.train[nodes],
            val=graph.val[nodes],
            test=graph.test[nodes],
            alive=graph.alive[nodes],
        )

    def places(self, parts: Index, nodes: Index) -> Index:
        """Return where some nodes, each of the given part, are in ``nodes``."""
        return np.searchsorted(self._keys, parts * self._stride + nodes)

    def selected(self) -> AbstractContextManager[None]:
        """Make ``GraphNet`` compute only these parts, with ``places`` as its inputs."""
        return temporarily_set(SELECTED, self)

    def transformed(self, hidden: Tensor | None, weights: Tensor) -> Tensor:
        """Return X_i W_i' of each part i, for hidden values or, if None, the features.

        ``weights`` has shape ``(k, out, in)``. Those of the features are most of the
        parameters, so ``gradients`` differentiates them one part at a time, in cache.
        """
        if hidden is not None:
            pairs = zip(hidden.split(self.sizes), weights.unbind(), strict=True)
            return torch.cat([rows @ weight.T for rows, weight in pairs])
        matrices = zip(self._features, weights.detach(), strict=True)
        products = torch.cat([x.product(weight.T) for x, weight in matrices])
        self._products = [products.requires_grad_()]
        return products

    def gradients(
        self, loss: Tensor, parameters: Sequence[Tensor]
    ) -> Iterator[list[Tensor]]:
        """Yield each part's gradients of a loss from the last pass over the parts."""
        leaves = [self._products.pop(), *parameters]
        of_products, *slopes = torch.autograd.grad(loss, leaves, allow_unused=True)
        for i, rows in enumerate(of_products.split(self.sizes)):
            # With Y = X W', the gradient of W is (X' dY)'; autograd has only dY.
            of_weight = self._features[i].turned.product(rows).T
            yield [of_weight if slope is None else slope[i] for slope in slopes]


def selected_parts() -> ComponentParts:
    """Return the parts that a parameter's further first axis refers to."""
    parts = SELECTED.get()
    assert parts is not None
    return parts


def at_each_node(parameter: Tensor, axes: int) -> Tensor:
    """Return a parameter with ``axes`` axes; one per part becomes one per node."""
    if parameter.ndim == axes:
        return parameter
    return parameter.index_select(0, selected_parts().part_of_node)
