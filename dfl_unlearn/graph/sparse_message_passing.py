"""Sparse matrix products and message passing, differentiable to any order.

The products use torch, which on Coauthor CS takes half of SciPy's time with 64 columns
and two thirds with 16. Its CSR layout does not support second derivatives, so the
derivatives are defined here.
"""

import warnings
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import torch
from scipy.sparse import csr_array
from torch import Tensor

_NUMBERS = 2**17  # values gathered per block of arcs, so that they stay in cache
_LARGEST_POWER = 40.0  # exp(x), exp(-x) and their sums stay well within float32


@dataclass(frozen=True, eq=False)
class _SparsityPattern:
    """The sparsity pattern of a CSR matrix, with 32-bit indices."""

    offsets: Tensor
    columns: Tensor
    shape: tuple[int, int]

    @cached_property
    def transposed(self) -> tuple[_SparsityPattern, Tensor]:
        """The transposed pattern, and the position of each of its entries here."""
        places = np.arange(len(self.columns))
        parts = places, self.columns.numpy(), self.offsets.numpy()
        turned = csr_array(csr_array(parts, shape=self.shape).T)
        return _pattern(turned), torch.from_numpy(turned.data)

    def filled(self, values: Tensor) -> Tensor:
        """Return the torch CSR matrix with these entries."""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch calls the layout a beta
            return torch.sparse_csr_tensor(
                self.offsets, self.columns, values, self.shape
            )


def _pattern(matrix: csr_array) -> _SparsityPattern:
    offsets, columns = (
        torch.from_numpy(part.astype(np.int32))
        for part in (matrix.indptr, matrix.indices)
    )
    return _SparsityPattern(offsets, columns, matrix.shape)


@dataclass(frozen=True, eq=False)
class SparseMatrix:
    """A constant matrix that is only multiplied from the left."""

    _pattern: _SparsityPattern
    _values: Tensor
    _typed: dict[torch.dtype, Tensor] = field(default_factory=dict)

    @classmethod
    def of(cls, matrix: csr_array) -> SparseMatrix:
        """Return a copy of a matrix."""
        return cls(_pattern(matrix), torch.from_numpy(matrix.data.copy()))

    @property
    def shape(self) -> tuple[int, int]:
        """Rows and columns."""
        return self._pattern.shape

    def __matmul__(self, dense: Tensor) -> Tensor:
        """Return the product with a tensor of shape ``(columns, d)``, in its type."""
        product: Tensor = _SparseProduct.apply(dense, self, False)
        return product

    def transposed_times(self, dense: Tensor) -> Tensor:
        """Return the transpose's product with a tensor ``(rows, d)``, in its type."""
        product: Tensor = _SparseProduct.apply(dense, self, True)
        return product

    @cached_property
    def turned(self) -> SparseMatrix:
        """The materialized transpose, cached.

        Do not read it inside a ``torch.func`` transform, whose wrapped tensors would be
        cached; ``transposed_times`` reads it outside the transform.
        """
        pattern, places = self._pattern.transposed
        other = SparseMatrix(pattern, self._values.index_select(0, places))
        other.__dict__["turned"] = self
        return other

    def dropped(self, rate: float, generator: torch.Generator) -> SparseMatrix:
        """Return a copy with entries dropped at ``rate`` < 1 and the rest scaled up."""
        kept = torch.rand(len(self._values), generator=generator) >= rate
        return SparseMatrix(self._pattern, self._values * (kept / (1 - rate)))

    @cached_property
    def _selected_rows(self) -> Tensor | None:
        """The selected row indices if the product is a row selection, else None."""
        rows = np.arange(self.shape[0] + 1)
        single = np.array_equal(self._pattern.offsets.numpy(), rows)
        return self._pattern.columns if single and (self._values == 1).all() else None

    def product(self, dense: Tensor) -> Tensor:
        """Return the product with a tensor of shape ``(columns, d)``, in its type."""
        if self._selected_rows is not None:
            return dense.index_select(0, self._selected_rows)
        if dense.dtype not in self._typed:
            values = self._values.to(dense.dtype)
            self._typed[dense.dtype] = self._pattern.filled(values)
        return self._typed[dense.dtype] @ dense.contiguous()


