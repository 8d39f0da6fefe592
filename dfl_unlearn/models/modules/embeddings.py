"""Support for embedding layers, whose inputs are token or category indices.

Samples are stored as floats, which represent every integer up to 2^24. They are
converted back to integers before an embedding.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from torch import nn

from dfl_unlearn.errors import InvalidArgumentError

_CHECKING: ContextVar[bool] = ContextVar("tokens", default=False)


def add_token_cast_hooks(module: nn.Module) -> None:
    """Make a module's embeddings accept integer indices stored as floats."""
    for layer in module.modules():
        if type(layer).forward in (nn.Embedding.forward, nn.EmbeddingBag.forward):
            layer.register_forward_pre_hook(_as_tokens)


@contextmanager
def rejecting_non_integer_tokens() -> Iterator[None]:
    """Reject non-integer tokens in this block; batched steps cannot check values."""
    token = _CHECKING.set(True)
    try:
        yield
    finally:
        _CHECKING.reset(token)


def _as_tokens(_: nn.Module, given: tuple[Any, ...]) -> tuple[Any, ...]:
    if not given or not given[0].is_floating_point():
        return given
    tokens = given[0].long()
    if _CHECKING.get() and len(others := given[0][tokens != given[0]]):
        raise InvalidArgumentError(
            f"inputs: must be integers for an embedding, got {float(others[0]):g}; "
            "give token indices as int64, not scaled and not as bytes"
        )
    return tokens, *given[1:]
