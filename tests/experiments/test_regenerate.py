"""Every committed result has one job, and jobs resume but never mix code."""

import fcntl
import importlib
import json
import subprocess
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from dfl_unlearn.reporting.results.sweep_cases import PLAN
from dfl_unlearn.reporting.results.sweep_view import SweepView

EXPERIMENTS = Path(__file__).parents[2] / "experiments"
# Computes two cached cases per call and logs them. The file "fault" holds a case's
# name and what happens after that case.
SCRIPT = """
import json, os, sys
from pathlib import Path
from helper import VALUE
root, out = Path(__file__).parents[1], Path("runs/toy")
out.mkdir(parents=True, exist_ok=True)
Path(os.environ["DFL_UNLEARN_SETTINGS"]).write_text(json.dumps({"value": VALUE}))
cache = Path(os.environ["XDG_CACHE_HOME"])
cache.mkdir(exist_ok=True)
fault = (root / "fault").read_text().split()
text = "case,value\\n"
for case in (sys.argv[-1] + "1", sys.argv[-1] + "2"):
    if not (cache / case).exists():
        (cache / case).write_text(f"{case},{VALUE}\\n")
        with (root / "log").open("a") as log:
            log.write(case + " ")
    text += (cache / case).read_text()
    (out / "table.csv").write_text(text)
    if fault == [case, "kill"]:
        os.kill(os.getpid(), 9)
    if fault == [case, "edit"]:
        (root / "experiments/helper.py").write_text("VALUE = 333")
    if fault == [case, "sweep"]:
        (out / "sweep.json").touch()
if fault != ["no", "figure"]:
    (out / "plot.png").write_text("new")
"""


@pytest.fixture
def regenerate(monkeypatch):
    monkeypatch.syspath_prepend(str(EXPERIMENTS))
    return importlib.import_module("regenerate")


@pytest.fixture
def toy(regenerate, tmp_path, monkeypatch):
    """A repository with one job of two calls."""
    files = {
        "dfl_unlearn/core.py": "",
        "experiments/toy.py": SCRIPT,
        "experiments/helper.py": "VALUE = 1",
        "experiments/expected/toy.csv": "old",
        "fault": "",
        "log": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    job = regenerate.job("toy", "table.csv", calls=(("a",), ("b",)))
    monkeypatch.setattr(regenerate, "ROOT", tmp_path)
    monkeypatch.setattr(regenerate, "JOBS", (job,))
    monkeypatch.setattr(regenerate.metadata, "distributions", list)
    return tmp_path


def fails(regenerate, toy, fault):
    (toy / "fault").write_text(fault)
    with pytest.raises(SystemExit, match="failed: toy"):
        regenerate.main([])
    (toy / "fault").write_text("")
    expected = toy / "experiments" / "expected"
    assert {p.name: p.read_text() for p in expected.iterdir()} == {"toy.csv": "old"}


def test_every_committed_file_belongs_to_exactly_one_job(regenerate):
    owned = Counter(name for job in regenerate.JOBS for name in job.files)
    records = {f"{job.name}.record.json" for job in regenerate.JOBS}
    assert len(records) == len(regenerate.JOBS)
    committed = {p.name for p in (EXPERIMENTS / "expected").iterdir()} - records
    assert committed - set(owned) == set(), "add these files to JOBS in regenerate.py"
    assert set(owned.values()) == {1}


def test_every_job_takes_files_that_its_script_names(regenerate):
    for job in regenerate.JOBS:
        text = (EXPERIMENTS / job.script).read_text().replace("{NAME}", job.name)
        for path in map(Path, job.files.values()):
            named = path.name in text or path.parent.name == "figures"
            assert named, (job.name, path)


def test_a_killed_job_replaces_nothing_and_resumes(regenerate, toy):
    fails(regenerate, toy, "b1 kill")
    regenerate.main(["experiments/expected/toy.csv"])
    assert (toy / "log").read_text() == "a1 a2 b1 b2 "
    table = regenerate.expected("toy.csv").read_text()
    assert table == "case,value\nb1,1\nb2,1\n"
    record = json.loads(regenerate.expected("toy.record.json").read_text())
    assert [call["arguments"][-1] for call in record["calls"]] == ["a", "b"]
    assert record["calls"][0]["settings"] == {"value": 1}
    assert record["calls"][0]["hardware"]["cores"] >= 1


@pytest.mark.parametrize("path", ["experiments/helper.py", "dfl_unlearn/core.py"])
def test_cases_of_other_code_are_not_reused(regenerate, toy, path):
    fails(regenerate, toy, "b1 kill")
    (toy / path).write_text("VALUE = 22")
    regenerate.main([])
    assert (toy / "log").read_text() == "a1 a2 b1 a1 a2 b1 b2 "


def test_a_run_during_which_the_code_changed_is_discarded(regenerate, toy):
    fails(regenerate, toy, "a1 edit")
    assert not any((toy / "runs" / "regenerate").iterdir())


def test_a_missing_output_replaces_nothing(regenerate, toy, monkeypatch):
    job = regenerate.job("toy", "table.csv", "plot.png")
    monkeypatch.setattr(regenerate, "JOBS", (job,))
    fails(regenerate, toy, "no figure")


def test_a_sweep_with_a_failed_case_replaces_nothing(regenerate, toy, monkeypatch):
    class Failed:
        status = "failed"
        error = "MemoryError: "

    class View:
        cases = (Failed,)

    assert PLAN == "sweep.json"
    monkeypatch.setattr(SweepView, "open", lambda folder: View)
    fails(regenerate, toy, "a2 sweep")
    job = replace(regenerate.JOBS[0], expected_errors=("UnsupportedRequestError:",))
    monkeypatch.setattr(regenerate, "JOBS", (job,))
    fails(regenerate, toy, "a2 sweep")
    Failed.error = "UnsupportedRequestError: request: pdudt supports peer"
    regenerate.main([])
    assert regenerate.state(regenerate.JOBS[0]).startswith("current")


def test_a_job_does_not_run_twice_at_once(regenerate, toy):
    fails(regenerate, toy, "a1 kill")
    with next(toy.glob("runs/regenerate/*/lock")).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        fails(regenerate, toy, "")


def test_the_list_tells_missing_current_and_older_records(regenerate, toy, capsys):
    def listed():
        capsys.readouterr()
        regenerate.main(["--list"])
        return " ".join(capsys.readouterr().out.split()[1:-1])

    def git(*words):
        user = ("-c", "user.name=a", "-c", "user.email=a@example.org")
        return subprocess.check_output(["git", *user, *words], cwd=toy, text=True)

    assert listed() == "no record"
    assert (toy / "log").read_text() == ""
    git("init", "-q")
    git("add", ".")
    git("commit", "-qm", "start")
    commit = git("rev-parse", "HEAD")[:12]
    regenerate.main([])
    assert listed() == f"current: {commit}"
    (toy / "experiments" / "helper.py").write_text("VALUE = 22")
    assert listed() == f"older: {commit}"
    regenerate.main([])
    assert listed() == f"current: {commit}-dirty"
    regenerate.expected("toy.csv").write_text("edited")
    assert listed() == "files differ from the record"


def test_an_unknown_name_runs_nothing(regenerate, toy, capsys):
    with pytest.raises(SystemExit):
        regenerate.main(["toy", "typo"])
    assert "got 'typo'; see --list" in capsys.readouterr().err
    assert not (toy / "runs").exists()
