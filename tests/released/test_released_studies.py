"""A study of a release gives its stored results again, and takes no further case."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import networkx as nx
import pytest

import dfl_unlearn as dfl
from dfl_unlearn import Sweep, SweepView, run_sweep
from dfl_unlearn.errors import ConfigMismatchError
from dfl_unlearn.migrations import settings
from dfl_unlearn.migrations.release import RELEASE
from tests.released.archives import RELEASES, contents, unpack
from tests.released.record import sweeps

STUDY = {
    "topology": nx.path_graph("cab"),
    "data": {"use": "gaussian-classes", "per_class": 20, "dim": 4},
    "request": dfl.ForgetRequest.samples(1, [0, 1]),
    "rounds": 4,
    "progress": False,
}


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def sweep_of(release, name, seeds=(0, 1)):
    return Sweep(**sweeps(release)[name], seeds=seeds)


def counts(view):
    rows = view.summary().query("world == 'after' and metric == 'test-accuracy'")
    return dict(zip(rows["protocol"], rows["count"], strict=True))


@pytest.mark.parametrize("name", ["data", "protocols"])
@pytest.mark.parametrize("release", RELEASES)
def test_the_same_call_returns_the_stored_results(release, name):
    unpack(release)
    folder = Path("sweeps", name)
    # A study of the present algorithms can take further cases, and rewrites its tables.
    kept = folder if release < RELEASE else folder / "cases"
    before = contents(kept)
    table = run_sweep(sweep_of(release, name), folder)
    assert {row["case"] for row in table.rows} == {
        x.name for x in folder.glob("cases/*")
    }
    assert contents(kept) == before


@pytest.mark.parametrize("release", [1, 9])
def test_a_call_may_state_the_training_that_was_the_default(release):
    unpack(release)
    same = sweep_of(release, "protocols")
    training = {**same.base["training"], "converge": False}
    stated = replace(same, base={**same.base, "training": training})
    assert run_sweep(stated, "sweeps/protocols").rows


@pytest.mark.parametrize("release", [1, 5, 9])
def test_any_other_call_is_refused_and_changes_nothing(release):
    unpack(release)
    folder, same = Path("sweeps/protocols"), sweep_of(release, "protocols")
    walks = [{"use": "newton-fisher"}, {"use": "rr-du", "hops": 21}]
    others = [
        replace(same, seeds=(0, 1, 2)),
        replace(same, seeds=(0,)),
        replace(same, axes={"unlearning.0": walks}),
        replace(same, base={**same.base, "topology": {"use": "path", "n": 3}}),
        replace(same, base={**same.base, "training": {"converge": False, "rounds": 6}}),
    ]
    before = contents(folder)
    for sweep in others:
        with pytest.raises(ConfigMismatchError, match="new folder"):
            run_sweep(sweep, folder)
    assert contents(folder) == before
    shutil.rmtree(SweepView.open(folder).cases[0].folder)
    before = contents(folder)
    with pytest.raises(ConfigMismatchError, match="finish its case"):
        run_sweep(same, folder)
    assert contents(folder) == before


def mark_as_begun_by_0_8(folder, old="", new=""):
    """Give a study the number of 0.8.0, and replace a text in its plan and outcomes."""
    for pattern in ("sweep.json", "outcome.json"):
        for place in Path(folder).rglob(pattern):
            stored = json.loads(
                json.dumps(json.loads(place.read_text())).replace(old, new)
            )
            marks = {"algorithms": 9} if pattern == "sweep.json" else {}
            place.write_text(json.dumps(stored | marks | {"format": 3}))


@pytest.fixture
def other_default(monkeypatch):
    """Pretend that the delta of fine-tune was 0.25; return the texts that differ."""
    stored = settings.stored_defaults()["protocols fine-tune"]
    monkeypatch.setitem(stored, "delta", 0.25)
    return f'"delta": {dfl.FineTune().delta}', '"delta": 0.25'


@pytest.mark.long
def test_a_benchmark_is_recognized_although_a_default_has_changed(other_default):
    study = STUDY | {"protocols": ["fine-tune", "salun"], "folder": "study"}
    frame = dfl.benchmark(**study).to_frame()
    mark_as_begun_by_0_8("study", *other_default)
    before = contents("study")
    assert (
        dfl.benchmark(**study)
        .to_frame()["test-accuracy"]
        .equals(frame["test-accuracy"])
    )
    for change in (
        {"protocols": [dfl.FineTune(delta=0.125), "salun"]},
        {"topology": nx.path_graph("acb")},
    ):
        with pytest.raises(ConfigMismatchError, match=r"version 0\.8\.0"):
            dfl.benchmark(**study | change)
    assert contents("study") == before


@pytest.mark.long
def test_a_tuning_returns_its_stored_trials_and_takes_no_seed(other_default):
    study = STUDY | {"protocols": ["fine-tune"], "trials": 2, "folder": "tuning"}
    study |= {"objective": "test-accuracy"}
    (first,) = dfl.tune(**study).searches
    mark_as_begun_by_0_8("tuning", *other_default)
    before = contents("tuning")
    again = dfl.tune(**study)
    assert [x.objective for x in again.searches[0].trials] == [
        x.objective for x in first.trials
    ]
    assert again.best[0].delta == 0.25
    for change in ({"seeds": [1]}, {"seeds": [1, 0]}, {"trials": 3}):
        with pytest.raises(ConfigMismatchError, match="new folder"):
            dfl.tune(**study | change)
    assert contents("tuning") == before


def test_a_folder_that_mixes_two_algorithms_lists_them_apart():
    """Versions up to 0.8.0 added cases to a study of 0.1.0."""
    unpack(2)
    for case in SweepView.open("sweeps/protocols").cases:
        (place,) = case.folder.glob("outcomes/*/outcome.json")
        if case.seed == 1:
            place.write_text(json.dumps(json.loads(place.read_text()) | {"format": 2}))
    rows = counts(SweepView.open("sweeps/protocols"))
    assert rows == {"newton-fisher (0.1.0)": 1, "newton-fisher": 1, "rr-du": 2}
