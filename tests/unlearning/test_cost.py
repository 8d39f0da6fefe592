"""Costs count the peers that compute, from the work in the message log."""

from dataclasses import dataclass, replace

import pytest
from networks import blobs

from dfl_unlearn import (
    AtPeer,
    FineTune,
    ForgetRequest,
    LocalSteps,
    MessageLoss,
    ProtocolContext,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.config import SimulationConfig, trainers
from dfl_unlearn.engine.messages.log import MessageLog
from dfl_unlearn.unlearning.cost import Cost, add_communication_cost

DATA = blobs([8, 6, 7, 9])
CONFIG = SimulationConfig.plain(rounds=4)
SAMPLES = ForgetRequest.samples(peer=1, indices=[0, 3])
PEER = ForgetRequest.whole_peer(2)


@pytest.fixture(scope="module")
def run():
    return simulate("ring", DATA, "logistic", CONFIG)


@pytest.mark.parametrize(
    ("protocol", "request_", "peers"),
    [
        ("retrain", SAMPLES, 4),
        ("retrain", PEER, 3),
        ("fast-retrain", PEER, 3),
        ("fine-tune", PEER, 3),
        ("noisy-fine-tune", PEER, 3),
        ("newton-fisher", PEER, 3),
        ("rr-du", SAMPLES, 4),
        ("at-peer", SAMPLES, 1),
        (AtPeer(method="original"), SAMPLES, 0),
        (AtPeer(gossip_after="train", gossip_rounds=1), SAMPLES, 4),
        ("certified-removal", PEER, 3),
        ("fed-eraser", PEER, 3),
        ("projected-ascent", PEER, 4),
    ],
)
def test_peers_that_only_relay_or_receive_do_not_count(run, protocol, request_, peers):
    assert unlearn(run, request_, protocol).cost.computing_peers == peers


@pytest.mark.parametrize(("gradients", "hvps"), [(10.6, 0), (0, 3.7), (10.4, 3.2)])
@pytest.mark.parametrize(("at_requester", "expected"), [(0, 3), (1, 4)])
def test_rounded_counts_neither_add_nor_hide_a_computing_peer(
    run, gradients, hvps, at_requester, expected
):
    @dataclass(frozen=True, kw_only=True)
    class FractionalWork(FineTune):
        def unlearn(self, run, request, rng):
            peers = ProtocolContext(self, run, request, rng)
            for _ in range(9):
                peers.compute(gradients, hvps=hvps)
            peers.count(sample_gradients=at_requester)
            return peers.outcome()

    assert unlearn(run, PEER, FractionalWork()).cost.computing_peers == expected


def test_event_driven_training_counts_the_peers_that_take_a_turn():
    config = replace(CONFIG, trainer=trainers.build("async-gossip"))
    run = simulate("ring", DATA, "logistic", config)
    assert unlearn(run, PEER, "retrain").cost.computing_peers == 3


def test_training_rounds_that_logged_no_work_leave_the_peers_unknown(run):
    local, trained = Cost(sample_gradients=50), Cost(sample_gradients=50, rounds=2)
    assert add_communication_cost(local, MessageLog(), run, 1).computing_peers == 1
    assert add_communication_cost(trained, MessageLog(), run, 1).computing_peers is None


def test_a_sum_of_costs_has_the_most_peers_that_are_known():
    two, three = Cost(computing_peers=2), Cost(computing_peers=3)
    assert (Cost() + two + three + Cost()).computing_peers == 3
    assert (Cost() + Cost()).computing_peers is None


@pytest.mark.parametrize("faults", [{}, {"faults": MessageLoss(p=0)}])
def test_half_a_gradient_per_round_is_not_rounded_away(faults):
    local = LocalSteps(steps=1, batch_size=32)
    data = blobs([33, 40, 32])
    run = simulate("path", data, "logistic", rounds=20, local=local, **faults)
    # The remaining peers make ten passes over their samples, in two batches each.
    assert unlearn(run, PEER, "retrain").cost.gradient_evaluations == 10 * (33 + 40)
