"""A run that version 0.2.0 stored goes on as it was trained."""

import json
import logging
from dataclasses import replace
from functools import partial

import pandas as pd
import pytest
import torch
from dfl_unlearn.experiment.sweeps.earlier_digests import (
    ReleasedDigester,
    released_digests,
)
from torch import nn

from dfl_unlearn import (
    FlatModel,
    ForgetRequest,
    PeerData,
    SimulationConfig,
    benchmark,
    load_run,
    resume,
    simulate,
)
from dfl_unlearn.experiment.sweeps.user_code_digest import source_digest
from dfl_unlearn.models.modules.earlier_rules import VERSION_0_3, with_earlier_rules

CONFIG = SimulationConfig(rounds=4)
WEIGHTS = torch.tensor([0.1, 0.2, 3.0])


class Net(nn.Linear):
    def __init__(self, answer):
        torch.manual_seed(0)
        super().__init__(10, 3)
        self.answer = answer

    def forward(self, x):
        return self.answer(self, super().forward(x))


def plain(loss="cross-entropy"):
    return FlatModel.from_module(Net(lambda _, z: z), loss)


# The user's model, and one that trains today as that one did then.
MODELS = {
    "class weights": (
        lambda: plain(nn.CrossEntropyLoss(WEIGHTS)),
        lambda: plain(nn.CrossEntropyLoss(WEIGHTS, reduction="none")),
    ),
    "tuple": (lambda: Net(lambda _, z: (z, 2 * z)), plain),
    "training mode": (lambda: Net(lambda net, z: z * (1 + net.training)), plain),
}


def manifest_of(folder):
    return json.loads((folder / "manifest.json").read_text())


@pytest.mark.parametrize("name", MODELS)
def test_a_run_without_the_entry_keeps_the_earlier_rules(name, tmp_path):
    users, equivalent = MODELS[name]
    data = PeerData.load("gaussian-classes", peers=3)
    simulate(
        "ring", data, equivalent(), replace(CONFIG, rounds=2), folder=tmp_path / "a"
    )
    manifest = manifest_of(tmp_path / "a")
    assert manifest.pop("module_rules") is False
    assert manifest["format"] < 4
    (tmp_path / "a" / "manifest.json").write_text(json.dumps(manifest))
    resumed = resume(tmp_path / "a", rounds=3, model=users())
    resumed.save(tmp_path / "b")
    continued = load_run(tmp_path / "b", model=users()).train(1)
    expected = simulate("ring", data, equivalent(), CONFIG)
    assert continued.state.params.equal(expected.state.params)


def test_version_0_2_0_cannot_open_a_run_that_it_would_train_differently(tmp_path):
    data, users = PeerData.load("gaussian-classes", peers=3), MODELS["class weights"][0]
    simulate("ring", data, users(), replace(CONFIG, rounds=2), folder=tmp_path)
    assert manifest_of(tmp_path)["format"] == 4
    resumed = resume(tmp_path, rounds=4, model=users())
    assert resumed.digest == simulate("ring", data, users(), CONFIG).digest


def test_a_script_without_logging_sees_the_warning(tmp_path, monkeypatch, capsys):
    users, equivalent = MODELS["class weights"]
    data = PeerData.load("gaussian-classes", peers=3)
    simulate("ring", data, equivalent(), replace(CONFIG, rounds=2), folder=tmp_path)
    manifest = manifest_of(tmp_path)
    del manifest["module_rules"]
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        resume(tmp_path, rounds=3, model=users())
    assert capsys.readouterr().err.count("loss: stays the mean") == 1


def test_a_sweep_repeats_the_cases_whose_loss_now_reduces_in_its_own_way():
    def digest(**options):
        return source_digest(plain(nn.CrossEntropyLoss(WEIGHTS, **options)))

    used = plain(nn.CrossEntropyLoss(WEIGHTS))
    simulate("ring", PeerData.load("gaussian-classes", peers=3), used, CONFIG)
    assert source_digest(used) == digest()
    assert len({digest(), digest(reduction="sum"), digest(reduction="none")}) == 3


def untracked():
    torch.manual_seed(0)
    norm = nn.InstanceNorm1d(2, affine=True, track_running_stats=True)
    norm.track_running_stats = False
    return nn.Sequential(nn.Unflatten(1, (2, 5)), norm, nn.Flatten(), nn.Linear(10, 3))


@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize("earlier", [False, True])
def test_only_runs_of_0_3_0_hold_unused_statistics(tmp_path, wrapped, earlier):
    data, module = PeerData.load("gaussian-classes", peers=3), untracked()
    users = FlatModel.from_module(module, "cross-entropy") if wrapped else module
    trained = with_earlier_rules(module, VERSION_0_3) if earlier else users
    simulate("path", data, trained, replace(CONFIG, rounds=2), folder=tmp_path)
    assert manifest_of(tmp_path)["format"] == (4 if earlier else 5)
    run = resume(tmp_path, rounds=4, model=users)
    assert len(run.model.statistics) == 5 * earlier
    assert run.state.params.equal(simulate("path", data, trained, CONFIG).state.params)
    module.load_state_dict(run.module(0).state_dict())
    outputs = run.model.predict(run.state.params[0], data.test.inputs)
    assert torch.allclose(module(data.test.inputs), outputs, atol=1e-6)


def test_data_keep_the_digest_that_stored_benchmarks_have():
    x, y = torch.arange(40.0).view(20, 2), torch.arange(20) % 2
    data = PeerData.from_tensors([(x[:7], y[:7]), (x[7:], y[7:])], (x, y))
    assert "528a2915b1de8f6d" in released_digests(data)  # as 0.2.0 and 0.3.0 compute it
    table = pd.DataFrame({"kind": list("abc" * 20), "y": [0, 1] * 30})
    data = PeerData.from_table(table, "y", peers=3, one_hot=True)
    assert "e5f7c73a601a0f8e" in released_digests(data)


@pytest.mark.long
def test_a_benchmark_keeps_the_cases_that_it_began_with_sorted_lists(
    tmp_path, monkeypatch
):
    def listed(first=9, **options):
        lists = [[first, 2, 70, 5], [100, 40, 41], [8, 7, 120, 60, 3]]
        return PeerData.load(
            "gaussian-classes", peers=3, partition="lists", lists=lists, **options
        )

    def outdated(data):
        request = ForgetRequest.samples(2, [0, 1])
        benchmark(
            topology="path",
            data=data,
            request=request,
            protocols="retrain",
            rounds=1,
            seeds=[0],
            folder=tmp_path,
        )
        return len(list(tmp_path.glob("outdated/*")))

    with monkeypatch.context() as version_0_2_0:
        earlier = partial(ReleasedDigester, version="0.2.0", frozen_notes=True)
        version_0_2_0.setattr(f"{source_digest.__module__}.Digester", earlier)
        assert not outdated(replace(listed(legacy=True), recipe=listed().recipe))
    assert not outdated(listed())
    assert not outdated(listed(legacy=True))
    assert outdated(listed(first=10))