class _SparseProduct(torch.autograd.Function):
    """``matrix @ dense``, or with its transpose: each is the other's derivative."""

    @staticmethod
    def forward(dense: Tensor, matrix: SparseMatrix, turned: bool) -> Tensor:
        return (matrix.turned if turned else matrix).product(dense.detach())

    @staticmethod
    def setup_context(
        ctx: Any, inputs: tuple[Tensor, SparseMatrix, bool], _: Tensor
    ) -> None:
        ctx.matrix, ctx.turned = inputs[1:]

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return (
            _SparseProduct.apply(gradients[0], ctx.matrix, not ctx.turned),
            None,
            None,
        )

    @staticmethod
    def vmap(
        info: Any,
        in_dims: tuple[int | None, None, None],
        dense: Tensor,
        matrix: SparseMatrix,
        turned: bool,
    ) -> tuple[Tensor, int]:
        # Batch by stacking columns into one product.
        assert in_dims[0] is not None
        stacked = dense.movedim(in_dims[0], 1)
        flat = stacked.reshape(len(stacked), -1)
        product = _SparseProduct.apply(flat, matrix, turned)
        return product.reshape(len(product), *stacked.shape[1:]), 1


class MessageArcs:
    """Directed arcs for message passing: each edge in both directions, plus loops.

    Arcs are sorted by target, then by source.

    Attributes:
        source: Source node of each arc, shape ``(A,)``.
        target: Target node of each arc.
        edge: Index of its edge; E for self-loops.
        back: Index of the reverse arc.
        into: Incidence matrix of the targets, shape ``(N, A)``.
        out_of: Incidence matrix of the sources.
    """

    def __init__(self, nodes: int, edges: np.ndarray[Any, np.dtype[np.int64]]) -> None:
        """Build the arcs from a graph's edges, shape ``(E, 2)``."""
        loops = np.arange(nodes)
        u, v = edges.T
        target, source = np.concatenate([v, u, loops]), np.concatenate([u, v, loops])
        number = np.arange(len(edges))
        edge = np.concatenate([number, number, np.full(nodes, len(edges))])
        order = np.lexsort((source, target))
        target, source, edge = target[order], source[order], edge[order]
        # Sorting by source first gives the reverse of each arc.
        back = np.lexsort((target, source))
        self.source, self.target, self.edge, self.back = (
            torch.from_numpy(part) for part in (source, target, edge, back)
        )
        offsets = np.searchsorted(target, np.arange(nodes + 1))
        parts = np.ones(len(target)), np.arange(len(target)), offsets
        self.into = SparseMatrix.of(csr_array(parts, shape=(nodes, len(target))))
        parts = np.ones(len(target)), back, offsets
        self.out_of = SparseMatrix.of(csr_array(parts, shape=(nodes, len(target))))
        self._pattern = _pattern(csr_array((source, source, offsets), (nodes, nodes)))

    def aggregate_messages(self, values: Tensor, shares: Tensor) -> Tensor:
        """Sum the messages ``(N, H, D)`` at each node with arc weights ``(A, H)``."""
        sums: Tensor = _AggregateMessages.apply(values, shares, self)
        return sums

    def endpoint_dot_products(self, received: Tensor, sent: Tensor) -> Tensor:
        """Return the dot product of the endpoints of each arc, shape ``(A, H)``.

        ``received`` holds the values at the targets and ``sent`` those at the sources,
        shape ``(N, H, D)`` each.
        """
        products: Tensor = _EndpointDotProducts.apply(received, sent, self)
        return products

    def softmax(self, raw: Tensor) -> Tensor:
        """Return the softmax over all arcs that end at the same node, ``(A, H)``."""
        shares: Tensor = _ArcSoftmax.apply(raw, self)
        return shares

    def softmax_without_autograd(self, raw: Tensor) -> Tensor:
        """Compute ``softmax`` without autograd."""
        if raw.numel() and max(map(abs, torch.aminmax(raw))) > _LARGEST_POWER:
            offsets = self._pattern.offsets.long()
            highest = torch.segment_reduce(raw, "max", offsets=offsets, axis=0)
            raw = raw - highest.index_select(0, self.target)
        powers = raw.exp()
        total = self.into.product(powers)
        return powers.div_(total.index_select(0, self.target))

    def aggregate_without_autograd(self, values: Tensor, shares: Tensor) -> Tensor:
        """Compute ``aggregate_messages`` without autograd."""
        sent, carried = values.movedim(1, 0).contiguous(), shares.T.contiguous()
        heads = [
            self._pattern.filled(part) @ each
            for part, each in zip(carried, sent, strict=True)
        ]
        return torch.stack(heads, dim=1)

    def products(self, received: Tensor, sent: Tensor) -> Tensor:
        """Compute ``endpoint_dot_products`` without autograd."""
        nodes, heads, width = sent.shape
        ends = received.reshape(nodes, -1), sent.reshape(nodes, -1)
        total = torch.eye(heads).repeat_interleave(width, dim=0).to(sent)
        found = sent.new_empty(len(self.source), heads)
        count = max(1, _NUMBERS // (heads * width))
        for start in range(0, len(found), count):
            part = slice(start, start + count)
            one = ends[0].index_select(0, self.target[part])
            other = ends[1].index_select(0, self.source[part])
            torch.mm(one.mul_(other), total, out=found[part])
        return found


class _ArcFunction(torch.autograd.Function):
    """An autograd function on arcs; ``vmap`` loops over the batch."""

    @classmethod
    def vmap(
        cls, info: Any, in_dims: tuple[int | None, ...], *inputs: Any
    ) -> tuple[Tensor, int]:
        found = []
        for k in range(info.batch_size):
            pairs = zip(inputs, in_dims, strict=True)
            found.append(
                cls.apply(*(x if d is None else x.select(d, k) for x, d in pairs))
            )
        return torch.stack(found), 0


class _ArcSoftmax(_ArcFunction):
    @staticmethod
    def forward(raw: Tensor, arcs: MessageArcs) -> Tensor:
        return arcs.softmax_without_autograd(raw)

    @staticmethod
    def setup_context(
        ctx: Any, inputs: tuple[Tensor, MessageArcs], output: Tensor
    ) -> None:
        ctx.save_for_backward(output)
        ctx.arcs = inputs[1]

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        (shares,), into = ctx.saved_tensors, ctx.arcs.into
        slope = shares * gradients[0]
        return slope - shares * into.transposed_times(into @ slope), None


def _save_inputs(ctx: Any, inputs: tuple[Any, ...], output: Any) -> None:
    ctx.save_for_backward(*inputs[:2])
    ctx.arcs = inputs[2]


class _AggregateMessages(_ArcFunction):
    @staticmethod
    def forward(values: Tensor, shares: Tensor, arcs: MessageArcs) -> Tensor:
        return arcs.aggregate_without_autograd(values, shares)

    setup_context = staticmethod(_save_inputs)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor, None]:
        values, shares = ctx.saved_tensors
        arcs, slope = ctx.arcs, gradients[0]
        back = arcs.aggregate_messages(slope, shares.index_select(0, arcs.back))
        return back, arcs.endpoint_dot_products(slope, values), None


class _EndpointDotProducts(_ArcFunction):
    @staticmethod
    def forward(received: Tensor, sent: Tensor, arcs: MessageArcs) -> Tensor:
        return arcs.products(received, sent)

    setup_context = staticmethod(_save_inputs)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor, None]:
        received, sent = ctx.saved_tensors
        arcs, slope = ctx.arcs, gradients[0]
        other = arcs.aggregate_messages(received, slope.index_select(0, arcs.back))
        return arcs.aggregate_messages(sent, slope), other, None
