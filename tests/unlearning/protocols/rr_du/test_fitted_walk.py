"""The default walk: from the initial parameters, with steps that fit the run."""

from dataclasses import replace
from functools import cache

import networkx as nx
import numpy as np
import pytest
import torch
from networks import blobs
from torch import nn

from dfl_unlearn import (
    FlatModel,
    ForgetRequest,
    PeerData,
    RrDu,
    SimulationConfig,
    TrainedRun,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.evaluation.audits.audit import audit_epsilon
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.simulator import peer_scores
from dfl_unlearn.unlearning.protocols.rr_du.noised_start import NoisedStart
from dfl_unlearn.unlearning.protocols.rr_du.step_rules import DistanceOverGradients
from dfl_unlearn.unlearning.protocols.rr_du.walk_hyperparameters import WalkSchedule

REQUEST = ForgetRequest.whole_peer(1)


@cache
def trained(model="logistic"):
    return simulate("ring", blobs([64] * 4), model, SimulationConfig.plain(rounds=20))


def planned(network, data, model, rounds):
    """A run that cost so many rounds; the walk keeps nothing of them anyway."""
    run = simulate(network, data, model, SimulationConfig.plain(rounds=1))
    return replace(run, config=replace(run.config, rounds=rounds))


def score(run):
    outcome = unlearn(run, REQUEST, "rr-du")
    return peer_scores(run.model, outcome.state.params[:1], run.data)[0]


def test_the_start_goes_from_the_initial_to_the_trained_model_as_epsilon_grows():
    run = trained()
    noisy, clear = (unlearn(run, REQUEST, RrDu(epsilon=e, hops=1)) for e in (0.1, 1e9))
    np.testing.assert_allclose(
        noisy.state.params[0], run.model.init(run.rng), atol=0.02
    )
    np.testing.assert_allclose(clear.state.params[0], run.state.mean(), atol=0.002)
    assert "costs little accuracy" in str(noisy)
    assert "note" not in clear.info


def test_what_is_released_of_any_two_models_is_within_the_sensitivity():
    run = trained()
    start = NoisedStart.of(RrDu(), run)
    seen = [start.clipped(start.centre + far) for far in (1e3, -1e3)]
    claimed = unlearn(run, REQUEST, RrDu(hops=1)).certificate.sensitivity
    assert 0.999 * claimed < float((seen[0] - seen[1]).norm()) <= claimed


@pytest.mark.parametrize("model", ["logistic", "mlp"])
def test_nothing_but_the_clipped_start_tells_of_the_forgotten_rows(model):
    run = trained(model)
    inputs = run.data.store.inputs.clone()
    inputs[run.data.rows(1)] *= 50
    data = replace(run.data, store=replace(run.data.store, inputs=inputs))
    initial = run.model.init(run.rng).expand(4, -1)
    ends = []
    for world, far in ((run.data, 100.0), (data, 900.0)):
        params = initial.clone()
        params[:, 0] += far  # clipped to the same point
        other = replace(run, data=world, state=PeerState(params=params, round=20))
        ends.append(unlearn(other, REQUEST, RrDu(hops=30)).state.params)
    np.testing.assert_allclose(*ends, atol=1e-7)


def test_weights_of_a_model_that_was_trained_elsewhere_are_no_start():
    run = trained()
    model = run.model.starting_from(run.state.params[0])
    brought = TrainedRun.from_states(run.topology, run.data, model, run.state.params)
    centre = NoisedStart.of(RrDu(), brought).centre
    assert torch.equal(centre.float(), run.model.init(run.rng))


@pytest.mark.parametrize("rounds", [100, 1000, 100_000])
def test_a_walk_reads_between_a_tenth_and_a_third_of_retraining(rounds):
    run = replace(trained(), config=SimulationConfig.plain(rounds=rounds))
    pace = WalkSchedule.of(RrDu(), run, REQUEST)
    assert 0.099 <= pace.hops * pace.rows / (rounds * 3 * 32) <= 1 / 3


@pytest.mark.parametrize("fields", [{"learning_rate": 0.3}, {"relearning": "plain"}])
def test_steps_that_were_asked_for_are_taken_as_they_stand(fields):
    protocol, one = RrDu(**fields), torch.ones(1, dtype=torch.float64)
    pace = WalkSchedule.of(protocol, trained(), REQUEST)
    assert (pace.hops, pace.rows, pace.factor(0.9)) == (500, 128, 1.0)
    assert pace.rule(protocol, trained()).step(one, one) == protocol.learning_rate


def test_the_rate_is_squared_distance_over_weighted_gradients():
    one = torch.ones(1, dtype=torch.float64)
    rule = DistanceOverGradients(0 * one)
    assert rule.step(0 * one, 0 * one) == 0
    assert float(rule.step(one, 3 * one)) == pytest.approx(3 * 1 / 3)
    assert float(rule.step(2 * one, 2 * one)) == pytest.approx(2 * 4 / 5)


@pytest.mark.long
def test_an_audit_measures_the_noise_of_a_start_in_its_ball():
    protocol = RrDu(hops=2, public_radius=0.05)  # so small that both worlds are clipped
    audit = audit_epsilon(trained(), REQUEST, protocol, replicas=80)
    assert audit.verdict == "consistent"
    assert audit.noise_std_measured == pytest.approx(audit.claim.noise_std, rel=0.05)
    assert 0 < audit.shift_measured <= audit.claim.sensitivity


@pytest.mark.long
@pytest.mark.parametrize("scale", [1.0, 100.0])
def test_a_regression_is_learned_at_any_scale_of_its_inputs(scale):
    x = torch.randn(5, 60, 6, generator=torch.Generator().manual_seed(0))
    parts = [(scale * rows, rows.sum(1)) for rows in x]
    data = PeerData.from_tensors(parts[:4], test=parts[4])
    assert -score(planned("ring", data, "linear", 500)) < 0.2  # guessing has 6


@pytest.mark.long
def test_a_head_on_rows_of_norm_one_finds_its_large_rate():
    data = PeerData.load("digits-unit", peers=8, partition="dirichlet", alpha=0.3)
    shape = tuple(data.store.inputs.shape[1:])
    head = models.build("logistic", input_shape=shape, num_classes=10, l2=1e-4)
    assert score(planned("ring", data, head, 2000)) > 0.9


@pytest.mark.long
def test_an_own_cnn_is_learned_on_a_graph_with_hubs():
    data = PeerData.load("digits", peers=12, partition="dirichlet", alpha=0.3)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        cnn = nn.Sequential(
            nn.Unflatten(1, (1, 8, 8)),
            nn.Conv2d(1, 8, 3, stride=2),
            nn.ReLU(),
            nn.Dropout(0.1),
            nn.Flatten(),
            nn.Linear(72, 10),
        )
    assert score(planned(nx.barabasi_albert_graph(12, 3, seed=0), data, cnn, 200)) > 0.9


def test_the_length_of_a_walk_does_not_tell_how_many_rows_go():
    run = planned("ring", blobs([2000] * 4), "logistic", 1000)
    requests = (ForgetRequest.samples(0, range(m)) for m in (1, 400))
    one, many = (WalkSchedule.of(RrDu(), run, r.resolve(run.data)) for r in requests)
    assert one.hops == many.hops > 500


WEIGHTS = torch.tensor([0.2, 1.0, 3.0])
WEIGHTED = nn.CrossEntropyLoss(WEIGHTS)


def status_with(loss, saw, **fields):
    model = FlatModel.from_module(nn.Linear(6, 3), loss, start="fresh", saw=saw)
    run = simulate(
        "ring", blobs([12, 7, 5, 20]), model, SimulationConfig.plain(rounds=2)
    )
    request = ForgetRequest.samples(1, [0, 2])
    return unlearn(run, request, RrDu(hops=9, **fields)).certificate.status


@pytest.mark.parametrize(
    "loss",
    [
        WEIGHTED,
        lambda outputs, labels: nn.functional.cross_entropy(outputs, labels, WEIGHTS),
        lambda outputs, labels, criterion=WEIGHTED: criterion(outputs, labels),
    ],
)
def test_class_weights_are_certified_only_if_they_saw_no_data(loss):
    assert status_with(loss, "no_data") == "certified"
    assert status_with(loss, None) == "certified_conditional"
    assert status_with(loss, "these_data") == "heuristic"


def test_a_summed_loss_is_certified():
    loss = nn.CrossEntropyLoss(reduction="sum")
    assert status_with(loss, None) == "certified"
