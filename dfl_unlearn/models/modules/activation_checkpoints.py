"""Forward passes that keep their activations despite ``torch.utils.checkpoint``.

A checkpoint repeats part of the forward pass during the backward pass. By then the
module has lost the parameters and the training mode of the call, so the gradient would
be wrong. Torch has no switch for this, so both of its implementations are replaced for
the duration of a call.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from threading import Lock
from types import SimpleNamespace

import torch
from torch.utils import checkpoint

from dfl_unlearn.errors import DependencyError


def _no_recomputation(*_: object, **__: object) -> Iterator[None]:
    yield


_DIRECT = {
    "CheckpointFunction": SimpleNamespace(apply=lambda call, _, *args: call(*args)),
    "_checkpoint_without_reentrant_generator": _no_recomputation,
    "_checkpoint_without_reentrant_generator_impl": _no_recomputation,
}
_ORIGINAL = {name: x for name, x in vars(checkpoint).items() if name in _DIRECT}
_LOCK = Lock()
_calls = 0  # in progress, in all threads


@contextmanager
def without_checkpoints() -> Iterator[None]:
    """Make ``checkpoint(function, *args)`` a plain call of the function."""
    _count_calls(1)
    try:
        with nullcontext() if _is_replaceable() else _refusing_checkpoints():
            yield
    finally:
        _count_calls(-1)


def _is_replaceable() -> bool:
    """Return whether torch has one of the private generators that are replaced."""
    return any(name.startswith("_") for name in _ORIGINAL)


@contextmanager
def _refusing_checkpoints() -> Iterator[None]:
    """Refuse only a module that takes a checkpoint, by the hooks that this needs."""
    message = (
        "torch: must have _checkpoint_without_reentrant_generator for a module with "
        f"activation checkpoints, got {torch.__version__} without it; turn them off, "
        "or install the version in constraints.txt"
    )
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks(message):
            yield
    except RuntimeError as error:
        if message not in str(error):
            raise
        raise DependencyError(message) from None


def _count_calls(change: int) -> None:
    global _calls
    with _LOCK:
        _calls += change
        for name, original in _ORIGINAL.items():
            setattr(checkpoint, name, _DIRECT[name] if _calls else original)
