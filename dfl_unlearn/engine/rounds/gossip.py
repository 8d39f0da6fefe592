"""Gossip averaging, ``W @ params``: each peer averages with its neighbours."""

import warnings
from collections.abc import Iterable

import numpy as np
import scipy.sparse as sp
import torch
from torch import Tensor

from dfl_unlearn.engine.device import to_device
from dfl_unlearn.models.flat import FlatModel

_LONGEST = 32  # maximum neighbours per row; beyond that the product is dense


def as_csr(weights: sp.csr_array, dtype: torch.dtype) -> Tensor:
    """Return a mixing matrix as a torch CSR tensor with sorted columns.

    Args:
        weights: W, shape ``(N, N)``, float64.
        dtype: Floating-point type of the product.

    Returns:
        The same matrix, cast once.
    """
    weights = weights.tocsr()
    weights.sort_indices()
    with warnings.catch_warnings():
        # torch warns once per process that CSR is in beta; the product is tested.
        warnings.filterwarnings("ignore", "Sparse CSR tensor support", UserWarning)
        return torch.sparse_csr_tensor(
            torch.from_numpy(weights.indptr.astype(np.int64)),
            torch.from_numpy(weights.indices.astype(np.int64)),
            torch.from_numpy(weights.data).to(dtype),
            size=weights.shape,
            check_invariants=True,
        )


def row_blocks(weights: Tensor, blocks: Iterable[slice]) -> list[Tensor]:
    """Return row ranges of a matrix from ``as_csr`` that share its storage."""
    pointers = weights.crow_indices().numpy()
    columns, values = weights.col_indices(), weights.values()
    found = []
    for rows in blocks:
        ends = pointers[rows.start : rows.stop + 1]
        entries = slice(int(ends[0]), int(ends[-1]))
        found.append(
            torch.sparse_csr_tensor(
                torch.from_numpy(ends - ends[0]),
                columns[entries],
                values[entries],
                size=(len(ends) - 1, weights.shape[1]),
                check_invariants=False,
            )
        )
    return found


def with_values(weights: Tensor, values: Tensor) -> Tensor:
    """Return a CSR matrix with the sparsity pattern of another and new values.

    Args:
        weights: A matrix from ``as_csr``.
        values: The new entries, in storage order and of the same dtype.

    Returns:
        The matrix; the index arrays are shared.
    """
    return torch.sparse_csr_tensor(
        weights.crow_indices(),
        weights.col_indices(),
        values,
        size=weights.shape,
        check_invariants=False,
    )


class DeviceWeights:
    """A mixing matrix on a GPU whose product is bitwise deterministic.

    cuSPARSE does not guarantee that. Each row is stored as an ascending list of
    neighbours, padded to a common length; if the topology has a hub, the matrix is
    stored densely.
    """

    def __init__(
        self, weights: sp.csr_array, dtype: torch.dtype, device: torch.device
    ) -> None:
        """Copy a matrix to the device.

        Args:
            weights: Rows of W, shape ``(n, N)``, float64.
            dtype: Floating-point type of the product.
            device: The target device.
        """
        weights = weights.tocsr()
        weights.sort_indices()
        counts = np.diff(weights.indptr)
        self._near: list[tuple[Tensor, Tensor]] = []
        self._dense: Tensor | None = None
        if counts.max() > _LONGEST:
            self._dense = to_device(weights.toarray(), device).to(dtype)
            return
        for place in range(int(counts.max())):
            at = weights.indptr[:-1] + np.minimum(place, np.maximum(counts - 1, 0))
            share = np.where(place < counts, weights.data[at], 0.0)
            self._near.append(
                (
                    to_device(weights.indices[at].astype(np.int64), device),
                    to_device(share, device)[:, None].to(dtype),
                )
            )

    def into(self, out: Tensor, params: Tensor) -> Tensor:
        """Write the product with ``(N, P)`` rows to ``out``, shape ``(n, P)``."""
        if self._dense is not None:
            return torch.mm(self._dense, params, out=out)
        taken = torch.empty_like(out)
        for place, (peers, share) in enumerate(self._near):
            torch.index_select(params, 0, peers, out=taken)
            if place == 0:
                torch.mul(taken, share, out=out)
            else:
                out.addcmul_(taken, share)
        return out


def mix(
    params: Tensor, weights: Tensor | DeviceWeights, *, out: Tensor | None = None
) -> Tensor:
    """Average every peer's parameters with its neighbours'.

    Each row is summed in ascending peer order.

    Args:
        params: One row per peer, shape ``(N, P)``.
        weights: Mixing matrix W, shape ``(N, N)``: CSR from ``as_csr``, or on a device.
        out: Output buffer. Reusing a buffer is about eight times faster than writing to
            a fresh one, because of page faults.

    Returns:
        W @ params, shape ``(N, P)``; this is ``out`` if given.
    """
    if out is None:
        out = torch.empty_like(params)
    if isinstance(weights, DeviceWeights):
        return weights.into(out, params)
    return torch.addmm(out, weights, params, beta=0, alpha=1, out=out)


def average(
    model: FlatModel,
    params: Tensor,
    weights: Tensor | DeviceWeights,
    *,
    out: Tensor | None = None,
) -> Tensor:
    """Average models with ``mix``, or with the model's custom mixing rule.

    Args:
        model: The model that the parameters belong to.
        params: Shape ``(N, P)``.
        weights: As in ``mix``.
        out: Output buffer.

    Returns:
        Shape ``(N, P)``.
    """
    if model.mix_block is None:
        return mix(params, weights, out=out)
    assert isinstance(weights, Tensor)  # custom rules are rejected on a GPU
    found = model.mix_block(params, weights)
    return found if out is None else out.copy_(found)
