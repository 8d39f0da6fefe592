"""Losses with their own reduction, targets of any shape, and the user's metric."""

import logging
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from dfl_unlearn import (
    AtPeer,
    DpGossip,
    FlatModel,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    compare,
    evaluate,
    load_run,
    methods,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

CONFIG = SimulationConfig.plain(rounds=2, local=LocalSteps(batch_size=None))
REQUEST = ForgetRequest.samples(1, [0, 2])
WEIGHTS = torch.tensor([1.0, 1.0, 4.0])


def peers(labels, shape=(4,)):
    torch.manual_seed(0)
    parts = [(torch.randn(9, *shape), labels(9)) for _ in range(4)]
    return PeerData.from_tensors(parts[:3], test=parts[3])


def classes():
    return peers(lambda n: torch.arange(n) % 3)


def masks():
    return peers(lambda n: torch.randint(3, (n, 5, 5)), (2, 5, 5))


def ranking(outputs, targets):
    gaps = outputs - outputs.T
    return (F.softplus(-gaps) * (targets[:, None] > targets)).mean()


@pytest.mark.parametrize(
    ("loss", "own"),
    [
        (nn.CrossEntropyLoss(label_smoothing=0.1), False),
        (nn.CrossEntropyLoss(WEIGHTS, reduction="none"), False),
        (nn.CrossEntropyLoss(torch.ones(3) / 7), True),
        (nn.CrossEntropyLoss(torch.tensor([0.1, 0.2, 3.0])), True),
        (nn.CrossEntropyLoss(torch.tensor([1.0, 0.5, 1.5])), True),
        (nn.MultiMarginLoss(), False),
        (lambda z, y: F.cross_entropy(z, y, reduction="none").sqrt(), False),
        (nn.CrossEntropyLoss(WEIGHTS), True),
        (nn.CrossEntropyLoss(ignore_index=1), True),
        (nn.CrossEntropyLoss(reduction="sum"), True),
        (lambda z, y: F.cross_entropy(z - z.mean(0), y, reduction="none"), True),
    ],
)
def test_only_a_loss_that_is_no_mean_over_samples_leaves_the_fast_kernels(loss, own):
    model = as_model(FlatModel.from_module(nn.Linear(4, 3), loss), classes())
    assert bool(model.coupling) == own
    assert (model.step_condition is not None) == own


def test_the_probe_does_not_depend_on_the_peers_labels():
    one_class = peers(lambda n: torch.zeros(n, dtype=torch.int64))
    one_class = replace(one_class, num_classes=3)
    model = FlatModel.from_module(nn.Linear(4, 3), nn.CrossEntropyLoss(WEIGHTS))
    assert as_model(model, one_class).coupling


def test_clipping_announces_that_it_averages_single_samples(caplog):
    model = FlatModel.from_module(nn.Linear(4, 3), nn.CrossEntropyLoss(WEIGHTS))
    with caplog.at_level(logging.WARNING):
        simulate(
            "ring",
            classes(),
            model,
            SimulationConfig.plain(rounds=1, trainer=DpGossip()),
        )
    assert "differ from PyTorch" in caplog.text


def test_a_loss_of_pairs_refuses_whatever_needs_single_samples():
    data, model = peers(torch.randn), FlatModel.from_module(nn.Linear(4, 1), ranking)
    with pytest.raises(UnsupportedModelError, match="single sample"):
        simulate(
            "ring", data, model, SimulationConfig.plain(rounds=1, trainer=DpGossip())
        )
    run = simulate("ring", data, model, CONFIG)
    with pytest.raises(UnsupportedModelError, match="single sample"):
        unlearn(run, REQUEST, AtPeer(method="ssd"))
    assert "mia-loss-auc" not in str(evaluate(unlearn(run, REQUEST, "rr-du")))


def test_a_local_method_takes_the_steps_of_the_users_loss():
    loss = nn.CrossEntropyLoss(WEIGHTS)
    model = FlatModel.from_module(nn.Linear(4, 3), loss)
    run = simulate("single", classes().pooled(), model, CONFIG)
    optimizer = LocalOptimizer(learning_rate=0.5, momentum=0.0, weight_decay=0.0)
    method = methods.build("fine-tune", epochs=1, batch_size=None, optimizer=optimizer)
    outcome = unlearn(run, ForgetRequest.samples(0, [0]), AtPeer(method=method))
    module, store = run.module(0), run.data.store
    loss(module(store.inputs[1:]), store.labels[1:]).backward()
    expected = module.weight - 0.5 * module.weight.grad
    assert torch.allclose(outcome.module(0).weight, expected, atol=1e-6)


def test_masks_are_scored_by_their_loss_and_stored(tmp_path):
    data, loss = masks(), nn.CrossEntropyLoss()
    model = FlatModel.from_module(nn.Conv2d(2, 3, 1), loss)
    run = simulate("ring", data, model, CONFIG, folder=tmp_path)
    expected = loss(run.module(2)(data.test.inputs), data.test.labels).item()
    assert run.score == "loss"
    assert -run.history.accuracy[-1, 2] == pytest.approx(expected)
    assert load_run(tmp_path, data=data, model=model).digest == run.digest
    assert "forget loss" in str(compare(run, REQUEST, ["retrain", "fine-tune"]))


def test_masks_need_a_loss():
    with pytest.raises(InvalidArgumentError, match=r"from_module.*segmentation"):
        simulate("ring", masks(), nn.Conv2d(2, 3, 1), CONFIG)


def test_soft_labels_have_an_accuracy():
    data = peers(lambda n: torch.randn(n, 3).softmax(1))
    model = FlatModel.from_module(nn.Linear(4, 3), nn.CrossEntropyLoss())
    run = simulate("ring", data, model, CONFIG)
    right = run.module(0)(data.test.inputs).argmax(1) == data.test.labels.argmax(1)
    assert run.score == "accuracy"
    assert run.history.accuracy[-1, 0] == pytest.approx(right.double().mean().item())


def pixel_accuracy(outputs, labels):
    return (outputs.argmax(1) == labels).float().mean()


def correlation(outputs, targets):
    return torch.corrcoef(torch.stack([outputs.flatten(), targets]))[0, 1]


@pytest.mark.parametrize(
    ("data", "module", "loss", "metric"),
    [
        (masks, nn.Conv2d(2, 3, 1), nn.CrossEntropyLoss(), pixel_accuracy),
        (lambda: peers(torch.randn), nn.Linear(4, 1), ranking, correlation),
        (lambda: peers(torch.randn), nn.Linear(4, 1), "squared-error", correlation),
    ],
)
def test_the_users_metric_is_the_score(data, module, loss, metric):
    model = FlatModel.from_module(module, loss, metric=metric)
    run = simulate("ring", data(), model, CONFIG)
    test = run.data.test
    expected = metric(run.module(1)(test.inputs), test.labels).item()
    assert run.history.accuracy[-1, 1] == pytest.approx(expected, abs=1e-6)
    assert "test metric" in str(run)
    assert "forget metric" in str(compare(run, REQUEST, ["retrain", "fine-tune"]))


def test_a_metric_is_refused_for_classes():
    model = FlatModel.from_module(
        nn.Linear(4, 3), "cross-entropy", metric=pixel_accuracy
    )
    with pytest.raises(
        InvalidArgumentError, match="metric: must be None for 3 classes"
    ):
        simulate("ring", classes(), model, CONFIG)


def test_what_cannot_be_trained_is_announced(caplog):
    class Tempered(nn.Module):
        def forward(self, outputs, labels):
            return F.cross_entropy(outputs / self.temperature, labels)

    module, loss = nn.Linear(4, 3), Tempered()
    loss.temperature = nn.Parameter(torch.ones(()))
    with caplog.at_level(logging.WARNING):
        simulate("ring", classes(), FlatModel.from_module(module, loss), CONFIG)
    assert caplog.text.count("loss: has parameters") == 1
