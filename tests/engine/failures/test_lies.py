"""Peers that lie: what their neighbours hear, and that forgetting ends it."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs
from oracles.compressed_and_robust import combined, gossip
from quadratics import DATA, STILL, W, assert_close, first, step, trained

from dfl_unlearn import (
    ForgetRequest,
    SimulationConfig,
    continue_training,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.failures.plan import (
    FaultPlan,
    LabelFlip,
    LittleIsEnough,
    NoisyMessages,
    SignFlip,
)
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.errors import DflUnlearnError

LIES = (SignFlip, NoisyMessages, LittleIsEnough, LabelFlip)


def test_neighbours_hear_the_lies_and_liars_keep_their_true_models():
    def little(true, honest):
        spread = honest.std(axis=0, ddof=1) if len(honest) > 1 else 0
        return honest.mean(axis=0) - 1.5 * spread

    def mean(own, heard, weights, t):
        return combined("mean", own, heard, weights)

    run = trained(DSgd(), SignFlip(peers=[0]), LittleIsEnough(peers=(1, 6), z=1.5))
    lies = {0: lambda true, honest: -true, 1: little, 6: little}
    assert_close(run, gossip(first(run), lambda t: W, step, mean, 8, lies))
    assert run.info["faults"]["totals"] == {"forged": 8 * (5 + 5 + 2)}


def test_noise_is_fresh_in_every_round_and_the_same_for_all_neighbours():
    run = trained(DSgd(), NoisyMessages(peers=(6,), noise_std=3.0), local=STILL)
    x = first(run)
    for t in range(8):
        noise = run.rng.normal(x.shape[1:], "attack", who="liar:6:params", round=t)
        x = W @ x
        x[[5, 7]] += np.outer(W[[5, 7], 6], 3 * noise.numpy())
    assert_close(run, x)


@pytest.mark.parametrize("name", ["d-sgd", "dp-gossip", "choco-sgd", "async-gossip"])
@pytest.mark.parametrize(
    ("data", "model", "top"), [(blobs([12] * 4), "logistic", 2), (DATA, "linear", 0)]
)
def test_flipping_labels_is_honest_training_on_flipped_ones(name, data, model, top):
    true, labels = data.store.labels.clone(), data.store.labels.clone()
    labels[12:24] = top - labels[12:24]
    flipped = replace(data, store=replace(data.store, labels=labels))
    config = SimulationConfig.plain(rounds=4, trainer=trainers.build(name))
    plan = FaultPlan(models=(LabelFlip(peers=(1,)),))
    run = simulate("ring", data, model, replace(config, faults=plan))
    expected = simulate("ring", flipped, model, config)
    assert torch.equal(run.state.params, expected.state.params)
    assert torch.equal(run.data.store.labels, true)


@pytest.mark.matrix
@pytest.mark.parametrize(
    "name", ["d-sgd", "robust-gossip", "gradient-tracking", "push-sum"]
)
@pytest.mark.parametrize("lie", LIES)
def test_a_forgotten_liar_stops_lying_in_retraining_and_afterwards(lie, name):
    trainer = trainers.build(name)
    run, honest = (
        trained(trainer, lie(peers=(5,)), rounds=3),
        trained(trainer, rounds=3),
    )
    assert not torch.allclose(run.state.params, honest.state.params)
    a, b = (unlearn(r, ForgetRequest.whole_peer(5), "retrain") for r in (run, honest))
    assert torch.equal(a.state.params, b.state.params)
    kept = a.as_run().data
    a, b = (continue_training(r, kept, run.state, 2)[0] for r in (run, honest))
    assert torch.equal(a.params, b.params)


@pytest.mark.parametrize(
    "asked", [ForgetRequest.whole_peer(4), ForgetRequest.samples(peer=5, fraction=0.5)]
)
def test_a_liar_that_keeps_rows_goes_on_lying(asked):
    runs = trained(DSgd(), SignFlip(peers=(5,))), trained(DSgd())
    a, b = (unlearn(run, asked, "retrain") for run in runs)
    assert not torch.allclose(a.state.params, b.state.params)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: SignFlip(peers=()), r"one peer or more, each once, got \(\)"),
        (lambda: SignFlip(peers=3), r"peers: .*e.g. \(0, 5\)"),
        (lambda: LabelFlip(peers=(-1,)), "peers.0: .* got -1"),
        (lambda: NoisyMessages(peers=(0,), noise_std=np.nan), "noise_std: .* got nan"),
        (lambda: trained(DSgd(), LabelFlip(peers=(8,))), "0..7, got 8"),
        (lambda: trained(DSgd(), *(m(peers=(2,)) for m in LIES)), "3 for peer 2"),
        (
            lambda: trained(trainers.build("ad-psgd"), SignFlip(peers=(0,))),
            "label-flip",
        ),
    ],
)
def test_lies_without_a_meaning_are_refused(call, message):
    with pytest.raises(DflUnlearnError, match=message):
        call()
