"""A loss that is flat for unsure outputs still reads class scores."""

import json

import pytest
import torch
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.models.modules import loss_probe

DATA = dfl.PeerData.load("digits", peers=3)


def truncated(probabilities, least):
    def loss(outputs, labels):
        right = probabilities(outputs).gather(1, labels[:, None])[:, 0]
        return (1 - right.clamp(min=least) ** 0.7) / 0.7

    return loss


def of_logits(outputs):
    return outputs.softmax(1)


def trained(loss, folder=None, **options):
    model = dfl.FlatModel.from_module(nn.Linear(64, 10), loss, **options)
    return dfl.simulate("ring", DATA, model, rounds=1, folder=folder), model


@pytest.mark.parametrize("least", [0.5, 0.99])
@pytest.mark.parametrize("probabilities", [of_logits, torch.sigmoid, torch.clone])
def test_it_is_scored_by_its_accuracy(probabilities, least):
    assert trained(truncated(probabilities, least))[0].score == "accuracy"


def test_a_loss_that_ignores_the_labels_is_not():
    assert trained(lambda outputs, labels: outputs.square().mean(1))[0].score == "loss"


def test_a_metric_of_its_own_is_still_taken():
    def metric(outputs, labels):
        return (outputs.argmax(1) == labels).float()

    assert trained(truncated(of_logits, 0.5), metric=metric)[0].score == "metric"


def test_a_run_whose_history_holds_the_loss_keeps_that_score(tmp_path, monkeypatch):
    with monkeypatch.context() as as_in_0_7:
        as_in_0_7.setattr(loss_probe, "_MARGINS", ())
        run, model = trained(truncated(of_logits, 0.5), tmp_path)
    assert run.score == "loss"
    assert dfl.load_run(tmp_path, model=model).train(1).score == "loss"
    assert json.loads((tmp_path / "manifest.json").read_text())["no_class_scores"]
