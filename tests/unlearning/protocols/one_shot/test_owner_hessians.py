"""An owner computes its Hessian at the request if those of all peers are too large."""

from dataclasses import replace

import pytest
import torch

from dfl_unlearn import OneShotNewton, PeerData, simulate, unlearn
from dfl_unlearn.engine.personal_state import flatten_personal_state
from dfl_unlearn.models.curvature.stored.newton_step import hessian_cost_per_sample
from dfl_unlearn.simulation.training.curvature_statistics import Statistics
from tests.unlearning.protocols.one_shot.test_one_shot_newton import (
    LOOSE,
    REQUESTS,
    SAMPLES,
    SEQUENCE,
    STORED,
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
