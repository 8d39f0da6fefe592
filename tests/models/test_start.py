"""Training starts where the module was, or at draws of the run's seed, as one says."""

import pytest
import torch
from torch import nn

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.unlearning.apply import unlearn


def trained_before(hidden=False):
    """A module whose last biases are 7."""
    layer = nn.Linear(10, 3)
    nn.init.constant_(layer.bias, 7.0)
    return nn.Sequential(nn.Linear(10, 10), nn.Tanh(), layer) if hidden else layer


def barely_trained(model, **changes):
    data = PeerData.load("gaussian-classes", peers=3)
    still = LocalSteps(learning_rate=1e-9)
    return simulate(
        "ring", data, model, SimulationConfig.plain(rounds=1, local=still, **changes)
    )


@pytest.mark.parametrize("hidden", [False, True])
@pytest.mark.parametrize("common", [False, True])
def test_a_trained_module_goes_on_from_its_weights(hidden, common):
    module = trained_before(hidden)
    model = FlatModel.from_module(module, "cross-entropy")
    run = barely_trained(model, common_init=common)
    own = nn.utils.parameters_to_vector(module.parameters()).detach()
    torch.testing.assert_close(run.state.params, own.expand(3, -1), atol=1e-6, rtol=0)
    assert torch.equal(run.model.start, own)


def test_it_is_said_where_training_starts(caplog):
    caplog.set_level("INFO", "dfl_unlearn")
    data = PeerData.load("gaussian-classes", peers=3)
    for start, said in (("fresh", False), ("own", True)):
        model = FlatModel.from_module(trained_before(), "cross-entropy", start=start)
        as_model(model, data)
        assert ("weights of its module" in caplog.text) == said


def test_fresh_weights_follow_the_seed_and_not_the_module():
    models = [
        FlatModel.from_module(trained_before(), "cross-entropy", start="fresh")
        for _ in range(2)
    ]
    first, second = (barely_trained(model).state.params for model in models)
    assert torch.equal(first, second)
    assert first.abs().max() < 1
    assert models[0].start is None
    assert not torch.equal(first, barely_trained(models[0], seed=1).state.params)


def test_a_model_can_be_given_another_start():
    model = FlatModel.from_module(trained_before(), "cross-entropy")
    kept = torch.arange(33.0)
    moved = model.starting_from(kept)
    kept.zero_()
    assert torch.equal(moved.init(RngTree(0)), torch.arange(33.0))
    assert model.start[-1] == 7
    drawn = moved.starting_from(None)
    assert drawn.start is None
    assert drawn.init(RngTree(0)).abs().max() < 1
    with pytest.raises(InvalidArgumentError, match=r"shape \(33,\), got \(4,\)"):
        model.starting_from(torch.zeros(4))
    with pytest.raises(InvalidArgumentError, match="start: must be one of own, fresh"):
        FlatModel.from_module(trained_before(), "cross-entropy", start="random")


def test_a_given_start_is_taken_on_trust():
    zoo = models.build("logistic", input_shape=(4,), num_classes=2)
    weights = torch.ones(5)
    assert zoo.starting_from(weights).condition.state == "unknown"
    assert zoo.starting_from(weights, saw="these_data").condition.state == "violated"
    assert zoo.starting_from(weights, saw="no_data").condition is None
    stated = FlatModel.from_module(trained_before(), "cross-entropy", saw="no_data")
    assert stated.starting_from(stated.start).condition is None
    assert stated.starting_from(stated.start + 1).lasting_condition is None
    assert stated.starting_from(stated.start + 1).condition.state == "unknown"


def test_models_of_the_zoo_are_always_drawn():
    assert models.build("logistic", input_shape=(4,), num_classes=2).start is None


def test_a_start_keeps_the_digits_it_had():
    module = trained_before().double()
    start = FlatModel.from_module(module, "cross-entropy").start
    assert torch.equal(start, nn.utils.parameters_to_vector(module.parameters()))
    half = FlatModel.from_module(trained_before().half(), "cross-entropy").start
    assert half.dtype == torch.float32


def test_weights_that_are_not_finite_are_no_start():
    module = trained_before()
    with torch.no_grad():
        module.weight[0, 0] = torch.nan
    with pytest.raises(UnsupportedModelError, match=r"'weight' must be finite.*fresh"):
        FlatModel.from_module(module, "cross-entropy")
    FlatModel.from_module(module, "cross-entropy", start="fresh")


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({}, "certified_conditional"),
        ({"saw": "other_data"}, "certified_conditional"),
        ({"saw": "these_data"}, "heuristic"),
        ({"saw": "no_data"}, "exact"),
        ({"start": "fresh"}, "exact"),
    ],
)
def test_retraining_claims_no_more_than_its_start_allows(fields, status):
    model = FlatModel.from_module(trained_before(), "cross-entropy", l2=0.01, **fields)
    run = barely_trained(model)
    request = ForgetRequest.samples(peer=1, indices=[0])
    certificate = unlearn(run, request, "retrain").certificate
    assert certificate.status == status
    named = "weights and constants of the model" in certificate.to_text()
    assert named == (status != "exact")
