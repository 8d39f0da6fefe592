"""Graceful shutdown on SIGINT and SIGTERM without losing training progress.

Inside ``defer_signals`` the first signal is only recorded, so that the training
loop can finish its round and write a checkpoint. A round that outlasts the grace period
is abandoned. Elsewhere the first signal stops the program immediately, and a second
signal always does. This is safe because the files on disk are valid at all times.
"""

import multiprocessing
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import wait
from typing import Any

GRACE_S = 5.0
"""Grace period: the seconds a round may continue after a signal."""

_AT_ONCE = "interrupted; no completed work is lost"
_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class StoppedError(BaseException):
    """A stop signal was received; ``except Exception`` does not catch this.

    ``exit_code`` is 128 plus the signal's number.
    """

    def __init__(self, signum: int, message: str) -> None:
        """Store the signal and the message for the user."""
        super().__init__(message)
        self.signum = signum
        self.exit_code = 128 + signum


class _SignalState:
    """State shared between the signal handlers and the training loop."""

    asked: int | None = None
    between_rounds = False
    installed = False


_watch = _SignalState()


@contextmanager
def raise_on_signals() -> Iterator[None]:
    """Convert SIGINT and SIGTERM into ``StoppedError`` within this context."""
    in_main_thread = threading.current_thread() is threading.main_thread()
    if not in_main_thread or not hasattr(signal, "SIGALRM"):  # Windows lacks it
        yield
        return
    before = {number: signal.getsignal(number) for number in _SIGNALS}
    alarm = signal.getsignal(signal.SIGALRM)
    _watch.asked, _watch.between_rounds, _watch.installed = None, False, True
    _install_handlers()
    try:
        yield
    except Exception as error:
        if _watch.asked is None:
            raise
        raise StoppedError(_watch.asked, _AT_ONCE) from error
    finally:
        _watch.asked, _watch.installed = None, False
        signal.setitimer(signal.ITIMER_REAL, 0)
        for number, handler in {**before, signal.SIGALRM: alarm}.items():
            if handler is not None:
                signal.signal(number, handler)


@contextmanager
def defer_signals() -> Iterator[None]:
    """Defer the first signal within this context; poll it with ``asked``."""
    before, _watch.between_rounds = _watch.between_rounds, _watch.installed
    if _watch.installed:
        _install_handlers()  # Ray replaces the handlers with its own
    try:
        yield
    finally:
        _watch.between_rounds = before


@contextmanager
def hold_signals() -> Iterator[None]:
    """Deliver SIGINT or SIGTERM to its handler only when this context ends.

    Use it around code that an exception must not interrupt. A second signal delivers
    both at once. Unlike ``defer_signals``, this works with any program's handlers.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    handlers = {number: signal.getsignal(number) for number in _SIGNALS}
    held: list[int] = []

    def hold(signum: int, frame: Any) -> None:
        held.append(signum)
        if len(held) > 1:
            deliver()

    def deliver() -> None:
        for number, handler in handlers.items():
            if handler is not None:
                signal.signal(number, handler)
        while held:
            signal.raise_signal(held.pop(0))

    try:
        for number, handler in handlers.items():
            if handler is not None:  # one installed from C could not be restored
                signal.signal(number, hold)
        yield
    finally:
        deliver()


def exit_with_parent() -> None:
    """Exit this process when its parent exits, for whatever reason."""
    program = multiprocessing.parent_process()
    assert program is not None

    def watch() -> None:
        wait([program.sentinel])
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


def pending_signal() -> int | None:
    """Return the pending signal, if any, and cancel the grace timer."""
    if _watch.asked is not None:
        signal.setitimer(signal.ITIMER_REAL, 0)
    return _watch.asked


def _install_handlers() -> None:
    for number in _SIGNALS:
        signal.signal(number, _on_signal)
    signal.signal(signal.SIGALRM, _on_alarm)


def _on_signal(signum: int, frame: Any) -> None:
    if _watch.asked is not None:
        os._exit(128 + signum)
    _watch.asked = signum
    if not _watch.between_rounds:
        raise StoppedError(signum, _AT_ONCE)
    signal.setitimer(signal.ITIMER_REAL, GRACE_S)


def _on_alarm(signum: int, frame: Any) -> None:
    if _watch.asked is not None and _watch.between_rounds:
        raise StoppedError(
            _watch.asked,
            f"interrupted; the round took over {GRACE_S:g} s and was abandoned",
        )
