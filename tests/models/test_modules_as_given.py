"""Tuples, wide heads, activation checkpoints and adapters work as in PyTorch."""

import copy

import pytest
import torch
from torch import nn
from torch.utils import checkpoint

from dfl_unlearn import (
    FlatModel,
    ForgetRequest,
    LocalSteps,
    PeerData,
    RngTree,
    SimulationConfig,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.experiment.sweeps.user_code_digest import source_digest
from dfl_unlearn.models.modules.rules import with_module_rules

CONFIG = SimulationConfig.plain(rounds=2)
X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(60) % 3
REQUEST = ForgetRequest.samples(1, [0, 2, 3])


def data_of(labels=Y, **options):
    sizes = [9, 21, 18, 12]
    *peers, test = zip(X.split(sizes), labels.split(sizes), strict=True)
    return PeerData.from_tensors(peers, test, **options)


def params_of(model, data, config=CONFIG):
    return simulate("path", data, model, config).state.params


class Net(nn.Module):
    def __init__(self, outputs=3, *, features=False, reentrant=None, dropout=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(4, 8)
        self.rest = nn.Sequential(
            nn.Softsign(), nn.Dropout(dropout), nn.Linear(8, outputs)
        )
        self.features, self.reentrant = features, reentrant

    def forward(self, x):
        x = self.first(x)
        if self.reentrant is not None:
            return checkpoint.checkpoint(self.rest, x, use_reentrant=self.reentrant)
        return (self.rest(x), x) if self.features else self.rest(x)


@pytest.mark.parametrize(
    ("outputs", "labels"),
    [(3, Y), (3, Y.float()), (4, Y + 1), (1, Y % 2), (1, X[:, 0]), (4, (X > 0).long())],
)
def test_a_tuple_trains_on_its_first_element_with_one_warning(outputs, labels, caplog):
    params = params_of(Net(outputs, features=True), data_of(labels))
    assert caplog.text.count("logits=0") == 1
    assert torch.allclose(params, params_of(Net(outputs), data_of(labels)), atol=1e-6)


def test_a_run_on_a_tuple_opens_and_leaves_the_model_s_digest(tmp_path):
    model = FlatModel.from_module(Net(features=True), "cross-entropy")
    digest = source_digest(model)
    run = simulate("path", data_of(), model, CONFIG, folder=tmp_path)
    assert source_digest(model) == digest
    opened = load_run(tmp_path, data=data_of(), model=Net(features=True))
    assert opened.digest == run.digest
    assert len(opened.module(0)(X)) == 2


@pytest.mark.parametrize("labels", [Y + 1, 3 * Y + 1, (Y + 1).float()])
def test_labels_keep_their_numbers_under_a_wider_head(labels, tmp_path):
    run = simulate("path", data_of(labels), Net(10), CONFIG, folder=tmp_path)
    stated = simulate("path", data_of(labels, num_classes=10), Net(10), CONFIG)
    assert run.digest == stated.digest
    opened = load_run(tmp_path, data=data_of(labels), model=Net(10))
    ours, theirs = (unlearn(x, REQUEST, "retrain") for x in (opened, stated))
    assert ours.state.params.equal(theirs.state.params)


def test_labels_stay_renumbered_if_asked_for_or_stored_so(tmp_path):
    expected = params_of(Net(10), data_of())
    assert params_of(Net(10), data_of(Y + 1, classes=(1, 2, 3))).equal(expected)
    assert params_of(Net(3), data_of(Y + 1)).equal(params_of(Net(3), data_of()))
    earlier = with_module_rules(Net(10), {"renumbered-labels"})
    simulate("path", data_of(Y + 1), earlier, CONFIG, folder=tmp_path)
    opened = load_run(tmp_path, data=data_of(Y + 1), model=Net(10))
    assert params_of(opened.model, opened.data).equal(expected)


@pytest.mark.parametrize("loss", ["linear", None, "squared-error", nn.L1Loss()])
def test_a_regression_on_whole_numbers_is_told_a_remedy_that_works(loss):
    model = Net(1) if loss is None else loss
    if loss not in (None, "linear"):
        model = FlatModel.from_module(Net(1), loss)
    with pytest.raises(DflUnlearnError, match="give the data num_classes=0"):
        params_of(model, data_of())
    assert params_of(model, data_of(num_classes=0)).isfinite().all()


@pytest.mark.long
@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize(
    ("kernel", "clip"), [("loop", None), ("vmap", None), ("auto", 0.5)]
)
def test_activation_checkpoints_change_no_result(reentrant, kernel, clip):
    config = SimulationConfig.plain(
        rounds=2, kernel=kernel, local=LocalSteps(clip_norm=clip)
    )
    params = params_of(Net(reentrant=reentrant, dropout=0.3), data_of(), config)
    assert params.equal(params_of(Net(dropout=0.3), data_of(), config))
    assert issubclass(checkpoint.CheckpointFunction, torch.autograd.Function)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("VeraConfig", {"d_initial": 0.3}),
        ("MissConfig", {}),
        ("LoraConfig", {"use_dora": True}),
        ("LoraConfig", {"init_lora_weights": "gaussian"}),
        ("LoraConfig", {"init_lora_weights": "pissa"}),
    ],
)
def test_a_fresh_adapter_starts_as_peft_starts_it(kind, options):
    peft = pytest.importorskip("peft")
    torch.manual_seed(0)
    config = getattr(peft, kind)(r=4, target_modules=["1"], **options)
    new = peft.get_peft_model(nn.Sequential(nn.Linear(4, 64), nn.Linear(64, 8)), config)
    trained = copy.deepcopy(new)
    for parameter in () if "pissa" in options.values() else trained.parameters():
        parameter.data += parameter.requires_grad
    model = FlatModel.from_module(trained, "cross-entropy", start="fresh")
    start = model.init(RngTree(0))
    assert start.equal(model.init(RngTree(0)))
    assert torch.allclose(model.predict(start, X), new(X), atol=1e-5)
    for name, value in model.named(start).items():
        assert torch.isclose(value.norm(), new.get_parameter(name).norm(), rtol=0.2)
