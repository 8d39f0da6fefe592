"""Messages on a clock: sent until they arrive, in order, once, by those who may."""

import json

import networkx as nx
import numpy as np
import pytest
from message_events import received_by_peer

from dfl_unlearn.engine.failures.plan import (
    Delay,
    Duplicate,
    FaultPlan,
    MarkovChurn,
    MessageLoss,
    NetworkSplit,
    ScheduledChurn,
)
from dfl_unlearn.engine.failures.plan_realization import FaultRealization
from dfl_unlearn.engine.messages.delivery_times import (
    arrival_round,
    arrival_rounds_and_duplicates,
)
from dfl_unlearn.engine.messages.faulty_transport import (
    SUMS,
    FaultyTransport,
    PeerLeftError,
)
from dfl_unlearn.engine.messages.log import MessageLog
from dfl_unlearn.engine.messages.transport import HEADER_BYTES, Transport
from dfl_unlearn.errors import RefusedError, StaleModelError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import Topology


def transport_of(*models, graph=None, clock=0, patience=100, seed=0):
    topology = Topology.from_graph(nx.cycle_graph(6) if graph is None else graph)
    plan = FaultPlan(models=models, patience=patience)
    draws = FaultRealization(plan, topology, RngTree(seed))
    return FaultyTransport(topology, draws=draws, clock=clock, patience=patience)


def churn(*events):
    return ScheduledChurn(events=events)


@pytest.mark.parametrize("graph", [nx.path_graph(5), nx.petersen_graph()])
def test_where_nothing_fails_the_messages_are_those_without_faults(graph):
    quiet = transport_of(MessageLoss(p=0.0), graph=graph)
    plain = Transport(Topology.from_graph(graph))
    for carrier in (quiet, plain):
        carrier.all_reduce("gradient", 8, root=1)
        carrier.broadcast(1, "noised model", 8, "tree")
        carrier.exchange("recovery", 8)

    def told(log):
        return sorted((m.kind, m.source, m.target, m.nbytes) for m in log)

    assert told(quiet.log) == told(plain.log)
    assert quiet.log.nbytes == plain.log.nbytes
    assert quiet.clock == quiet.log.steps  # one round each
    assert (quiet.applied >= 0).all()


@pytest.mark.statistical
def test_a_sum_needs_as_many_sends_as_coins_say():
    """1 / (1 - p) sends a delivery, p = 0.3: within four standard errors."""
    transport = transport_of(MessageLoss(p=0.3))
    for _ in range(300):
        transport.all_reduce("gradient", 8)
    deliveries = 300 * 2 * 5
    spread = np.sqrt(0.3) / 0.7 / np.sqrt(deliveries)
    assert abs(transport.sends / deliveries - 1 / 0.7) < 4 * spread
    assert abs(transport.sends / deliveries - 1 / 0.75) > 4 * spread


def test_copies_of_a_message_have_one_number_and_the_second_is_dropped():
    transport = transport_of(MessageLoss(p=0.6))
    transport.send(0, 1, "gradient", 8)
    messages = list(transport.log)
    assert len(messages) > 1
    assert {m.seq for m in messages} == {0}
    assert [m.arrived >= 0 for m in messages] == [False] * (len(messages) - 1) + [True]
    doubled = transport_of(Duplicate(p=1.0))
    doubled.all_reduce("gradient", 8)
    assert doubled.duplicates == doubled.sends == 10


def test_a_late_message_arrives_late_and_is_sent_again_meanwhile():
    transport = transport_of(Delay(probabilities=(0.0, 0.0, 1.0)))
    transport.send(0, 1, "gradient", 8)
    assert [(m.round, m.arrived) for m in transport.log] == [(0, 2), (1, 3), (2, 4)]
    assert transport.clock == 3
    assert transport.duplicates == 2


def test_a_message_that_comes_to_a_peer_that_is_down_is_lost():
    transport = transport_of(
        Delay(probabilities=(0.0, 1.0)), churn((1, 1, "down"), (3, 1, "up"))
    )
    assert arrival_round(transport.draws, 0, 0, 1) == -1
    transport.send(0, 1, "gradient", 8)
    assert [m.arrived for m in transport.log][-2:] == [4, 5]


def test_a_step_takes_as_many_rounds_as_its_slowest_message():
    transport = transport_of(churn((0, 3, "down"), (7, 3, "up")))
    transport.all_reduce("gradient", 8)
    # 3 is a leaf of the tree from 0: up in round 7, then two levels, then down again
    assert transport.clock == 8 + 2 + 3


def test_a_split_is_waited_out():
    transport = transport_of(NetworkSplit(start=0, end=9, peers=(0, 1, 2)))
    transport.broadcast(0, "noised model", 8, "flood")
    assert transport.applied[:3].tolist() == [0, 0, 1]
    assert transport.applied[3:].min() == 9
    assert not transport.uncorrected_peers.any()


def test_patience_ends_with_the_names_of_those_that_are_down():
    transport = transport_of(churn((0, 2, "down"), (0, 3, "down")), patience=15)
    with pytest.raises(
        RefusedError, match="no path to peers 2, 3; no privacy budget was spent"
    ):
        transport.all_reduce("gradient", 8)


def test_a_sum_is_not_finished_without_a_peer_that_left_in_its_middle():
    transport = transport_of(churn((2, 3, "leave")))
    with pytest.raises(PeerLeftError):
        transport.all_reduce("gradient", 8)
    transport.freeze_all_reduce_members()
    transport.all_reduce("gradient", 8)
    assert transport.members.tolist() == [True, True, True, False, True, True]
    assert transport.departure_rounds() == {3: 2}


