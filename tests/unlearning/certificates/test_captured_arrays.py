"""Arrays that a loss captures make every guarantee conditional."""

from functools import partial
from types import SimpleNamespace

import pandas as pd
import pytest
import torch
from private_runs import TRAINER, private_run, unit_data
from torch import nn
from torch.nn.functional import cross_entropy

from dfl_unlearn import DSgd, FlatModel, ForgetRequest, influence, unlearn
from dfl_unlearn.errors import MissingRecordError

WEIGHTS = torch.tensor([0.5, 2.0])
SETTINGS = SimpleNamespace(by_class={"weights": WEIGHTS})
SERIES = pd.Series([0.5, 2.0], dtype="float32")


def weighted(outputs, labels, weights):
    return cross_entropy(outputs, labels, weights, reduction="none")


def helper(outputs, labels):
    return weighted(outputs, labels, WEIGHTS)


class Holder:
    def __init__(self):
        self.settings = SETTINGS

    def __call__(self, outputs, labels):
        return weighted(outputs, labels, self.settings.by_class["weights"])


class Module(nn.Module):
    def forward(self, outputs, labels):
        return helper(outputs, labels)


def closure(weights):
    return lambda outputs, labels: weighted(outputs, labels, weights)


def model_with(loss, **options):
    return FlatModel.from_module(nn.Linear(3, 2), loss, start="fresh", **options)


@pytest.mark.parametrize(
    "loss",
    [
        closure(WEIGHTS),
        helper,
        partial(helper),
        Holder(),
        Holder().__call__,
        Module(),
        lambda o, y, w=WEIGHTS: weighted(o, y, w),
        lambda o, y: 2 * helper(o, y),
        lambda o, y: sum(weighted(o, y, WEIGHTS) for _ in range(2)),
        lambda o, y: weighted(o, y, torch.tensor(SERIES.tolist())),
    ],
)
def test_arrays_are_found_however_the_loss_reaches_them(loss):
    assert model_with(loss).loss_condition.state == "unknown"
    assert model_with(loss, saw="no_data").loss_condition is None


@pytest.mark.parametrize("loss", [cross_entropy, closure(None), nn.MultiMarginLoss()])
def test_a_loss_without_arrays_has_no_condition(loss):
    assert model_with(loss).loss_condition is None


@pytest.mark.parametrize(
    "name", ["retrain", "fast-retrain", "noisy-fine-tune", "rr-du", "dp-gossip"]
)
def test_every_protocol_has_the_same_condition(name):
    model = model_with(closure(WEIGHTS))
    trainer = TRAINER if name == "dp-gossip" else DSgd()
    run = private_run("path", data=unit_data([9, 14, 6]), model=model, trainer=trainer)
    claim = unlearn(run, ForgetRequest.samples(1, [0, 3]), name).certificate
    assert claim.status == "certified_conditional"
    assert claim.assumptions.count(model.loss_condition) == 1


def test_influence_is_not_called_zero():
    def retrained(loss):
        run = private_run(model=model_with(loss), trainer=DSgd())
        return unlearn(run, ForgetRequest.whole_peer(1), "retrain").as_run()

    assert not influence(retrained(closure(None)), 1).norms.any()
    for loss in (closure(WEIGHTS), nn.CrossEntropyLoss(WEIGHTS)):
        with pytest.raises(MissingRecordError):
            influence(retrained(loss), 1)
