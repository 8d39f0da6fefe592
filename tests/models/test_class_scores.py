"""With class labels, only class scores have an accuracy."""

import pytest
import torch
from networks import blobs
from torch import nn
from torch.nn import functional as F

import dfl_unlearn as dfl
from dfl_unlearn.errors import DflUnlearnError, UnsupportedRequestError
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.models.custom_targets import own_scores

DATA = blobs([30, 14, 22])


def energy(outputs, labels):
    return (outputs - 1).square().mean()


def contrastive(outputs, labels):
    same = labels[:, None] == labels
    distances = (outputs[:, None] - outputs).square().sum(2)
    return torch.where(same, distances, (1 - distances).relu()).mean()


def model_of(loss, shape=(6,), **options):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        layer = nn.Linear(6, torch.Size(shape).numel())
    module = nn.Sequential(layer, nn.Unflatten(1, shape))
    return dfl.FlatModel.from_module(module, loss, saw="no_data", **options)


@pytest.mark.parametrize(
    ("loss", "shape", "classifies"),
    [
        (energy, (6,), False),
        (energy, (3,), False),  # as many outputs as classes
        (energy, (1,), False),
        (energy, (2, 3), False),
        (lambda z, y: (z - torch.randn_like(z)).square().mean(1), (6,), False),
        (contrastive, (4,), False),
        (lambda z, y: F.cross_entropy(-z, y), (3,), False),  # distances to the classes
        (lambda z, y: F.cross_entropy(z, y, label_smoothing=0.3), (5,), True),
        (lambda z, y: F.cross_entropy(z + torch.randn_like(z), y), (3,), True),
        (lambda z, y: F.mse_loss(z, F.one_hot(y, 3).to(z)), (3,), True),
        (lambda z, y: F.nll_loss(z.clamp_min(1e-6).log(), y), (3,), True),
        (nn.MultiMarginLoss(), (3,), True),
    ],
)
def test_the_loss_decides_whether_outputs_are_class_scores(loss, shape, classifies):
    assert (as_model(model_of(loss, shape), DATA).own_score is None) == classifies


@pytest.mark.long
def test_each_sample_is_scored_by_its_loss_in_pytorch():
    run, test = dfl.simulate("path", DATA, model_of(energy), rounds=3), DATA.test
    with torch.no_grad():
        expected = -(run.module(1)(test.inputs) - 1).square().mean(1).double()
    model, params = run.model, run.state.params
    found = own_scores(model.own_score, model, params, test.inputs, test.labels)
    torch.testing.assert_close(found[1], expected, rtol=1e-5, atol=1e-6)
    assert run.score == "loss"
    assert run.history.accuracy[-1, 1] == pytest.approx(float(expected.mean()), 1e-5)

    outcome = dfl.unlearn(run, dfl.ForgetRequest.class_(1), "fine-tune")
    assert outcome.recovery is None
    with pytest.raises(UnsupportedRequestError, match="use test-loss"):
        dfl.evaluate(outcome, "test-accuracy")


@pytest.mark.parametrize(
    "protocol",
    [
        *("scrub", "bad-teacher", "unsir", "boundary-shrink", "boundary-expand"),
        *("fed-osd", "fed-quit"),
        dfl.AtPeer.for_network("dual-optim", base="scrub"),
    ],
)
def test_a_method_that_needs_logits_refuses_and_its_remedy_works(protocol):
    run = dfl.simulate(
        "path", DATA, model_of(energy), dfl.SimulationConfig.plain(rounds=1)
    )
    request = dfl.ForgetRequest.class_(1)
    with pytest.raises(DflUnlearnError, match=r"must (give class|classify)") as refusal:
        dfl.unlearn(run, request, protocol)
    remedy = str(refusal.value).split()[-1]
    assert dfl.unlearn(run, request, remedy).status == "complete"


def test_a_metric_replaces_the_loss():
    model = model_of(contrastive, metric=lambda z, y: z[:, 0])
    run = dfl.simulate("path", DATA, model, rounds=2)
    expected = run.module(0)(DATA.test.inputs)[:, 0].mean().item()
    assert run.score == "metric"
    assert run.history.accuracy[-1, 0] == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize("score", ["loss", "accuracy"])
def test_a_stored_run_keeps_its_score(score, tmp_path, caplog):
    model = model_of(energy)
    first = model if score == "loss" else model.with_rules({"accuracy-score"})
    dfl.simulate("path", DATA, first, rounds=2, folder=tmp_path)
    caplog.clear()
    assert dfl.load_run(tmp_path, data=DATA, model=model).score == score
    assert ("gives no class scores, so" in caplog.text) == (score == "accuracy")
