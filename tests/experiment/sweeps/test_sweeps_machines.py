"""Workers of a sweep start on machines and from programs of all kinds."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from sweep_base import tiny

from dfl_unlearn.experiment.sweeps import Sweep, process_pool, run_sweep
from dfl_unlearn.reporting.results.sweep_view import SweepView

SUPPORT = Path(__file__).parents[2] / "support"
PROGRAM = """
import sys
sys.path.insert(0, sys.argv[2])
from sweep_base import tiny
from dfl_unlearn.experiment.sweeps import Sweep, process_pool, run_sweep
run_sweep(Sweep(base=tiny(), axes={"training.rounds": [1, 2]}), sys.argv[1], jobs=2)
print(process_pool._start_method())
"""


def statuses(folder):
    return [case.status for case in SweepView.open(folder).cases]


@pytest.mark.long
def test_a_program_from_a_pipe_has_workers_also_beside_a_long_folder(
    tmp_path, monkeypatch
):
    """Its main module cannot be imported, and Python must put its socket elsewhere."""
    long = tmp_path / ("z" * 100)
    long.mkdir()
    monkeypatch.setenv("TMPDIR", str(long))
    answer = subprocess.run(
        [sys.executable, "-", str(tmp_path / "s"), str(SUPPORT)],
        input=PROGRAM,
        capture_output=True,
        text=True,
    )
    assert answer.stdout.split() == ["forkserver"], answer.stderr[-2000:]
    assert statuses(tmp_path / "s") == ["done", "done"]
    assert list(long.iterdir()) == []


@pytest.mark.long
def test_workers_import_what_the_program_does_and_not_the_working_folder(tmp_path):
    other = tmp_path / "checkout" / "dfl_unlearn"
    other.mkdir(parents=True)
    (other / "__init__.py").write_text("raise RuntimeError('another copy')")
    program = tmp_path / "program.py"
    program.write_text("if __name__ == '__main__':" + textwrap.indent(PROGRAM, " "))
    answer = subprocess.run(
        [sys.executable, program, str(tmp_path / "s"), str(SUPPORT)],
        capture_output=True,
        text=True,
        cwd=other.parent,
    )
    assert answer.returncode == 0, answer.stderr[-2000:]
    assert statuses(tmp_path / "s") == ["done", "done"]


@pytest.fixture
def fresh_method():
    process_pool._start_method.cache_clear()
    yield
    process_pool._start_method.cache_clear()


def test_without_a_folder_for_sockets_workers_are_fresh(fresh_method, monkeypatch):
    monkeypatch.setattr(process_pool, "socket_path_fits", lambda *_: False)
    assert process_pool._start_method() == "spawn"


def test_on_other_systems_workers_are_fresh(fresh_method, monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    assert process_pool._start_method() == "spawn"


@pytest.mark.slow
def test_fresh_workers_do_the_same(tmp_path, monkeypatch):
    monkeypatch.setattr(process_pool, "_start_method", lambda: "spawn")
    sweep = Sweep(base=tiny(), axes={"training.rounds": [1, 2]})
    run_sweep(sweep, tmp_path / "spawned", jobs=2)
    run_sweep(sweep, tmp_path / "here")
    digests = [
        [case.digest for case in SweepView.open(tmp_path / name).cases]
        for name in ("spawned", "here")
    ]
    assert digests[0] == digests[1]
    assert statuses(tmp_path / "spawned") == ["done", "done"]
