"""Progress of long work: a bar in terminals and notebooks, lines in log files.

Work is wrapped in ``phase`` blocks, which only count. A background thread reads the
counts once the outermost phase has taken ``QUIET_SECONDS``, so a phase that waits in
one long call is shown too. Nested phases share one line, outermost first.
"""

import atexit
import html
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from itertools import pairwise
from time import monotonic
from typing import Any, TextIO

from dfl_unlearn._core import validate
from dfl_unlearn._core.context_variables import temporarily_set

QUIET_SECONDS = 2.0
SWITCH = "DFL_UNLEARN_PROGRESS"
"""Environment variable; the value ``0`` turns all progress off."""

_NESTED_QUIET_SECONDS = 0.5  # shorter nested phases would only flicker
_TICK_SECONDS = 0.25
_LINE_SECONDS = (5.0, 60.0)  # shortest and longest pause between two lines of a log
_BAR_CELLS = 10


_SHOWN: ContextVar[bool] = ContextVar("progress", default=True)


class Phase:
    """The counts of one piece of work. All attributes may be set while it runs.

    Attributes:
        label: What is being done, e.g. ``training``. Always shown as plain text.
        total: Number of units of work; None if unknown.
        unit: Plural name of the units, e.g. ``rounds``.
        done: Number of finished units.
        detail: Text after the counts, or a function that returns it when it is shown.
        elsewhere: Progress of a part of the work that another process does.
        estimate: Function that returns the remaining seconds, or None if unknown. By
            default they follow from the rate so far.
    """

    def __init__(
        self, label: str, total: int | None = None, *, unit: str = "", done: int = 0
    ) -> None:
        """Start the clock, with ``done`` units finished earlier."""
        self.label, self.total, self.unit, self.done = label, total, unit, done
        self.detail: str | Callable[[], str] = ""
        self.elsewhere = ""
        self.estimate: Callable[[], float | None] = self._seconds_left
        self.begun = monotonic()
        self.thread = threading.get_ident()
        self._done_before = done

    def advance(self, units: int = 1) -> None:
        """Count finished units."""
        self.done += units

    def open(self) -> None:
        """Show the phase from now on, unless progress is turned off."""
        if _SHOWN.get() and os.environ.get(SWITCH) != "0":
            _display.add(self)

    def close(self, *, finished: bool = False) -> None:
        """Stop showing the phase and any that were left open inside it."""
        _display.remove(self, finished=finished)

    def text(self, *, timed: bool, detailed: bool) -> str:
        """Return the label and counts, optionally with the detail and the time."""
        parts = []
        if self.total:
            parts.append(f"{self.done:,} of {self.total:,} {self.unit}".rstrip())
        elif self.done:
            parts.append(f"{self.done:,} {self.unit}".rstrip())
        if detailed:
            parts.append(self.detail if isinstance(self.detail, str) else self.detail())
        if timed and (left := self.estimate()):
            parts.append(f"about {format_duration(left)} left")
        elif timed:
            parts.append(f"{format_duration(monotonic() - self.begun)} so far")
        said = ", ".join(filter(None, parts))
        return f"{self.label}: {said}" if said else self.label

    def _seconds_left(self) -> float | None:
        done = self.done
        if not self.total or not self._done_before < done < self.total:
            return None
        taken = monotonic() - self.begun
        return taken / (done - self._done_before) * (self.total - done)


@contextmanager
def phase(label: str, total: int | None = None, *, unit: str = "") -> Iterator[Phase]:
    """Show the progress of the enclosed work if it takes long; see ``Phase``."""
    work, finished = Phase(label, total, unit=unit), False
    try:
        work.open()
        yield work
        finished = True
    finally:
        work.close(finished=finished)


def counted[T](items: Sequence[T], label: str, unit: str) -> Iterator[T]:
    """Yield items as a phase within an enclosing ``phase``; without one, only yield.

    The enclosing phase ends this one even if the iterator is abandoned.
    """
    if not _display.phases:
        yield from items
        return
    with phase(label, len(items), unit=unit) as work:
        for item in items:
            yield item
            work.advance()


@contextmanager
def showing_progress(shown: bool) -> Iterator[None]:
    """Hide all phases in the block unless ``shown``; inner blocks cannot undo it."""
    with temporarily_set(_SHOWN, shown and _SHOWN.get()):
        yield


