"""Audits share work between replicas and protocols, and still see the protocol."""

import gc
from dataclasses import dataclass, replace
from functools import cache
from unittest import mock

import pytest
import torch
from networks import blobs, full_batch, l6_data, logistic4, r4_data, ridge

from dfl_unlearn import (
    ForgetRequest,
    NoisyFineTune,
    RngTree,
    RrDu,
    SimulationConfig,
    audit_epsilon,
    simulate,
)
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.rounds.global_objective import network_objective
from dfl_unlearn.evaluation.audits.references import replica_cache, replica_runner
from dfl_unlearn.evaluation.audits.references import retain_set_optimum as optimum
from dfl_unlearn.evaluation.audits.references.experiment_interface import (
    AuditSetting,
    build_audit_experiment,
)
from dfl_unlearn.unlearning.certificates.dsgd_fixed_point import FixedPointEquation
from dfl_unlearn.unlearning.protocols.rr_du.token_updates import Token

SOME = ForgetRequest.samples(1, [0, 2], request_id="r0")
PEER = replace(ForgetRequest.whole_peer(1), request_id="r0")
TREES = [RngTree(f"replica/{k}") for k in range(5)]


@cache
def trained(dtype="float64"):
    """Peers with fewer and with more samples than a step uses."""
    config = SimulationConfig.plain(
        rounds=3, local=LocalSteps(batch_size=2), dtype=dtype
    )
    return simulate("ring", blobs([12, 7, 5, 20]), "logistic", config)


def replicas(request=SOME, protocol=RrDu, **fields):
    setting = AuditSetting.of(trained(), trained().resolved(request))
    worlds = build_audit_experiment(setting, protocol(hops=25, **fields))
    return worlds, worlds.trained(TREES)


@pytest.mark.long
@pytest.mark.parametrize(
    ("forgotten", "fields"),
    [
        (SOME, {}),
        (PEER, {}),
        (PEER, {"relearning": "plain"}),
        (SOME, {"optimizer": "adam"}),
    ],
)
def test_batched_walks_are_the_single_walks(forgotten, fields):
    worlds, params = replicas(forgotten, **fields)
    alone = torch.stack(list(map(worlds.unlearned, params, TREES, strict=True)))
    together = worlds.unlearned_together(params, TREES)
    torch.testing.assert_close(together, alone, rtol=1e-10, atol=1e-11)
    assert not torch.allclose(alone[:, 0], alone[:, -1])
    batched = worlds.noised_release(params.double(), 0.5, TREES)
    with mock.patch.object(Token, "has_plain_steps", False):
        single = worlds.noised_release(params.double(), 0.5, TREES)
    torch.testing.assert_close(batched, single, rtol=1e-10, atol=1e-11)


@pytest.mark.long
def test_replicas_with_laps_and_with_random_walks_share_a_block():
    run = simulate(
        "star",
        blobs([5, 7] * 11),
        "logistic",
        SimulationConfig.plain(rounds=3, dtype="float64"),
    )
    setting = AuditSetting.of(run, run.resolved(SOME))
    tree_by_laps = {}
    for tree in (RngTree(f"replica/{k}") for k in range(40)):
        view = setting.view(run.state.params, tree)
        tree_by_laps[RrDu().route(view, setting.request).laps] = tree
    trees = [tree_by_laps[True], tree_by_laps[False]]
    worlds = build_audit_experiment(setting, RrDu())
    params = worlds.trained(trees)
    alone = torch.stack(list(map(worlds.unlearned, params, trees, strict=True)))
    torch.testing.assert_close(worlds.unlearned_together(params, trees), alone)


@dataclass(frozen=True, kw_only=True)
class Subclass(RrDu):
    pass


def test_the_steps_of_a_subclass_are_not_batched():
    worlds, params = replicas(protocol=Subclass)
    with mock.patch.object(Token, "travel_together", side_effect=AssertionError):
        assert worlds.unlearned_together(params, TREES) is None


def test_a_protocol_that_departs_from_the_batch_is_executed_for_every_replica():
    worlds, params = replicas(restart_probability=0.5)
    with mock.patch.object(Token, "step"):  # a fault that a batch bypasses
        alone = torch.stack(list(map(worlds.unlearned, params, TREES, strict=True)))
        seen = replica_runner.map_replicas(
            "", worlds.unlearned, params, TREES, together=worlds.unlearned_together
        )
    assert seen.equal(alone)


def test_replicas_keep_their_order_when_a_later_block_is_refused(monkeypatch):
    monkeypatch.setattr(replica_runner, "BLOCK_REPLICAS", 2)
    rows = replica_runner.map_replicas(
        "",
        lambda rows, _: rows,
        torch.arange(5.0)[:, None],
        TREES,
        together=lambda rows, _: -rows if rows[0] < 4 else None,
    )
    assert rows.flatten().tolist() == [0, -1, -2, -3, 4]


@pytest.mark.long
def test_an_audit_walks_alone_twice_and_trains_once_for_two_protocols():
    run, options = replace(trained("float32")), {"replicas": 40, "noise_check": False}
    train = mock.Mock(wraps=replica_cache.retrain_replicas_from_scratch)
    with (
        mock.patch.object(replica_cache, "retrain_replicas_from_scratch", train),
        mock.patch.object(
            Token, "walk", autospec=True, side_effect=Token.walk
        ) as travel,
    ):
        audit_epsilon(run, SOME, RrDu(hops=5), **options)
        audit_epsilon(run, PEER, NoisyFineTune(rounds=0), **options)
    assert (train.call_count, travel.call_count) == (1, 2)


def test_replicas_are_reused_only_for_the_same_run_seeds_and_samples():
    run = simulate("ring", blobs([6] * 3), "logistic", SimulationConfig.plain(rounds=2))

    def check(run, trees):
        params = replica_cache.trained_replicas(run, trees)
        assert params.equal(
            replica_cache.retrain_replicas_from_scratch(run, trees).params
        )
        params.zero_()

    check(run, TREES[:2])
    check(run, TREES[:2])
    check(run, TREES[2:4])
    run.data.store.inputs.mul_(2)
    check(run, TREES[2:4])
    longer = replace(run, config=replace(run.config, rounds=3))
    check(longer, TREES[2:4])
    del longer
    gc.collect()
    assert not replica_cache._LAST


@pytest.mark.parametrize("loss", ["cross-entropy", "binary-logistic", "squared-error"])
def test_dense_jacobians_have_the_columns_of_the_products(loss):
    data, model = {
        "cross-entropy": (blobs([12, 7, 5, 9]), "logistic"),
        "binary-logistic": (l6_data(), logistic4()),
        "squared-error": (r4_data(), ridge()),
    }[loss]
    config = full_batch(rounds=2, rate=0.01)
    config = replace(config, local=replace(config.local, weight_decay=0.03))
    run = simulate("ring", data, model, config)
    assert run.model.loss_name == loss
    kept = data.without(run.resolved(PEER))
    rows = RngTree(0).normal(run.state.params.shape, "audit")
    objective = network_objective(run.model, kept, config.peer_weighting)
    basis = torch.eye(run.model.size, dtype=torch.float64)
    columns = torch.stack([objective.hessian(rows[0]) @ e for e in basis])
    torch.testing.assert_close(optimum._dense_hessian(objective, rows[0]), columns)
    vector = RngTree(1).normal(rows.shape, "audit")
    torch.testing.assert_close(
        optimum._fixed_point_jacobian(run, kept, rows) @ vector.flatten(),
        FixedPointEquation(run, kept).product(rows, vector).flatten(),
    )
