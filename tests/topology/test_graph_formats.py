import networkx as nx
import numpy as np
import pytest
import scipy.sparse as sp
from files_of_graphs import links, read
from scipy.io import mmwrite

from dfl_unlearn.errors import (
    DisconnectedGraphError,
    InputFileError,
    ResourceError,
    TopologyError,
    UnsafeFormatError,
)
from dfl_unlearn.topology.load_and_save import load_topology

XML = """<?xml version="1.0" encoding="{}"?>
<graphml xmlns="http://graphml.graphdrawing.org/xmlns">
<key id="l" for="node" attr.name="label" attr.type="string"/>
<graph edgedefault="undirected">
<node id="n0"><data key="l">{}</data></node><node id="n1"><data key="l">b</data></node>
<edge source="n0" target="n1"/></graph></graphml>
"""


@pytest.fixture
def small():
    """Its order is neither that of the names nor that of the links."""
    graph = nx.Graph()
    graph.add_nodes_from(["n10", "n2", "a b", "n1"])
    graph.add_weighted_edges_from(
        [("n2", "n10", 2.5), ("a b", "n2", 1), ("n1", "n2", 4)]
    )
    return graph


SMALL = ("n10", "n2", "a b", "n1"), ["n10-n2:2.5", "n2-a b:1", "n2-n1:4"]


def test_a_graph_of_gexf_is_read(tmp_path, small):
    small.nodes["n2"]["viz"] = {"position": {"x": 1.0, "y": 2.0, "z": 0.0}}
    for version in ("1.1draft", "1.2draft", "1.3"):
        nx.write_gexf(
            small,
            path := tmp_path / "g.gexf",
            version=version.replace("1.3", "1.2draft"),
        )
        if version == "1.3":  # which an older NetworkX cannot write
            text = path.read_text().replace("www.gexf.net/1.2draft", "gexf.net/1.3")
            path.write_text(text.replace('version="1.2"', 'version="1.3"'))
        topology = load_topology(tmp_path / "g.gexf")
        assert (topology.labels, links(topology)) == SMALL
        assert "viz" not in topology.graph.nodes[1]


def test_gexf_has_the_guards_of_graphml(tmp_path):
    graph = (
        '<graph><nodes><node id="a"/><node id="b"/></nodes><edges>{}</edges></graph>'
    )
    whole = f'<gexf xmlns="http://www.gexf.net/1.2draft">{graph}</gexf>'
    edge = '<edge id="0" source="a" target="{}" weight="{}"/>'
    assert read(tmp_path, whole.format(edge.format("b", 2)), "g.gexf")[1] == "a-b:2"
    with pytest.raises(TopologyError, match="node 'c' is not declared"):
        read(tmp_path, whole.format(edge.format("c", 2)), "g.gexf")
    with pytest.raises(TopologyError, match=r"edge a.b: weight must be .* got 'much'"):
        read(tmp_path, whole.format(edge.format("b", "much")), "g.gexf")
    with pytest.raises(UnsafeFormatError, match="document type declarations"):
        read(tmp_path, "<!DOCTYPE gexf>" + whole.format(""), "g.gexf")


def test_a_network_of_pajek_is_read(tmp_path, small):
    nx.write_pajek(small, tmp_path / "g.net")
    topology = load_topology(tmp_path / "g.net")
    assert (topology.labels, links(topology)) == SMALL


PAJEK = {
    "sections as pajek writes them": (
        '*Vertices 3\r\n1 "x y" 0.1 0.2 0.5\r\n2 "b"\r\n3 "b"\r\n*Arcs\r\n*Edges\r\n'
        "1 2 2.5\r\n2 3 1\r\n",
        ("x y b b", "x y-b:2.5 b-b:1", ""),
    ),
    "vertices without lines": (
        "*vertices 3\n*edges\n1 3\n3 2\n",
        ("1 2 3", "1-3 2-3", ""),
    ),
    "lists": ("*Vertices 3\n*Edgeslist\n2 1 3\n", ("1 2 3", "1-2 2-3", "")),
    "a matrix": (
        "*Vertices 3\n*Matrix\n0 1 0\n1 0 1\n0 1 0\n",
        ("1 2 3", "1-2:1 2-3:1", ""),
    ),
}


@pytest.mark.parametrize("case", PAJEK)
def test_every_section_of_pajek_is_read(case, tmp_path):
    text, expected = PAJEK[case]
    assert read(tmp_path, text, "g.net") == expected


