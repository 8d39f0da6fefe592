"""Scores between rounds: on the rows that were asked for, equal models once."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from dfl_unlearn import PeerData, SimulationConfig, load_run, resume, simulate
from dfl_unlearn.data import subsampled_test_set
from dfl_unlearn.engine.rounds import evaluation_and_run_digest
from dfl_unlearn.engine.scoring import per_sample_scores, sampled_estimate
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.reporting.terminal import training_result_lines
from dfl_unlearn.rng import RngTree


def scored_blocks(monkeypatch, method):
    blocks, means = [], getattr(per_sample_scores.SampleScorer, method)

    def counted(self, params):
        blocks.append(len(params))
        return means(self, params)

    monkeypatch.setattr(per_sample_scores.SampleScorer, method, counted)
    return blocks


def call_it_large(monkeypatch):
    monkeypatch.setattr(sampled_estimate, "COUNTED_PEERS", 3)
    monkeypatch.setattr(sampled_estimate, "MOST", 100)


def test_fewer_rows_change_the_history_alone_and_are_named(tmp_path):
    data, config = PeerData.load("digits", peers=4), SimulationConfig.plain(rounds=2)
    whole = simulate("ring", data, "logistic", config)
    simulate(
        "ring", data, "logistic", replace(config, evaluate_rows=50), folder=tmp_path
    )
    run = load_run(tmp_path)
    assert torch.equal(run.state.params, whole.state.params)
    assert f"measured on 50 of {len(data.test)} test samples" in str(run)
    right = run.history.accuracy * 50
    np.testing.assert_allclose(right, right.round(), rtol=1e-12)
    assert not np.array_equal(run.history.accuracy, whole.history.accuracy)
    with pytest.raises(InvalidArgumentError, match=r"evaluate_rows: .* got 0"):
        SimulationConfig.plain(evaluate_rows=0)


def test_large_networks_are_estimated_say_so_and_can_take_all_rows(monkeypatch):
    data, config = PeerData.load("digits", peers=4), SimulationConfig.plain(rounds=2)
    small = simulate("ring", data, "logistic", config)
    call_it_large(monkeypatch)
    monkeypatch.setattr(subsampled_test_set, "MOST", 100)
    monkeypatch.setattr(subsampled_test_set, "LEAST_ROWS", 10)
    run, again = (simulate("ring", data, "logistic", config) for _ in range(2))
    assert run.digest == again.digest
    assert torch.equal(run.state.params, small.state.params)
    assert not np.array_equal(run.history.accuracy, small.history.accuracy)
    for text in (str(run), training_result_lines(run)[1]):
        assert f"estimated from 128 of {len(data.test)} test samples" in text
    whole = simulate("ring", data, "logistic", replace(config, evaluate_rows="all"))
    assert whole.digest == small.digest
    assert len(training_result_lines(whole)) == 1
    with pytest.raises(InvalidArgumentError, match=r"evaluate_rows: .*all.*'every'"):
        SimulationConfig.plain(evaluate_rows="every")


@pytest.mark.parametrize("name", ["logistic", "mlp", "regression"])
def test_the_estimate_of_peers_that_agree_is_their_score(monkeypatch, name):
    data = PeerData.load("digits", peers=30)
    if name == "regression":
        x, y = data.store.inputs.flatten(1), data.store.labels + 0.5
        parts = list(zip(x.chunk(30), y.chunk(30), strict=True))
        data, name = PeerData.from_tensors(parts, test=(x, y)), nn.Linear(64, 1)
    model = as_model(name, data)
    params = model.init(RngTree(1)).repeat(30, 1)
    params[:10] = 100.0  # of peers that have left
    true = evaluation_and_run_digest.peer_scores(model, params, data)
    blocks = scored_blocks(monkeypatch, "approximate_mean_scores")
    found = sampled_estimate.estimated_scores(
        model, params, data, rng=RngTree(0), left=range(10)
    )
    np.testing.assert_allclose(found[10:], true[10:], rtol=1e-5)
    assert blocks == [2]


@pytest.mark.statistical
def test_estimates_are_unbiased_and_their_mean_is_closer_than_a_plain_samples():
    """Five standard errors over 40 seeds; a plain sample fails the second bound."""
    data = PeerData.load("digits", peers=60)
    run = simulate(
        "random-regular", data, "logistic", SimulationConfig.plain(rounds=10)
    )
    given, trees = (run.model, run.state.params, data), map(RngTree, range(40))
    found = np.array(
        [sampled_estimate.estimated_scores(*given, rng=r, rows=32) for r in trees]
    )
    off = found - run.history.accuracy[-1]
    assert (abs(off.mean(0)) < 5 * off.std(0) / 40**0.5).all()
    logits = run.model.predict_all(run.state.params, data.test.inputs)
    plain = float((logits.argmax(2) == data.test.labels).double().mean(0).std())
    assert off.mean(1).std() < 0.4 * plain / 32**0.5


@pytest.mark.parametrize("spread", [0.0, 1e-6, 1.0, 1e25])
@pytest.mark.parametrize("left", [(), (0, 17)])
def test_the_estimated_consensus_has_five_digits(spread, left):
    drawn = RngTree(0).normal((101, 5000), "init")
    params = (drawn[0] + spread * drawn[1:]).float()
    params[list(left)] = 7.0
    true = np.delete(params.double().numpy(), list(left), axis=0).var(0).sum()
    found = sampled_estimate.estimated_consensus_distance(
        PeerState(params=params), left
    )
    np.testing.assert_allclose(found, true, rtol=1e-5)


@pytest.mark.parametrize("estimated", [False, True])
def test_a_run_goes_on_scoring_as_it_began(monkeypatch, tmp_path, caplog, estimated):
    data = PeerData.load("digits", peers=4)
    config = SimulationConfig.plain(rounds=4, evaluate_every=1)
    if estimated:
        call_it_large(monkeypatch)
    whole = simulate("ring", data, "logistic", config)
    simulate("ring", data, "logistic", replace(config, rounds=2), folder=tmp_path)
    call_it_large(monkeypatch)
    monkeypatch.setattr(sampled_estimate, "ROWS", 7)
    assert resume(tmp_path, rounds=4).digest == whole.digest
    assert ("estimated from 128" in str(load_run(tmp_path))) == estimated
    assert "different libraries" not in caplog.text


@pytest.mark.parametrize("name", ["logistic", "mlp"])
def test_rough_means_are_the_means_also_where_classes_tie(name):
    data = PeerData.load("digits", peers=2, seed=0)
    model = as_model(name, data)
    draws = torch.Generator().manual_seed(0)
    params = torch.randint(-1, 2, (6, model.size), generator=draws).double()
    params[0], params[1, :-10] = 0, 0
    scoring = per_sample_scores.SampleScorer(model, data.test, classes=10, like=params)
    np.testing.assert_array_equal(
        scoring.approximate_mean_scores(params), scoring(params).mean(dim=1).numpy()
    )
