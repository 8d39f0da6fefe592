"""Stored settings mean the same in later versions, from any folder."""

import json
import os
import shutil
from dataclasses import make_dataclass

import numpy as np
import pytest

from dfl_unlearn import (
    PeerData,
    SimulationConfig,
    Trigger,
    backdoored,
    commit_outcome,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn._core.settings_serialization import stored_fields, stored_options
from dfl_unlearn.errors import (
    ConfigError,
    DataMismatchError,
    MissingInputError,
    StoreCorruptError,
)
from dfl_unlearn.experiment import (
    load_experiment,
    read_experiment,
    read_stored,
    resolved_requests,
    resume_experiment,
    run_experiment,
    to_config,
)
from dfl_unlearn.unlearning.protocols.fine_tune import FineTune
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher

NO_PAGES = {"figures": [], "html": False}


def grown(cls, name="later", default=3):
    """The class of a later version, which has one more field."""
    later = make_dataclass(
        cls.__name__,
        [(name, type(default), default)],
        bases=(cls,),
        frozen=True,
        kw_only=True,
    )
    later.__module__ = cls.__module__
    return later


@pytest.mark.parametrize("cls", [SimulationConfig, NewtonFisher])
def test_a_field_that_came_later_is_stored_only_where_it_is_used(cls):
    later = grown(cls)
    assert stored_fields(later()) == stored_fields(cls())
    assert stored_fields(later(later=4)) == {**stored_fields(cls()), "later": 4}


def test_an_argument_that_came_later_is_stored_only_where_it_is_used():
    def digits(*, scaled: bool = False): ...

    assert stored_options("datasets digits", digits, {"scaled": False}) == {}
    assert stored_options("datasets digits", digits, {"scaled": True}) == {
        "scaled": True
    }


def test_entries_of_other_people_are_stored_whole():
    def mine(*, depth: int = 2): ...

    assert stored_options("models mine", mine, {"depth": 2}) == {"depth": 2}


def test_a_stored_experiment_keeps_a_default_that_is_another_one_by_now():
    table = {"data": {"use": "breast-cancer"}}
    now = read_experiment(table)
    then = read_stored(table)
    assert then.data.fields == {**now.data.fields, "statistics": "train"}
    assert now.data.fields["statistics"] == "test"
    assert read_experiment(to_config(then)) == then
    assert read_experiment(to_config(now)) == now


@pytest.mark.parametrize(("beside", "meant"), [("config.json", True), ("x", False)])
def test_a_run_folders_own_file_means_what_its_run_did(tmp_path, beside, meant):
    (tmp_path / beside).write_text("{}")
    (tmp_path / "config.toml").write_text('[data]\nuse = "breast-cancer"\n')
    found = load_experiment(tmp_path / "config.toml")
    assert (found.data.fields["statistics"] == "train") is meant


def test_an_experiment_of_a_later_format_is_refused():
    with pytest.raises(ConfigError, match="format must be 12, got 99; read it with"):
        read_experiment({"format": 99})


def test_a_stored_fine_tune_without_a_rate_ran_at_the_last_one():
    stored = {
        "use": "fine-tune",
        "rounds": 10,
        "epsilon": None,
        "delta": 1e-5,
        "residual_cap": 1e-3,
        "noise_placement": "independent",
        "disclose_m": False,
    }
    last = FineTune(rounds=10, learning_rate="last")
    forget = [{"kind": "peer", "peer": 1}]
    then = read_stored({"format": 1, "forget": forget, "unlearning": [stored]})
    assert then.unlearning == (last,)
    assert read_experiment(to_config(then)) == then


# --- data and networks in files -------------------------------------------------------


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A folder with data and a network in files, and an experiment on them."""
    place = tmp_path / "project"
    (place / "files").mkdir(parents=True)
    monkeypatch.chdir(place)
    rows = np.random.default_rng(0).normal(size=(80, 3)).astype("float32")
    np.savez("files/rows.npz", inputs=rows, labels=(rows[:, 0] > 0).astype("int64"))
    write_ring(4)
    return place


def write_ring(peers):
    text = "".join(f"p{i} p{(i + 1) % peers}\n" for i in range(peers))
    with open("files/ring.edges", "w") as file:
        file.write(text)


def experiment():
    return read_experiment(
        {
            "name": "kept",
            "topology": {"use": "files/ring.edges"},
            "data": {"use": "arrays", "file": "files/rows.npz"},
            "training": {"converge": False, "rounds": 4},
            "execution": {"checkpoint_every": 1},
            "forget": [{"kind": "samples", "peer": 2, "fraction": 0.3}],
            "unlearning": [{"use": "fine-tune", "rounds": 1}],
            "report": NO_PAGES,
        }
    )


class Killed(Exception):
    pass


def killed_after(monkeypatch, rounds):
    """Run the experiment, killed after some rounds of training."""
    from dfl_unlearn.experiment import runner as module

    class Kill:
        def on_round(self, info):
            if info.round == rounds:
                raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(module, "_build_callbacks", lambda *_: [Kill()])
        with pytest.raises(Killed):
            run_experiment(experiment(), "runs")


def test_a_run_is_opened_from_any_folder(project, tmp_path, monkeypatch):
    run, *_ = run_experiment(experiment(), "runs")
    monkeypatch.chdir(tmp_path)
    assert load_run(project / "runs/kept").digest == run.digest


def test_a_run_is_opened_where_it_was_moved_to_with_its_files(
    project, tmp_path, monkeypatch
):
    run, *_ = run_experiment(experiment(), "runs")
    monkeypatch.chdir(tmp_path)
    shutil.move(project, tmp_path / "moved")
    assert load_run("moved/runs/kept").digest == run.digest


def test_labels_of_a_run_of_version_0_1_0_mean_what_they_meant(project):
    rows = np.random.default_rng(0).normal(size=(60, 3)).astype("float32")
    np.savez("files/rows.npz", inputs=rows, labels=np.arange(60) % 3 + 1)
    options = {"file": "files/rows.npz", "num_classes": 4, "split": "stratified"}
    data = PeerData.load("arrays", peers=4, dataset_options=options)
    run = simulate(
        "ring", data, "logistic", SimulationConfig.plain(rounds=2), folder="old"
    )
    manifest = json.loads((project / "old/manifest.json").read_text())
    del manifest["data"]["about"], manifest["data"]["places"], manifest["formats"]
    for omitted in "num_classes", "split":
        del manifest["data"]["recipe"]["dataset_options"][omitted]
    (project / "old/manifest.json").write_text(json.dumps(manifest | {"format": 1}))
    found = load_run("old")
    assert found.digest == run.digest
    assert found.data.num_classes == 4
    assert found.data.labels_counted
    del options["num_classes"]
    assert PeerData.load("arrays", peers=4, dataset_options=options).num_classes == 3


def test_a_longer_run_and_a_commit_keep_the_place_of_the_data(
    project, tmp_path, monkeypatch
):
    _, (outcome, *_), _ = run_experiment(experiment(), "runs")
    monkeypatch.chdir(tmp_path)
    commit_outcome(outcome)
    monkeypatch.chdir(os.sep)
    place = project / "runs/kept"
    assert resume(place, rounds=6).state.round == 6
    assert load_run(place).data.recipe["dataset_options"]["file"] == str(
        project / "files/rows.npz"
    )


def test_a_network_that_changed_since_the_kill_changes_nothing(project, monkeypatch):
    wanted, (whole, *_), _ = run_experiment(experiment(), "whole")
    killed_after(monkeypatch, 2)
    write_ring(7)
    run, (outcome, *_), _ = resume_experiment("runs/kept")
    assert run.digest == wanted.digest
    assert outcome.request.items == whole.request.items
    write_ring(4)
    (asked,) = resolved_requests(experiment(), run.data, run.topology)
    assert outcome.request.items == asked.items


def test_data_that_changed_since_the_kill_are_refused_by_name(project, monkeypatch):
    killed_after(monkeypatch, 2)
    rows = np.zeros((80, 3), "float32")
    np.savez("files/rows.npz", inputs=rows, labels=np.arange(80) % 2)
    words = r"rows\.npz has changed since training: restore the old file"
    with pytest.raises(DataMismatchError, match=words):
        resume_experiment("runs/kept")
    with pytest.raises(DataMismatchError, match=words):
        resume("runs/kept")


def test_a_run_with_several_backdoors_plants_them_again(tmp_path):
    data = PeerData.load("digits", peers=3, dataset_options={"rows": 90})
    for peer, corner in enumerate(("top-left", "bottom-right", "top-left")):
        trigger = Trigger(size=2, corner=corner)
        planted = {"trigger": trigger, "target": peer % 2, "fraction": 0.3}
        data, request = backdoored(data, peer=peer, **planted)
    run = simulate("path", data, "logistic", rounds=2, folder=tmp_path)
    opened = load_run(tmp_path)
    assert (opened.digest, opened.data.backdoor) == (run.digest, data.backdoor)
    commit_outcome(unlearn(opened, request, "retrain"))
    assert load_run(tmp_path).data.local(1).inputs.equal(data.local(1).inputs)


def test_missing_arrays_are_described(tmp_path):
    rows = (np.zeros((6, 3), "float32"), np.arange(6) % 2)
    data = PeerData.from_tensors([rows, rows], test=rows, name="clinics")
    simulate(
        "path", data, "logistic", SimulationConfig.plain(rounds=1), folder=tmp_path
    )
    words = r"'clinics', 12 samples of shape \(3,\) at 2 peers, which are not stored"
    with pytest.raises(MissingInputError, match=words):
        load_run(tmp_path)


def test_a_folder_of_a_later_format_is_refused(tmp_path):
    data = PeerData.load("gaussian-classes", peers=2)
    simulate(
        "path", data, "logistic", SimulationConfig.plain(rounds=1), folder=tmp_path
    )
    manifest = json.loads((tmp_path / "manifest.json").read_text())
    manifest["formats"]["results.jsonl"] = 9
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    with pytest.raises(StoreCorruptError, match=r"results\.jsonl: format must be at"):
        load_run(tmp_path)


def test_every_stored_file_has_the_number_of_its_format(project):
    run, *_ = run_experiment(experiment(), "runs")
    manifest = json.loads((run.folder / "manifest.json").read_text())
    files = list(run.folder.rglob("*.*"))
    assert len(files) > 20
    for file in files:
        if file.suffix == ".json":
            assert json.loads(file.read_text())["format"] >= 1
        elif file.suffix == ".toml":
            assert "format = 12" in file.read_text().splitlines()
        elif file.is_file():
            assert any(map(file.match, manifest["formats"])), file
    assert {"networkx", "scipy"} <= manifest["versions"].keys()
