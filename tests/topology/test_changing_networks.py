"""Networks by round against closed forms, NetworkX and plain products of matrices."""

import math
import pickle
from dataclasses import dataclass, replace

import networkx as nx
import numpy as np
import pytest

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    Topology,
    load_topology,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import DflUnlearnError, TopologyError
from dfl_unlearn.topology.schedules import resolve_schedule
from dfl_unlearn.topology.time_varying import base, epidemic, round_topology
from dfl_unlearn.topology.time_varying.base import ChangingNetwork
from dfl_unlearn.topology.time_varying.base_k_graph import BaseGraph
from dfl_unlearn.topology.time_varying.epidemic import EpidemicLocal, EpidemicOracle
from dfl_unlearn.topology.time_varying.explicit_sequence import ListedNetworks
from dfl_unlearn.topology.time_varying.matching import RandomMatching
from dfl_unlearn.topology.time_varying.mobility import Mobility


def dense(schedule, t):
    return schedule.at(t).weights.toarray()


@pytest.mark.matrix(every=2)
@pytest.mark.parametrize(
    "sizes",
    [
        pytest.param((2, 5, 6, 7, 12, 23, 25, 26, 46, 127), marks=pytest.mark.long),
        pytest.param(range(2, 131), marks=pytest.mark.slow),
    ],
    ids=["some", "all"],
)
@pytest.mark.parametrize("k", [1, 2, 3, 5])
def test_a_base_graph_gives_the_exact_average_within_the_published_rounds(k, sizes):
    for n in sizes:
        schedule, product = BaseGraph(n=n, degree=k), np.eye(n)
        assert schedule.period <= 2 * math.log(n, k + 1) + 2
        for t in range(schedule.period):
            assert np.abs(product - 1 / n).max() > 1e-6  # no round is to spare
            w = dense(schedule, t)
            assert np.count_nonzero(w - np.diag(w.diagonal()), axis=1).max() <= k
            assert np.array_equal(w, w.T)
            product = w @ product
        assert np.abs(product - 1 / n).max() < 1e-14


def test_base_two_of_a_power_of_two_is_the_one_peer_hypercube():
    schedule = BaseGraph(n=16)
    for t in range(6):
        assert [i ^ j for i, j in schedule.at(t).edges] == [2 ** (t % 4)] * 8


@pytest.mark.parametrize(("n", "s"), [(2, 1), (6, 1), (7, 2), (8, 3), (8, 4), (9, 8)])
def test_in_an_epidemic_each_sends_to_s_others_and_takes_the_plain_mean(n, s):
    for t in range(3):
        oracle = dense(EpidemicOracle(n=n, degree=s), t)
        assert np.array_equal(oracle, oracle.T)
        for w in oracle, dense(EpidemicLocal(n=n, degree=s), t):
            hears = w > 0
            assert hears.diagonal().all()
            assert (hears.sum(axis=0) == s + 1).all()
            np.testing.assert_allclose(w, hears / hears.sum(axis=1)[:, None], 1e-12)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.statistical
@pytest.mark.parametrize(
    ("schedule", "factor"),
    [
        (EpidemicOracle(n=24, degree=3), (1 - 3 / 23) / 4),
        (EpidemicLocal(n=24, degree=3), (1 - (1 - 3 / 23) ** 24) / 3 - 1 / 23),
        (RandomMatching(n=24), (1 - 1 / 23) / 2),
    ],
)
def test_a_random_round_shrinks_disagreement_by_the_closed_form(schedule, factor):
    """Within 3.3 standard errors (99.9 %), which a factor 15 % larger is not."""
    x = np.arange(24.0)
    shrunk = np.array([(dense(schedule, t) @ x).var() for t in range(300)]) / x.var()
    error = 3.3 * shrunk.std() / math.sqrt(len(shrunk))
    assert abs(shrunk.mean() - factor) < error < abs(shrunk.mean() - 1.15 * factor)


