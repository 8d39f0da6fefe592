"""What is derived from named peers before a graph puts them in another order."""

import networkx as nx
import numpy as np
import pytest
import torch

import dfl_unlearn as dfl
from dfl_unlearn import ForgetRequest
from dfl_unlearn.data.merge_requests import coalesce
from dfl_unlearn.topology.schedules import TopologySequence

SIZES = {"bern": 60, "kyiv": 45, "oslo": 30, "riga": 50}
GRAPH = nx.path_graph(["riga", "oslo", "bern", "kyiv"])


@pytest.fixture(scope="module")
def clean():
    digits = dfl.PeerData.load("digits", peers=4)
    peers = {
        name: (digits.local(i).inputs[:size], digits.local(i).labels[:size])
        for i, (name, size) in enumerate(SIZES.items())
    }
    test = digits.test.inputs, digits.test.labels
    return dfl.PeerData.from_tensors(peers, test=test)


@pytest.fixture(scope="module")
def planted(clean):
    options = {"trigger": dfl.Trigger(size=2), "target": 0}
    data, first = dfl.backdoored(clean, peer=0, fraction=0.2, **options)
    data, second = dfl.backdoored(data, peer=2, fraction=0.3, **options)
    return data, first, second


@pytest.fixture(scope="module")
def run(planted):
    return dfl.simulate(GRAPH, planted[0], "logistic", rounds=2)


DERIVED = {
    "planted": lambda data, first, second: second.resolve(data),
    "coalesced": lambda data, first, second: coalesce([first, second], data),
    "poisoned": lambda data, *_: ForgetRequest.poisoned().resolve(data),
    "class": lambda data, *_: ForgetRequest.class_(3).resolve(data),
    "records": lambda data, *_: ForgetRequest.records([1, 2, 110]).resolve(data),
}


@pytest.mark.parametrize("name", DERIVED)
def test_a_request_from_the_data_forgets_the_same_samples(planted, run, name):
    data = planted[0]
    request = DERIVED[name](*planted)
    meant = [
        data.origin[data.offsets[peer] + row]
        for peer, rows in zip(request.peers, request.items, strict=True)
        for row in rows
    ]
    left = dfl.unlearn(run, request, "retrain").as_run().data
    assert sorted(left.origin[~left.keep]) == sorted(meant)


def test_a_position_that_the_user_gave_counts_the_nodes_of_the_graph(run):
    by_name, by_position = (ForgetRequest.samples(x, [4]) for x in ("oslo", 1))
    assert run.resolved(by_name) == run.resolved(by_position)


def test_the_influence_of_a_request_is_that_of_its_owner(planted, run):
    view = dfl.ResultsView(run=run)
    assert view.influence(planted[2]) is view.influence(ForgetRequest.whole_peer(1))


@pytest.mark.parametrize(
    ("graphs", "owner"), [([GRAPH, "ring"], "oslo"), (["ring"], "oslo")]
)
def test_a_sweep_names_an_owner_that_a_graph_moves(planted, graphs, owner):
    data, _, request = planted
    sweep = dfl.Sweep(
        base={"data": data, "forget": request}, axes={"topology": iter(graphs)}
    )
    assert sweep.base["forget"][0]["peer"] == owner


def test_a_sweep_names_all_owners_of_a_resolved_class(planted):
    data = planted[0]
    request = ForgetRequest.class_(3).resolve(data)
    base = {"topology": GRAPH, "data": data, "forget": request}
    table = dfl.Sweep(base=base, axes={}).base["forget"][0]
    owners = np.unique(data.owner[data.store.labels.numpy() == 3])
    assert table["peers"] == [data.peer_names[peer] for peer in owners]


def test_training_warns_if_the_index_of_a_planter_changes(planted, caplog):
    dfl.simulate(nx.path_graph(list(SIZES)), planted[0], "logistic", rounds=1)
    assert "order of the graph" not in caplog.text
    dfl.simulate(GRAPH, planted[0], "logistic", rounds=1)
    assert caplog.text.count("peer 2, 'oslo', is peer 1 in the order of the") == 1


def test_imported_models_warn_that_they_follow_the_graph(clean, caplog):
    states = torch.zeros(4, 650)
    dfl.TrainedRun.from_states("ring", clean, "logistic", states)
    assert not caplog.text
    dfl.TrainedRun.from_states(GRAPH, clean, "logistic", states)
    assert "states: are taken in the order of the graph, ('riga'," in caplog.text


def test_a_schedule_warns_that_it_ignores_the_names_of_nodes(clean):
    other = nx.path_graph(list(SIZES))
    named = dfl.Topology.from_graph(other)
    for schedule in (lambda t: named), TopologySequence(topologies=(named,)):
        with pytest.warns(UserWarning, match="relabel_nodes"):
            dfl.simulate(GRAPH, clean, "logistic", rounds=1, schedule=schedule)
    topology = dfl.Topology.from_graph(GRAPH)
    numbered = dfl.Topology.from_graph(nx.relabel_nodes(other, topology.peer_index))
    run = dfl.simulate(GRAPH, clean, "logistic", rounds=1, schedule=lambda t: numbered)
    links = {frozenset(topology.labels[i] for i in e) for e in run.schedule.at(0).edges}
    assert links == set(map(frozenset, other.edges))


@pytest.mark.parametrize(
    "fault",
    [
        lambda: dfl.SignFlip(peers=("oslo",)),
        lambda: dfl.ScheduledChurn(events=((1, "oslo", "down"),)),
        lambda: dfl.NetworkSplit(start=1, end=2, peers=("oslo",)),
    ],
)
def test_a_name_in_a_fault_gets_a_remedy(fault):
    with pytest.raises(TypeError, match="position among the graph's nodes"):
        fault()
