"""Every committed result has one job; jobs never mix code; checks find changes."""

import csv
import fcntl
import importlib
import json
import subprocess
from collections import Counter
from dataclasses import replace
from importlib.util import find_spec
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
from experiments.helper import VALUE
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
# A table computed by the package. The quick preset has one of the two methods.
CHECKED_SCRIPT = """
import json, os, sys, time
from pathlib import Path
from dfl_unlearn import core
methods = ["a", "b"] if "full" in sys.argv else ["a"]
for argument in sys.argv[3:]:
    methods = json.loads(argument.removeprefix("methods="))
Path(os.environ["DFL_UNLEARN_SETTINGS"]).write_text(json.dumps({"methods": methods}))
with open(os.environ["TOY_LOG"], "a") as log:
    log.write(sys.argv[2] + " ")
rows = [f"{m},{getattr(core, m)},{time.perf_counter()}" for m in methods]
Path("runs/toy").mkdir(parents=True, exist_ok=True)
Path("runs/toy/table.csv").write_text("\\n".join(["method,loss,seconds", *rows]))
"""


@pytest.fixture
def regenerate():
    return importlib.import_module("experiments.regenerate")


@pytest.fixture
def jobs(regenerate):
    return importlib.import_module("experiments.shared.regenerate_jobs")


@pytest.fixture
def comparison(regenerate):
    return importlib.import_module("experiments.shared.regenerate_comparison")