@pytest.mark.statistical
def test_the_oracles_graphs_have_the_triangles_of_uniform_regular_ones():
    """Poisson with mean (s - 1)^3 / 6, at 99.9 %; a circulant graph has 100."""
    graphs = (nx.Graph(EpidemicOracle(n=100).network(t).tolist()) for t in range(80))
    mean = np.mean([sum(nx.triangles(graph).values()) / 3 for graph in graphs])
    assert abs(mean - 4.5) < 3.3 * math.sqrt(4.5 / 80)


@pytest.mark.parametrize("name", ["torus", "star", "complete"])
def test_a_matching_is_a_maximal_one_of_the_runs_topology(name):
    topology, seen = load_topology(name, n=9), set()
    schedule = resolve_schedule(RandomMatching(), topology, 0)
    for t in range(100):
        pairs = {tuple(sorted(pair)) for pair in schedule.network(t).tolist()}
        assert nx.is_maximal_matching(topology.graph, pairs)
        seen |= pairs
    assert seen == set(topology.graph.edges)


def test_peers_move_without_jumps_rest_and_hear_who_is_in_range():
    schedule = Mobility(n=12, radius=0.3, travel=10, pause=5)
    places = np.array([schedule.positions(t) for t in range(46)])
    steps = np.linalg.norm(np.diff(places, axis=0), axis=2)
    assert 0.05 < steps.max() <= math.sqrt(2) / 10
    assert ((steps < 1e-12).sum(axis=0) == 3 * 4).all()  # whole rounds of three rests
    for t in (0, 17, 45):
        apart = np.linalg.norm(places[t, :, None] - places[t], axis=2)
        assert np.array_equal(dense(schedule, t) > 0, apart <= 0.3)


@pytest.mark.parametrize(
    "kind", [RandomMatching, EpidemicOracle, EpidemicLocal, Mobility]
)
def test_a_round_follows_from_the_seed_and_its_number_alone(kind):
    complete = load_topology("complete", n=12)
    of_run, own = (
        resolve_schedule(kind(), complete, 3),
        resolve_schedule(kind(seed=3), complete, 4),
    )
    first, far = dense(of_run, 0), dense(of_run, 10**6)
    assert np.array_equal(dense(own, 10**6), far)
    assert not np.array_equal(first, far)
    assert not np.array_equal(first, dense(resolve_schedule(kind(), complete, 4), 0))


def test_a_list_keeps_links_directions_and_the_bits_of_weights():
    lazy = Topology.from_graph(nx.path_graph(3), "lazy", kappa=1 - 1e-7)
    given = [[(1, 0)], nx.DiGraph([(0, 2)]), lazy, [], nx.Graph([(0, 1)])]
    listed = resolve_schedule(ListedNetworks.of(given.__getitem__, 5), lazy, 0)
    assert (listed.order, listed.stochastic) == ((0, 1, 2, 3, 0), "column")
    assert dense(listed, 0).tolist() == [[0.5, 0.5, 0], [0.5, 0.5, 0], [0, 0, 1]]
    assert dense(listed, 1).tolist() == [[0.5, 0, 0], [0, 1, 0], [0.5, 0, 1]]
    assert listed.at(2).fingerprint() == lazy.fingerprint()
    assert np.array_equal(dense(listed, 3), np.eye(3))


