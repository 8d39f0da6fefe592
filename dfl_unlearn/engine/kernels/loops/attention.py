"""The ``loop`` kernel with attention in compiled C (``c/attention.h``).

Token-wise linear layers and dropout masks are also in C. Autograd handles everything
else, so the rest of the module is unrestricted. Outputs have the same memory layout as
torch's, because dropout draws in memory order.
"""

import ctypes
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.backends import mha
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from dfl_unlearn.engine.kernels.autograd import ModuleGradient
from dfl_unlearn.engine.kernels.compiler import load_library
from dfl_unlearn.engine.kernels.loops.dropout_masks import draw_mask
from dfl_unlearn.engine.kernels.loops.sequence_linear_layer import (
    are_c_compatible,
    linear,
)

_SIZES = ("rows", "heads", "queries", "keys", "width", "causal")


class _Heads(ctypes.Structure):
    _fields_ = [
        ("at", ctypes.c_void_p),
        *((name, ctypes.c_int64) for name in ("row", "head", "down", "right")),
    ]


class _Attention(ctypes.Structure):
    _fields_ = [
        *((name, ctypes.c_int64) for name in _SIZES),
        ("scale", ctypes.c_double),
        *((name, _Heads) for name in ("q", "k", "v", "mask", "kept")),
        ("memory", ctypes.c_void_p),
    ]


class AttentionGradient(ModuleGradient):
    """The gradient of one peer's batch, with attention computed in C."""

    gains = False
    """Whether a call used attention that C supports and that requires a gradient."""

    def _outputs(self, x: Tensor) -> Tensor:
        # Torch never takes its fast path inside a mode, but checking for it is slow.
        allowed = mha.get_fastpath_enabled()
        mha.set_fastpath_enabled(False)
        try:
            with _CompiledAttentionMode() as mode:
                outputs = super()._outputs(x)
        finally:
            mha.set_fastpath_enabled(allowed)
        self.gains = mode.gains
        return outputs


class _CompiledAttentionMode(TorchFunctionMode):
    """Intercepts attention, linear and dropout calls whose arguments C supports."""

    gains = False

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        own, kwargs = _OWN.get(func), kwargs or {}
        found = None if own is None else own(*args, **kwargs)
        if found is None:
            return func(*args, **kwargs)
        if own in (_dot_product_attention, _multi_head_attention):
            self.gains |= (
                found[0] if own is _multi_head_attention else found
            ).requires_grad
        return found


class _AttentionCall(NamedTuple):
    """The arguments of one attention call.

    Attributes:
        scores: Numbers of samples, heads, queries and keys.
        lay: Locates queries, keys and values in the inputs or in their gradients.
        lay_out: Locates the heads in the output.
    """

    scores: tuple[int, int, int, int]
    width: int
    causal: bool
    scale: float | None
    dropout: float
    lay: Callable[[Sequence[Tensor]], Iterable[_Heads]]
    lay_out: Callable[[Tensor], _Heads]


def _dropout(x: Tensor, p: float, training: bool, inplace: bool) -> Tensor | None:
    if not (training and 0 < p < 1 and are_c_compatible(x)):
        return None
    mask = draw_mask(torch.empty_like(x), 1 - p)
    return x.mul_(mask) if inplace else x * mask


def _dot_product_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    **others: Any,
) -> Tensor | None:
    """Return ``scaled_dot_product_attention``, or None to fall back to torch."""
    mask = attn_mask
    if mask is not None and mask.dtype == torch.bool:
        mask = torch.zeros_like(mask, dtype=query.dtype).masked_fill_(~mask, -torch.inf)
    if (
        any(others.values())
        or (is_causal and mask is not None)
        or not are_c_compatible(query, key, value, mask)
        or {query.ndim, key.ndim} != {4}
    ):
        return None
    rows, heads, queries, width = query.shape
    scores = rows, heads, queries, key.shape[2]
    lay = functools.partial(map, _heads_struct)
    task = _AttentionCall(
        scores, width, is_causal, scale, dropout_p, lay, _heads_struct
    )
    if not key.shape == value.shape == (rows, heads, scores[3], width):
        return None
    if not _is_supported(task, mask):
        return None
    order = [0, 1, 2] if dropout_p else sorted(range(3), key=query.stride, reverse=True)
    new = functools.partial(torch.empty_permuted, query.shape, (*order, 3))
    found: Tensor = _AttentionFunction.apply(task, new, mask, query, key, value)
    return found


