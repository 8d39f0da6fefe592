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

Product = Callable[[Tensor, Tensor, Tensor], None]


def compiled_product(weights: Tensor, params: Tensor, out: Tensor) -> bool:
    """Write ``weights @ params`` to ``out`` if C may do it; return whether it did.

    Nothing is compiled for this alone, and PyTorch is preferred with several threads.
    """
    name = str(params.dtype).removeprefix("torch.")
    if (
        name not in built_libraries()
        or torch.get_num_threads() > 1
        or params.shape[1] < _LEAST_COLUMNS
        or (weights.shape[1], out.shape[1]) != params.shape
        or len(out) != weights.shape[0]
        or weights.col_indices().dtype != torch.int64
        or not weights.dtype == params.dtype == out.dtype
        or not all(x.is_cpu and x.stride(1) == 1 for x in (params, out))
        or not weights.values().is_contiguous()
    ):
        return False
    if product := _matching_product(name):
        product(weights, params, out)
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
        product(weights, params, found)
        if found.numpy().tobytes() == wanted.numpy().tobytes():
            return product
    return None


def _multiply(
    library: ctypes.CDLL, fused: bool, weights: Tensor, params: Tensor, out: Tensor
) -> None:
    """Call ``mix`` of ``c/mixing.h``, whose structs consist of 64-bit words."""
    parts = weights.crow_indices(), weights.col_indices(), weights.values()
    sparse = (ctypes.c_int64 * 5)(*weights.shape, *(x.data_ptr() for x in parts))
    slots = [(ctypes.c_int64 * 2)(x.data_ptr(), x.stride(0)) for x in (params, out)]
    library.mix(sparse, *slots, ctypes.c_int64(params.shape[1]), ctypes.c_int64(fused))