def test_a_network_that_falls_apart_takes_no_sums():
    transport = transport_of(churn((0, 3, "leave"), (0, 5, "leave")))
    with pytest.raises(RefusedError, match="peers 3, 5"):
        transport.freeze_all_reduce_members()


def test_who_was_not_handed_the_model_sends_none():
    transport = transport_of(churn((0, 3, "down"), (30, 3, "up")), patience=10)
    transport.broadcast(0, "noised model", 8, "tree")
    assert np.flatnonzero(transport.uncorrected_peers).tolist() == [3]
    transport.clock = 30
    transport.exchange("recovery", 8)
    assert 3 not in {m.source for m in transport.log if m.kind == "recovery"}
    with pytest.raises(StaleModelError, match="from peer 3"):
        transport.send(3, 4, "model", 8)
    assert transport.stale == 1


def test_a_crash_after_the_model_was_taken_asks_for_it_again():
    transport = transport_of(
        churn((0, 3, "down"), (6, 3, "up"), (4, 1, "crash")), patience=50
    )
    transport.broadcast(0, "noised model", 8, "flood")
    assert transport.applied[1] >= 4
    assert not transport.uncorrected_peers.any()
    to_one = [m for m in transport.log if m.target == 1 and m.arrived >= 0]
    assert [m.seq for m in to_one if m.source == 0] == sorted(
        {m.seq for m in to_one if m.source == 0}
    )
    assert len(to_one) >= 2


def test_the_maker_of_a_model_has_it_on_disk():
    transport = transport_of(churn((0, 3, "down"), (6, 3, "up"), (2, 0, "crash")))
    transport.broadcast(0, "noised model", 8, "flood")
    assert transport.applied[0] == 0


def test_waiting_for_who_is_gone_ends():
    transport = transport_of(churn((0, 2, "leave"), (0, 4, "down")), patience=12)
    with pytest.raises(RefusedError, match="peer 2, a peer that left permanently"):
        transport.wait_for(2)
    with pytest.raises(RefusedError, match="peer 4, one that was down for 12 rounds"):
        transport.wait_for(4)
    transport.wait_for(0)


@pytest.mark.parametrize("copy", [0, 1])
def test_many_messages_arrive_when_each_of_them_does(copy):
    draws = transport_of(
        MessageLoss(p=0.2),
        Delay(probabilities=(0.5, 0.3, 0.2)),
        Duplicate(p=0.4),
        MarkovChurn(p_leave=0.2, p_return=0.5),
        NetworkSplit(peers=(0, 1), start=5, end=9),
    ).draws
    edges = np.array([(i, j) for i in range(6) for j in range(6) if i != j])
    ends = set()
    for t in range(20):
        rounds, doubled = arrival_rounds_and_duplicates(draws, t, edges, copy)
        for edge, came, twice in zip(edges.tolist(), rounds, doubled, strict=True):
            assert came == arrival_round(draws, t, *edge, copy)
            assert twice == (came >= 0 and draws.doubled(t, *np.c_[edge], copy)[0])
            ends.add((int(came) - t if came >= 0 else -1, bool(twice)))
    assert ends == {(-1, False), *((d, b) for d in range(3) for b in (False, True))}


@pytest.mark.matrix(every=2)
@pytest.mark.long
@pytest.mark.parametrize(("taken", "public"), [(0, 1), (1, 1), (SUMS, 1), (130, 2)])
def test_the_number_of_sums_is_a_public_one(taken, public):
    transport = transport_of(MessageLoss(p=0.1))
    transport.freeze_all_reduce_members()
    for _ in range(taken):
        transport.all_reduce("gradient", 80)
    transport.fill(80, 0)
    assert transport.sums == public * SUMS
    other = transport_of(MessageLoss(p=0.1))
    other.freeze_all_reduce_members()
    for _ in range(public * SUMS):
        other.all_reduce("hessian", 80)
    assert transport.clock == other.clock
    assert [(m.source, m.target, m.nbytes, m.round) for m in transport.log] == [
        (m.source, m.target, m.nbytes, m.round) for m in other.log
    ]


def test_sums_go_around_who_has_left_since_the_last_one():
    transport = transport_of(churn((3, 3, "leave")), clock=2)
    transport.freeze_all_reduce_members()
    with pytest.raises(PeerLeftError):
        transport.all_reduce("gradient", 8)
    transport.freeze_all_reduce_members()
    before = len(transport.log)
    transport.all_reduce("gradient", 8)
    after = list(transport.log)[before:]
    assert len(after) == 2 * 4
    assert all(3 not in (m.source, m.target) for m in after)


def test_a_log_with_rounds_is_read_back_as_it_was():
    transport = transport_of(MessageLoss(p=0.4), Duplicate(p=0.3))
    transport.all_reduce("gradient", 8)
    transport.broadcast(0, "noised model", 8, "flood")
    back = MessageLog()
    for row in map(json.loads, transport.log.to_jsonl().splitlines()):
        back.append_row(row)
    assert list(back) == list(transport.log)
    assert (
        received_by_peer(back, 6).tolist()
        == received_by_peer(transport.log, 6).tolist()
    )
    assert back.nbytes == transport.sends * (8 + HEADER_BYTES)


def test_a_plain_log_has_no_rounds():
    plain = Transport(Topology.from_graph(nx.cycle_graph(6)))
    plain.exchange("recovery", 8)
    first = json.loads(plain.log.to_jsonl().splitlines()[0])
    assert set(first) == {"step", "kind", "nbytes", "sources", "targets"}
    assert {m.round for m in plain.log} == {None}