@pytest.fixture
def toy(regenerate, jobs, tmp_path, monkeypatch):
    """A repository with one job of two calls."""
    files = {
        "dfl_unlearn/core.py": "",
        "experiments/__init__.py": "",
        "experiments/toy.py": SCRIPT,
        "experiments/helper.py": "VALUE = 1",
        "experiments/expected/toy.csv": "old",
        "fault": "",
        "log": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    job = jobs.job("toy", "table.csv", calls=(("a",), ("b",)))
    monkeypatch.setattr(regenerate, "ROOT", tmp_path)
    monkeypatch.setattr(regenerate, "JOBS", (job,))
    monkeypatch.setattr(regenerate, "libraries", list)
    return tmp_path


@pytest.fixture
def recorded(regenerate, jobs, toy, monkeypatch):
    """A repository whose table comes from its first commit, edited since."""
    (toy / "experiments/toy.py").write_text(CHECKED_SCRIPT)
    (toy / "dfl_unlearn/__init__.py").touch()
    (toy / "dfl_unlearn/core.py").write_text("a, b = 0.5, 0.25")
    job = jobs.job("toy", "table.csv", whole=("methods",))
    monkeypatch.setattr(regenerate, "JOBS", (job,))
    monkeypatch.setenv("TOY_LOG", str(toy / "log"))
    commit_all(toy)
    regenerate.main([])
    (toy / "dfl_unlearn/core.py").write_text("a, b = 1 / 2, 1 / 4 + 1e-12")
    return toy


def commit_all(root):
    user = ("-c", "user.name=a", "-c", "user.email=a@example.org")
    for words in ("init -q", "add .", "commit -qm start", "rev-parse HEAD"):
        output = subprocess.check_output(["git", *user, *words.split()], cwd=root)
    return output.decode()[:12]


def checked(regenerate):
    return regenerate.state(regenerate.JOBS[0], run_check=True)


def edit_record(regenerate, **changes):
    path = regenerate.expected(regenerate.JOBS[0], "toy.record.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def table(*lines):
    return list(csv.DictReader(lines))


def fails(regenerate, toy, fault):
    (toy / "fault").write_text(fault)
    with pytest.raises(SystemExit, match="failed: toy"):
        regenerate.main([])
    (toy / "fault").write_text("")
    expected = toy / "experiments" / "expected"
    assert {p.name: p.read_text() for p in expected.iterdir()} == {"toy.csv": "old"}


def test_every_committed_file_belongs_to_exactly_one_job(regenerate):
    owned = [
        regenerate.expected(job, name)
        for job in regenerate.JOBS
        for name in (*job.files, f"{job.name}.record.json")
    ]
    assert set(EXPERIMENTS.rglob("expected/*")) == set(owned), "see regenerate_jobs.py"
    assert set(Counter(path.name for path in owned).values()) == {1}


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
    table = regenerate.expected(regenerate.JOBS[0], "toy.csv").read_text()
    assert table == "case,value\nb1,1\nb2,1\n"
    record = json.loads(
        regenerate.expected(regenerate.JOBS[0], "toy.record.json").read_text()
    )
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


def test_a_missing_output_replaces_nothing(regenerate, jobs, toy, monkeypatch):
    job = jobs.job("toy", "table.csv", "plot.png")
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
        return " ".join(capsys.readouterr().out.split()[1:])

    assert listed() == "no record"
    assert (toy / "log").read_text() == ""
    commit = commit_all(toy)
    regenerate.main([])
    assert listed() == f"current: {commit}"
    (toy / "experiments" / "helper.py").write_text("VALUE = 22")
    assert listed() == f"not checked: other code than {commit}; run --check"
    regenerate.main([])
    assert listed() == f"current: {commit}-dirty"
    regenerate.expected(regenerate.JOBS[0], "toy.csv").write_text("edited")
    assert listed() == "files differ from the record"


def test_an_unknown_name_runs_nothing(regenerate, toy, capsys):
    with pytest.raises(SystemExit):
        regenerate.main(["toy", "typo"])
    assert "got 'typo'; see --list" in capsys.readouterr().err
    assert not (toy / "runs").exists()


def test_a_check_names_the_changed_column_and_method(regenerate, recorded, capsys):
    (recorded / "dfl_unlearn/core.py").write_text("a, b = 0.5, 0.2501")
    commit_all(recorded)
    folder = recorded / "experiments/expected"
    before = {path: path.read_bytes() for path in folder.iterdir()}
    with pytest.raises(SystemExit, match="to regenerate: toy"):
        regenerate.main(["--check"])
    assert capsys.readouterr().out.endswith(" changed: toy.csv: loss (of b)\n")
    assert {path: path.read_bytes() for path in folder.iterdir()} == before
    regenerate.main([])
    assert checked(regenerate).startswith("current")


def test_a_check_finds_a_change_after_the_script_has_moved(
    regenerate, recorded, monkeypatch
):
    folder = recorded / "experiments" / "paper"
    folder.mkdir()
    for name in ("toy.py", "expected"):
        (folder.parent / name).rename(folder / name)
    job = replace(regenerate.JOBS[0], script="paper/toy.py")
    monkeypatch.setattr(regenerate, "JOBS", (job,))
    (recorded / "dfl_unlearn/core.py").write_text("a, b = 0.75, 0.25")
    assert checked(regenerate) == "changed: toy.csv: loss (of a)"


def test_an_unchanged_job_is_regenerated_only_by_name(regenerate, recorded):
    regenerate.main(["--check"])
    assert regenerate.state(regenerate.JOBS[0]).startswith("unchanged in a small run")
    regenerate.main([])
    assert (recorded / "log").read_text() == "full quick quick "
    regenerate.main(["toy"])
    assert (recorded / "log").read_text() == "full quick quick full "


def test_an_edit_voids_the_verdict_and_repeats_only_the_new_run(regenerate, recorded):
    assert checked(regenerate).startswith("unchanged")
    (recorded / "dfl_unlearn/core.py").write_text("a, b = 0.75, 0.25")
    assert regenerate.state(regenerate.JOBS[0]).endswith("run --check")
    assert checked(regenerate) == "changed: toy.csv: loss (of a)"
    assert (recorded / "log").read_text() == "full quick quick quick "


def test_a_small_run_that_misses_a_method_is_no_check(
    regenerate, recorded, monkeypatch
):
    monkeypatch.setattr(regenerate, "JOBS", (replace(regenerate.JOBS[0], whole=()),))
    (recorded / "dfl_unlearn/core.py").write_text("a, b = 0.5, 0.125")
    reason = "equal small runs, but no numbers for toy.csv: b"
    assert checked(regenerate) == f"not checked: {reason}"


def test_an_edit_of_the_full_preset_is_not_called_unchanged(regenerate, recorded):
    script = CHECKED_SCRIPT.replace('["a", "b"]', '["b"]')
    (recorded / "experiments/toy.py").write_text(script)
    reason = "equal small runs, but edits in experiments/toy.py"
    assert checked(regenerate) == f"not checked: {reason}"


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"commit": "abc-dirty"}, "git does not have the record's code, abc-dirty"),
        ({"versions": {"torch": "1.0"}}, "equal small runs, but another torch"),
    ],
)
def test_a_record_that_cannot_be_repeated_is_not_checked(
    regenerate, recorded, changes, reason
):
    edit_record(regenerate, **changes)
    assert checked(regenerate) == f"not checked: {reason}"


