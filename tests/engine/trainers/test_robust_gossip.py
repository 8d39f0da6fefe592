"""Robust averages against loops over peers, in their limits, and against liars."""

import numpy as np
import pytest
import torch
from networks import blobs, ring_and_star
from oracles.compressed_and_robust import combined, gossip
from quadratics import STILL, N, assert_close, first, step, trained

from dfl_unlearn import SimulationConfig, simulate
from dfl_unlearn.engine.failures.plan import (
    Delay,
    FaultPlan,
    MarkovChurn,
    MessageLoss,
    NoisyMessages,
    ScheduledChurn,
    SignFlip,
)
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.interface import ReceivedMessages
from dfl_unlearn.engine.trainers.robust_gossip import RobustGossip, _sort_elementwise
from dfl_unlearn.errors import InvalidArgumentError

RULES = ("median", "trimmed-mean", "krum", "multi-krum", "clipped", "balance")
UNCLIPPED = RobustGossip(rule="clipped", liars=0)


def oracle(r):
    def combine(own, heard, weights, t):
        near = r.tolerance / np.e ** (r.decay * min(t, r.decay_rounds) / r.decay_rounds)
        given = {"f": r.liars, "radius": r.radius, "alpha": r.own_weight}
        return combined(r.rule, own, heard, weights, tolerance=near, **given)

    return combine


@pytest.mark.parametrize(
    "trainer",
    [
        *(RobustGossip(rule=rule) for rule in RULES),
        RobustGossip(rule="clipped", radius=0.3),
        RobustGossip(rule="balance", decay=0.7, decay_rounds=4, own_weight=0.2),
    ],
    ids=lambda trainer: trainer.rule,
)
def test_a_rule_is_its_loop_over_the_messages_that_arrived(trainer):
    run = trained(trainer, MessageLoss(p=0.1), SignFlip(peers=(5,), scale=2))
    draws, lies = run.faults(), {5: lambda true, honest: -2 * true}

    def weights(t):
        return draws.at(t).topology.weights.toarray()

    assert_close(run, gossip(first(run), weights, step, oracle(trainer), 8, lies))


@pytest.mark.parametrize("count", [1, 4, 9, 31])
@pytest.mark.parametrize("rule", RULES)
def test_a_rule_holds_for_few_and_many_neighbours(rule, count):
    trainer = RobustGossip(rule=rule, liars=3)
    rows = torch.from_numpy(np.random.default_rng(count).normal(size=(2, count + 1, 7)))
    w = torch.full((2, count), 1 / (count + 1), dtype=torch.float64)
    heard = ReceivedMessages(
        name="params", own=rows[:, 0], rows=rows[:, 1:], weights=w, own_weight=w[:, 0]
    )
    expected = [oracle(trainer)(x[0], x[1:], w[0].numpy(), 0) for x in rows.numpy()]
    np.testing.assert_allclose(trainer.combine(heard, 0), expected, atol=1e-12)


@pytest.mark.parametrize(
    "trainer",
    [
        RobustGossip(liars=0),
        RobustGossip(rule="multi-krum", liars=0),
        RobustGossip(rule="balance", tolerance=1e9, own_weight=1 / 3),
    ],
)
def test_a_rule_that_trusts_everybody_is_d_sgd_on_a_ring(trainer):
    plain = trained(DSgd(), network="ring")
    assert_close(trained(trainer, network="ring"), plain.state.params)


@pytest.mark.parametrize(
    ("faults", "schedule"),
    [
        ((), ring_and_star(N)),
        ((Delay(probabilities=(0.4, 0.3, 0.3)), MessageLoss(p=0.2)), None),
        ((MarkovChurn(p_leave=0.2, p_return=0.5),), None),
        ((ScheduledChurn(events=((3, 2, "crash"),)),), None),
    ],
)
def test_clipping_nothing_is_d_sgd_in_any_network(faults, schedule):
    plain = trained(DSgd(), *faults, schedule=schedule)
    assert_close(trained(UNCLIPPED, *faults, schedule=schedule), plain.state.params)


def test_layers_that_stay_at_their_peers_are_not_combined():
    data = blobs([8] * 5, dtype=np.float64)
    bias = tuple(
        simulate(
            "ring", data, "logistic", SimulationConfig.plain(rounds=1)
        ).model.segments
    )[-1:]
    fields = {"rounds": 4, "local_layers": bias, "dtype": "float64"}
    ours, plain = (
        simulate(
            "ring", data, "logistic", SimulationConfig.plain(trainer=trainer, **fields)
        )
        for trainer in (UNCLIPPED, DSgd())
    )
    assert_close(ours, plain.state.params)


def test_a_peer_that_crashed_does_not_vote_with_what_it_lost():
    crash = ScheduledChurn(events=((0, 2, "crash"),))
    run = trained(RobustGossip(rule="median"), crash, local=STILL, rounds=1)
    expected = np.median(first(run)[[0, 1, 3, 4, 5]], axis=0)
    np.testing.assert_array_equal(run.state.params[2], expected)


@pytest.mark.parametrize("rule", RULES)
def test_honest_constants_agree_nearby_whatever_the_size_of_a_lie(rule):
    lie = NoisyMessages(peers=(0,), noise_std=1e9)
    run = trained(
        RobustGossip(rule=rule), lie, network="complete", local=STILL, rounds=30
    )
    honest, start = run.state.params[1:].numpy(), first(run)[1:]
    assert np.ptp(honest, axis=0).max() < 1e-5
    assert ((start.min(axis=0) <= honest) & (honest <= start.max(axis=0))).all()


def test_settings_without_a_meaning_are_refused():
    with pytest.raises(InvalidArgumentError, match="got 2; it is for rule='clipped'"):
        RobustGossip(radius=2)
    with pytest.raises(InvalidArgumentError, match="got 'push_sum'"):
        trained(RobustGossip(), faults=FaultPlan(weight_policy="push_sum"))


@pytest.mark.parametrize("columns", [3, 2000], ids=["one call", "sorting network"])
def test_short_and_long_rows_are_sorted_alike(columns):
    rows = torch.randn(5, 2, columns, generator=torch.Generator().manual_seed(0))
    rows[0, 0, 0], rows[3, 1, 1] = torch.inf, -torch.inf
    assert torch.stack(_sort_elementwise(list(rows))).equal(rows.sort(dim=0).values)
