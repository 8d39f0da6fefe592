"""Noisy fine-tuning lets nothing past its noise, and says that it is a restart."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from worlds import REQUEST, trained, watching

from dfl_unlearn import ForgetRequest, SimulationConfig, simulate, unlearn
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.errors import InvalidHyperparameterError, SensitivityUnprovenError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.zoo import mlp
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.protocols.noisy_fine_tune import NoisyFineTune
from dfl_unlearn.unlearning.protocols.rr_du.walk_hyperparameters import (
    initial_parameters,
)


@pytest.fixture(scope="module")
def run():
    local = LocalSteps(momentum=0.9, batch_size=4, lr_schedule="cosine")
    config = SimulationConfig.plain(rounds=4, local=local, evaluate_every=0)
    return simulate("ring", trained("usual").data, mlp((4,), 3, hidden=(300,)), config)


@pytest.mark.parametrize(
    ("epsilon", "noise"),
    [(1, 3.73063163), (2, 1.99381245), (4, 1.08116185), (8, 0.60022907)],
)
@pytest.mark.parametrize(
    ("fields", "apart"),
    [({}, 1), ({"reference": "retrained"}, 2), ({"noise_placement": "every_peer"}, 2)],
)
def test_noise_is_the_known_multiple_of_the_radius(run, epsilon, noise, fields, apart):
    protocol = NoisyFineTune(epsilon=epsilon, radius=1.0, rounds=0, **fields)
    with watching() as seen:
        outcome = unlearn(run, REQUEST, protocol)
    claim, ((value, _, _),) = outcome.certificate, seen.releases
    assert claim.noise_std == pytest.approx(apart * noise, rel=2e-8)
    assert (claim.status, claim.scope, sum(seen.sent.values())) == (
        "certified",
        "view_joint",
        0,
    )
    assert 0.999 < value.norm(dim=1).max() <= 1


def test_the_rounds_are_fresh_training_from_the_release(run):
    request = replace(run.resolved(REQUEST), request_id="r0")
    released, outcome = (
        NoisyFineTune(rounds=rounds).unlearn(
            run.replaced(ledger=run.ledger.fork()), request, run.rng
        )
        for rounds in (0, None)
    )
    model = run.model.starting_from(released.state.params[0])
    fresh = simulate("ring", run.data.without(request), model, run.config)
    assert torch.equal(outcome.state.params, fresh.state.params)


def test_by_default_the_start_looks_freshly_drawn_and_the_outcome_says_so(run):
    outcome = unlearn(run, REQUEST, NoisyFineTune(rounds=0))
    noised, drawn = map(
        run.model.named, (outcome.state.params[0], run.model.init(run.rng))
    )
    for name in "1.weight", "3.weight":  # 900 numbers and more: 0.1 is over 3 sigma
        assert float(noised[name].std() / drawn[name].std()) == pytest.approx(
            1, abs=0.1
        )
    assert outcome.info["kept_share"] == pytest.approx(0.0055, abs=5e-5)
    assert "certified restart" in outcome.info["note_restart"]


@pytest.mark.parametrize("placement", ["one_source", "every_peer"])
def test_a_peer_that_has_left_sends_nothing(run, placement):
    protocol = NoisyFineTune(noise_placement=placement)
    first = unlearn(run, ForgetRequest.whole_peer(0, departure="leave"), protocol)
    later = unlearn(first.as_run(), REQUEST, protocol)
    assert later.certificate.status == "certified"
    assert {message.source for message in later.messages} == {1, 2, 3}


def test_a_network_with_dropout_is_certified(run):
    module = nn.Sequential(nn.Linear(4, 5), nn.Dropout(0.5), nn.Linear(5, 3))
    model = FlatModel.from_module(module, "cross-entropy", start="fresh")
    dropped = simulate("ring", run.data, model, run.config)
    assert (
        unlearn(dropped, REQUEST, "noisy-fine-tune").certificate.status == "certified"
    )


def test_a_start_that_saw_the_rows_is_refused(run):
    model = run.model.starting_from(run.state.params[0], saw="these_data")
    with pytest.raises(SensitivityUnprovenError, match="fresh weights"):
        unlearn(run.replaced(model=model), REQUEST, "noisy-fine-tune")


def test_radius_and_noise_exclude_each_other():
    with pytest.raises(InvalidHyperparameterError, match="noise_std=2"):
        NoisyFineTune(radius=1.0, noise_std=2.0)


def test_weights_that_were_trained_elsewhere_are_no_public_centre(run):
    model = run.model.starting_from(run.state.params[0] + 5)
    brought = TrainedRun.from_states(run.topology, run.data, model, run.state.params)
    later = unlearn(brought, ForgetRequest.whole_peer(2), "fine-tune").as_run()
    for one in brought, later:
        outcome = unlearn(one, REQUEST, NoisyFineTune(noise_std=1e-6, rounds=0))
        assert outcome.state.params.abs().max() < 1e-4
        assert initial_parameters(one).abs().max() < 1
    assert run.replaced(model=model).untrained_model is model