def test_a_new_version_of_the_package_is_checked(regenerate, recorded):
    edit_record(regenerate, versions={"dfl_unlearn": "0.0.1"})
    assert checked(regenerate).startswith("unchanged")


def test_a_failed_small_run_is_not_checked(regenerate, recorded):
    (recorded / "dfl_unlearn/core.py").write_text("a = 0.5")
    assert checked(regenerate).startswith("not checked: toy.py exited with code 1")


@pytest.mark.parametrize(
    ("old", "new", "equal"),
    [
        ("0.3", "0.30000001", True),
        ("1e-16", "0.0", True),
        ("nan", "nan", True),
        ("4", "4.0", True),
        ("0.3", "0.30001", False),
        ("1e-08", "2e-08", False),
        ("123456789", "123456790", False),
        ("inf", "1e300", False),
        ("", "0", False),
        ("nan", "0.5", False),
        ("certified", "heuristic", False),
    ],
)
def test_only_rounding_is_tolerated(comparison, old, new, equal):
    difference = comparison.differences([{"x": old}], [{"x": new}])
    assert difference == ("" if equal else "x")


def test_other_rows_or_columns_are_a_change(comparison):
    old = table("x", "1")
    assert comparison.differences(old, table("x", "1", "1")) == "2 rows instead of 1"
    assert comparison.differences(old, table("x,y", "1,2")) == "y"


@pytest.mark.parametrize(
    ("rows", "gap"),
    [
        (("a,0,7,1", "b,0,0,1"), ""),
        (("a,0,7,1",), "b"),
        (("a,0,7,1", "b,0,,1"), "cost of b"),
        (("a,0,7,1", "b,0,nan,1"), "cost of b"),
        (("a,0,7,0", "b,0,7,0"), "bound"),
    ],
)
def test_empty_cells_and_columns_of_zeros_are_no_evidence(comparison, rows, gap):
    header = "method,seed,cost,bound"
    committed = table(header, "a,1,5,0.5", "b,1,6,0")
    assert comparison.gaps(committed, table(header, *rows)) == gap


def test_simulated_times_are_compared_and_measured_ones_are_not(
    regenerate, jobs, comparison
):
    def times(name):
        job = next(job for job in jobs.JOBS if job.name == name)
        rows = comparison.read_table(
            regenerate.expected(job, f"{name}.csv"), job.measured
        )
        return {
            column for column in rows[0] if "seconds" in column or "-time" in column
        }

    assert times("certified_images") == {"simulated_seconds"}
    assert times("graph_forgetting") == set()
    assert times("lm_tofu_network") == {"simulated-seconds"}
    assert times("unlearning_benchmark_mnist") == {"simulated-time", "preparation-time"}
    assert {"seconds", "newton_seconds"} < times("gossip_algorithms")


@pytest.mark.long
def test_every_small_run_has_valid_settings(regenerate, monkeypatch):
    choose = importlib.import_module("experiments.shared.settings").choose
    for job in regenerate.JOBS:
        if job.name.startswith(("lm_", "vlm_")) and not find_spec("peft"):
            continue
        script = importlib.import_module(
            "experiments." + job.script.removesuffix(".py").replace("/", ".")
        )
        record = json.loads(
            regenerate.expected(job, f"{job.name}.record.json").read_text()
        )
        arguments = regenerate.small_arguments(job, record)
        settings = choose(script.QUICK, script.FULL, None, arguments)
        assert settings != script.FULL, job.name
        assert set(job.whole) <= set(record["calls"][0]["settings"]), job.name


def test_an_update_of_rows_keeps_the_record_of_the_others(regenerate, toy, monkeypatch):
    regenerate.main([])
    path = regenerate.expected(regenerate.JOBS[0], "toy.record.json")
    whole = json.loads(path.read_text())
    (toy / "experiments/helper.py").write_text("VALUE = 22")
    with pytest.raises(SystemExit):
        regenerate.main(["toy", "--rows", "model=1"])
    job = replace(regenerate.JOBS[0], updates_rows=True)
    monkeypatch.setattr(regenerate, "JOBS", (job,))
    regenerate.main(["toy", "--rows", "model=1"])
    record = json.loads(path.read_text())
    assert record["calls"] == whole["calls"]
    (update,) = record["updates"]
    assert update["calls"][0]["arguments"][-3:] == ["b", "model=1", "update=true"]
    assert regenerate.state(job).startswith("not checked: other code")