def test_a_class_that_claims_to_keep_the_mean_is_held_to_it():
    @dataclass(frozen=True, kw_only=True)
    class OneWay(ChangingNetwork):
        def network(self, t):
            return nx.DiGraph([(0, 1)])

    with pytest.raises(TopologyError, match=r"network\(2\).*stochastic = 'column'"):
        OneWay(n=3).at(2)


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: EpidemicOracle(n=5, degree=3), r"even, got 5 \* 3"),
        (lambda: EpidemicLocal(n=4), "degree: .* <= 3, got 4"),
        (lambda: BaseGraph().period, "outside a run"),
        (lambda: BaseGraph(n=1), ">= 2 .*, got 1"),
        (lambda: BaseGraph(n=10**5, degree=10**5), "at most 5000000 edges"),
        (lambda: Mobility(radius=30), "got 30; the square has side 1"),
        (lambda: RandomMatching(n=4, links=((0, 1), (2, 3))), "links: "),
        (lambda: ListedNetworks(n=3, networks=("0-3",)), r"0\.\.2, got 3"),
        (lambda: ListedNetworks(n=3, networks=("", "0,1")), "networks.1: .*'0,1'"),
        (lambda: ListedNetworks(n=2, networks=("0-1:0.5",)), "must sum to 1, got 0.5"),
        (lambda: ListedNetworks(networks=("0-1",), order=(1,)), "order: .* got 1"),
        (lambda: ListedNetworks.of(lambda t: None, 2), r"schedule\(0\): .* got None"),
        (lambda: ListedNetworks.of(lambda t: np.eye(3), 2), "from_numpy_array"),
    ],
)
def test_a_mistake_is_named(make, words):
    with pytest.raises(DflUnlearnError, match=words):
        make()


@pytest.mark.parametrize(
    "schedule",
    [
        EpidemicOracle(n=8, degree=4),
        EpidemicOracle(n=30, degree=3),
        EpidemicLocal(n=9, degree=2),
        EpidemicLocal(n=3, degree=2),
        RandomMatching(n=7),
        ListedNetworks.of(lambda t: nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)]), 71),
    ],
)
def test_a_round_equals_the_checked_topology_of_its_graph(schedule):
    schedule = schedule.fitted(load_topology("complete", n=schedule.n or 3), 0)
    for t in (70, 0):
        found = pickle.loads(pickle.dumps(schedule.at(t)))
        checked = replace(found)
        assert checked.fingerprint() == found.fingerprint()
        assert checked.labels == found.labels
        arcs = nx.to_numpy_array(found.graph) + np.eye(found.n)
        np.testing.assert_array_equal(arcs.T > 0, found.weights.toarray() > 0)


@pytest.mark.parametrize(("n", "degree"), [(8, 4), (5, 4), (30, 3), (10, 1)])
def test_a_regular_graph_is_the_same_drawn_alone(n, degree, monkeypatch):
    together = [dense(EpidemicOracle(n=n, degree=degree), t) for t in (0, 63, 65)]
    monkeypatch.setattr(epidemic, "_ROUNDS_AT_ONCE", 1)
    alone = [dense(EpidemicOracle(n=n, degree=degree), t) for t in (0, 63, 65)]
    np.testing.assert_array_equal(together, alone)


@pytest.fixture
def drawn(monkeypatch):
    """The rounds whose matching was drawn."""
    rounds, network = [], RandomMatching.network
    monkeypatch.setattr(
        RandomMatching, "network", lambda self, t: rounds.append(t) or network(self, t)
    )
    return rounds


def test_training_and_retraining_draw_a_round_once_and_build_no_graph(drawn):
    data = PeerData.load("gaussian-classes", peers=5)
    round_topology._graph_of.cache_clear()
    run = simulate("ring", data, "logistic", rounds=80, schedule=RandomMatching())
    unlearn(run, ForgetRequest.samples(1, [0]), "retrain")
    assert sorted(drawn) == list(range(80))
    assert round_topology._graph_of.cache_info().misses < 5  # to check the links


def test_a_full_cache_keeps_the_first_rounds_and_the_last_two(drawn, monkeypatch):
    schedule = RandomMatching(n=6)
    monkeypatch.setattr(base, "_KEPT_BYTES", 4 * base._cached_bytes(schedule.at(0)))
    for t in [*range(10), 8, 9, *range(5)]:
        schedule.at(t)
    assert drawn == [*range(10), 4]
    assert not pickle.loads(pickle.dumps(schedule))._topology_cache