def test_what_pajek_does_not_declare_is_refused(tmp_path):
    with pytest.raises(TopologyError, match=r"edge 1.4: node '4' is not declared"):
        read(tmp_path, "*Vertices 3\n*Edges\n1 4\n", "g.net")
    with pytest.raises(InputFileError, match=r"line 2: .* got '\*Partition x'"):
        read(tmp_path, "*Vertices 3\n*Partition x\n1\n", "g.net")
    with pytest.raises(TopologyError, match=r"directed graph .edge 1.2"):
        read(tmp_path, "*Vertices 2\n*Arcs\n1 2\n", "g.net")
    with pytest.raises(ResourceError, match="got 99999999"):
        read(tmp_path, "*Vertices 99999999\n", "g.net")


RING = sp.coo_array(nx.to_scipy_sparse_array(nx.cycle_graph(5)).astype(float))


@pytest.mark.parametrize("form", [RING, RING.toarray(), RING.astype(int), RING * 2.5])
def test_a_matrix_of_matrix_market_is_read(form, tmp_path):
    mmwrite(tmp_path / "g.mtx", form)
    topology = load_topology(tmp_path / "g.mtx")
    assert topology.labels == ("1", "2", "3", "4", "5")
    assert topology.edges.tolist() == [[0, 1], [0, 4], [1, 2], [2, 3], [3, 4]]


def test_a_matrix_that_is_no_graph_is_refused(tmp_path):
    head = "%%MatrixMarket matrix coordinate real general\n"
    for text, message in (
        ("3 4 1\n1 2 1\n", "square matrix of real numbers, got 3 x 4"),
        ("3 3 1\n1 2\n", "got '2 values below 3 3 1'"),
        ("3 3 1\n1 4 1\n", "got '3 values below 3 3 1'"),
        ("3 3 1\n1 2 1\n2 3 1\n", "got '6 values below 3 3 1'"),
        ("3 3 2\n1 2 1\n2 3 -1\n", "edge 2.3: weight must be positive .* got -1"),
        ("3 3 2\n1 2 1\n2 3 1\n", "directed graph"),
    ):
        with pytest.raises((TopologyError, InputFileError), match=message):
            read(tmp_path, head + text, "g.mtx")
    with pytest.raises(ResourceError, match="got 999999"):
        read(tmp_path, head + "999999 999999 1\n1 2 1\n", "g.mtx")
    with pytest.raises(InputFileError, match="must begin with '%%MatrixMarket"):
        read(tmp_path, "1 2\n", "g.mtx")


STAR = ("hub a b c", "hub-a hub-b hub-c", "")
TABLES = {
    "names around it": ",hub,a,b,c\nhub,0,1,1,1\na,1,0,0,0\nb,1,0,0,0\nc,1,0,0,0\n",
    "a corner": "-;hub;a;b;c\nhub;0;1;1;1\na;1;0;0;0\nb;1;0;0;0\nc;1;0;0;0\n",
    "names above it": "hub,a,b,c\n0,1,1,1\n1,0,0,0\n1,0,0,0\n1,0,0,0\n",
    "r": '"hub" "a" "b" "c"\n"hub" 0 1 1 1\n"a" 1 0 0 0\n"b" 1 0 0 0\n"c" 1 0 0 0\n',
    "empty cells": ",hub,a,b,c\nhub,,1,1,1\na,1,,,\nb,1,,,\nc,1,,,\n",
}


@pytest.mark.parametrize("case", TABLES)
def test_an_adjacency_matrix_is_read_with_its_names(case, tmp_path):
    assert read(tmp_path, TABLES[case], "g.csv") == STAR


@pytest.mark.parametrize("n", [3, 4, 12])
def test_what_numpy_and_pandas_write_of_a_matrix_is_read(n, tmp_path):
    ring = nx.cycle_graph(n)
    np.savetxt(tmp_path / "a.txt", nx.to_numpy_array(ring))
    np.savetxt(tmp_path / "b.csv", nx.to_numpy_array(ring), fmt="%d", delimiter=",")
    nx.to_pandas_adjacency(ring).to_csv(tmp_path / "c.csv")
    nx.to_pandas_adjacency(ring).to_csv(tmp_path / "d.csv", index=False)
    for name in ("a.txt", "b.csv", "c.csv", "d.csv"):
        topology = load_topology(tmp_path / name)
        assert topology.labels == tuple(map(str, range(n))), name
        assert set(map(tuple, topology.edges.tolist())) == {
            (min(e), max(e)) for e in ring.edges
        }


def test_a_table_that_is_matrix_and_list_of_links_is_refused(tmp_path):
    with pytest.raises(TopologyError, match=r"not both.*add the header"):
        read(tmp_path, "1 2 3\n2 1 4\n3 4 1\n")
    assert read(tmp_path, "0 1 2.5\n1 2 1\n2 0 3\n")[1] == "0-1:2.5 0-2:3 1-2:1"


