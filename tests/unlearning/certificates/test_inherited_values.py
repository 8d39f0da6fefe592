"""What a model brings along, or is said to bring along, limits its certificates."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

from dfl_unlearn import (
    FastRetrain,
    FlatModel,
    ForgetRequest,
    PeerData,
    SimulationConfig,
    simulate,
    unlearn,
    zoo,
)
from dfl_unlearn.rng import RngTree

WEIGHTS = torch.tensor([0.3, 1.7])


def status(model, protocol="retrain"):
    x = torch.rand(3, 6, 4, generator=torch.Generator().manual_seed(0))
    peers = [(rows, torch.arange(6) % 2) for rows in x]
    data = PeerData.from_tensors(peers, test=peers[0], feature_bound=1.0)
    run = simulate("ring", data, model, SimulationConfig.plain(rounds=2))
    return unlearn(run, ForgetRequest.samples(1, [0]), protocol).certificate.status


class Gated(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.gate = nn.Parameter(WEIGHTS.clone())

    def forward(self, x):
        return super().forward(x) * self.gate


class HalfReset(Gated):
    def reset_parameters(self):
        super().reset_parameters()
        if hasattr(self, "gate"):
            nn.init.normal_(self.gate[:1])


class Rescaled(Gated):
    def reset_parameters(self):
        super().reset_parameters()
        if hasattr(self, "gate"):
            self.gate.data.mul_(0.5)


class ResetByParent(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = Gated()

    def reset_parameters(self):
        nn.init.normal_(self.layer.gate)


def holding(**attributes):
    layer = nn.Linear(4, 2)
    for name, value in attributes.items():
        setattr(layer, name, value)
    return layer


@pytest.mark.parametrize(
    ("module", "name"),
    [
        (Gated(), "gate"),
        (HalfReset(), "gate"),
        (Rescaled(), "gate"),
        (holding(extra=nn.Parameter(WEIGHTS.clone())), "extra"),
        (holding(mean=WEIGHTS), "mean"),
        (holding(table={"means": [np.array([0.2, 0.4])]}), "table.means.0"),
        (holding(hidden=[nn.Linear(2, 2, bias=False)]), "hidden.0.weight"),
    ],
)
def test_values_that_a_fresh_start_keeps_are_named(module, name):
    fresh = FlatModel.from_module(module, "cross-entropy", start="fresh")
    for model in fresh, FlatModel(module, "cross-entropy"):
        assert (model.condition.value, model.condition.state) == (name, "unknown")
        assert model.lasting_condition == model.condition


@pytest.mark.parametrize(
    "module",
    [
        ResetByParent(),
        nn.LSTM(4, 2),
        nn.TransformerEncoderLayer(4, 2, 8),
        nn.Sequential(nn.Conv1d(2, 2, 1), nn.PReLU()),
    ],
)
def test_a_module_that_is_redrawn_entirely_needs_no_assumption(module):
    model = FlatModel.from_module(module, "cross-entropy", start="fresh")
    assert model.condition is None
    assert model.init(RngTree(0)).isfinite().all()


@pytest.mark.parametrize("name", ["logistic", "mlp", "small-cnn", "resnet8"])
def test_the_zoo_inherits_nothing(name):
    assert zoo.build(name, input_shape=(1, 8, 8), num_classes=2).condition is None


@pytest.mark.parametrize(
    "loss",
    [
        nn.CrossEntropyLoss(weight=WEIGHTS),
        partial(F.cross_entropy, weight=WEIGHTS, reduction="none"),
    ],
)
def test_class_weights_in_the_loss_may_have_been_counted_in_the_forget_set(loss):
    model = FlatModel.from_module(nn.Linear(4, 2), loss, start="fresh")
    assert model.condition.value == "loss.weight"
    assert status(model) == "certified_conditional"


@pytest.mark.parametrize(
    ("saw", "expected"),
    [
        (None, "exact"),
        ("no_data", "exact"),
        ("other_data", "certified_conditional"),
        ("these_data", "heuristic"),
    ],
)
def test_a_statement_counts_even_if_no_value_is_found(saw, expected):
    def loss(outputs, labels):
        return F.cross_entropy(outputs / 0.37, labels, reduction="none")

    model = FlatModel.from_module(nn.Linear(4, 2), loss, saw=saw, start="fresh")
    assert status(model) == status(model, FastRetrain(hops=2)) == expected


def test_a_statement_also_limits_a_guarantee_about_the_minimizer():
    build = partial(FlatModel.from_module, nn.Linear(4, 2), "cross-entropy", l2=0.1)
    assert status(build(), "newton-fisher") == "certified"
    assert status(build(saw="these_data"), "newton-fisher") == "heuristic"


def test_a_later_statement_about_the_same_weights_counts():
    model = FlatModel.from_module(nn.Linear(4, 2), "cross-entropy", saw="no_data")
    assert status(model.starting_from(model.start, saw="these_data")) == "heuristic"
