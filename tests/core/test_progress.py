"""The progress mechanism, on a fake clock."""

import io
import os
import signal
import sys
import threading
import warnings
from types import SimpleNamespace

import pytest
from rich.cells import cell_len

from dfl_unlearn._core import progress
from dfl_unlearn._core.progress import (
    Phase,
    counted,
    phase,
    progress_paused,
    relay_progress,
    showing_progress,
)

ERASE = "\r\x1b[K"


class Terminal(io.StringIO):
    encoding = "utf-8"

    def isatty(self):
        return True


@pytest.fixture
def wait(progress_clock):
    return progress_clock.wait


def use_terminal(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", Terminal())
    return sys.stderr


def test_nothing_is_shown_for_two_seconds(wait, capsys):
    with phase("short"):
        wait(1.9)
    wait(5)
    assert capsys.readouterr() == ("", "")
    with phase("evaluating", 4, unit="models") as work:
        work.advance()
        wait(2)
    assert capsys.readouterr() == (
        "",
        "... evaluating: 1 of 4 models, about 6 s left\n... evaluating: done in 2 s\n",
    )


def test_short_nested_phases_add_up_and_namesakes_merge(wait, capsys):
    with phase("comparing"):
        with phase("first"):
            wait(1.5)
        with phase("solving"), phase("solving"):
            wait(1)
    assert capsys.readouterr().err.startswith("... comparing > solving: 1 s so far\n")


def test_an_inner_block_cannot_turn_progress_back_on(wait, capsys):
    with showing_progress(False), showing_progress(True), phase("hidden"):
        wait(9)
    assert not capsys.readouterr().err


def test_the_environment_turns_progress_off(wait, capsys, monkeypatch):
    monkeypatch.setenv("DFL_UNLEARN_PROGRESS", "0")
    with phase("hidden"):
        wait(9)
    assert not capsys.readouterr().err


def test_an_interrupt_erases_the_bar_and_ends_abandoned_phases(wait, monkeypatch):
    screen = use_terminal(monkeypatch)
    items = counted(range(4), "inner", "steps")

    def work():
        with phase("outer"):
            next(items), next(items)
            wait(3)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        work()
    wait(9)
    line = "██░░░░░░░░ outer > inner: 1 of 4 steps, about 9 s left "
    assert screen.getvalue() == ERASE + line + ERASE


def test_an_iterator_alone_starts_no_phase(wait, capsys):
    items = counted("ab", "inner", "steps")
    assert next(items) == "a"
    wait(9)
    assert not capsys.readouterr().err


def test_a_failed_phase_is_not_called_done(wait, capsys):
    def work():
        with phase("solving"):
            wait(3)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        work()
    assert capsys.readouterr().err == "... solving: 3 s so far\n"


def test_a_bar_stays_plain_text_on_one_line(wait, monkeypatch):
    screen = use_terminal(monkeypatch)
    with phase("[/red]{x}\x1b[2J\n" + "界" * 90, 2):
        wait(3)
        line = screen.getvalue().removeprefix(ERASE)
    assert line.startswith("░░░░░░░░░░ [/red]{x}[2J 界")
    assert cell_len(line) < 80


def test_a_narrow_bar_keeps_the_counts_and_the_time(wait, monkeypatch):
    screen = use_terminal(monkeypatch)
    with phase("a long name " * 4), phase("training", 2, unit="rounds") as work:
        work.advance()
        work.detail = "a long detail " * 4
        wait(3)
        assert screen.getvalue().endswith("░ training: 1 of 2 rounds, about 3 s left ")


def test_a_printed_line_does_not_run_into_the_bar(wait, monkeypatch):
    screen = use_terminal(monkeypatch)
    with phase("solving"):
        wait(3)
        with progress_paused():
            screen.write("warning\n")
    assert screen.getvalue() == f"{ERASE}solving: 3 s so far {ERASE}warning\n"


def test_a_notebook_gets_one_escaped_output_that_is_cleared(wait, monkeypatch, capsys):
    shown, updates = [], []

    def display(bundle, **options):
        shown.append(bundle["text/html"])
        return SimpleNamespace(update=lambda new, raw: updates.append(new["text/html"]))

    ipython = SimpleNamespace(get_ipython=lambda: SimpleNamespace(kernel=object()))
    monkeypatch.setitem(sys.modules, "IPython", ipython)
    monkeypatch.setitem(
        sys.modules, "IPython.display", SimpleNamespace(display=display)
    )
    with phase("<b>", 2) as work:
        wait(3)
        work.advance()
        wait(1)
    (first,) = shown
    assert "&lt;b&gt;: 0 of 2" in first
    assert '<progress value="0.500">' in updates[0]
    assert updates[1:] == [""]
    assert not capsys.readouterr().err


def test_a_closed_stream_does_not_disturb_the_work(wait, monkeypatch):
    screen = use_terminal(monkeypatch)
    with phase("solving"):
        wait(3)
        screen.close()
        wait(3)
    assert not progress._display.phases


def test_a_worker_relays_in_place_of_writing(wait, capsys):
    sent = []
    relay_progress(sent.append)
    with phase("case"), phase("evaluating"):
        wait(3)
    assert sent == ["case > evaluating: 3 s so far"]
    assert not capsys.readouterr().err


def test_a_forked_child_shows_only_its_own_phases_as_lines(wait, monkeypatch):
    screen = use_terminal(monkeypatch)
    with phase("parent"), warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # a fork among threads
        if not (child := os.fork()):
            try:
                Phase("child").open()
                wait(3)
            finally:
                os._exit(screen.getvalue() != "... child: 3 s so far\n")
        assert os.waitpid(child, 0)[1] == 0


def test_a_thread_shows_a_waiting_phase_takes_no_interrupt_and_ends(monkeypatch):
    monkeypatch.delenv(progress.SWITCH)
    monkeypatch.setattr(progress, "QUIET_SECONDS", 0)
    monkeypatch.setattr(progress, "_NESTED_QUIET_SECONDS", 0)
    monkeypatch.setattr(progress, "_display", progress._Display())
    seen, shown = [], threading.Event()

    def note(text):
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        seen.append((threading.current_thread(), blocked))
        shown.set()

    relay_progress(note)
    with phase("one long call"):
        assert shown.wait(60)
    thread, blocked = seen[0]
    thread.join(60)
    assert not thread.is_alive()
    assert signal.SIGINT in blocked
