"""An owner computes its Hessian at the request if those of all peers are too large."""

from dataclasses import replace

import pytest
import torch
from dfl_unlearn.unlearning.algorithm_release import algorithms_of

from dfl_unlearn import OneShotNewton, PeerData, load_run, simulate, unlearn
from dfl_unlearn.engine.personal_state import flatten_personal_state
from dfl_unlearn.models.curvature.stored.newton_step import hessian_cost_per_sample
from dfl_unlearn.models.modules.earlier_rules import VERSION_0_3
from dfl_unlearn.simulation.training import curvature_statistics
from dfl_unlearn.simulation.training.curvature_statistics import Statistics
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests
from tests.unlearning.protocols.one_shot.test_one_shot_newton import (
    LOOSE,
    REQUESTS,
    SAMPLES,
    SEQUENCE,
    STORED,
    peers,
    settings,
    trained,
)

SMALL = replace(STORED, memory_budget=1000)


@pytest.mark.long
def test_many_peers_keep_one_hessian():
    run = simulate("ring", PeerData.load("digits", peers=41), "logistic", rounds=2)
    kept = flatten_personal_state(unlearn(run, SAMPLES, LOOSE).personal)
    assert sum(value.numel() for value in kept.values()) < run.model.size**2


def test_computed_sums_equal_stored_ones_over_a_sequence_of_requests():
    runs = [trained("logistic", 3, "complete", record=plan) for plan in (STORED, SMALL)]
    protocol = OneShotNewton(residual_cap=5.0)
    for request in SEQUENCE:
        runs = [unlearn(run, request, protocol).as_run() for run in runs]
        stored, computed = map(Statistics.find_for_run, runs)
        assert stored.own
        assert not computed.own
        torch.testing.assert_close(computed.shared, stored.shared, rtol=0, atol=1e-14)


@pytest.mark.parametrize(
    ("kind", "samples"), [("samples", 57), ("fixed divisor", 0), ("peer", 0)]
)
def test_only_an_owner_whose_weights_change_sums_its_retained_samples(kind, samples):
    stored, computed = (
        unlearn(trained("logistic", record=plan), REQUESTS[kind], LOOSE)
        for plan in (STORED, SMALL)
    )
    extra = computed.cost.sample_gradients - stored.cost.sample_gradients
    assert extra == samples * hessian_cost_per_sample(stored.run.model)
    assert computed.cost.computing_peers == 1
    assert computed.cost.payload_bytes == stored.cost.payload_bytes


def test_weights_by_size_need_no_local_sums():
    run = trained("logistic", record=SMALL, peer_weighting="size")
    statistics = Statistics.find_for_run(run)
    assert (statistics.own, statistics.omits_own) == ({}, False)


def test_released_versions_do_not_find_statistics_that_they_would_misread():
    assert "curvature/key" in trained("logistic").personal[0]
    assert "curvature/key" not in trained("logistic", record=SMALL).personal[0]


def test_a_run_with_a_hessian_per_peer_is_continued_and_replayed(tmp_path, monkeypatch):
    folder = tmp_path / "run"
    run = simulate("ring", *settings("logistic", dtype="float64"), folder=folder)
    with algorithms_of(VERSION_0_3):
        for request in SEQUENCE[:2]:
            run = commit_outcome(unlearn(run, request, LOOSE, folder=folder))
    monkeypatch.setattr(curvature_statistics, "_MOST_OWN_BYTES", 0)
    run = load_run(folder, data=peers())
    outcome = unlearn(run, REQUESTS["class"], LOOSE, folder=folder)
    assert outcome.preparation is None
    run = commit_outcome(outcome)
    assert not Statistics.find_for_run(run).own
    (folder / "state/final.safetensors").unlink()
    again = resume_and_replay_requests(folder, data=peers())
    assert again.state.params.equal(run.state.params)
