"""Fresh, pinned processes for the sides of a speed comparison."""

import multiprocessing
import os
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from typing import Any


def _pin(cores: int) -> None:
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:cores])


def call_in_new_process[T](function: Callable[..., T], *args: Any, cores: int = 1) -> T:
    """Call a function in a fresh process, on the first ``cores`` available cores."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(
        ["dfl_unlearn.simulation.simulator", "torch._dynamo"]
    )
    with ProcessPoolExecutor(1, context, _pin, (cores,)) as pool:
        return pool.submit(function, *args).result()
