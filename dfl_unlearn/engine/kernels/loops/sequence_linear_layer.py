"""Linear layers over all tokens of a batch in compiled C (``c/tokens.h``)."""

import ctypes
import functools
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import Parameter, functional

from dfl_unlearn.engine.kernels.compiler import load_library

_VECTOR = 16  # elements of the widest SIMD vector
_FEW_ROWS = 64  # too few rows to amortize repacking the weights
_LARGEST = 2**16  # weights; BLAS is faster once they exceed the cache


class _Tokens(ctypes.Structure):
    _fields_ = [
        *((name, ctypes.c_int64) for name in ("rows", "inputs", "outputs")),
        *((name, ctypes.c_void_p) for name in ("x", "weight", "memory")),
    ]


def are_c_compatible(*tensors: Tensor | None) -> bool:
    """Return whether the tensors are dense CPU tensors of one dtype supported in C."""
    kinds = {
        type(t) in (Tensor, Parameter)
        and t.is_cpu
        and t.layout is torch.strided
        and not t.is_nested
        and t.dtype
        for t in tensors
        if t is not None
    }
    known = kinds in ({torch.float32}, {torch.float64})
    return known and not torch.is_autocast_enabled("cpu")


def linear(input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Compute torch's ``linear``, in C if the shapes are suitable."""
    if are_c_compatible(input, weight, bias) and weight.ndim == 2:
        outputs, inputs = weight.shape
        if (
            input.shape[-1:] == (inputs,)
            and (bias is None or bias.shape == (outputs,))
            and 0 < inputs * outputs <= _LARGEST
            and input.numel() > _FEW_ROWS * inputs
            and not outputs % _VECTOR
            and not (inputs % _VECTOR and input.requires_grad)
        ):
            found: Tensor = _LinearFunction.apply(input, weight, bias)
            return found
    return functional.linear(input, weight, bias)


class _LinearFunction(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        x, weight = x.contiguous(), weight.contiguous()
        ctx.save_for_backward(x, weight)
        y = x.new_empty((*x.shape[:-1], weight.shape[0]))
        _run_pass(
            "tokens_forth", x, weight, None if bias is None else bias.contiguous(), y
        )
        return y

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, of_y: Tensor) -> tuple[Tensor | None, ...]:
        (x, weight), wanted = ctx.saved_tensors, ctx.needs_input_grad
        of_x = torch.empty_like(x) if wanted[0] else None
        of_weight, of_bias = torch.empty_like(weight), x.new_empty(weight.shape[0])
        _run_pass("tokens_back", x, weight, of_y.contiguous(), of_x, of_weight, of_bias)
        return of_x, of_weight, of_bias if wanted[2] else None


def _run_pass(name: str, x: Tensor, weight: Tensor, *more: Tensor | None) -> None:
    code, (outputs, inputs) = _load_typed_library(x.dtype), weight.shape
    layer = _Tokens(
        x.numel() // inputs, inputs, outputs, x.data_ptr(), weight.data_ptr()
    )
    memory = bytearray(code.tokens_room(layer))
    layer.memory = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    getattr(code, name)(layer, *[None if t is None else t.data_ptr() for t in more])


@functools.cache
def _load_typed_library(dtype: torch.dtype) -> ctypes.CDLL:
    """Load the library and declare its function signatures."""
    found, layer = (
        load_library(str(dtype).removeprefix("torch.")),
        ctypes.POINTER(_Tokens),
    )
    found.tokens_room.argtypes, found.tokens_room.restype = (layer,), ctypes.c_int64
    for passes, count in ((found.tokens_forth, 2), (found.tokens_back, 4)):
        passes.argtypes, passes.restype = (layer, *[ctypes.c_void_p] * count), None
    return found
