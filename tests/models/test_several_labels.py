"""Samples with several labels train, are scored and are unlearned."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.autograd.functional import hessian, jacobian

from dfl_unlearn import (
    FlatModel,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    evaluate,
    load_run,
    simulate,
    unlearn,
    zoo,
)
from dfl_unlearn.data.datasets import Dataset
from dfl_unlearn.errors import DataError, DflUnlearnError, InvalidArgumentError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import metrics
from dfl_unlearn.models.as_model import as_model

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
X = X / X.norm(dim=1, keepdim=True)
LABELS, TARGETS = (X[:, :3] > 0).long(), 2 * X[:, :3]
CONFIG = SimulationConfig.plain(
    rounds=5, dtype="float64", local=LocalSteps(batch_size=None, learning_rate=0.5)
)
REQUEST = ForgetRequest.samples(1, indices=[0, 1])


def split(y, **options):
    peers = [(X[i:45:3], y[i:45:3]) for i in range(3)]
    return PeerData.from_tensors(peers, (X[45:], y[45:]), norm_bound=1.0, **options)


def linear(*more):
    layer = nn.Linear(4, 3)
    nn.init.constant_(layer.weight, 0.1)
    nn.init.zeros_(layer.bias)
    return nn.Sequential(layer, *more)


@pytest.mark.parametrize(
    ("y", "options", "classes"),
    [
        (LABELS, {}, 2),
        (LABELS.float(), {}, 2),
        (LABELS.bool().numpy(), {}, 2),
        (LABELS, {"num_classes": 0}, 0),
        (TARGETS, {}, 0),
    ],
)
def test_zeros_and_ones_are_labels_and_other_floats_are_targets(y, options, classes):
    data = split(y, **options)
    assert (data.num_classes, data.label_columns) == (classes, 3)


def test_labels_that_do_not_fit_are_refused():
    with pytest.raises(DataError, match=r"0 or 1, got 2; .* num_classes=0"):
        PeerData.from_tensors([(X, 2 * LABELS)], test=(X, LABELS), num_classes=2)
    with pytest.raises(InvalidArgumentError, match=r"your own .* num_classes=0"):
        simulate("ring", split(2 * LABELS), "logistic", rounds=1)
    with pytest.raises(DataError, match="test, sample 0: must have 3 labels"):
        PeerData.from_tensors([(X, LABELS)], test=(X, LABELS[:, :2]))
    with pytest.raises(DataError, match=r"sample 0: label must be a finite number"):
        split(TARGETS / 0)


def test_partitions_group_the_combinations_of_labels():
    source = Dataset.of((X, LABELS[:, :2]), (X, LABELS[:, :2]))
    data = PeerData.load(source, 3, "dirichlet", alpha=1e-6, min_per_peer=0)
    held = [len(data.local(i).labels.unique(dim=0)) for i in range(3) if data.sizes[i]]
    assert sum(held) == 4


@pytest.mark.parametrize(("name", "y"), [("logistic", LABELS), ("linear", TARGETS)])
def test_a_linear_model_is_one_independent_model_per_label(name, y):
    def trained(labels, size):
        data = split(labels)
        model = as_model(name, data).starting_from(torch.zeros(size))
        return simulate("ring", data, model, CONFIG)

    run, alone = trained(y, 15), [trained(y[:, k], 5) for k in range(3)]
    weights = torch.cat([each.state.params[:, :4] for each in alone], dim=1)
    torch.testing.assert_close(run.state.params[:, :12], weights)
    mean = np.mean([each.history.accuracy[-1] for each in alone], axis=0)
    np.testing.assert_allclose(run.history.accuracy[-1], mean)


@pytest.mark.parametrize(
    ("module", "loss", "y", "threshold"),
    [
        (linear(), nn.BCEWithLogitsLoss(), LABELS, 0),
        (
            linear(),
            nn.BCEWithLogitsLoss(pos_weight=torch.tensor([1.0, 2, 3])),
            LABELS,
            0,
        ),
        (linear(), nn.MultiLabelSoftMarginLoss(), LABELS, 0),
        (linear(nn.Sigmoid()), nn.BCELoss(), LABELS, 0.5),
        (linear(), nn.MSELoss(), LABELS, 0.5),
        (linear(), nn.HuberLoss(), TARGETS, None),
    ],
)
def test_a_torch_loss_trains_and_scores_as_in_torch(module, loss, y, threshold):
    data = PeerData.from_tensors([(X, y)] * 2, test=(X, y))
    run = simulate("complete", data, FlatModel.from_module(module, loss), CONFIG)
    module = module.double()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.5)
    for _ in range(CONFIG.rounds):
        optimizer.zero_grad()
        loss(module(X), y.double()).backward()
        optimizer.step()
    flat = nn.utils.parameters_to_vector(module.parameters()).detach()
    torch.testing.assert_close(run.state.params[0], flat)
    out = module(X).detach()
    score = -(out - y).square() if threshold is None else (out > threshold) == y
    assert run.history.accuracy[-1, 0] == pytest.approx(float(score.double().mean()))


def test_a_plain_module_gets_the_loss_that_fits():
    assert as_model(linear(), split(LABELS)).label_loss == "binary-logistic"
    assert as_model(linear(), split(TARGETS)).label_loss == "squared-error"
    squashed = as_model(linear(nn.Sigmoid()), split(LABELS))
    assert squashed.one_output.meaning == "probability"


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (nn.Linear(4, 2), "must return 3 outputs per sample"),
        (FlatModel.from_module(linear(), "cross-entropy"), "must be binary-logistic"),
        ("ridge-head", "must support 3 labels"),
    ],
)
def test_models_that_do_not_fit_are_refused(model, message):
    with pytest.raises(DflUnlearnError, match=message):
        as_model(model, split(LABELS))


@pytest.mark.parametrize("loss", ["binary-logistic", nn.BCEWithLogitsLoss()])
def test_the_constants_bound_the_derivatives(loss):
    module = nn.Linear(4, 3, bias=False)
    model = as_model(FlatModel.from_module(module, loss), split(LABELS))
    constants = {k: one.value for k, one in model.constants(1.0).items()}

    def value(params):
        return model.loss(params, (X[:1], torch.zeros(1, 3).long()))

    steepest = jacobian(value, 50 * X[0].repeat(3)).norm()
    assert float(steepest) == pytest.approx(constants["gradient_bound"])
    curvature = torch.linalg.eigvalsh(hessian(value, torch.zeros(12).double()))[-1]
    assert curvature <= constants["smoothness"] + 1e-12
    assert set(model.constants(1.0, clip_norm=0.1)) == {"gradient_bound"}
    assert not as_model("mlp", split(LABELS)).convex


@pytest.fixture(scope="module")
def run():
    model = zoo.build("logistic", input_shape=(4,), num_classes=2, l2=0.2)
    return simulate("complete", split(LABELS), model, replace(CONFIG, rounds=80))


@pytest.mark.long
def test_unlearning_is_certified_and_ends_at_the_retrained_model(run):
    retrained = unlearn(run, REQUEST, "retrain").state.params
    fast = unlearn(run, REQUEST, "fast-retrain")
    assert fast.certificate.status == "exact"
    moved = (run.state.params - retrained).norm()
    assert (fast.state.params - retrained).norm() < moved / 100
    assert unlearn(run, REQUEST, "newton-fisher").certificate.status == "certified"


@pytest.mark.long
def test_metrics_are_means_over_the_labels_or_are_refused(run):
    outcome = unlearn(run, REQUEST, "retrain", reference=True)
    right = (run.model.outputs(outcome.state.params[0], X[45:]) > 0) == LABELS[45:]
    view = EvaluationView.of(outcome)
    accuracy = metrics.get("test-accuracy")(view)[0]
    assert float(accuracy) == pytest.approx(float(right.double().mean()))
    assert "mia-loss-auc" in str(evaluate(outcome))
    with pytest.raises(DflUnlearnError, match="needs one label per sample, got 3"):
        evaluate(outcome, ["mia-entropy"])


def test_what_needs_one_class_per_sample_is_refused(run):
    with pytest.raises(DflUnlearnError, match="left out for 3 labels per sample"):
        unlearn(run, ForgetRequest.class_(class_id=1), "retrain")
    with pytest.raises(DflUnlearnError, match="several labels per sample"):
        unlearn(run, REQUEST, "one-shot-newton")


def test_a_stored_run_rebuilds_its_data_and_model(tmp_path):
    np.savez(tmp_path / "data.npz", inputs=X.numpy(), labels=LABELS.numpy())
    data = PeerData.load("arrays", 3, dataset_options={"file": tmp_path / "data.npz"})
    run = simulate("ring", data, "mlp", CONFIG, folder=tmp_path / "run")
    opened = load_run(run.folder)
    assert (opened.digest, opened.model.label_columns) == (run.digest, 3)


def test_three_float_classes_are_classes_for_logistic():
    data = split((torch.arange(60) % 3).double())
    assert simulate("ring", data, "logistic", CONFIG).data.num_classes == 3
