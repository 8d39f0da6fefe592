"""Protocols that fit a model from scratch regularize as the run's weight decay did."""

import pytest
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.models.zoo import logistic

DATA = dfl.PeerData.load("gaussian-classes", peers=4)
REQUEST = dfl.ForgetRequest.whole_peer(1)


def trained(kind, l2, **steps):
    width, classes = DATA.store.inputs.shape[1], DATA.num_classes
    if kind == "convex":
        model = logistic(input_shape=(width,), num_classes=classes, l2=l2)
    else:
        layers = nn.Linear(width, 6), nn.Tanh(), nn.Linear(6, classes)
        model = dfl.FlatModel(nn.Sequential(*layers), "cross-entropy", l2=l2)
    config = dfl.SimulationConfig.plain(rounds=4, local=dfl.LocalSteps(**steps))
    return dfl.simulate("path", DATA, model, config)


@pytest.mark.parametrize("solver", ["convex", "summed", "token"])
def test_weight_decay_gives_the_model_of_the_same_l2(solver):
    protocol = dfl.FastRetrain(solver=solver, hops=8 if solver == "token" else None)
    runs = [
        trained(solver, l2, weight_decay=decay)
        for l2, decay in ((0.125, 0.25), (0.375, 0.0), (0.125, 0.0))
    ]
    decayed, penalized, plain = (dfl.unlearn(x, REQUEST, protocol) for x in runs)
    assert decayed.state.params.equal(penalized.state.params)
    assert decayed.state.params.norm() < plain.state.params.norm()
    assert decayed.certificate.status == "exact"
    assert decayed.as_run().model.l2 == runs[0].model.l2 == 0.125


@pytest.mark.parametrize("kind", ["convex", "network"])
def test_a_decoupled_decay_is_followed_by_repeating_the_training(kind):
    run = trained(kind, 0.01, optimizer="adamw", weight_decay=0.5)
    outcome = dfl.unlearn(run, REQUEST, "fast-retrain")
    assert outcome.chosen["solver"] == "gossip"
    assert outcome.state.params.equal(dfl.unlearn(run, REQUEST, "retrain").state.params)


def test_the_walk_of_rr_du_follows_the_decay():
    runs = [
        trained("convex", l2, weight_decay=decay)
        for l2, decay in ((0.125, 0.25), (0.375, 0.0), (0.125, 0.0))
    ]
    decayed, penalized, plain = (dfl.unlearn(x, REQUEST, "rr-du").state for x in runs)
    error = (decayed.params - penalized.params).norm()
    assert error < 0.2 * (plain.params - penalized.params).norm()


def test_the_newton_correction_refuses_a_target_without_the_decay():
    with pytest.raises(UnsupportedRequestError, match=r"^weight_decay: .* got 0\.25"):
        dfl.unlearn(
            trained("convex", 0.125, weight_decay=0.25), REQUEST, "newton-fisher"
        )
    outcome = dfl.unlearn(trained("convex", 0.375), REQUEST, "newton-fisher")
    assert outcome.certificate.status == "certified"
