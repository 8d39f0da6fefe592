"""A stored run depends on the retained part of its graph, and on nothing else."""

import re
from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

from dfl_unlearn import (
    ForgetRequest,
    LocalSteps,
    commit_outcome,
    load_run,
    resume,
    unlearn,
)
from dfl_unlearn.errors import DflUnlearnError
from tests.graph.people import (
    CONFIG,
    GCN,
    NAMES,
    inputs,
    other_world,
    people,
    trained,
    without,
)

pytestmark = pytest.mark.usefixtures("short_walks")

REQUEST = ForgetRequest.graph(nodes=NAMES, by="name")
BATCHES = replace(CONFIG, local=LocalSteps(batch_size=4, momentum=0.5))


def files(folder):
    """All files, without dates, measured seconds and the checksums of their lines."""
    clock = rb'(?m)"seconds": ?[\d.e-]+|^[0-9a-f]{8} (?=.*"seconds")|^Date: .*'
    return {
        place.relative_to(folder).as_posix(): re.sub(clock, b"", place.read_bytes())
        for place in folder.rglob("*")
        if place.is_file() and place.name != "lock"
    }


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("backbone", [GCN, "sgc"])
@pytest.mark.parametrize("protocol", ["retrain", "fast-retrain"])
@pytest.mark.parametrize("peer_too", [False, True])
def test_two_worlds_give_equal_folders(protocol, backbone, peer_too, tmp_path):
    secret = {*NAMES, *range(38, 50)} if peer_too else NAMES
    requests = [REQUEST, *[ForgetRequest.whole_peer(2)] * peer_too]
    models, stages = [], []
    for k, network in enumerate([people(), other_world(people(), secret)]):
        folder = tmp_path / str(k) / "run"
        run = trained(network, backbone, BATCHES, folder)
        models.append(run.state.params)
        for request in requests:
            run = commit_outcome(unlearn(run, request, protocol))
        run.erase()
        erased = files(folder)
        load_run(folder, **inputs(network, backbone)).train(2)
        stages.append([erased, files(folder)])
    assert not models[0].equal(models[1])
    for one, other in zip(*stages, strict=True):
        assert [name for name in one | other if one.get(name) != other.get(name)] == []


CHANGES = {
    "a feature": lambda g: g.nodes[5].update(x=np.ones(4)),
    "a label": lambda g: g.nodes[5].update(group="b"),
    "a test label": lambda g: g.nodes[11].update(group="b"),
    "an edge": lambda g: g.add_edge(1, 17),
    "a node": lambda g: g.remove_node(5),
    "a name": lambda g: nx.relabel_nodes(g, {list(g)[-1]: 99}, copy=False),
}


@pytest.mark.matrix
@pytest.mark.parametrize("erased", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_changed_retained_contents_are_refused(change, erased, tmp_path):
    network = people()
    run = trained(network, folder=tmp_path)
    if erased:
        commit_outcome(unlearn(run, REQUEST, "retrain")).erase()
    CHANGES[change](network)
    for reopen in (load_run, resume):
        with pytest.raises(DflUnlearnError, match=r"run's graph|fingerprint"):
            reopen(tmp_path, **inputs(network))


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("erased", [False, True])
def test_a_run_continues_after_its_nodes_were_deleted(erased, tmp_path):
    network = people()
    network.nodes[13]["group"] = "a"  # without it, all other classes get new numbers
    run = trained(network, folder=tmp_path, train=None)  # and the split is drawn again
    in_memory = trained(network, train=None)
    edited = without(people(seed=5), NAMES)
    requests = [
        REQUEST,
        ForgetRequest.graph(nodes=["5", "30"], features=[1]),
        ForgetRequest.graph(nodes=["8", "47"]),
    ]
    for request in requests:
        run = commit_outcome(unlearn(run, request, "retrain"))
        if erased:
            run.erase()
        if request.feature_dims:
            edited.nodes[5]["x"][1] = 0
        run = load_run(tmp_path, **inputs(edited, train=None)).train(1)
        in_memory = unlearn(in_memory, request, "retrain").as_run().train(1)
        assert run.state.params.equal(in_memory.state.params)
        assert run.data.test.inputs.equal(in_memory.data.test.inputs)
        assert run.model.graph.alive[run.data.test.inputs[:, 0].long()].all()


def test_a_run_opens_without_the_nodes_of_a_forgotten_peer(tmp_path):
    run = trained(people(), folder=tmp_path)
    run = commit_outcome(unlearn(run, ForgetRequest.whole_peer(1), "retrain"))
    run.erase()
    opened = load_run(tmp_path, **inputs(without(people(), range(22, 38))))
    request = ForgetRequest.graph(nodes=["2", "44"])
    one, other = (unlearn(x, request, "retrain").state.params for x in (run, opened))
    assert one.equal(other)


def test_no_file_has_a_name_and_the_receipt_counts_the_edges(tmp_path):
    network = nx.relabel_nodes(people(), "person{}".format)
    own = network.subgraph(f"person{k}" for k in range(22))
    request = ForgetRequest.graph(nodes=["person44"], edges=sorted(own.edges)[:2])
    outcome = unlearn(
        trained(network, folder=tmp_path), request, "retrain", folder=tmp_path
    )
    assert "person44" in str(outcome)
    assert not [
        x
        for x in tmp_path.rglob("*.*")
        if x.is_file() and b"person44" in x.read_bytes()
    ]
    assert "1 node and 2 edges of 2 peers" in commit_outcome(outcome).erase().receipt