def _multi_head_attention(
    *given: Any,
    training: bool,
    key_padding_mask: Tensor | None,
    attn_mask: Tensor | None,
    is_causal: bool,
    average_attn_weights: bool,
    **others: Any,
) -> tuple[Tensor, None] | None:
    """Return ``multi_head_attention_forward``, or None to fall back to torch."""
    query, key, value, size, heads, weight, bias, *rare, dropout, last, shift = given
    causal, padding = is_causal and key_padding_mask is None, key_padding_mask
    if (
        any(one is not None and one is not False for one in (*rare, *others.values()))
        or (is_causal and attn_mask is None)
        or not are_c_compatible(query, key, value, weight, attn_mask, padding)
        or {query.ndim, key.ndim} != {3}
    ):
        return None
    (queries, rows, _), keys, width = query.shape, key.shape[0], size // heads
    mask = None if causal else attn_mask
    if (
        not key.shape == value.shape == (keys, rows, width * heads)
        or weight.shape != (3 * size, size)
        or (padding is not None and padding.shape != (rows, keys))
    ):
        return None
    if mask is not None and mask.shape != (queries, keys):
        if mask.shape != (rows * heads, queries, keys):
            return None
        mask = mask.unflatten(0, (rows, heads))
    if padding is not None:
        mask = padding[:, None, None] if mask is None else padding[:, None, None] + mask
    turned = not query.is_contiguous()  # batch first; transposing back avoids a copy

    def lay(parts: Sequence[Tensor]) -> list[_Heads]:
        starts = range(0, parts[0].shape[2], size)
        return [
            _packed_heads_struct(p, width, turned, at) for p in parts for at in starts
        ]

    scores = rows, heads, queries, keys
    lay_out = functools.partial(_packed_heads_struct, width=width)
    task = _AttentionCall(scores, width, causal, None, dropout * training, lay, lay_out)
    if not _is_supported(task, mask):
        return None
    layers: Any = [(query, weight, bias)]
    if not (query is key is value):
        biases = [None] * 3 if bias is None else bias.chunk(3)
        layers = zip((query, key, value), weight.chunk(3), biases, strict=True)
    parts = [linear(x.transpose(0, 1) if turned else x, *own) for x, *own in layers]
    new = functools.partial(torch.empty, queries, rows, size)
    return linear(_AttentionFunction.apply(task, new, mask, *parts), last, shift), None


_OWN: dict[Callable[..., Any], Callable[..., Any]] = {
    functional.dropout: _dropout,
    functional.linear: linear,
    functional.scaled_dot_product_attention: _dot_product_attention,
    functional.multi_head_attention_forward: _multi_head_attention,
}


def _is_supported(task: _AttentionCall, mask: Tensor | None) -> bool:
    if mask is not None:
        sides = zip(reversed(mask.shape), reversed(task.scores), strict=False)
        spreads = all(side in (1, whole) for side, whole in sides)
        if mask.requires_grad or not (spreads and 2 <= mask.ndim <= 4):
            return False
    return min(*task.scores, task.width) > 0 and 0 <= task.dropout < 1


class _AttentionFunction(torch.autograd.Function):
    """Attention on strided tensors without copies; ``new`` allocates the output."""

    @staticmethod
    def forward(
        ctx: Any,
        task: _AttentionCall,
        new: Callable[..., Tensor],
        mask: Any,
        *parts: Tensor,
    ) -> Tensor:
        out, kept = new(dtype=parts[0].dtype), None
        if mask is not None:
            mask = mask.expand(task.scores)
        if task.dropout:
            kept = draw_mask(out.new_empty(task.scores), 1 - task.dropout)
        ctx.task = task
        ctx.save_for_backward(mask, kept, *parts)
        _run_attention_pass_in_c(
            "attention_forth", task, (mask, kept, *parts), task.lay_out(out)
        )
        return out

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, of_out: Tensor) -> tuple[Tensor | None, ...]:
        task, given = ctx.task, ctx.saved_tensors
        found = list(map(torch.empty_like, given[2:]))
        _run_attention_pass_in_c(
            "attention_back", task, given, task.lay_out(of_out), *task.lay(found)
        )
        return None, None, None, *found


def _run_attention_pass_in_c(
    name: str, task: _AttentionCall, given: Sequence[Any], *more: _Heads
) -> None:
    """Run the forward or backward pass in C."""
    mask, kept, *parts = given
    code = _load_typed_library(parts[0].dtype)
    scale = task.width**-0.5 if task.scale is None else task.scale
    numbers = *task.scores, task.width, task.causal, scale
    layer = _Attention(
        *numbers, *task.lay(parts), _heads_struct(mask), _heads_struct(kept)
    )
    memory = bytearray(code.attention_room(layer))
    layer.memory = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    getattr(code, name)(layer, *more)


def _heads_struct(x: Tensor | None) -> _Heads:
    return _Heads() if x is None else _Heads(x.data_ptr(), *x.stride())


def _packed_heads_struct(
    x: Tensor, width: int, turned: bool = False, at: int = 0
) -> _Heads:
    """Describe the heads of (steps, rows, F), or batch first, from column ``at``."""
    down, row, right = x.stride()
    down, row = (row, down) if turned else (down, row)
    place = x.data_ptr() + at * right * x.element_size()
    return _Heads(place, row, width * right, down, right)


@functools.cache
def _load_typed_library(dtype: torch.dtype) -> ctypes.CDLL:
    """Load the library and declare its function signatures."""
    found = load_library(str(dtype).removeprefix("torch."))
    layer, heads = ctypes.POINTER(_Attention), ctypes.POINTER(_Heads)
    found.attention_room.argtypes = (layer,)
    found.attention_room.restype = ctypes.c_int64
    for passes, count in ((found.attention_forth, 1), (found.attention_back, 4)):
        passes.argtypes, passes.restype = (layer, *[heads] * count), None
    return found
