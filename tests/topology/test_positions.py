"""Positions of a user's own graph: where they are read from, and what they leave."""

import networkx as nx
import numpy as np
import pytest

from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.load_and_save import load_topology, save_graph

PLACES = {"oslo": (10.75, 59.9), "bern": (7.45, 46.9), "cork": (-8.5, 51.9)}
WANTED = list(PLACES.values())
FORMS = {
    "pos": lambda x, y: {"pos": np.array([x, y])},
    "graphviz": lambda x, y: {"pos": f"{x},{y}!"},
    "xy": lambda x, y: {"x": x, "y": y},
    "map": lambda x, y: {"Longitude": x, "Latitude": y},
    "graphics": lambda x, y: {"graphics": {"x": x, "y": y}},
    "viz": lambda x, y: {"viz": {"position": {"x": x, "y": y, "z": 0.0}}},
}


def placed(form):
    graph = nx.path_graph(PLACES)
    nx.set_node_attributes(graph, {k: FORMS[form](*at) for k, at in PLACES.items()})
    return graph


@pytest.mark.parametrize("form", FORMS)
def test_positions_are_read_saved_and_no_part_of_the_fingerprint(form, tmp_path):
    network, bare = map(Topology.from_graph, (placed(form), nx.path_graph(PLACES)))
    np.testing.assert_array_equal(network.positions, WANTED)
    assert bare.positions is None
    assert network.fingerprint() == bare.fingerprint()
    path = tmp_path / "a.graphml"
    save_graph(network, path, strict=form not in ("graphics", "viz"))
    np.testing.assert_array_equal(load_topology(path).positions, WANTED)


@pytest.mark.parametrize(
    ("write", "name", "form"),
    [
        (nx.write_gml, "a.gml", "graphics"),
        (nx.write_gexf, "a.gexf", "viz"),
        (nx.write_pajek, "a.net", "xy"),
    ],
)
def test_graph_files_keep_their_positions(write, name, form, tmp_path):
    write(placed(form), tmp_path / name)
    np.testing.assert_array_equal(load_topology(tmp_path / name).positions, WANTED)


@pytest.mark.parametrize("other", [None, "noun", (1, np.nan), [1, 2, 3, 4]])
def test_an_attribute_that_is_no_position_does_not_refuse_a_graph(other):
    graph = placed("pos")
    graph.nodes["bern"]["pos"] = other
    assert Topology.from_graph(graph).positions is None


def test_given_positions_go_by_the_nodes_names_else_by_the_peers_numbers():
    network = Topology.from_graph(nx.path_graph([1, 2, 3]))
    named = dict(enumerate([(0, 0), *WANTED]))
    for given in (named, dict(enumerate(WANTED)), np.array(WANTED)):
        np.testing.assert_array_equal(network.with_positions(given).positions, WANTED)
    assert "pos" not in network.graph.nodes[0]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"oslo": (0, 0), "cork": (1, 1)}, r"for peer bern, got None"),
        (PLACES | {"cork": (0, np.inf)}, r"for peer cork, got \(0, inf\)"),
        (WANTED[:2], "each of 3 peers, got 2"),
        (np.ones((3, 2)), "must differ"),
        ("spring", "spring_layout"),
    ],
)
def test_bad_positions_are_refused_by_name(given, message):
    with pytest.raises(DflUnlearnError, match=f"positions: .*{message}"):
        Topology.from_graph(placed("xy")).with_positions(given)
