"""Certificates and tables fit a terminal, and are the same wherever else they go."""

import fcntl
import os
import struct
import termios
from contextlib import contextmanager, redirect_stdout

import pytest
from networks import blobs

from dfl_unlearn import ForgetRequest, compare, simulate
from dfl_unlearn._core.terminal_text import terminal_width
from dfl_unlearn.cli import output
from dfl_unlearn.reporting.terminal import certificate_lines, influence_table_lines


@contextmanager
def terminal(columns):
    """Make standard output a pseudo-terminal of this width."""
    reader, writer = os.openpty()
    fcntl.ioctl(writer, termios.TIOCSWINSZ, struct.pack("4H", 24, columns, 0, 0))
    with open(reader), open(writer, "w") as stream, redirect_stdout(stream):
        yield


@pytest.fixture(scope="module")
def comparison():
    run = simulate("ring", blobs([6] * 4), "logistic", rounds=70)
    return compare(run, ForgetRequest.whole_peer(1), ["newton-fisher", "retrain"])


def widest(text):
    return max(map(len, text.splitlines()))


@pytest.mark.parametrize(("columns", "width"), [(132, 132), (0, 80), (5, 40)])
def test_a_terminal_without_a_usable_width_gets_one(columns, width):
    with terminal(columns):
        assert terminal_width() == width


@pytest.mark.parametrize("columns", [50, 80, 120])
def test_a_certificate_wraps_in_a_terminal_and_keeps_every_word(comparison, columns):
    certificate = comparison["newton-fisher"].certificate
    text, notebook = certificate.to_text(), certificate._repr_html_()
    unwrapped = str(certificate)
    with terminal(columns):
        wrapped = str(certificate)
        assert (certificate.to_text(), certificate._repr_html_()) == (text, notebook)
        assert widest("\n".join(certificate_lines(comparison.outcomes))) <= columns
    assert columns - 10 < widest(wrapped) <= columns < widest(unwrapped)
    assert wrapped.split() == unwrapped.split()


@pytest.mark.parametrize("columns", [50, 60, 80])
def test_a_table_continues_below_and_keeps_every_cell(comparison, columns):
    def cells(text):
        rows = (line.split() for line in text.splitlines())
        return [cell for row in rows if row[:1] == ["(before)"] for cell in row[1:]]

    with terminal(300):
        wide = str(comparison)
    with terminal(columns):
        narrow = str(comparison)
    assert widest(narrow) <= columns < widest(wide)
    assert cells(narrow) == cells(wide) != []
    assert narrow.count("guarantee\n") == wide.count("guarantee\n") == 1


def test_a_narrow_table_of_influence_keeps_the_last_round(comparison):
    with terminal(60):
        lines = influence_table_lines(comparison.run, 1)
    (head,) = (line for line in lines if line.startswith("  hops"))
    assert head.split()[3::2] == ["1", "2", "4", "70"]
    assert len(head) <= 60


def test_redirected_text_does_not_depend_on_the_window(comparison, monkeypatch, capsys):
    outcome, table = comparison["newton-fisher"], str(comparison)
    monkeypatch.setenv("COLUMNS", "50")
    monkeypatch.setattr(output, "common", output.CommonOptions(quiet=True))
    assert str(comparison) == table
    assert str(outcome.certificate).splitlines()[:3] == list(
        outcome.certificate.summary
    )
    output.print_outcome(outcome, comparison.tables[0])
    assert 90 < widest(capsys.readouterr().out) <= 100
