"""Dropout masks identical to torch's, drawn ten times as fast (``c/masks.h``)."""

import ctypes
import functools
from collections.abc import Callable

import torch
from torch import Tensor

from dfl_unlearn.engine.kernels.compiler import load_library

_FEW = 2048  # torch draws this many in the time it takes to transfer its RNG state


def draw_mask(out: Tensor, share: float) -> Tensor:
    """Fill ``out`` with 0 or ``1 / share`` from torch's global RNG, in memory order.

    ``out`` is a dense CPU tensor, and ``share`` the keep probability, in (0, 1].
    """
    draw = _compiled_mask_sampler(out.dtype) if out.numel() > _FEW else None
    if draw is None:
        return out.bernoulli_(share).div_(share)
    draw(torch.default_generator, share, out)
    return out


@functools.cache
def _compiled_mask_sampler(
    dtype: torch.dtype,
) -> Callable[[torch.Generator, float, Tensor], None] | None:
    """Return the C sampler, or None if it differs from torch on this machine."""
    ours, theirs = torch.Generator(), torch.Generator()
    if dtype not in (torch.float32, torch.float64) or len(ours.get_state()) != 5056:
        return None
    code, place = (
        load_library(str(dtype).removeprefix("torch.")).draw_mask,
        ctypes.c_void_p,
    )
    code.argtypes, code.restype = (place, ctypes.c_double, place, ctypes.c_int64), None

    def draw(generator: torch.Generator, share: float, out: Tensor) -> None:
        state = generator.get_state()
        code(state.data_ptr(), share, out.data_ptr(), out.numel())
        generator.set_state(state)

    found, usual = torch.empty((2, 2 * _FEW), dtype=dtype)
    draw(ours, 0.7, found)
    usual.bernoulli_(0.7, generator=theirs).div_(0.7)
    same = found.equal(usual) and ours.get_state().equal(theirs.get_state())
    return draw if same else None
