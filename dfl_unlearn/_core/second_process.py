"""Work done ahead in a forked process, which needs no imports and no copied inputs.

Forking is safe only in a process whose threads are known, so a program must allow it.
"""

import multiprocessing
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from multiprocessing.connection import Connection

from dfl_unlearn._core.graceful_shutdown import exit_with_parent
from dfl_unlearn._core.progress import showing_progress

FORK_ALLOWED: ContextVar[bool] = ContextVar("fork allowed", default=False)


@contextmanager
def computed_ahead[T](work: Callable[[], T]) -> Iterator[Callable[[], T | None]]:
    """Start ``work`` in a second process; yield a function that waits for its result.

    That function returns None if no process was started or if it failed; the caller
    then does the work itself. ``work`` must write nothing, since it can be killed.
    """
    if not FORK_ALLOWED.get() or sys.platform != "linux" or "ray" in sys.modules:
        yield lambda: None
        return
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=_send_result, args=(work, sender))

    @cache
    def result() -> T | None:
        found: T | None = None
        with suppress(EOFError, OSError):  # no result, or an incomplete one
            found = receiver.recv()
        return found

    with receiver, ExitStack() as stack:
        with sender, suppress(OSError):
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        yield result


def _send_result(work: Callable[[], object], sender: Connection) -> None:
    # The parent repeats failed work, and reports its error or a stop signal.
    with suppress(BaseException), showing_progress(False):
        import torch

        exit_with_parent()
        torch.set_num_threads(1)  # OpenMP's threads do not survive a fork
        sender.send(work())
