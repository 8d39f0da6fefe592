"""Control of the number of BLAS threads, which affects the last bits of results."""

import functools
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch

_LIMIT: ContextVar[int | None] = ContextVar("_LIMIT", default=None)
BLAS_FIELDS = ("internal_api", "version", "architecture", "num_threads")
"""Fields reported per BLAS library, in the order used by digests."""


@contextmanager
def limited_threads(threads: int) -> Iterator[None]:
    """Run a block with ``threads`` threads in torch and every BLAS, then restore.

    Nested blocks with the same number are free. This matters because locating the BLAS
    libraries takes milliseconds, and an audit enters thousands of blocks.
    """
    if _LIMIT.get() == threads and torch.get_num_threads() == threads:
        yield
        return
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    token = _LIMIT.set(threads)
    try:
        with _threadpool_controller(len(sys.modules)).limit(limits=threads):
            yield
    finally:
        _LIMIT.reset(token)
        torch.set_num_threads(before)


def blas_report() -> list[dict[str, Any]]:
    """Return name, version, kernels and threads of every BLAS that training may use.

    SciPy's bundled copy is omitted: training does not use it, and whether it is loaded
    depends on the program's other imports.
    """
    rows = [
        {key: pool.get(key) for key in BLAS_FIELDS}
        for pool in _threadpool_controller(len(sys.modules)).info()
        if pool.get("user_api") == "blas"
        and "scipy.libs" not in str(pool.get("filepath"))
    ]
    return sorted(rows, key=str)


@functools.lru_cache(maxsize=1)
def _threadpool_controller(modules: int) -> Any:
    """Return the thread-pool controller, refreshed after any import."""
    from threadpoolctl import ThreadpoolController

    return ThreadpoolController()
