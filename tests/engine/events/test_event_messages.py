"""Who sends what and when: the clock, token accounts, faults and traffic."""

import math
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
import torch
from scipy import stats

from dfl_unlearn.engine.failures.plan import (
    Duplicate,
    MarkovChurn,
    MessageLoss,
    NetworkSplit,
    Reorder,
    ScheduledChurn,
    Straggler,
)
from dfl_unlearn.engine.messages.compute_and_link_speeds import NetworkClock
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.engine.trainers.asynchronous.ad_psgd import AdPsgd
from dfl_unlearn.engine.trainers.asynchronous.gossip import (
    AsyncGossip,
    proactive_send_probability,
    reactive_message_count,
)
from dfl_unlearn.engine.trainers.asynchronous.interface import Event
from dfl_unlearn.engine.trainers.asynchronous.pairwise import PairwiseGossip
from dfl_unlearn.engine.trainers.asynchronous.random_walk import RandomWalk
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.gradient_tracking import GradientTracking
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedRequestError
from dfl_unlearn.topology.schedules import schedules
from tests.engine.events.event_cases import SIZE, TRAINERS, named, trained

WHOLE = HEADER_BYTES + 8 * SIZE


def planned(trainer, *faults, rounds, **settings):
    """The messages of many rounds, without their arithmetic."""
    run = trained(trainer, *faults, rounds=1, **settings)
    return run.replaced(state=replace(run.state, round=rounds)).messages()


@pytest.mark.parametrize(
    ("fields", "sizes"),
    [
        ({}, [WHOLE]),
        ({"exchange": "pull"}, [HEADER_BYTES, WHOLE]),
        ({"exchange": "push-pull"}, [WHOLE, WHOLE]),
        ({"parts": SIZE}, [HEADER_BYTES + 8]),
        ({"parts": SIZE, "update": "received"}, [WHOLE]),
    ],
)
def test_traffic_counts_what_travels(fields, sizes):
    traffic = trained(AsyncGossip(waking="together", period_s=1, **fields)).traffic()
    assert traffic.messages.tolist() == [6 * len(sizes) * t for t in range(1, 13)]
    assert traffic.bytes[-1] == 6 * 12 * sum(sizes)


def test_traffic_of_common_rounds_is_on_the_links_that_are_up():
    run = trained(
        GradientTracking(), ScheduledChurn(events=((1, 0, "down"),)), rounds=3
    )
    assert run.traffic().messages.tolist() == [12, 20, 28]
    assert run.traffic().bytes[-1] == 28 * (WHOLE + 8 * SIZE)
    assert trained(DSgd(), topology="server").traffic().messages[0] == 12
    with pytest.raises(UnsupportedRequestError, match="got GradientTracking"):
        run.messages()


def test_a_message_leaves_after_the_work_and_takes_latency_and_bytes():
    clock = NetworkClock(latency_s=3, bandwidth_bytes_per_s=WHOLE / 2, samples_per_s=10)
    run = trained(AsyncGossip(update="waking", period_s=2), clock=clock)
    for peer in range(6):
        made, due = np.array([m[1:3] for m in run.messages() if m.source == peer]).T
        np.testing.assert_allclose(np.diff(made), [2] * 11)
        np.testing.assert_allclose(due - made, (8 + peer) / 10 + 3 + 2)
    assert run.history.simulated_seconds[-1] == 24
    assert run.info["sample_gradients"] == 12 * sum(range(8, 14))


def test_a_hub_that_cannot_keep_up_leaves_steps_out_and_says_so():
    clock = NetworkClock(samples_per_s=1)
    run = trained(AsyncGossip(period_s=20), topology="star", n=8, clock=clock)
    assert run.info["faults"]["totals"]["idle"] > 12
    assert max(m.due_s - m.made_s for m in run.messages()) < 40


def test_nobody_waits_for_a_straggler():
    slow, clock = Straggler(share=0.2, slowdown=10), NetworkClock(samples_per_s=1)
    plain, slowed = (
        np.bincount(
            [m.source for m in planned(AdPsgd(), *f, rounds=100, clock=clock)][::2]
        )
        for f in ((), (slow,))
    )
    assert sorted(slowed / plain) == pytest.approx([0.1, 1, 1, 1, 1, 1], abs=0.02)


