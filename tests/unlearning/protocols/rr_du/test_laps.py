"""Where the default random walk cannot cover the network, the token takes laps."""

from dataclasses import replace
from functools import cache, partial
from itertools import pairwise, permutations

import networkx as nx
import numpy as np
import pytest
from networks import blobs
from oracles.walks import shortest_path

from dfl_unlearn import (
    FastRetrain,
    ForgetRequest,
    PeerData,
    RrDu,
    SimulationConfig,
    compare,
    simulate,
    unlearn,
    write_report,
)
from dfl_unlearn.engine.failures.plan import (
    FaultPlan,
    MarkovChurn,
    MessageLoss,
    ScheduledChurn,
)
from dfl_unlearn.simulation.simulator import peer_scores
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.random_walks import neighbour_sets, search_path

REQUEST = ForgetRequest.samples(3, [0, 2])
DEFAULT = RrDu()


@cache
def trained(network, peers, *faults, model="logistic"):
    data = blobs([4 + peer % 5 for peer in range(peers)])
    plan = FaultPlan(models=faults, patience=100)
    config = SimulationConfig.plain(rounds=2, evaluate_every=0, faults=plan)
    return simulate(network, data, model, config)


def route_of(run, protocol=DEFAULT, request=REQUEST):
    return protocol.route(run, run.resolved(request))


def notes_of(outcome):
    return "; ".join(outcome.notes)


@pytest.mark.parametrize(
    ("network", "peers"), [("ring", 10), ("torus", 36), ("server", 100)]
)
def test_a_random_walk_that_covers_the_network_is_kept(network, peers):
    run = trained(network, peers)
    route = route_of(run)
    assert not route.laps
    assert len(route.holders) == 60 * peers


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize(
    ("network", "peers"),
    [("ring", 60), ("star", 60), ("random-regular", 120), ("server", 120)],
)
def test_every_peer_steps_once_per_lap_and_relays_are_counted(network, peers):
    run = trained(network, peers)
    outcome = unlearn(run, REQUEST, "rr-du")
    holders = outcome.trace["holder"].astype(int)
    assert (np.sort(holders[1:].reshape(-1, peers)) == np.arange(peers)).all()
    assert (outcome.trace["gap"] == peers).all()
    edges = [nx.shortest_path_length(run.topology.graph, *e) for e in pairwise(holders)]
    assert outcome.trace["messages"].tolist() == [0, *edges]
    sent = sum(message.kind == "token" for message in outcome.messages)
    assert sent == sum(edges) * (2 if network == "server" else 1)
    assert outcome.cost.computing_peers == peers
    assert outcome.certificate.status == "certified"
    assert f"{len(holders)} hops in laps" in outcome.certificate.to_text()
    assert "took laps" in notes_of(outcome)


def test_a_walk_that_only_touches_the_farthest_peers_does_not_cover_them():
    run = trained("ring", 50)
    requests = [replace(REQUEST, request_id=f"r{k}") for k in range(8)]
    walks = [route_of(run, RrDu(hops=3000), request) for request in requests]
    assert any(len(set(walk.holders)) == 50 for walk in walks)
    assert all(route_of(run, request=request).laps for request in requests)


def test_the_laps_do_not_depend_on_the_size_of_the_forget_set():
    run, most = trained("ring", 60), ForgetRequest.samples(3, range(6))
    assert np.array_equal(route_of(run).holders, route_of(run, request=most).holders)


@pytest.mark.parametrize(
    "fields",
    [
        {"hops": 3600},
        {"local_batches": 2},
        {"restart_probability": 0.1},
        {"optimizer": "adam"},
    ],
)
def test_a_configured_walk_stays_as_given(fields):
    route = route_of(trained("ring", 60), RrDu(**fields))
    assert (route.laps, len(route.holders)) == (False, 3600)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize(
    "protocol", [RrDu, partial(FastRetrain, solver="token")], ids=["rr-du", "fast"]
)
def test_a_note_counts_the_missed_peers_and_its_remedy_works(protocol, tmp_path):
    run = trained("ring", 60, model="mlp")
    short = unlearn(run, REQUEST, protocol(hops=40))
    holders = {3, *(m.target for m in short.messages if m.kind == "token")}
    assert f"no step at {60 - len(holders)} of 60 peers" in notes_of(short)
    default = unlearn(run, REQUEST, protocol())
    assert default.cost.computing_peers == 60
    assert "no step" not in notes_of(default)
    write_report(default, tmp_path / "report.html")
    assert (tmp_path / "report.html").read_text().count("took laps") == 1
    assert "the token took no step" in str(compare(run, REQUEST, [protocol(hops=40)]))


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("peers", [100, 400])
def test_all_classes_are_learned_where_neighbours_hold_the_same(peers):
    order = PeerData.load("digits", 1).store.labels.argsort(stable=True)
    data = PeerData.load("digits", peers, "lists", lists=[*order.tensor_split(peers)])
    run = simulate("ring", data, "logistic", SimulationConfig.plain(rounds=30))
    outcome = unlearn(run, ForgetRequest.whole_peer(3), "rr-du")
    assert peer_scores(run.model, outcome.state.params[:1], data)[0] > 0.87


@pytest.mark.long
def test_laps_leave_out_a_peer_that_departed():
    leaving = ForgetRequest.whole_peer(7, departure="leave")
    run = unlearn(trained("ring", 60), leaving, "rr-du").as_run()
    outcome = unlearn(run, REQUEST, "rr-du")
    assert set(outcome.trace["holder"]) == set(range(60)) - {7}
    assert "no step" not in notes_of(outcome)


@pytest.mark.long
def test_laps_reach_every_peer_despite_loss_and_churn():
    faults = MessageLoss(p=0.2), MarkovChurn(p_leave=0.03, p_return=0.2)
    outcome = unlearn(trained("ring", 50, *faults), REQUEST, "rr-du")
    assert np.bincount(outcome.trace["holder"].astype(int), minlength=50).min() >= 15
    sent = sum(message.kind == "token" for message in outcome.messages)
    assert sent >= outcome.trace["messages"].sum() > 1.2 * outcome.cost.hops
    assert outcome.certificate.status == "certified"


@pytest.mark.long
@pytest.mark.parametrize(
    ("event", "absent", "missed"),
    [("leave", [20], []), ("down", [20], [20]), ("down", [20, 22], [20, 21, 22])],
)
def test_laps_bypass_absent_peers(event, absent, missed):
    churn = ScheduledChurn(events=tuple((1, peer, event) for peer in absent))
    run = trained("ring", 50, churn)
    route = route_of(run)
    assert route.missed(run).tolist() == missed
    steps = np.delete(np.bincount(route.holders), [*absent, *missed])
    assert steps.min() >= 20


def test_laps_end_if_the_requester_is_cut_off():
    run = trained("ring", 50, ScheduledChurn(events=((1, 2, "down"), (1, 4, "down"))))
    outcome = unlearn(run, REQUEST, "rr-du")
    assert outcome.status == "incomplete"
    assert "no step at 49 of 50 peers" in notes_of(outcome)


def test_the_search_breaks_ties_as_the_routing_table_does():
    topology = Topology.from_graph(nx.random_regular_graph(3, 14, seed=0))
    neighbours = neighbour_sets(topology)
    for ends in permutations(range(14), 2):
        assert search_path(neighbours, *ends) == shortest_path(topology, *ends)
