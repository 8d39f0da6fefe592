"""A file that NetworkX wrote loads as the same graph, or is refused."""

import itertools
import random
from functools import partial

import networkx as nx
import pytest

from dfl_unlearn.errors import DflUnlearnError, InputFileError, TopologyError
from dfl_unlearn.topology.load_and_save import load_topology

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # which excuses nothing

WRITERS = {
    "g.adjlist": nx.write_adjlist,
    "multiline.adjlist": nx.write_multiline_adjlist,
    "g.edgelist": nx.write_edgelist,
    "bare.edgelist": partial(nx.write_edgelist, data=False),
    "weighted.edgelist": nx.write_weighted_edgelist,
    "g.csv": partial(nx.write_edgelist, delimiter=","),
    "bare.csv": partial(nx.write_edgelist, delimiter=",", data=False),
    "weighted.tsv": partial(nx.write_weighted_edgelist, delimiter="\t"),
    "g.gexf": nx.write_gexf,
    "g.gml": partial(nx.write_gml, stringizer=str),
    "g.graphml": nx.write_graphml,
    "g.net": nx.write_pajek,
    "graph6.txt": nx.write_graph6,
    "sparse6.txt": nx.write_sparse6,
    "drawn.txt": nx.write_network_text,
}
LOSSLESS = ("g.gexf", "g.gml", "g.graphml")
UNREAD = ("multiline.adjlist", "graph6.txt", "sparse6.txt", "drawn.txt")
ORDINARY = ("n{}", "{}", "1{}.5", "Zürich{}", "東京{}", "a-{}_b.c", "O'Hara{}", "a/{}")
AWKWARD = (
    *("Ward {}", "{} North", "New York{}", "a b c{}", "a\u00a0{}", "({0}, {0})"),
    *("Bed # {}", "Bed #{}", "Bed # x{}", "#lab{}", "#{}", "C{}#", "a#{}"),
    *("%x{}", "//x{}", "*x{}", "a,{}", "Doe, J{}", "a;{}", "a|{}", "a{}:", "a\\{}"),
    *('a"{}', 'a "b" {}', '"a{}', "{{a{}}}", "[a{}]", "<a&{}>", "2024-03-0{}"),
)
PLAIN = ("ann", "bob", "cy", "dee", "eve", "fay", "gus")


def graphs(form, seeds):
    """Yield graphs in which all peers have such names, or the first, last or two."""
    for seed, chosen in itertools.product(seeds, (range(7), [0], [6], [2, 4])):
        draws = random.Random(f"{form}{seed}{chosen}")
        shape = nx.random_labeled_tree(7, seed=draws)
        if seed % 3:
            shape = nx.cycle_graph(7, nx.DiGraph if seed % 3 == 2 else nx.Graph)
            shape.add_edge(*draws.choice([(0, 3), (5, 1), (2, 6)]))
        for k, (_, _, known) in enumerate(shape.edges(data=True)):
            known["weight"] = 1.5 + k
        names = {k: form.format(k + 1) if k in chosen else PLAIN[k] for k in range(7)}
        yield nx.relabel_nodes(shape, names)


def is_loaded(graph, path):
    """Return whether the written graph is read; if so, it must be the same graph."""
    WRITERS[path.name](graph.to_undirected() if "6" in path.name else graph, path)
    try:
        topology = load_topology(path, directed=graph.is_directed())
    except DflUnlearnError:
        return False
    found = nx.relabel_nodes(topology.graph, dict(enumerate(topology.labels)))
    assert sorted(found) == sorted(graph), path.read_text()
    assert set(found.to_directed().edges) == set(graph.to_directed().edges)
    if not path.name.startswith("bare") and path.suffix != ".adjlist":
        assert all(found[u][v]["weight"] == x for u, v, x in graph.edges(data="weight"))
    return True


@pytest.mark.parametrize("name", WRITERS)
def test_ordinary_names_are_read(name, tmp_path):
    for k, form in enumerate(ORDINARY):
        for graph in graphs(form, [k]):
            assert is_loaded(graph, tmp_path / name) == (name not in UNREAD), form


@pytest.mark.parametrize("count", [1, pytest.param(12, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", WRITERS)
def test_awkward_names_are_read_or_refused(name, count, tmp_path):
    for k, form in enumerate(AWKWARD):
        for graph in graphs(form, range(k, k + count)):
            assert is_loaded(graph, tmp_path / name) or name not in LOSSLESS, form


def test_an_adjacency_list_shows_directions_and_parallel_edges(tmp_path):
    path = tmp_path / "g.adjlist"
    nx.write_adjlist(nx.cycle_graph(4, nx.DiGraph), path)
    with pytest.raises(TopologyError, match="directed=True"):
        load_topology(path)
    assert len(load_topology(path, make_undirected=True).edges) == 4
    nx.write_adjlist(nx.cycle_graph(4).to_directed(), path)
    assert not load_topology(path).directed
    nx.write_adjlist(nx.MultiGraph([(0, 1), (0, 1), (1, 2)]), path)
    with pytest.raises(TopologyError, match="merge_parallel"):
        load_topology(path)


def test_a_handwritten_adjacency_list_needs_no_line_for_each_peer(tmp_path):
    (path := tmp_path / "g.adjlist").write_text("# ours\nF C# a # hub\na F b\n")
    topology = load_topology(path)
    assert topology.labels == ("F", "C#", "a", "b")
    assert topology.edges.tolist() == [[0, 1], [0, 2], [2, 3]]


@pytest.mark.parametrize(
    ("name", "line"), [("g.adjlist", 5), ("g.edgelist", 2), ("bare.edgelist", 2)]
)
def test_a_name_that_a_format_cannot_carry_has_its_line(name, line, tmp_path):
    WRITERS[name](nx.path_graph(["ann", "bob", "Ward 7"]), tmp_path / name)
    with pytest.raises((InputFileError, TopologyError), match=f"line {line}: .*Ward 7"):
        load_topology(tmp_path / name)


@pytest.mark.parametrize("hub", [0, 1])
@pytest.mark.parametrize("shape", [nx.path_graph, nx.star_graph])
@pytest.mark.parametrize("mark", ",;|")
@pytest.mark.parametrize("name", [x for x in WRITERS if x not in UNREAD])
def test_a_separator_in_every_name_never_gives_another_graph(
    name, mark, shape, hub, tmp_path
):
    for size in (2, 4):
        graph = nx.Graph()
        graph.add_nodes_from(sorted(shape(size), reverse=not hub))
        graph.add_edges_from(shape(size).edges, weight=1.5)
        graph = nx.relabel_nodes(graph, f"a{mark}{{}}".format)
        assert is_loaded(graph, tmp_path / name) or name not in LOSSLESS


@pytest.mark.parametrize("mark", ",;|")
def test_a_line_with_two_readings_needs_a_header(mark, tmp_path):
    path = tmp_path / "g.edgelist"

    def labels(text):
        path.write_text(text.replace(",", mark))
        return set(load_topology(path).labels)

    star = "Hub,7 North,5\nHub,8 North,2\n"
    with pytest.raises(TopologyError, match=r"line 1: .*only one reading.*GraphML"):
        labels(star)
    assert labels("source,target,weight\n" + star) == {"Hub", "7 North", "8 North"}
    assert labels("Hub,Ward 7,5\nHub,Ward 8,2\n") == {"Hub", "Ward 7", "Ward 8"}
    assert labels("1 North,2 North,5\n") == {"1 North", "2 North"}
