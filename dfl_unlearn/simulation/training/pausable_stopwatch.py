"""The clock that times protocols: it stops during evaluation."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_OFFSET: ContextVar[float] = ContextVar("_OFFSET", default=0.0)


def read_work_clock() -> float:
    """Return the clock's reading in seconds; only differences are meaningful."""
    return time.perf_counter() + _OFFSET.get()


def add_cached_work_seconds(seconds: float) -> None:
    """Advance the clock by the duration of work whose result was read from a cache."""
    _OFFSET.set(_OFFSET.get() + seconds)


@contextmanager
def untimed() -> Iterator[None]:
    """Stop the clock for a block."""
    began = read_work_clock()
    try:
        yield
    finally:
        add_cached_work_seconds(began - read_work_clock())
