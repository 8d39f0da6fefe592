"""The default training rejects arrays that are too large for it, and no others."""

import pytest
import torch
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.errors import DataError

DIGITS = dfl.PeerData.load("digits", peers=1)
X, Y = DIGITS.store.inputs[:300], DIGITS.store.labels[:300]
INK = X.flatten(1).mean(1) + 0.5
PRIVATE = {"trainer": dfl.DpGossip(epsilon=8)}


def peers(inputs, labels, **options):
    parts = [(inputs[a:b], labels[a:b]) for a, b in ((0, 50), (50, 130), (130, 240))]
    return dfl.PeerData.from_tensors(
        parts, test=(inputs[240:], labels[240:]), **options
    )


class Times(nn.Module):
    def __init__(self, factor):
        super().__init__()
        self.factor = factor

    def forward(self, x):
        return self.factor * x


def network(*first, outputs=10, last=1.0):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        layers = nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, outputs)
        return nn.Sequential(nn.Flatten(), *first, *layers, Times(last))


@pytest.mark.parametrize(
    ("inputs", "labels", "model", "settings", "what"),
    [
        (255 * X, Y, "mlp", {}, "inputs"),
        (30 * X, Y, network(), {}, "inputs"),
        (255 * X, Y, "logistic", {}, "inputs"),
        (255 * X, INK, "linear", {}, "inputs"),
        (X, 1e4 * INK, "mlp", {}, "targets"),
        (X, 1e4 * INK, network(outputs=1), {}, "targets"),
        (X, 30 * INK, "linear", PRIVATE, "targets"),
    ],
)
def test_large_numbers_are_rejected(inputs, labels, model, settings, what, tmp_path):
    with pytest.raises(DataError, match=f"^data: must have {what} of about unit size"):
        dfl.simulate(
            "ring", peers(inputs, labels), model, folder=tmp_path / "run", **settings
        )
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("data", "model", "settings"),
    [
        (peers(16 * X, Y), "mlp", {}),
        (peers((255 * X).byte(), Y), "mlp", {}),
        (peers(255 * X, Y), network(Times(1 / 255)), {}),
        (peers(255 * X, Y), network(nn.BatchNorm1d(64)), {}),
        (peers(255 * X, Y), network(nn.LayerNorm(64)), {}),
        (peers(255 * X, Y), "mlp", {"optimizer": "adam"}),
        (peers(255 * X, Y, feature_bound=255), "mlp", {}),
    ],
)
def test_large_inputs_that_train_well_are_accepted(data, model, settings):
    run = dfl.simulate("ring", data, model, rounds=10, **settings)
    assert run.history.accuracy[-1].mean() > 0.6


@pytest.mark.parametrize("model", ["linear", network(outputs=1, last=1e4)])
def test_large_targets_that_train_well_are_accepted(model):
    targets = 1e4 * INK
    run = dfl.simulate("ring", peers(X, targets), model, rounds=20)
    assert -run.history.accuracy[-1].mean() < 0.02 * targets.square().mean()
