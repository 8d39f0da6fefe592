"""A folder that version 0.1.0 would misread has a number that it refuses."""

import pytest
from torch import nn

from dfl_unlearn import (
    FaultPlan,
    ForgetRequest,
    PeerData,
    ScheduledChurn,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.experiment import build_parts, read_experiment
from dfl_unlearn.models.linearize import linearized
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.unlearning.storage import outcomes

CONFIG = SimulationConfig(rounds=1)


def manifest(folder):
    return RunFolder(folder).read_json("manifest.json")


@pytest.mark.long
@pytest.mark.parametrize(
    ("data", "model", "number"),
    [
        ({}, None, 1),
        ({"backdoor": {"peer": 1, "fraction": 0.5, "target": 0}}, None, 2),
        ({"features": {"use": "random", "cache": False}}, None, 3),
        ({}, lambda module: module, 2),
        ({}, lambda module: linearized(module, bound=50.0), 2),
    ],
)
def test_the_number_follows_from_what_is_kept(tmp_path, data, model, number):
    ring, data, plain = build_parts(read_experiment({"data": data}))
    ring = ring.with_positions([[i, i % 2] for i in range(ring.n)])
    model = model and model(nn.Sequential(nn.Flatten(), nn.Linear(64, 10)))
    run = simulate(ring, data, model or plain, CONFIG, folder=tmp_path)
    assert manifest(tmp_path)["format"] == number
    assert load_run(tmp_path, model=model).digest == run.digest


@pytest.mark.parametrize(("owner", "departed", "number"), [(2, (2,), 7), (0, (), 4)])
def test_a_request_that_misses_a_departed_peer_has_format_7(
    tmp_path, owner, departed, number
):
    events = ((1, 2, "leave"),) if departed else ((1, 2, "down"), (2, 2, "up"))
    faults = FaultPlan(models=(ScheduledChurn(events=events),))
    data = PeerData.load("gaussian-classes", peers=4)
    config = SimulationConfig(rounds=3, faults=faults)
    run = simulate("ring", data, "logistic", config, folder=tmp_path)
    outcome = unlearn(run, ForgetRequest.whole_peer(owner), "retrain", folder=tmp_path)
    outcomes.commit_outcome(outcome)
    assert manifest(tmp_path)["format"] == number
    assert load_run(tmp_path).carried_out[0].departed == departed


def test_a_departure_raises_the_number_as_its_commit_begins(tmp_path, monkeypatch):
    data = PeerData.load("gaussian-classes", peers=4)
    run = simulate("ring", data, "logistic", CONFIG, folder=tmp_path)
    outcome = unlearn(run, ForgetRequest.whole_peer(1, departure="leave"), "retrain")
    begun = []
    monkeypatch.setattr(
        outcomes, "finish_commit", lambda _: begun.append(manifest(tmp_path))
    )
    assert manifest(tmp_path)["format"] == 1
    outcomes.commit_outcome(outcome)
    assert begun[0]["format"] == begun[0]["next"]["format"] == 4
    assert manifest(tmp_path)["format"] == 4

    # With the lower number it is read all the same, and renumbered by the next write.
    RunFolder(tmp_path).write_json("manifest.json", manifest(tmp_path) | {"format": 1})
    assert load_run(tmp_path).topology.left == (1,)
    assert resume(tmp_path, rounds=3).topology.left == (1,)
    assert manifest(tmp_path)["format"] == 4
