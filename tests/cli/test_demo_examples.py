"""The demo's examples are the same with and without a second process."""

import shutil
import sys

import psutil
import pytest

from dfl_unlearn.cli import demo_examples


@pytest.fixture(autouse=True)
def two_cores(monkeypatch):
    monkeypatch.setattr(demo_examples, "cores", lambda: 2)


@pytest.mark.long
def test_the_second_process_gives_the_same_texts(monkeypatch):
    with demo_examples.examples_in_background() as examples:
        wanted = demo_examples.run_examples()
        monkeypatch.delattr(demo_examples, "run_examples")
        assert examples() == wanted


@pytest.mark.parametrize(
    ("cores", "python"),
    [(1, sys.executable), (2, shutil.which("false")), (2, "no-such-python")],
    ids=["one core", "process fails", "process cannot start"],
)
def test_without_a_second_process_the_examples_run_here(cores, python, monkeypatch):
    monkeypatch.setattr(demo_examples, "cores", lambda: cores)
    monkeypatch.setattr(sys, "executable", python)
    monkeypatch.setattr(demo_examples, "run_examples", lambda: "here")
    with demo_examples.examples_in_background() as examples:
        assert examples() == "here"


def test_leaving_early_ends_the_second_process():
    before = set(psutil.Process().children())
    with demo_examples.examples_in_background():
        (child,) = set(psutil.Process().children()) - before
    assert not child.is_running()
