"""Training in bfloat16: its steps, its record, and the claims that survive it."""

import json
from dataclasses import replace
from itertools import product

import pytest
import torch
from torch import nn

from dfl_unlearn import (
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn._core import bfloat16
from dfl_unlearn.engine.kernels.autograd import ModuleGradient
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import (
    InvalidArgumentError,
    UnsupportedModelError,
    UnsupportedRequestError,
)
from dfl_unlearn.evaluation.audits.audit import audit_epsilon
from dfl_unlearn.experiment import read_experiment, to_config
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.zoo import mlp
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.after_requests.light_cone import light_cone_peer_mask
from dfl_unlearn.simulation.folder.config_and_request_json import config_to_dict
from dfl_unlearn.simulation.training_cache.training_key import training_key
from dfl_unlearn.tracing.exact_influence import best_influence, track_influence
from dfl_unlearn.unlearning.methods.rewind.r2d import R2d
from dfl_unlearn.unlearning.protocols.at_peer.protocol import AtPeer
from dfl_unlearn.unlearning.protocols.noisy_fine_tune import NoisyFineTune

DATA = PeerData.load("digits", peers=4, seed=0)
X, Y = DATA.store.inputs, DATA.store.labels
FEW = PeerData.from_tensors(
    [(X[:8], Y[:8]), (X[8:16], Y[8:16])], test=(X[16:18], Y[16:18]), num_classes=10
)
FULL = SimulationConfig.plain(rounds=2, local=LocalSteps(steps=2, batch_size=8))
REDUCED = replace(FULL, precision="bfloat16")
REQUEST = ForgetRequest.samples(0, [0, 1])
CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def run():
    return simulate("ring", DATA, "mlp", REDUCED)


def seeded(make):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return make()


class Reader(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.lstm = kind == "lstm"
        self.body = (
            nn.LSTM(8, 8, batch_first=True)
            if self.lstm
            else nn.TransformerEncoderLayer(8, 2, 8, batch_first=True)
        )
        self.last = nn.Linear(8, 10)

    def forward(self, x):
        x = self.body(x.reshape(-1, 8, 8))
        return {"logits": self.last((x[0] if self.lstm else x).mean(1))}


class WithoutAutocast(nn.Sequential):
    def forward(self, x):
        with torch.autocast("cpu", enabled=False):
            return super().forward(x)


class Float32Only(nn.Sequential):
    def forward(self, x):
        x = super().forward(x)
        return torch.complex(x, x).abs()


def two_layers(kind):
    return seeded(
        lambda: kind(nn.Flatten(), nn.Linear(64, 4), nn.Tanh(), nn.Linear(4, 10))
    )


@pytest.mark.parametrize("instructions", [False, True])
def test_the_gradient_is_that_of_autocast_for_each_peer(monkeypatch, instructions):
    monkeypatch.setattr(bfloat16, "_has_instructions", lambda: instructions)
    module = two_layers(nn.Sequential)
    model = FlatModel(module, "cross-entropy")
    x, y, weights = X[:8].float(), Y[:8], torch.ones(8)
    step = ModuleGradient(model, x, reduced=bfloat16.Bfloat16Mode(CPU))
    first = model.init(RngTree(0)).float()
    for row in (first, -2 * first):
        nn.utils.vector_to_parameters(row.clone(), module.parameters())
        with torch.autocast("cpu", torch.bfloat16):
            logits = module(x)
        loss = nn.functional.cross_entropy(logits.float(), y, reduction="sum")
        parts = torch.autograd.grad(loss, list(module.parameters()))
        expected, found, full = nn.utils.parameters_to_vector(parts), row * 0, row * 0
        step(row, x, y, weights, found)
        ModuleGradient(model, x)(row, x, y, weights, full)
        assert (found - expected).norm() < 0.1 * (full - expected).norm()


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "instructions"),
    [*product(["small-cnn", "resnet8", "attention"], [False, True]), ("lstm", False)],
)
def test_updates_are_close_to_those_in_float32(monkeypatch, name, instructions):
    monkeypatch.setattr(bfloat16, "_has_instructions", lambda: instructions)
    own = name in ("lstm", "attention")
    model = as_model(seeded(lambda: Reader(name)) if own else name, FEW)
    local = LocalSteps(batch_size=8)
    full, reduced = (
        simulate("complete", FEW, model, replace(config, rounds=1, local=local))
        for config in (replace(FULL, kernel="loop"), REDUCED)
    )
    images = name in ("small-cnn", "resnet8")
    kernel = reduced.info["arithmetic"]["kernel"]
    assert kernel == ("channels-last" if images else "loop")
    assert reduced.state.params.dtype == torch.float32
    update = full.state.params - full.record.initial
    assert 0 < (reduced.state.params - full.state.params).norm() < 0.2 * update.norm()


def test_a_confident_probability_keeps_its_gradient():
    weight = torch.full((1, 1), 9.0, requires_grad=True)
    with bfloat16.Bfloat16Mode(CPU).enabled():
        probability = nn.Sigmoid()(nn.functional.linear(torch.ones(1, 1), weight))
    nn.BCELoss()(probability.float(), torch.zeros(1, 1)).backward()
    assert weight.grad.item() == pytest.approx(1, abs=0.01)


