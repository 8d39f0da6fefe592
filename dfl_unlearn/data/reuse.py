"""Reuse of the last dataset, split, digest and shadow runs in a sweep or evaluation."""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from torch import Tensor

from dfl_unlearn._core.context_variables import temporarily_set

_LAST: ContextVar[dict[str, tuple[object, Any]] | None] = ContextVar(
    "_LAST", default=None
)


@contextmanager
def reusing_data(results: dict[str, Any] | None = None) -> Iterator[None]:
    """Enable ``last_result`` for a block in which files and samples do not change.

    Blocks that are given the same ``results`` continue each other.
    """
    outer = _LAST.get() if results is None else results
    with temporarily_set(_LAST, {} if outer is None else outer):
        yield


def last_result[T](kind: str, key: object, compute: Callable[[], T]) -> T:
    """Return ``compute()``, or the block's last result of this kind if keys agree."""
    last = _LAST.get()
    if last is None:
        return compute()
    if kind not in last or last[kind][0] != key:
        last.pop(kind, None)  # frees its memory first
        last[kind] = key, compute()
    result: T = last[kind][1]
    return result


def tensor_identity(tensor: Tensor) -> object:
    """Return a key that is equal only for this tensor, until PyTorch modifies it."""
    if tensor.is_inference():  # it does not count its modifications
        return object()
    # The key keeps the reference alive, so no other tensor can get one with this id.
    reference = weakref.ref(tensor)
    return id(reference), tensor._version, reference
