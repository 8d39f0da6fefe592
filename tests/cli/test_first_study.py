"""A first study: a centralized baseline, named peers, a sweep and its report."""

import shutil

import networkx as nx
import pytest
from typer.testing import CliRunner

import dfl_unlearn as dfl
from dfl_unlearn.cli import app

pytestmark = pytest.mark.long
DATA = dfl.PeerData.load("digits", 8, "dirichlet", alpha=1.0)
BASE = {
    "topology": {"use": "ring", "n": 4},
    "data": {"use": "digits"},
    "training": {"converge": True},
    "forget": [{"kind": "class", "class_id": 3}],
    "unlearning": [{"use": "fine-tune", "rounds": 1, "learning_rate": 1e-6}],
}


def test_a_single_peer_pools_the_data_and_is_drawn_beside_gossip():
    runs = {k: dfl.simulate(k, DATA, "logistic", rounds=3) for k in ("single", "ring")}
    pooled = dfl.simulate("single", DATA.pooled(), "logistic", rounds=3)
    assert runs["single"].digest == pooled.digest
    frame = dfl.plot(runs, "accuracy").frame()
    for name, run in runs.items():
        drawn = frame[frame["series"] == name]["mean"]
        assert drawn.tolist() == run.history.accuracy.mean(axis=1).tolist()


def test_every_panel_names_all_peers_of_a_small_network():
    names = ["Oslo", "Lyon", "Graz", "Porto", "Turin", "Ghent", "Krakow", "Hamburg"]
    run = dfl.simulate(nx.cycle_graph(names), DATA, "logistic", rounds=8)
    outcome = dfl.unlearn(run, dfl.ForgetRequest.whole_peer("Graz"), "retrain")
    for name in ("topology", "unlearning"):
        panels = [{t.get_text() for t in a.texts} for a in dfl.plot(outcome, name).axes]
        panels = [texts for texts in panels if "Graz" in texts]
        assert len(panels) > 1
        assert all(texts >= set(names) for texts in panels)


def test_resume_completes_a_sweep_whose_notes_appear_once(tmp_path):
    folder = tmp_path / "elsewhere"
    axes = {"topology.use": ["ring", "path"], "training.rounds": [20, 30]}
    dfl.run_sweep(dfl.Sweep(base=BASE, axes=axes, mode="zip"), folder, jobs=1)
    result = dfl.BenchmarkResult.of(folder)
    assert sum("forgot" in note for note in result.notes) == 1
    shutil.rmtree(result.view.cases[1].folder)
    command = ["resume", str(folder), "--workers", "1"]
    assert CliRunner().invoke(app, [*command, "--rounds", "5"]).exit_code
    assert CliRunner().invoke(app, command, catch_exceptions=False).exit_code == 0
    assert str(dfl.BenchmarkResult.of(folder)) == str(result)


def test_resume_leaves_a_sweep_of_objects_to_its_program(tmp_path):
    base = BASE | {"topology": nx.path_graph(4), "training": {}}
    dfl.run_sweep(dfl.Sweep(base=base, axes={"training.rounds": [1]}), tmp_path, jobs=1)
    plan = (tmp_path / "sweep.json").read_bytes()
    result = CliRunner().invoke(app, ["resume", str(tmp_path)])
    assert "repeat the program" in f"{result.output}{result.exception}"
    assert (tmp_path / "sweep.json").read_bytes() == plan