def progress_is_shown() -> bool:
    """Return False within a ``showing_progress(False)`` block."""
    return _SHOWN.get()


@contextmanager
def progress_paused() -> Iterator[None]:
    """Erase a terminal's bar, so that the block can print whole lines."""
    with _display.lock:
        if isinstance(_display.output, _TerminalBar):
            with suppress(OSError, ValueError):
                _display.output.close("")
        yield


def relay_progress(send: Callable[[str], None]) -> None:
    """Pass this process's progress to ``send`` as text, in place of showing it."""
    _display.relay = _Relay(send)


def format_duration(seconds: float) -> str:
    """Format a duration, e.g. ``40 s``, ``12 min`` or ``3 h 5 min``."""
    if seconds < 90:
        return f"{max(1, round(seconds))} s"
    minutes = round(seconds / 60)
    if minutes < 90:
        return f"{minutes} min"
    return f"{minutes // 60} h {minutes % 60} min"


def _describe(phases: list[Phase], *, detailed: bool = True) -> list[str]:
    """Return one text per phase, followed by the progress of other processes."""
    texts = [
        each.text(timed=bool(each.total) or each is phases[-1], detailed=detailed)
        for each in phases
    ]
    texts += (part for each in phases for part in each.elsewhere.split(" > ") if part)
    return [_one_line(text) for text in texts]


def _one_line(text: str) -> str:
    return validate.strip_control_chars(" ".join(text.split()))


def _finished_share(phases: list[Phase]) -> float | None:
    """Return the finished share of the outermost phase that has a total."""
    shares = [each.done / total for each in phases if (total := each.total)]
    return min(max(shares[0], 0.0), 1.0) if shares else None


class _LogLines:
    """Lines that begin with ``...`` and become rarer as the work goes on."""

    def __init__(self, stream: TextIO) -> None:
        self._stream, self._due = stream, 0.0
        self._begun = monotonic()

    def show(self, phases: list[Phase]) -> None:
        taken = monotonic() - self._begun
        if taken >= self._due:
            self._due = taken + min(max(_LINE_SECONDS[0], taken / 4), _LINE_SECONDS[1])
            self._write(" > ".join(_describe(phases)))

    def close(self, summary: str) -> None:
        if summary:
            self._write(summary)

    def _write(self, line: str) -> None:
        self._stream.write(f"... {line}\n")
        self._stream.flush()


