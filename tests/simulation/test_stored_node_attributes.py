"""A stored run keeps the attributes of its graph's nodes."""

import json

import networkx as nx
import numpy as np
import pytest

import dfl_unlearn as dfl

STORED = {
    "team": {"d": "sales", "b": "r&d\x07", "c": "sales", "a": "r&d\x07"},
    "floor": {"d": np.int64(3), "b": 1.5, "c": "roof"},
    "site": {"d": ("EU", 1), "b": ("US", (2, 3)), "c": ("EU", 1), "a": ()},
    "label": {"d": True, "b": np.False_},
}


def trained(folder, attributes):
    graph = nx.path_graph("dbca")
    for name, values in attributes.items():
        nx.set_node_attributes(graph, values, name)
    data = dfl.PeerData.load("gaussian-classes", peers=graph)
    return dfl.simulate(graph, data, "logistic", rounds=2, seed=0, folder=folder)


def attributes_of(run):
    found = {}
    for peer, attributes in run.topology.graph.nodes.items():
        for name, value in attributes.items():
            found.setdefault(name, {})[run.topology.labels[peer]] = value
    return found


def test_texts_numbers_and_tuples_survive_a_join_and_an_erasure(tmp_path):
    run = trained(tmp_path / "run", STORED)
    assert attributes_of(dfl.load_run(run.folder)) == STORED
    frames = [
        dfl.influence(each, group="site").to_frame()["site"].tolist()
        for each in (run, dfl.load_run(run.folder))
    ]
    assert frames[0] == frames[1]
    run = run.join(run.data.test, ["b"], name="e")
    request = dfl.ForgetRequest.whole_peer("a", departure="leave")
    dfl.commit_outcome(dfl.unlearn(run, request, "retrain", folder=run.folder)).erase()
    assert attributes_of(dfl.load_run(run.folder)) == STORED


def test_an_attribute_that_may_hold_samples_is_not_stored(tmp_path):
    given = {"rows": {"d": [0.5, 1.5], "b": 2}, "age": {"d": 4, "b": np.nan, "c": None}}
    run = dfl.load_run(trained(tmp_path / "run", given).folder)
    assert attributes_of(run) == {"age": {"d": 4}}


@pytest.mark.parametrize("has_file", [True, False])
def test_a_manifest_without_them_takes_those_of_the_graphml_file(has_file, tmp_path):
    given = {"team": {"d": "sales", "b": "r&d", "a": "r&d"}, "floor": {"c": 2}}
    folder = trained(tmp_path / "run", given).folder
    manifest = json.loads((folder / "manifest.json").read_text())
    del manifest["topology"]["attributes"]
    (folder / "manifest.json").write_text(json.dumps(manifest))
    if not has_file:
        (folder / "topology.graphml").unlink()
    assert attributes_of(dfl.load_run(folder)) == (given if has_file else {})
