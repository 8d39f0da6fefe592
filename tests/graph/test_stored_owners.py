"""A graph run opens with any partition of its graph, because it stores the owners."""

import networkx as nx
import numpy as np
import pytest

from dfl_unlearn import ForgetRequest, commit_outcome, load_run, simulate, unlearn
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.graph import GraphParts, from_networkx, partition_graph, peers_of


def people(without=None, reverse=False):
    network = nx.powerlaw_cluster_graph(60, 2, 0.4, seed=1)
    named = nx.Graph()
    for k in sorted(network, reverse=reverse):
        named.add_node(f"p{k}", a=np.sin(k), b=np.cos(3 * k), topic=k % 3)
    named.add_edges_from((f"p{u}", f"p{v}") for u, v in network.edges)
    named.remove_nodes_from([without])
    return from_networkx(named, "topic", features=["a", "b"], classes=[0, 1, 2])


def opened(run, graph):
    data, model = peers_of(partition_graph(graph, 3, "random"), "sgc")
    return load_run(run.folder, data=data, model=model)


@pytest.fixture
def run(tmp_path):
    data, model = peers_of(partition_graph(people(), 3), "sgc")
    return simulate("path", data, model, rounds=2, folder=tmp_path / "run")


def test_another_partition_gives_the_same_run_and_result(run, tmp_path):
    request = ForgetRequest.graph(nodes=["p7"])
    for stored in (run, run.save(tmp_path / "copy")):
        again = opened(stored, people())
        assert np.array_equal(again.data.node_owner, run.data.node_owner)
        assert again.model.cut_ratio == run.model.cut_ratio
    one, other = (unlearn(x, request, "retrain") for x in (run, again))
    assert one.state.params.equal(other.state.params)
    assert one.certificate.assumptions == other.certificate.assumptions


def test_another_graph_is_still_refused(run):
    with pytest.raises(DflUnlearnError, match="must"):
        opened(run, people(without="p7"))


def test_after_a_commit_the_changed_graph_needs_no_saved_owners(run):
    outcome = unlearn(run, ForgetRequest.graph(nodes=["p7"]), "retrain")
    commit_outcome(outcome).erase()
    for graph in (people(), people(without="p7", reverse=True)):
        again = opened(run, graph)
        assert np.array_equal(again.data.node_owner, run.data.node_owner)
        assert again.state.params.equal(outcome.state.params)


def test_a_folder_without_owners_says_how_to_supply_them(run):
    (run.folder / "node-owners.safetensors").unlink()
    with pytest.raises(DflUnlearnError, match=f"NetworkX {nx.__version__}.*GraphParts"):
        opened(run, people())
    parts = GraphParts(graph=people(), owner=run.data.node_owner, peers=3)
    data, model = peers_of(parts, "sgc")
    assert load_run(run.folder, data=data, model=model).digest == run.digest
