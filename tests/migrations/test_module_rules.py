"""A run that version 0.2.0 stored goes on as it was trained."""

import json
import logging
from dataclasses import replace

import pytest
import torch
from torch import nn

from dfl_unlearn import (
    FlatModel,
    PeerData,
    SimulationConfig,
    load_run,
    resume,
    simulate,
)
from dfl_unlearn.experiment.sweeps.user_code_digest import source_digest
from dfl_unlearn.migrations.manifests import MODULES_OF_0_3
from dfl_unlearn.models.modules.rules import with_module_rules

CONFIG = SimulationConfig.plain(rounds=4)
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


def as_format(number, folder, **entries):
    """Rewrite a manifest with the entries that an earlier release had for rules."""
    manifest = json.loads((folder / "manifest.json").read_text())
    del manifest["rules"]
    manifest |= {"format": number, "keyed": True, **entries}
    (folder / "manifest.json").write_text(json.dumps(manifest))


@pytest.mark.parametrize("name", MODELS)
def test_a_run_without_the_entry_keeps_the_earlier_rules(name, tmp_path):
    users, equivalent = MODELS[name]
    data = PeerData.load("gaussian-classes", peers=3)
    simulate(
        "ring", data, equivalent(), replace(CONFIG, rounds=2), folder=tmp_path / "a"
    )
    as_format(2, tmp_path / "a")
    resumed = resume(tmp_path / "a", rounds=3, model=users())
    resumed.save(tmp_path / "b")
    continued = load_run(tmp_path / "b", model=users()).train(1)
    expected = simulate("ring", data, equivalent(), CONFIG)
    assert continued.state.params.equal(expected.state.params)


def test_a_new_run_resumes_without_them(tmp_path):
    data, users = PeerData.load("gaussian-classes", peers=3), MODELS["class weights"][0]
    simulate("ring", data, users(), replace(CONFIG, rounds=2), folder=tmp_path)
    resumed = resume(tmp_path, rounds=4, model=users())
    assert resumed.digest == simulate("ring", data, users(), CONFIG).digest


def test_a_script_without_logging_sees_the_warning(tmp_path, monkeypatch, capsys):
    users, equivalent = MODELS["class weights"]
    data = PeerData.load("gaussian-classes", peers=3)
    simulate("ring", data, equivalent(), replace(CONFIG, rounds=2), folder=tmp_path)
    as_format(2, tmp_path)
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
    trained = with_module_rules(module, MODULES_OF_0_3) if earlier else users
    simulate("path", data, trained, replace(CONFIG, rounds=2), folder=tmp_path)
    marks = {} if earlier else {"corrected_layers": True}
    as_format(4, tmp_path, module_rules=True, **marks)
    run = resume(tmp_path, rounds=4, model=users)
    assert len(run.model.statistics) == 5 * earlier
    assert run.state.params.equal(simulate("path", data, trained, CONFIG).state.params)
    module.load_state_dict(run.module(0).state_dict())
    outputs = run.model.predict(run.state.params[0], data.test.inputs)
    assert torch.allclose(module(data.test.inputs), outputs, atol=1e-6)
