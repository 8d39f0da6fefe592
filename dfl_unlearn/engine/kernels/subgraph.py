"""The ``subgraph`` kernel: a peer evaluates a GNN only on its own part of the graph.

A node's output depends only on its connected component. A peer's part is the union of
the components of its retained samples, so gradients equal those of ``loop`` up to
rounding. Parts are small, so the peers of a chunk share one pass over all their parts,
in which each node has its own peer's parameters.
"""

from collections.abc import Iterable, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.kernels.batch_sampling import Batch
from dfl_unlearn.engine.kernels.interface import (
    Figures,
    SgdCoefficients,
    StepRule,
    StoreKernel,
)
from dfl_unlearn.engine.kernels.per_peer_loop import PeerGradient
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.graph_interface import ModelOnGraph, Subgraphs

_CACHED_GRAPHS = 8  # the cached parts have at most this many times the graph's nodes


def has_separable_graph(model: FlatModel) -> bool:
    """Return whether the kernel supports a model."""
    return isinstance(model, ModelOnGraph) and model.is_separable


class PeerSubgraphs:
    """The peers' parts of a model's graph, built when they are first used.

    Attributes:
        model: The GNN.
        nodes: The node of each sample, shape ``(R,)``.
        owner: The peer of each sample.
        owner_of_node: The peer whose retained sample each node is, or -1; ``(N,)``.
    """

    def __init__(
        self,
        model: FlatModel,
        inputs: Tensor,
        *,
        offsets: NDArray[np.int64],
        keep: NDArray[np.bool_],
    ) -> None:
        """Take the samples' nodes ``(R, 1)``; see ``LocalData`` for the rest."""
        assert isinstance(model, ModelOnGraph)
        self.model, self._offsets, self._keep = model, offsets, keep
        self.nodes = inputs[:, 0].long().numpy()
        self.owner = np.repeat(np.arange(len(offsets) - 1), np.diff(offsets))
        self.owner_of_node = np.full(len(model.present), -1)
        self.owner_of_node[self.nodes[keep]] = self.owner[keep]
        self._cache: dict[tuple[int, ...], Subgraphs] = {}

    @classmethod
    def of_present_nodes(cls, model: FlatModel, data: PeerData) -> PeerSubgraphs:
        """Return the parts without deleted nodes, which the data may still retain."""
        assert isinstance(model, ModelOnGraph)
        inputs = data.store.inputs
        keep = data.keep & model.present[inputs[:, 0].long().numpy()]
        return cls(model, inputs, offsets=data.offsets, keep=keep)

    def of(self, peers: Sequence[int]) -> Subgraphs:
        """Return the parts of some peers, side by side."""
        key = tuple(peers)
        if key not in self._cache:
            cached = sum(len(parts.nodes) for parts in self._cache.values())
            if cached > _CACHED_GRAPHS * len(self.owner_of_node):
                self._cache.clear()
            rows = [slice(*self._offsets[peer : peer + 2]) for peer in peers]
            retained = [self.nodes[own][self._keep[own]] for own in rows]
            self._cache[key] = self.model.parts_around(retained)
        return self._cache[key]


class SubgraphKernel(StoreKernel):
    """Local steps of all peers of a chunk, in one pass over their parts."""

    def __init__(
        self, subgraphs: PeerSubgraphs, rule: StepRule, *, labels: Tensor
    ) -> None:
        """Set up the kernel on the samples of ``subgraphs`` and their labels (R,)."""
        self._subgraphs, self._rule, self._labels = subgraphs, rule, labels

    def use_store(self, inputs: Tensor, labels: Tensor) -> None:
        """Reject another store, which only the augmentation of images needs."""
        raise AssertionError("the parts belong to the samples of ``subgraphs``")

    def step(
        self,
        params: Tensor,
        batch: Batch,
        rates: NDArray[np.float64],
        scale: NDArray[np.float64],
        velocity: Tensor | None,
    ) -> tuple[Figures, Figures]:
        """Take one step of k peers in place; see ``Kernel.step``."""
        of_peers, losses = self._gradients(params, batch)
        descent = SgdCoefficients.of(self._rule, rates, scale, params)
        gradient, norms = torch.empty_like(params[0]), np.zeros(len(params))
        segments = self._subgraphs.model.named(gradient).values()
        for i, (row, slopes) in enumerate(zip(params, of_peers, strict=True)):
            for segment, slope in zip(segments, slopes, strict=True):
                segment.copy_(slope)
            moved = None if velocity is None else velocity[i]
            norms[i] = descent.for_peer(i).move(row, gradient, moved).item()
        return losses, norms

    def _gradients(
        self, params: Tensor, batch: Batch
    ) -> tuple[Iterable[Sequence[Tensor]], NDArray[np.float64]]:
        """Return each peer's gradients by parameter, and the losses ``(k,)``."""
        subgraphs, model = self._subgraphs, self._subgraphs.model
        leaves = {
            name: part.detach().requires_grad_()
            for name, part in model.named(params).items()
        }
        losses = np.zeros(len(params))
        peer, slot = np.nonzero(batch.weights)
        if not len(peer):
            return [[params.new_zeros(())] * len(leaves)] * len(params), losses
        # A peer without samples has any index here, and only weights of 0.
        parts = subgraphs.of(subgraphs.owner[batch.index[:, 0]].tolist())
        rows = batch.index[peer, slot]
        places = torch.from_numpy(parts.places(peer, subgraphs.nodes[rows])).to(params)
        weights = torch.from_numpy(batch.weights[peer, slot]).to(params)
        with parts.selected():
            each = model.named_losses(leaves, places[:, None], self._labels[rows])
        terms = weights * each
        np.add.at(losses, peer, terms.detach().numpy())
        return parts.gradients(terms.sum(), list(leaves.values())), losses


class SubgraphGradient:
    """Another gradient of one peer's batch, computed on that peer's part.

    A batch that is not within one peer's retain set gets the whole graph.
    """

    def __init__(self, gradient: PeerGradient, subgraphs: PeerSubgraphs) -> None:
        """Store the gradient, which must belong to the model of ``subgraphs``."""
        self._gradient, self._subgraphs = gradient, subgraphs

    def __call__(
        self, row: Tensor, x: Tensor, y: Tensor, weights: Tensor, out: Tensor
    ) -> Tensor | float:
        """Write the gradient and return the loss; see ``PeerGradient``."""
        used = weights != 0
        nodes = x[used, 0].long().numpy()
        owners = np.unique(self._subgraphs.owner_of_node[nodes]).tolist()
        if len(owners) != 1 or owners[0] < 0:
            return self._gradient(row, x, y, weights, out)
        part = self._subgraphs.of(owners)
        places = torch.from_numpy(part.places(np.zeros_like(nodes), nodes)).to(x)
        with part.selected():
            return self._gradient(row, places[:, None], y[used], weights[used], out)