class _TerminalBar:
    """One line that is redrawn in place.

    It neither hides the cursor nor redirects output, so a killed process leaves the
    terminal intact.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream, self._drawn = stream, False

    def show(self, phases: list[Phase]) -> None:
        from rich.cells import cell_len, set_cell_size

        share, bar = _finished_share(phases), ""
        if share is not None:
            full = round(share * _BAR_CELLS)
            utf = (self._stream.encoding or "").lower().startswith("utf")
            on, off = "█░" if utf else "#-"
            bar = f"{on * full}{off * (_BAR_CELLS - full)} "
        width = self._columns() - 2  # a line that wraps cannot be redrawn
        texts = _describe(phases)
        if cell_len(bar + " > ".join(texts)) > width:
            texts = _describe(phases, detailed=False)
        while cell_len(bar + " > ".join(texts)) > width and (
            bare := [text for text in texts[:-1] if ":" not in text]
        ):
            texts.remove(bare[0])  # a label without counts says least
        line = bar + " > ".join(texts)
        self._drawn = True
        self._write(set_cell_size(line, min(cell_len(line), width)) + " ")

    def close(self, summary: str) -> None:
        if self._drawn:
            self._write("")
            self._drawn = False

    def _columns(self) -> int:
        try:
            return max(os.get_terminal_size(self._stream.fileno()).columns or 80, 3)
        except OSError, ValueError:
            return 80

    def _write(self, line: str) -> None:
        self._stream.write(f"\r\x1b[K{line}")
        self._stream.flush()


class _NotebookBar:
    """An output of the running cell that is updated in place; needs no widgets."""

    def __init__(self, display: Callable[..., Any]) -> None:
        self._display, self._handle = display, None

    def show(self, phases: list[Phase]) -> None:
        rows = []
        texts = _describe(phases)
        for k, text in enumerate(texts):
            share = _finished_share(phases[k : k + 1])
            value = "" if share is None else f' value="{share:.3f}"'
            rows.append(
                f"<div><progress{value}></progress> <code>{html.escape(text)}</code>"
                "</div>"
            )
        self._publish({"text/plain": " > ".join(texts), "text/html": "".join(rows)})

    def close(self, summary: str) -> None:
        self._publish({"text/plain": "", "text/html": ""})

    def _publish(self, bundle: dict[str, str]) -> None:
        if self._handle is None:
            self._handle = self._display(bundle, raw=True, display_id=True)
        else:
            self._handle.update(bundle, raw=True)


class _Relay:
    """Text for another process to show."""

    def __init__(self, send: Callable[[str], None]) -> None:
        self._send = send

    def show(self, phases: list[Phase]) -> None:
        self._send(" > ".join(_describe(phases)))

    def close(self, summary: str) -> None:
        pass


_Output = _LogLines | _TerminalBar | _NotebookBar | _Relay


def _choose_output() -> _Output:
    """Return the output that suits standard error.

    Child processes write lines, because their bars would overwrite each other.
    """
    processes = sys.modules.get("multiprocessing")
    if _display.forked or (processes and processes.parent_process() is not None):
        return _LogLines(sys.stderr)
    ipython = sys.modules.get("IPython")
    if ipython and hasattr(ipython.get_ipython(), "kernel"):
        return _NotebookBar(sys.modules["IPython.display"].display)
    if sys.stderr.isatty() and os.environ.get("TERM") != "dumb":
        return _TerminalBar(sys.stderr)
    return _LogLines(sys.stderr)


class _Display:
    """The open phases of this process, and the thread that shows them."""

    def __init__(self, *, forked: bool = False) -> None:
        self.forked = forked
        self.lock = threading.RLock()
        self.phases: list[Phase] = []
        self.output: _Output | None = None
        self.relay: _Relay | None = None
        self._ended = threading.Event()

    def add(self, work: Phase) -> None:
        with self.lock:
            self.phases.append(work)
            if len(self.phases) == 1:
                self._ended = threading.Event()
                self.start_thread()

    def remove(self, work: Phase, *, finished: bool) -> None:
        with self.lock:
            if work not in self.phases:
                return
            k = self.phases.index(work)
            self.phases[k:] = [p for p in self.phases[k:] if p.thread != work.thread]
            if not self.phases:
                taken = format_duration(monotonic() - work.begun)
                self.end(f"{work.label}: done in {taken}" if finished else "")

    def end(self, summary: str = "") -> None:
        with self.lock:
            self._ended.set()
            output, self.output, self.phases = self.output, None, []
            if output is not None:
                with suppress(Exception):  # as in ``refresh``
                    output.close(_one_line(summary))

    def start_thread(self) -> None:
        # A notebook assigns a thread's output to the cell that started the thread.
        thread = threading.Thread(
            target=copy_context().run,
            args=(self._refresh_until, self._ended),
            name="dfl-unlearn progress",
            daemon=True,
        )
        with suppress(RuntimeError):  # the process may start no more threads
            thread.start()

    def _refresh_until(self, ended: threading.Event) -> None:
        # Otherwise this thread would take a Ctrl-C that the main thread has blocked.
        if hasattr(signal, "pthread_sigmask"):
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
        pause = QUIET_SECONDS
        while not ended.wait(pause):
            self.refresh()
            pause = _TICK_SECONDS

    def refresh(self) -> None:
        # A closed or missing stream must not disturb the work.
        with self.lock, suppress(Exception):
            if phases := self.visible():
                self.output = self.output or self.relay or _choose_output()
                self.output.show(phases)

    def visible(self) -> list[Phase]:
        """Return the phases to show; one that only wraps its namesake is left out."""
        now = monotonic()
        if not self.phases or now - self.phases[0].begun < QUIET_SECONDS:
            return []
        old = [p for p in self.phases if now - p.begun >= _NESTED_QUIET_SECONDS]
        wrappers = [
            outer
            for outer, inner in pairwise(old)
            if outer.label == inner.label and outer.total in (None, inner.total)
        ]
        return [each for each in old if each not in wrappers]


_display = _Display()


def _reset_after_fork() -> None:
    global _display
    _display = _Display(forked=True)


if hasattr(os, "register_at_fork"):
    # The lock keeps a fork from copying a half-written line.
    os.register_at_fork(
        before=lambda: _display.lock.acquire(),
        after_in_parent=lambda: _display.lock.release(),
        after_in_child=_reset_after_fork,
    )
atexit.register(lambda: _display.end())
