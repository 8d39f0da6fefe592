import networkx as nx
import numpy as np
import pandas as pd
import pytest
import scipy.sparse as sp

from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidTypeError,
    TopologyError,
    UnknownNameError,
)
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.input_conversion import as_topology
from dfl_unlearn.topology.load_and_save import load_topology, save_graph

RING = nx.to_numpy_array(nx.cycle_graph(6))


def test_whatever_says_a_ring_is_the_ring(tmp_path):
    ring = load_topology("ring", n=6)
    save_graph(ring, tmp_path / "g.graphml")
    given = [
        ring,
        nx.cycle_graph(6),
        RING,
        RING.astype(int),
        RING.astype(bool),
        RING * 0.5,
        sp.csr_array(RING),
        sp.coo_matrix(RING),
        tmp_path / "g.graphml",
        str(tmp_path / "g.graphml"),
    ]
    for value in given:
        assert as_topology(value).fingerprint() == ring.fingerprint()
    assert as_topology("ring", n=6).fingerprint() == ring.fingerprint()
    assert as_topology(ring) is ring


def test_weights_of_a_matrix_are_kept_and_not_mixed_by():
    weighed = as_topology(np.array([[0, 2.5, 0], [2.5, 0, 1], [0, 1, 0]]))
    assert weighed.graph.edges[0, 1]["weight"] == 2.5
    assert weighed.fingerprint() == as_topology(nx.path_graph(3)).fingerprint()
    assert "weight" not in as_topology(RING).graph.edges[0, 1]


def test_names_of_a_graph_are_labels():
    assert as_topology(nx.path_graph(["bob", "ann"])).labels == ("bob", "ann")


@pytest.mark.parametrize(
    ("given", "error", "message"),
    [
        (
            RING[:4],
            InvalidArgumentError,
            r"square adjacency matrix, .* shape \(4, 6\)$",
        ),
        (np.array([[0, 1], [1, 2], [2, 0]]), InvalidArgumentError, r"networkx\.Graph"),
        (np.triu(RING), InvalidArgumentError, r"symmetric .* numpy\.maximum"),
        (np.arange(3), InvalidTypeError, "got 1 dimensions"),
        (RING.astype(str), InvalidTypeError, "matrix of numbers"),
        (RING * np.nan, TopologyError, "weight must be positive and finite, got nan"),
        (-RING, TopologyError, "weight must be positive and finite, got -1"),
        (np.zeros((3, 3)), TopologyError, "must be connected, got 3 components"),
        (
            [(0, 1), (1, 2)],
            InvalidTypeError,
            r"got list .*use networkx\.Graph\(pairs\)",
        ),
        (pd.DataFrame(RING), InvalidTypeError, r"frame\.to_numpy\(\)"),
        (6, InvalidTypeError, "got int 6; e.g. 'ring'"),
        ("rign", UnknownNameError, "did you mean 'ring'"),
        (
            nx.MultiGraph([(0, 1), (0, 1)]),
            TopologyError,
            r"\(to Topology\.from_graph\)",
        ),
        (nx.Graph([(0, 1), (2, 3)]), TopologyError, "largest_component=True"),
    ],
)
def test_what_is_no_network_is_refused_with_a_remedy(given, error, message):
    with pytest.raises(error, match=message):
        as_topology(given)


def test_the_remedies_work_on_a_graph():
    double = nx.MultiGraph()
    double.add_weighted_edges_from([(0, 1, 2.0), (0, 1, 3.0), (1, 2, 1.0)])
    merged = Topology.from_graph(double, merge_parallel=True)
    assert merged.graph.edges[0, 1]["weight"] == 5.0
    arcs = Topology.from_graph(nx.DiGraph([(0, 1), (1, 2)]), make_undirected=True)
    assert arcs.edges.tolist() == [[0, 1], [1, 2]]
    pieces = nx.Graph([("a", "b"), ("c", "d"), ("d", "e")])
    kept = Topology.from_graph(pieces, largest_component=True)
    assert kept.labels == ("c", "d", "e")


def test_a_loader_says_what_to_do_with_a_graph():
    with pytest.raises(
        InvalidTypeError, match=r"to as_topology or Topology\.from_graph"
    ):
        load_topology(nx.path_graph(3))


def test_lists_among_the_attributes_of_a_graph_can_be_left_out_of_its_file(tmp_path):
    graph = nx.random_geometric_graph(12, 0.9, seed=0)
    graph.nodes[0]["ports"] = [80, 443]
    topology = Topology.from_graph(graph)
    with pytest.raises(TopologyError, match="must be strings, numbers or booleans"):
        save_graph(topology, tmp_path / "g.graphml")
    save_graph(topology, tmp_path / "g.graphml", strict=False)
    again = load_topology(tmp_path / "g.graphml")
    assert again.fingerprint() == topology.fingerprint()


def test_arcs_that_lead_nowhere_back_have_their_remedy():
    with pytest.raises(TopologyError, match=r"make_undirected=True.*from_graph"):
        as_topology(nx.DiGraph([(0, 1), (1, 2)]))
