"""The noise of a small peer does not ruin the default private training."""

import networkx as nx
import numpy as np
import pytest
import torch

import dfl_unlearn as dfl
from dfl_unlearn.errors import DataError, SensitivityUnprovenError

DIGITS = dfl.PeerData.load("digits-unit", peers=1)
PIXELS = dfl.PeerData.load("digits", peers=1)
GRAPH = nx.cycle_graph("hgfedcba")
PRIVATE = {"trainer": dfl.DpGossip(epsilon=3), "seed": 0}


def peers(last, source=PIXELS, **options):
    """Return seven peers with 160 samples each, and one with ``last``."""
    order = torch.randperm(1120 + last, generator=torch.Generator().manual_seed(0))
    parts = [source.store.take(rows.numpy()) for rows in order.split(160)]
    pairs = [(each.inputs, each.labels) for each in (*parts, source.test)]
    return dfl.PeerData.from_tensors(pairs[:-1], test=pairs[-1], **options)


def accuracy(run):
    return run.history.accuracy[-1].mean()


@pytest.mark.long
def test_a_peer_with_four_samples_costs_no_accuracy_and_no_privacy():
    equal = dfl.simulate(GRAPH, peers(160), "logistic", **PRIVATE)
    default = dfl.simulate(GRAPH, peers(4), "logistic", **PRIVATE)
    uniform = dfl.simulate(
        GRAPH, peers(4), "logistic", peer_weighting="uniform", **PRIVATE
    )
    assert accuracy(uniform) < 0.2
    assert accuracy(default) > accuracy(equal) - 0.05 > 0.65
    assert default.privacy.epsilon == equal.privacy.epsilon


# With r = 160 / last, the noise grows by sqrt((7 + r²) / 8) (7 + 1 / r) / 8, which
# passes 1.5 between 41 and 42 samples.
@pytest.mark.parametrize(("last", "expected"), [(42, "uniform"), (41, "size")])
def test_peers_are_weighted_by_size_if_that_saves_a_third_of_the_noise(last, expected):
    data = peers(last)
    assert dfl.converging(data, "logistic", **PRIVATE).peer_weighting == expected
    assert dfl.converging(data, "logistic").peer_weighting == "uniform"


def test_forgetting_samples_leaves_the_steps_of_other_peers_unchanged():
    data = peers(4)
    fewer = data.without(dfl.ForgetRequest.samples(0, range(100)))
    first, second = (
        dfl.simulate(GRAPH, each, "logistic", rounds=1, **PRIVATE).state.params
        for each in (data, fewer)
    )
    assert (first != second).any(dim=1).nonzero().flatten().tolist() == [0, 1, 7]


@pytest.mark.long
def test_a_reopened_run_keeps_its_weights_after_an_erasure(tmp_path):
    data, request = peers(4), dfl.ForgetRequest.samples("g", range(60))
    run = dfl.simulate(GRAPH, data, "logistic", rounds=5, folder=tmp_path, **PRIVATE)
    committed = dfl.commit_outcome(dfl.unlearn(run, request, "retrain"))
    expected = committed.replaced(folder=None).train(3)
    committed.erase()
    reopened = dfl.load_run(tmp_path, data=data).train(3)
    assert reopened.config.peer_weighting == "size"
    assert reopened.state.params.equal(expected.state.params)


@pytest.mark.parametrize("weighting", [None, "uniform"])
def test_bounds_that_assume_uniform_weights_name_them(weighting):
    trainer = dfl.DpGossip(rate=1.0, clip_norm=2.01, noise_multiplier=4.0)
    data, request = peers(20, DIGITS, norm_bound=1.0), dfl.ForgetRequest.samples(0, [0])
    run = dfl.simulate(
        GRAPH, data, "logistic", trainer=trainer, rounds=5, peer_weighting=weighting
    )
    (bound,) = set(dfl.pairwise_epsilon(run, request)["bound"])
    langevin = dfl.DpGossipBaseline(rounds=1)
    if weighting == "uniform":
        assert bound == "pairwise"
        assert dfl.unlearn(run, request, langevin).certificate.status == "certified"
    else:
        assert bound.startswith("rounds seen: the peers are weighted by size")
        with pytest.raises(SensitivityUnprovenError, match="peer_weighting='uniform'"):
            dfl.unlearn(run, request, langevin)


@pytest.mark.long
def test_a_tiny_peer_joins_private_training_only_with_weights_by_size():
    data, rest = peers(160), PIXELS.store.take(np.arange(1280, 1400))
    tiny = rest.take(np.arange(4))
    run = dfl.simulate(GRAPH, data, "logistic", **PRIVATE)
    with pytest.raises(DataError, match=r"got 4 against a mean of 160.* by 12\.6"):
        run.join(tiny, ["a"], name="z")
    assert accuracy(run.join(rest, ["a"], name="z").train(50)) > 0.7
    run = dfl.simulate(GRAPH, data, "logistic", peer_weighting="size", **PRIVATE)
    assert accuracy(run.join(tiny, ["a"], name="z").train(50)) > 0.7