@pytest.mark.parametrize(
    ("account", "waking", "useful", "useless"),
    [
        ("simple", [0, 0, 0, 0, 0, 1], [0, 1, 1, 1, 1, 1], [0, 1, 1, 1, 1, 1]),
        ("generalized", [0, 0, 0, 0, 0, 1], [0, 1, 1, 2, 2, 3], [0, 0, 0, 1, 1, 1]),
        ("randomized", [0, 0, 0.25, 0.5, 0.75, 1], [0, 0.5, 1, 1.5, 2, 2.5], [0] * 6),
    ],
)
def test_token_accounts_move_messages_in_time_and_add_none(
    account, waking, useful, useless
):
    assert [
        proactive_send_probability(account, a, capacity=5, reserve=2) for a in range(6)
    ] == waking
    for news, wanted in ((True, useful), (False, useless)):
        found = [
            reactive_message_count(account, a, reserve=2, useful=news) for a in range(6)
        ]
        assert found == wanted
    trainer = AsyncGossip(account=account, capacity=5, reserve=2, useful="older")
    messages = planned(trainer, rounds=50)
    sent = np.zeros((50, 6))
    for m in messages:
        sent[m.round - 1, m.source] += 1
    saved = np.arange(1, 51)[:, None] - sent.cumsum(axis=0)
    assert 0 <= saved.min() < saved.max() <= 5
    arrivals = {(m.due_s, m.target) for m in messages}
    assert sum((m.made_s, m.source) in arrivals for m in messages) > 50


@pytest.mark.long
@pytest.mark.statistical
def test_links_wake_alike_and_as_a_poisson_process():
    """At 99.9 %; peers that wake alike, the other usual model, are rejected."""
    met = planned(PairwiseGossip(period_s=1), topology="path", n=4, rounds=1000)[::2]
    links = np.bincount([min(m.source, m.target) for m in met])
    assert stats.chisquare(links).pvalue > 1e-3
    assert stats.chisquare(links, np.array([3, 2, 3]) / 8 * len(met)).pvalue < 1e-3
    waits = np.diff([m.made_s for m in met])
    assert stats.kstest(waits * 2, "expon").pvalue > 1e-3
    assert stats.kstest(waits * 2.5, "expon").pvalue < 1e-3


@pytest.mark.long
@pytest.mark.parametrize(("hop", "share"), [("weights", 1 / 6), ("uniform", 1 / 2)])
def test_a_walk_visits_a_hub_by_its_stationary_law(hop, share):
    run = trained(RandomWalk(hop=hop, walkers=6), topology="star", rounds=300)
    turns = run.state.slots["events.peers"][:, 0]
    assert float(turns[0] / turns.sum()) == pytest.approx(share, abs=0.03)


def test_a_walk_outlives_lost_messages_and_never_doubles():
    faults = MessageLoss(p=0.3), MarkovChurn(p_leave=0.2, p_return=0.5)
    messages = planned(RandomWalk(), *faults, rounds=150)
    assert messages[-1].round > 135
    for one, following in pairwise(messages):
        if one.due_s == math.inf:
            assert following.source == one.source
        else:
            assert following.made_s >= one.due_s


@pytest.mark.parametrize("trainer", TRAINERS, ids=named)
def test_nothing_reaches_a_peer_that_is_down_or_crosses_a_split(trainer):
    down = ScheduledChurn(events=((0, 0, "down"),))
    run = trained(trainer, down, NetworkSplit(start=0, end=99, peers=(1, 2)), rounds=20)
    assert torch.equal(run.state.params[0], run.record.initial[0])
    cut = [m for m in run.messages() if {m.source, m.target} == {2, 3}]
    assert {m.due_s for m in cut} == {math.inf}
    totals = run.info["faults"]["totals"]
    assert (totals["down"], totals["cut"]) == (20, len(cut))


def test_duplicates_are_counted_and_change_nothing():
    run = trained(AsyncGossip(), Duplicate(p=1), Reorder(p=1))
    assert run.info["faults"]["totals"] == {"duplicates": 72, "reordered": 72}
    assert run.digest == trained(AsyncGossip()).digest


def test_a_crashed_peer_restarts_from_its_neighbours_or_its_own_copy():
    alone = AsyncGossip(update="waking", account="simple")  # saves for 20 rounds
    crash = ScheduledChurn(events=((5, 0, "crash"),), checkpoint_every=3)
    run = trained(replace(alone, update="merged"), crash)
    torch.testing.assert_close(run.state.params[0], run.record.initial[[1, 5]].mean(0))
    assert len(run.messages()) == 2
    run = trained(alone, replace(crash, restart="checkpoint"))
    assert torch.equal(run.state.params[0], trained(alone, rounds=10).state.params[0])


def test_pushes_follow_the_arcs_of_a_schedule():
    schedule = schedules.build("one-peer-exponential", n=8)
    for m in trained(AsyncGossip(), n=8, schedule=schedule).messages():
        assert schedule.at(m.round - 1).weights[m.target, m.source] > 0
    with pytest.raises(InvalidArgumentError, match="must be undirected"):
        trained(AsyncGossip(exchange="pull"), n=8, schedule=schedule)


def test_a_trainer_cannot_send_where_there_is_no_link():
    class Jumping(RandomWalk):
        def react(self, network, event):
            network.send(Event(peer=3, sender=0))

    with pytest.raises(InvalidArgumentError, match="from peer 0 to peer 3"):
        trained(Jumping())
