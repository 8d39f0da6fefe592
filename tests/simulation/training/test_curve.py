"""The curve uses a subset of the test set; what nobody reads is not computed."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from dfl_unlearn import (
    ForgetRequest,
    LocalSteps,
    SimulationConfig,
    compare,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.rounds import evaluation_and_run_digest, global_objective
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import peer_scores
from dfl_unlearn.engine.scoring import sampled_estimate
from dfl_unlearn.engine.scoring.curve_test_subset import CURVE, curve_subset_size
from dfl_unlearn.simulation.run_summary import describe_curve_test_samples
from dfl_unlearn.simulation.training import monitor
from dfl_unlearn.simulation.training.convergence_warnings import convergence_warning
from tests.engine.test_inference import blobs

DATA = blobs()
CONFIG = SimulationConfig.plain(rounds=6, evaluate_every=2)
REQUEST = ForgetRequest.whole_peer(1)


def accuracy(run, test):
    logits = run.model.predict_all(run.state.params, test.inputs)
    return (logits.argmax(2) == test.labels).double().mean(1).numpy()


def train(config=CONFIG, data=DATA, **options):
    return simulate("ring", data, "mlp", config, **options)


@pytest.fixture
def evaluated(monkeypatch):
    rounds = []

    def counted(setup, state, **options):
        rounds.append(state.round)
        return evaluation_and_run_digest.scores_and_consensus_distance(
            setup, state, **options
        )

    monkeypatch.setattr(monitor, "scores_and_consensus_distance", counted)
    return rounds


def test_the_curve_uses_the_stated_subset_and_the_last_round_all_samples():
    run, shorter = train(), train(replace(CONFIG, rounds=4))
    subset = run.curve_test_set
    assert sorted(subset.labels.bincount().tolist()) == [42, 43, 43]
    np.testing.assert_array_equal(run.history.accuracy[1], accuracy(shorter, subset))
    np.testing.assert_array_equal(run.history.accuracy[-1], accuracy(run, DATA.test))
    assert describe_curve_test_samples(run) == (
        "measured on 128 of 1,100 test samples, and the last round on all"
    )


@pytest.mark.parametrize(
    ("settings", "size"),
    [
        ({}, 128),
        ({"evaluate_every": 20, "local": LocalSteps(steps=5, batch_size=20)}, 250),
        ({"evaluate_every": 90, "local": LocalSteps(steps=5, batch_size=20)}, None),
        ({"evaluate_rows": "all"}, None),
        ({"evaluate_rows": 700}, None),
        ({"patience": 2}, None),
    ],
)
def test_the_subset_follows_the_training_work_and_yields_to_settings(settings, size):
    config = replace(CONFIG, **settings)
    assert curve_subset_size(DATA, config) == size
    assert curve_subset_size(DATA.without(REQUEST), replace(config, rounds=99)) == size
    assert curve_subset_size(blobs(test=500), config) is None


def test_an_extended_run_has_the_curve_of_a_run_planned_that_long(tmp_path):
    train(replace(CONFIG, rounds=4), folder=tmp_path)
    planned, longer = train(), resume(tmp_path, rounds=6, data=DATA)
    for run in (longer, load_run(tmp_path, data=DATA)):
        assert run.digest == planned.digest
        np.testing.assert_array_equal(run.history.accuracy, planned.history.accuracy)


def test_a_run_stored_without_a_subset_continues_on_all_samples(tmp_path, monkeypatch):
    with monkeypatch.context() as older:
        older.setattr(sampled_estimate, "curve_subset_size", lambda *_: None)
        train(replace(CONFIG, rounds=4), folder=tmp_path)
    assert CURVE not in (tmp_path / "manifest.json").read_text()
    longer = resume(tmp_path, rounds=6, data=DATA)
    assert longer.digest == train(replace(CONFIG, evaluate_rows="all")).digest
    assert len(longer.curve_test_set) == len(DATA.test)


@pytest.mark.parametrize("stored", [False, True])
def test_a_reference_computes_its_curve_only_when_it_is_read(
    stored, tmp_path, evaluated
):
    expected = train(data=DATA.without(REQUEST))
    run = train(folder=tmp_path / "run" if stored else None)
    evaluated.clear()
    outcome = unlearn(run, REQUEST, "retrain", folder=run.folder)
    assert f"retrained {expected.history.accuracy[-1].mean():.4f}" in str(outcome)
    assert outcome.reference.digest == expected.digest
    assert "on demand" in repr(outcome.reference.history)
    assert evaluated == [6]
    history = outcome.reference.history
    np.testing.assert_array_equal(history.accuracy, expected.history.accuracy)
    np.testing.assert_array_equal(history.rounds, [2, 4, 6])
    assert evaluated == [6, 2, 4, 6]


def test_neither_a_table_nor_a_report_reads_the_curve_of_a_reference(
    tmp_path, evaluated
):
    run = train()
    evaluated.clear()
    result = compare(run, REQUEST, ["fine-tune"])
    assert "(retrained)" in str(result)
    page = result.write_report(tmp_path / "report.html").read_text()
    assert "measured on 128 of 1,100 test samples" in page
    assert evaluated == [6]


def test_a_hard_subset_is_not_taken_for_a_lack_of_convergence():
    config = SimulationConfig.plain(rounds=40, evaluate_every=10)
    run = simulate("complete", DATA, "logistic", config)
    flat = peer_scores(run.model, run.state.params, DATA, rows=128)
    scores = np.stack([flat, flat, flat, flat + 0.1])
    run = replace(run, history=replace(run.history, accuracy=scores))
    assert convergence_warning(run) == ""
    scores[:3] -= 0.1
    assert "test accuracy on 128 samples went from" in convergence_warning(run)


def test_the_residual_of_a_neural_network_is_measured_only_when_it_is_read(
    tmp_path, monkeypatch
):
    calls, objective = [], global_objective.network_objective
    monkeypatch.setattr(
        global_objective,
        "network_objective",
        lambda *given: calls.append(1) or objective(*given),
    )
    run = train(folder=tmp_path)
    loaded = load_run(tmp_path, data=DATA)
    assert not calls
    leaf = run.state.mean().requires_grad_()
    (gradient,) = torch.autograd.grad(run.model.loss(leaf, DATA.store), leaf)
    for each in (run, loaded):
        found = dict(each.record.training_residual)
        assert found == {6: pytest.approx(float(gradient.norm()), rel=1e-10)}