def test_a_stored_run_records_the_precision_and_resumes_bitwise(tmp_path, run):
    simulate("ring", DATA, "mlp", replace(REDUCED, rounds=1), folder=tmp_path / "run")
    manifest = json.loads((tmp_path / "run" / "manifest.json").read_text())
    assert manifest["training"]["precision"] == "bfloat16"
    assert manifest["info"]["arithmetic"]["precision"].startswith("bfloat16")
    assert load_run(tmp_path / "run").config.precision == "bfloat16"
    resumed = resume(tmp_path / "run", rounds=2)
    assert torch.equal(resumed.state.params, run.state.params)


def test_shared_trainings_distinguish_precision_and_emulation(monkeypatch, run):
    def key(config, instructions):
        monkeypatch.setattr(bfloat16, "_has_instructions", lambda: instructions)
        config = replace(config, kernel="loop")
        return training_key(run.topology, DATA, run.model, config, occasion="")

    assert key(FULL, True) == key(FULL, False)
    assert len({key(FULL, True), key(REDUCED, True), key(REDUCED, False)}) == 3


def test_only_bfloat16_is_stored():
    assert "precision" not in config_to_dict(FULL)
    assert "precision" not in to_config(read_experiment({}))["training"]
    given = {
        "model": {"use": "mlp"},
        "training": {"converge": False, "precision": "bfloat16"},
    }
    stored = to_config(read_experiment(given))
    assert read_experiment(stored).training.precision == "bfloat16"


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"dtype": "float64"}, "dtype='float64'"),
        ({"trainer": DpGossip(), "local": LocalSteps()}, "private training"),
        ({"local": LocalSteps(clip_norm=1.0)}, "per-sample clipping"),
        *(
            ({"kernel": name}, f"kernel='{name}'")
            for name in ("compiled", "stacked", "vmap", "attention")
        ),
    ],
)
def test_unsupported_settings_are_refused(settings, words):
    replace(FULL, **settings)
    with pytest.raises(InvalidArgumentError, match=f"must be 'full' with {words}"):
        replace(REDUCED, **settings)


@pytest.mark.parametrize(
    ("model", "words"),
    [
        ("logistic", "for a convex model"),
        ("ridge-head", "for a convex model"),
        (two_layers(WithoutAutocast), "no matrix products"),
        (two_layers(Float32Only), "must pass a step"),
    ],
)
def test_unsupported_models_are_refused_before_writing(tmp_path, model, words):
    with pytest.raises(UnsupportedModelError, match=f"precision: .*{words}"):
        simulate("ring", DATA, model, REDUCED, folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_timing_selects_a_kernel_that_supports_it():
    probed = simulate("ring", DATA, "mlp", replace(REDUCED, kernel="probe"))
    assert probed.config.kernel == "loop"


def test_influence_is_measured_but_neither_differentiated_nor_bounded(run):
    for mode in ("exact", "norm_bound"):
        with pytest.raises(UnsupportedRequestError, match="precision='bfloat16'"):
            track_influence(run, 0, mode)
    assert track_influence(run, 0, "leave_out").mode == "leave_out"
    assert best_influence(run, 0).mode == "mixing_power"


def test_the_light_cone_is_that_of_float32():
    full, reduced = (
        light_cone_peer_mask(simulate("ring", DATA, "mlp", config), [0]).tolist()
        for config in (replace(each, rounds=1) for each in (FULL, REDUCED))
    )
    assert full == reduced != [True] * 4


@pytest.mark.parametrize(
    "protocol", ["retrain", pytest.param("fast-retrain", marks=pytest.mark.slow)]
)
def test_retraining_is_still_exact(run, protocol):
    outcome = unlearn(run, REQUEST, protocol)
    store = DATA.store.inputs.clone()
    store[:2] = store[2:4]
    other = replace(DATA, store=replace(DATA.store, inputs=store))
    again = unlearn(simulate("ring", other, "mlp", REDUCED), REQUEST, protocol)
    assert outcome.certificate.status == "exact"
    assert torch.equal(outcome.state.params, again.state.params)


@pytest.mark.parametrize("protocol", ["fed-eraser", "fed-recovery"])
def test_updates_can_be_replayed(run, protocol):
    outcome = unlearn(run, ForgetRequest.whole_peer(0), protocol)
    assert not torch.equal(outcome.state.params, run.state.params)


@pytest.mark.parametrize(
    "reentry", [pytest.param("requester", marks=pytest.mark.slow), "rewind_network"]
)
def test_rewinding_is_heuristic_because_of_the_precision(reentry):
    local = LocalSteps(batch_size=None)
    config = replace(REDUCED, local=local)
    run = simulate("complete", FEW, two_layers(nn.Sequential), config)
    protocol = AtPeer(
        method=R2d(rewind=0.5, smoothness=1.0, gradient_bound=5.0), reentry=reentry
    )
    certificate = unlearn(run, REQUEST, protocol).certificate
    violated = [a for a in certificate.assumptions if a.state == "violated"]
    assert certificate.status == "heuristic"
    assert any("precision='bfloat16'" in str(each.value) for each in violated)


@pytest.mark.slow
def test_a_guarantee_for_any_trained_model_holds_and_can_be_audited():
    model = mlp(X.shape[1:], 10, hidden=(2,))
    run = simulate("complete", FEW, model, REDUCED)
    protocol = NoisyFineTune(rounds=1)
    assert unlearn(run, REQUEST, protocol).certificate.status == "certified"
    assert audit_epsilon(run, REQUEST, protocol, replicas=40).verdict != "refuted"
