"""Protocols that fit a model from scratch regularize as the run's weight decay did."""

import pytest
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.engine.kernels.compiler import is_library_available
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.models.zoo import logistic

DATA = dfl.PeerData.load("gaussian-classes", peers=4)
REQUEST = dfl.ForgetRequest.whole_peer(1)


def trained(kind, l2, kernel="auto", **steps):
    width, classes = DATA.store.inputs.shape[1], DATA.num_classes
    if kind == "convex":
        model = logistic(input_shape=(width,), num_classes=classes, l2=l2)
    else:
        layers = nn.Linear(width, 6), nn.Tanh(), nn.Linear(6, classes)
        model = dfl.FlatModel(nn.Sequential(*layers), "cross-entropy", l2=l2)
    local = dfl.LocalSteps(**steps)
    config = dfl.SimulationConfig.plain(rounds=4, local=local, kernel=kernel)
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


@pytest.mark.parametrize(
    ("protocol", "kind", "kernel"),
    [
        ("rr-du", "convex", "auto"),
        ("newton-fisher", "network", "auto"),
        pytest.param(dfl.RrDu(hops=60), "network", "compiled", marks=pytest.mark.long),
    ],
)
def test_a_refit_follows_the_decay(protocol, kind, kernel):
    if kernel == "compiled" and not is_library_available("float32"):
        pytest.skip("needs a C compiler")
    runs = [
        trained(kind, l2, kernel, weight_decay=decay)
        for l2, decay in ((0.125, 0.25), (0.375, 0.0), (0.125, 0.0))
    ]
    decayed, penalized, plain = (dfl.unlearn(x, REQUEST, protocol).state for x in runs)
    error = (decayed.params - penalized.params).norm()
    assert error < 0.2 * (plain.params - penalized.params).norm()


@pytest.mark.parametrize("protocol", ["newton-fisher", "own-models"])
def test_the_newton_correction_refuses_a_target_without_the_decay(protocol):
    with pytest.raises(UnsupportedRequestError, match=r"^weight_decay: .* got 0\.25"):
        dfl.unlearn(trained("convex", 0.125, weight_decay=0.25), REQUEST, protocol)
    outcome = dfl.unlearn(trained("convex", 0.375), REQUEST, protocol)
    assert outcome.certificate.status == "certified"


@pytest.mark.parametrize("kind", ["convex", "network"])
def test_a_refit_refuses_a_decoupled_decay_that_has_shaped_the_model(kind):
    steps = {"optimizer": "adamw", "learning_rate": 0.05, "steps": 5}  # they sum to 1
    strong, weak = (trained(kind, 0.1, weight_decay=x, **steps) for x in (0.3, 0.2))
    for protocol in (dfl.RrDu(hops=8), "newton-fisher"):
        with pytest.raises(UnsupportedRequestError, match=r"most 0\.25 .* got 0\.3;"):
            dfl.unlearn(strong, REQUEST, protocol)
        assert dfl.unlearn(weak, REQUEST, protocol).certificate
    if kind == "network":  # this step stays near the trained model
        assert dfl.unlearn(strong, REQUEST, "one-shot-newton").certificate
