"""Gossip averaging in C, used only where it gives the bits of PyTorch's product.

PyTorch's sparse product rereads every neighbour's row from memory, and uses no wide
vectors on some processors. Whether it fuses multiplications with additions depends on
the machine, so a test product selects the matching variant, or neither.
"""

import ctypes
import functools
import warnings
from collections.abc import Callable

import torch
from torch import Tensor

from dfl_unlearn.engine.kernels.compiler import built_libraries, load_library

_LEAST_COLUMNS = 256  # fewer do not repay the call
_TESTED_ROWS = 70  # and neighbours per row, beyond any unrolling in PyTorch's product
_Slot = ctypes.c_int64 * 2

Product = Callable[["SparseLayout", Tensor, Tensor], None]


class SparseLayout:
    """A CSR tensor as the struct ``Sparse`` of ``c/mixing.h``, five 64-bit words."""

    def __init__(self, weights: Tensor) -> None:
        """Describe the tensor, which this object keeps alive."""
        parts = weights.crow_indices(), weights.col_indices(), weights.values()
        self.weights, self.shape = weights, tuple(weights.shape)
        self.dtype_name = str(weights.dtype).removeprefix("torch.")
        self.is_valid = parts[1].dtype == torch.int64 and parts[2].is_contiguous()
        self.struct = (ctypes.c_int64 * 5)(*self.shape, *(x.data_ptr() for x in parts))


def compiled_product(layout: SparseLayout, params: Tensor, out: Tensor) -> bool:
    """Write ``weights @ params`` to ``out`` if C may do it; return whether it did.

    Nothing is compiled for this alone, and PyTorch is preferred with several threads.
    """
    (rows, columns), size = layout.shape, params.shape[1]
    if (
        layout.dtype_name not in built_libraries()
        or not layout.is_valid
        or torch.get_num_threads() > 1
        or size < _LEAST_COLUMNS
        or (params.shape, out.shape) != ((columns, size), (rows, size))
        or not layout.weights.dtype == params.dtype == out.dtype
        or not (params.is_cpu and out.is_cpu)
        or not params.stride(1) == out.stride(1) == 1
    ):
        return False
    if product := _matching_product(layout.dtype_name):
        product(layout, params, out)
    return product is not None


@functools.cache
def _matching_product(dtype: str) -> Product | None:
    """Return the variant that reproduces PyTorch on rows of every length, if any."""
    numbers = torch.arange(_TESTED_ROWS * 333, dtype=getattr(torch, dtype)).sin()
    params = numbers.view(_TESTED_ROWS, -1).clone()
    params[:, 0] = -0.0
    with warnings.catch_warnings(action="ignore"):  # that CSR tensors are in beta
        weights = params[:, 1 : _TESTED_ROWS + 1].abs().tril(-1).to_sparse_csr()
    wanted, found = torch.empty_like(params), torch.empty_like(params)
    torch.addmm(wanted, weights, params, beta=0, out=wanted)
    for fused in (False, True):
        product = functools.partial(_multiply, load_library(dtype), fused)
        product(SparseLayout(weights), params, found)
        if found.numpy().tobytes() == wanted.numpy().tobytes():
            return product
    return None


def _multiply(
    library: ctypes.CDLL, fused: bool, layout: SparseLayout, params: Tensor, out: Tensor
) -> None:
    """Call ``mix`` of ``c/mixing.h``."""
    source = _Slot(params.data_ptr(), params.stride(0))
    target = _Slot(out.data_ptr(), out.stride(0))
    size = ctypes.c_int64(params.shape[1])
    library.mix(layout.struct, source, target, size, ctypes.c_int64(fused))
