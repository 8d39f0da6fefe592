"""A peer that never had samples relays, like one whose samples are all forgotten."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.utils.data import Subset, TensorDataset

from dfl_unlearn import (
    ExecutionConfig,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    commit_outcome,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.rounds.local_training import LocalData, LocalTraining
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.rng import RngTree

X = torch.randn(40, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = (X[:, 0] > 0).long()
EMPTY = [0, 2, 4]
FULL_BATCH = SimulationConfig.plain(
    rounds=4, dtype="float64", local=LocalSteps(batch_size=None)
)


def peers(held=0):
    rows = [slice(held), slice(12), slice(held), slice(12, 30), slice(held)]
    return [(X[each], Y[each]) for each in rows]


DATA = PeerData.from_tensors(peers(), test=(X[30:], Y[30:]))


@pytest.mark.parametrize("weighting", ["uniform", "size"])
@pytest.mark.parametrize("trainer", ["d-sgd", "gradient-tracking", "push-sum"])
def test_it_trains_like_a_forgotten_peer(trainer, weighting):
    forgotten = PeerData.from_tensors(peers(2), test=(X[30:], Y[30:]))
    for peer in EMPTY:
        forgotten = forgotten.without(ForgetRequest.whole_peer(peer))
    config = replace(
        FULL_BATCH, trainer=trainers.build(trainer), peer_weighting=weighting
    )
    ours, theirs = (simulate("ring", x, "logistic", config) for x in (DATA, forgotten))
    torch.testing.assert_close(ours.state.params, theirs.state.params)


@pytest.mark.long
@pytest.mark.parametrize("trainer", sorted(set(trainers.names()) - {"least-squares"}))
def test_every_trainer_passes_the_others_models_to_it(trainer):
    local = LocalSteps() if trainer == "dp-gossip" else LocalSteps(batch_size=4)
    config = SimulationConfig.plain(
        rounds=6, local=local, trainer=trainers.build(trainer)
    )
    run = simulate("ring", DATA, "logistic", config)
    assert run.state.params.isfinite().all()
    assert not run.state.params[2].equal(run.model.init(run.rng))


def test_a_worker_that_holds_only_such_peers_leaves_their_models_unchanged():
    config = SimulationConfig.plain(
        block_peers=1, local=LocalSteps(batch_size=4, epochs=1)
    )
    part = LocalData.of(DATA, config).part(np.array([2]), 1)
    params = torch.ones(1, 4)
    work = LocalTraining(part, as_model("logistic", DATA), config, RngTree(0))
    loss, _ = work.round(0, np.array([0]), params, None)
    assert params.equal(torch.ones(1, 4))
    assert np.isnan(loss).all()


@pytest.mark.ray
@pytest.mark.slow
def test_workers_give_the_same_bits_also_with_several_labels():
    pairs = [(x, (x > 0).long()) for x, _ in [*peers()[:2], *[peers()[0]] * 4]]
    data = PeerData.from_tensors(pairs, test=pairs[1])
    config = SimulationConfig.plain(
        rounds=3, block_peers=1, local=LocalSteps(batch_size=4)
    )
    there = ExecutionConfig(engine="ray", workers=2)
    run = simulate("ring", data, "logistic", config, execution=there)
    assert run.digest == simulate("ring", data, "logistic", config).digest


def test_it_may_be_given_in_any_form_and_is_named(caplog):
    rows = TensorDataset(X, Y)
    forms = {"a": [], "b": rows, "c": Subset(rows, []), "d": ([], [])}
    data = PeerData.from_datasets(forms, tests=forms)
    assert data.sizes.tolist() == data.retained.tolist() == [0, 40, 0, 0]
    assert "only relay models: 'a', 'c', 'd'" in caplog.text
    scores = simulate("ring", data, "logistic", FULL_BATCH).own_scores()
    assert np.isnan(scores).tolist() == [True, False, True, True]


@pytest.mark.long
def test_a_stored_run_forgets_and_opens_without_the_forgotten_samples(tmp_path):
    tests = [(X[30 + i : 32 + i], Y[30 + i : 32 + i]) for i in range(5)]
    data = PeerData.from_tensors(peers(), tests=tests)
    run = simulate("ring", data, "logistic", FULL_BATCH, folder=tmp_path / "run")
    outcome = unlearn(run, ForgetRequest.whole_peer(1), "retrain")
    left = peers()
    left[1] = X[:0], Y[:0]
    never = PeerData.from_tensors(left, tests=tests)
    retrained = simulate("ring", never, "logistic", FULL_BATCH)
    torch.testing.assert_close(outcome.state.params, retrained.state.params)
    commit_outcome(outcome)
    opened = load_run(run.folder, data=never)
    assert opened.data.retained.tolist() == [0, 0, 0, 18, 0]
    assert all(len(opened.data.own_tests[peer]) == 2 for peer in EMPTY)