def test_a_matrix_of_arcs_needs_a_word(tmp_path):
    upper = "0,1,1,1\n0,0,1,0\n0,0,0,1\n0,0,0,0\n"
    with pytest.raises(TopologyError, match="make_undirected=True"):
        read(tmp_path, upper, "g.csv")
    found = read(tmp_path, upper, "g.csv", make_undirected=True)
    assert found[1] == "0-1 0-2 0-3 1-2 2-3"


def test_metis_and_adjacency_lists_are_read(tmp_path):
    ring = "% a ring\n5 5\n2 5\n1 3\n2 4\n3 5\n4 1\n"
    assert read(tmp_path, ring, "g.graph")[:2] == ("1 2 3 4 5", "1-2 1-5 2-3 3-4 4-5")
    weighed = "3 2 001\n2 7\n1 7 3 2\n2 2\n"
    assert read(tmp_path, weighed, "g.graph")[1] == "1-2:7 2-3:2"
    with pytest.raises(InputFileError, match="must be a METIS file"):
        read(tmp_path, "3 2\n2\n1 3\n\n", "g.graph")
    nx.write_adjlist(nx.cycle_graph(4), tmp_path / "g.adjlist")
    assert links(load_topology(tmp_path / "g.adjlist")) == ["0-1", "0-3", "1-2", "2-3"]


# --- encodings of XML ---


@pytest.mark.parametrize("declared", ["UTF-8", "ISO-8859-1", "utf-7"])
@pytest.mark.parametrize("codec", ["utf-8", "utf-8-sig", "utf-16"])
def test_xml_is_unicode_whatever_it_declares(declared, codec, tmp_path):
    data = XML.format(declared, "診療所").encode(codec)
    assert read(tmp_path, data, "g.graphml") == ("診療所 b", "診療所-b", "")


@pytest.mark.parametrize(("codec", "name"), [("latin-1", "é"), ("shift_jis", "診療所")])
def test_xml_in_another_encoding_is_refused(codec, name, tmp_path):
    with pytest.raises(InputFileError, match="save it as UTF-8"):
        read(tmp_path, XML.format(codec, name).encode(codec), "g.graphml")


def test_utf_16_declared_by_a_program_that_writes_utf_8_is_read(tmp_path):
    text = XML.format("utf-16", "é").encode()
    assert read(tmp_path, text, "g.graphml")[0] == "é b"


# --- labels, parallel links, components ---


@pytest.mark.parametrize(
    "name", ["Clinic\nnorth", "Clinic \r\n  north", "Clinic\tnorth"]
)
def test_a_label_over_two_lines_becomes_one(name, tmp_path):
    assert read(tmp_path, XML.format("UTF-8", name), "g.graphml")[0] == "Clinic north b"


def test_a_label_of_gml_may_have_two_lines(tmp_path):
    nodes = 'node [ id 5 label "Clinic\n  north" ] node [ id 3 label "Züri" ]'
    text = f"graph [ {nodes} edge [ source 3 target 5 ] ]"
    assert read(tmp_path, text, "g.gml")[0] == "Clinic north Züri"


def test_parallel_links_of_every_format_are_joined_when_asked(tmp_path):
    graph = nx.MultiGraph()
    graph.add_weighted_edges_from([("a", "b", 2), ("b", "a", 3), ("b", "c", 1)])
    nx.write_graphml(graph, tmp_path / "g.graphml")
    nx.write_gexf(graph, tmp_path / "g.gexf")
    nx.write_gml(graph, tmp_path / "g.gml")
    nx.write_pajek(graph, tmp_path / "g.net")
    plain = (tmp_path / "g.gml").read_text().replace("multigraph 1", "")
    (tmp_path / "igraph.gml").write_text(plain)
    for name in ("g.graphml", "g.gexf", "g.gml", "g.net", "igraph.gml"):
        with pytest.raises(
            TopologyError, match=r"parallel edges, got .*merge_parallel="
        ):
            load_topology(tmp_path / name)
        found = links(load_topology(tmp_path / name, merge_parallel=True))
        assert found == ["a-b:5", "b-c:1"], name


def test_the_largest_component_is_kept_when_asked(tmp_path):
    text = "a b\nc d\nd e\ne c\nf g\n"
    with pytest.raises(DisconnectedGraphError, match="largest_component=True"):
        read(tmp_path, text)
    assert read(tmp_path, text, largest_component=True) == ("c d e", "c-d c-e d-e", "")
