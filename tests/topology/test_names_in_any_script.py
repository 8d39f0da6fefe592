"""Peer names keep the invisible characters of their script, and requests find them."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pandas as pd
import pytest

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    Topology,
    benchmark,
    load_contacts,
    load_run,
    load_topology,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import DataError, TopologyError

PERSIAN = "\u062f\u0627\u0646\u0634\u200c\u0633\u0631\u0627"
SPELLED = [
    PERSIAN,
    PERSIAN.replace("\u200c", ""),  # another peer
    "\u0dc1\u0dca\u200d\u0dbb\u0dd3",  # Sinhala, with a joiner
    "\u1781\u17c1\u178f\u17d2\u178f\u200b\u1780\u17c2\u1794",  # Khmer, two words
    "\u05d7\u05d9\u05e4\u05d4\u200f",  # Hebrew, with a direction mark
]
PASTED = ["Kli\xadnik", "North\nWing", "West\u200e"]


def sites(names):
    owners = [name for k, name in enumerate(names) for _ in range(10 + 2 * k)]
    values = np.sin(np.arange(len(owners)))
    table = pd.DataFrame({"a": values, "y": values > 0, "site": owners})
    data = PeerData.from_table(table, label="y", peer="site", test=table)
    return data, table["site"].value_counts()


def test_a_request_finds_each_peer_in_a_stored_run(tmp_path):
    data, counts = sites([*SPELLED, *PASTED])
    simulate("ring", data, "logistic", rounds=1, folder=tmp_path)
    run = load_run(tmp_path, data=data)
    assert set(run.topology.labels) == {*SPELLED, "Klinik", "North Wing", "West"}
    for name, count in counts.items():
        assert run.resolved(ForgetRequest.whole_peer(name)).size(run.data) == count


def test_labels_without_the_joiner_of_earlier_versions_still_match():
    data, counts = sites([PERSIAN, "North", "South"])
    labels = tuple(name.replace("\u200c", "") for name in data.peer_names)
    topology = replace(load_topology("path", n=3), labels=labels)
    run = simulate(topology, data, "logistic", rounds=1)
    outcome = unlearn(run, ForgetRequest.whole_peer(PERSIAN), "retrain")
    assert outcome.request.size(run.data) == counts[PERSIAN]
    with pytest.raises(DataError, match=r"\\u200c.*spell them identically"):
        simulate(replace(topology, labels=labels[::-1]), data, "logistic", rounds=1)


@pytest.mark.parametrize("form", ["networkx", "csv", "graphml", "contacts"])
def test_a_graph_is_matched_by_such_names(form, tmp_path):
    data, counts = sites(SPELLED)
    given = graph = nx.path_graph(SPELLED[::-1])
    edges = nx.to_pandas_edgelist(graph)
    if form == "graphml":
        nx.write_graphml(graph, given := tmp_path / "graph.graphml")
    elif form != "networkx":
        edges.to_csv(given := tmp_path / "g.csv", index=form != "csv", index_label="t")
    if form == "contacts":
        given, _ = load_contacts(given, window=1)
    run = simulate(given, data, "logistic", rounds=1)
    labels = run.topology.labels
    assert list(run.data.sizes) == [counts[name] for name in labels]
    found = [(labels[i], labels[j]) for i, j in run.topology.edges]
    assert nx.utils.edges_equal(found, graph.edges)


@pytest.mark.parametrize("name", ["a\u200cb", f"{PERSIAN}\u202e", f"{PERSIAN}\x1b"])
def test_a_graph_still_has_no_other_controls(name):
    with pytest.raises(TopologyError, match="control characters"):
        Topology.from_graph(nx.path_graph([name, "North"]))


@pytest.mark.long
def test_a_study_takes_such_names():
    names = [*SPELLED[:2], *PASTED[:2]]
    requests = [ForgetRequest.whole_peer(name) for name in names[::2]]
    result = benchmark(
        "path", sites(names)[0], request=requests, protocols="retrain", rounds=1
    )
    assert list(result.to_frame().query("method == 'retrain'")["runs"]) == [1, 1]
