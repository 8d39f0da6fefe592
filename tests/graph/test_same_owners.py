"""A graph network and its data come from the same partition."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest
import torch

from dfl_unlearn import (
    ForgetRequest,
    Sweep,
    TrainedRun,
    benchmark,
    failed_cases,
    load_run,
    resume,
    run_sweep,
    simulate,
    tune,
    unlearn,
)
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.experiment import runner
from dfl_unlearn.experiment.sweeps import benchmark as benchmark_module
from dfl_unlearn.graph import (
    GraphParts,
    from_networkx,
    load_graph,
    partition_graph,
    peers_of,
)
from dfl_unlearn.simulation import simulator
from tests.graph.people import CONFIG, people, without

NETWORK = people()
SITE = dict(NETWORK.nodes(data="site"))
PARITY = {name: name % 2 for name in NETWORK}
SAME_OWNERS = "network and data have the same owners"


def pair(owner, network=NETWORK):
    graph = from_networkx(network, "group", features="x", train="train")
    parts = GraphParts(graph=graph, owner=owner, peers=max(owner.values()) + 1)
    return peers_of(parts, "sgc")


DATA, MODEL = pair(SITE)
OTHER_DATA, OTHER_MODEL = pair(PARITY)
# Both are edges of the other model, but only the first lies within a site.
WITHIN, BETWEEN = (
    next(
        (u, v)
        for u, v in NETWORK.edges
        if PARITY[u] == PARITY[v] and (SITE[u] == SITE[v]) == same
    )
    for same in (True, False)
)
EDGES = ForgetRequest.graph(edges=[WITHIN, BETWEEN], by="name")


def has_edge(model, edge):
    return {*map(str, edge)} in [set(x) for x in model.graph.names[model.graph.edges]]


def accept_any_owners(patch):
    """Train as versions up to 0.6.0 did."""
    patch.setattr(simulator, "check_owners", lambda *_: None)
    patch.setattr(runner, "check_owners", lambda *_: None)
    patch.setattr(benchmark_module, "owner_refusal", lambda *_: None)


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (OTHER_MODEL, "edges between the data's peers"),
        (pair(SITE, people(seed=1))[1], "other nodes than the data"),
        (
            pair(dict.fromkeys(range(1, 50), 0), without(NETWORK, [0]))[1],
            "49 nodes for data of 50",
        ),
    ],
)
def test_another_partitions_model_is_refused_before_training(tmp_path, model, reason):
    with pytest.raises(UnsupportedModelError, match=f"same owners.*{reason}"):
        simulate("path", DATA, model, CONFIG, folder=tmp_path / "run")
    with pytest.raises(UnsupportedModelError, match=reason):
        TrainedRun.from_states("path", DATA, model, torch.zeros(3, model.size))
    with pytest.raises(UnsupportedModelError, match=reason):
        benchmark("path", DATA, model, config=CONFIG, folder=tmp_path / "study")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("topology", "owner", "warns"),
    [
        ("single", SITE, False),
        ("path", {name: (site + 1) % 3 for name, site in SITE.items()}, False),
        ("path", {name: min(site, 1) for name, site in SITE.items()}, True),
    ],
)
def test_pooled_renumbered_or_merged_owners_stay_exact(caplog, topology, owner, warns):
    run = simulate(topology, pair(owner)[0], MODEL, CONFIG)
    assert ("finer partition" in caplog.text) == warns
    outcome = unlearn(run, ForgetRequest.graph(edges=[WITHIN], by="name"), "retrain")
    assert outcome.certificate.status == "exact"
    assert not has_edge(outcome.as_run().model, WITHIN)


def test_a_model_put_on_the_whole_graph_trains_without_a_guarantee(caplog):
    whole = MODEL.on(from_networkx(NETWORK, "group", features="x", train="train"))
    run = simulate("path", DATA, whole, CONFIG)
    assert "edges between the data's peers" in caplog.text
    assert unlearn(run, EDGES, "retrain").certificate.status == "heuristic"


def test_nodes_keep_their_owners_when_peers_are_matched_by_name():
    named = replace(DATA, peer_names=("north", "south", "west"))
    run = simulate(nx.path_graph(["west", "north", "south"]), named, MODEL, CONFIG)
    request = run.resolved(ForgetRequest.graph(nodes=[44], by="name"))
    assert [run.topology.labels[peer] for peer in request.peers] == ["west"]


@pytest.mark.parametrize("protocol", ["retrain", "fast-retrain", "graph-editor"])
def test_a_stored_mismatch_opens_but_is_not_exact(
    tmp_path, monkeypatch, caplog, protocol
):
    with monkeypatch.context() as patch:
        accept_any_owners(patch)
        digest = simulate("path", DATA, OTHER_MODEL, CONFIG, folder=tmp_path).digest
    run = load_run(tmp_path, data=DATA, model=OTHER_MODEL)
    assert run.digest == digest
    assert "graph requests have no guarantee" in caplog.text
    outcome = unlearn(run, EDGES, protocol)
    assert has_edge(outcome.as_run().model, BETWEEN)
    assert outcome.certificate.status == "heuristic"
    violated = [x for x in outcome.certificate.assumptions if x.state == "violated"]
    assert [x.name for x in violated] == [SAME_OWNERS]
    assert resume(tmp_path, rounds=7, data=DATA, model=OTHER_MODEL).state.round == 7


@pytest.mark.long
def test_in_a_study_a_mismatch_costs_only_its_own_rows(tmp_path):
    result = benchmark(
        "path", [DATA, OTHER_DATA], [MODEL, OTHER_MODEL], config=CONFIG, folder=tmp_path
    )
    scores = result.to_frame().dropna(subset="test-accuracy")
    expected = {
        data.n: simulate("path", data, model, CONFIG).history.accuracy[-1].mean()
        for data, model in ((DATA, MODEL), (OTHER_DATA, OTHER_MODEL))
    }
    assert list(scores["peers"]) == list(expected)
    np.testing.assert_allclose(scores["test-accuracy"], [*expected.values()], rtol=1e-6)
    assert len(failed_cases(tmp_path)) == 2
    assert "must have the same owners" in str(result)


@pytest.mark.long
def test_a_sweep_fails_only_the_case_with_another_graphs_model(tmp_path):
    _, karate = peers_of(partition_graph(load_graph("karate"), 3), "sgc")
    base = {"topology": {"use": "path", "n": 3}, "data": DATA}
    base["training"] = {"converge": True, "rounds": 2}
    run_sweep(Sweep(base=base, axes={"model": [MODEL, karate]}), tmp_path)
    (failure,) = failed_cases(tmp_path).values()
    assert failure.error == "UnsupportedModelError"
    assert len(list(tmp_path.glob("cases/*"))) == 1


@pytest.mark.long
def test_tuning_leaves_out_a_mismatch(caplog):
    request = ForgetRequest.graph(nodes=[2], by="name")
    options = {"request": request, "protocols": "fine-tune", "config": CONFIG}
    both = tune("path", DATA, [MODEL, OTHER_MODEL], **options, trials=1)
    assert "left out a setting" in caplog.text
    assert both.retrained == tune("path", DATA, MODEL, **options, trials=1).retrained


@pytest.mark.long
def test_a_stored_study_with_a_mismatch_is_finished(tmp_path, monkeypatch):
    inputs, options = ("path", DATA, OTHER_MODEL), {"config": CONFIG}
    with monkeypatch.context() as patch:
        accept_any_owners(patch)
        before = benchmark(*inputs, **options, seeds=[0, 1], folder=tmp_path).to_frame()
    next(tmp_path.glob("cases/*/case.json")).unlink()
    after = benchmark(*inputs, **options, seeds=[0, 1], folder=tmp_path).to_frame()
    assert list(after["runs"]) == [2]
    assert after["test-accuracy"].equals(before["test-accuracy"])
