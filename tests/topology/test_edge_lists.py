import random

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from files_of_graphs import read

from dfl_unlearn.errors import DisconnectedGraphError, InputFileError, TopologyError
from dfl_unlearn.topology.load_and_save import load_topology

PATH = ("0 1 2", "0-1 1-2", "")
WEIGHED = ("a b c", "a-b:2.5 b-c:1", "")
NAMED = "source{0}target{0}weight\na{0}b{0}2.5\nb{0}c{0}1\n"

READ = {
    # separators
    "comma and blank": ("0, 1\n1, 2\n", PATH),
    "commas": ("0,1\n1,2\n", PATH),
    "semicolons": ("0;1\n1;2\n", PATH),
    "tabs": ("0\t1\n1\t2\n", PATH),
    "blanks of all kinds": ("0 \t 1\n  1\t2  \n", PATH),
    "blanks in names": (
        "New York,Los Angeles\nLos Angeles,Rome\n",
        ("Los Angeles New York Rome", "Los Angeles-New York Los Angeles-Rome", ""),
    ),
    "decimal commas": ("a;b;2,5\nb;c;1,0\n", WEIGHED),
    # lines
    "windows line ends": ("0 1\r\n1 2\r\n", PATH),
    "old mac line ends": ("0 1\r1 2\r", PATH),
    "empty lines": ("\n0 1\n\n   \n1 2\n\n", PATH),
    "rows of separators": ("0,1\n1,2\n,\n,\n", PATH),
    "an empty column at the end": ("0,1,\n1,2,\n", PATH),
    "utf-16": ("\ufeff0 1\n1 2\n".encode("utf-16-le"), PATH),
    "utf-16, the other way": ("\ufeff0 1\n1 2\n".encode("utf-16-be"), PATH),
    "a byte order mark": (b"\xef\xbb\xbf0,1\n1,2\n", PATH),
    "quotes": ('"0","1"\n"1","2"\n', PATH),
    "quotes and blanks": ('"a" "b" 2.5\n"b" "c" 1\n', WEIGHED),
    # comments
    "konect": ("% sym unweighted\n% 2 3 3\n1 2\n2 3\n", ("1 2 3", "1-2 2-3", "")),
    "snap": ("# Nodes: 3 Edges: 2\n# FromNodeId\tToNodeId\n0\t1\n1\t2\n", PATH),
    "slashes": ("// made by hand\n0 1\n1 2\n", PATH),
    "a comment behind a link": ("0 1 # first\n1 2 #second\n", PATH),
    "times of konect": (
        "% sym positive\n1 2 3 1092\n2 3 1 1093\n",
        ("1 2 3", "1-2:3 2-3:1", ""),
    ),
    # networkx
    "networkx": ("0 1 {}\n1 2 {}\n", PATH),
    "networkx with weights": ("a b {'weight': 2.5}\nb c {'weight': 1}\n", WEIGHED),
    "networkx with numpy's numbers": (
        "a b {'weight': np.float64(2.5)}\nb c {'weight': np.int64(1)}\n",
        WEIGHED,
    ),
    "json": ('a b {"weight": 2.5}\nb c {"weight": 1, "kind": "x, y"}\n', WEIGHED),
    # names of columns
    "names of columns": (NAMED.format(","), WEIGHED),
    "names and tabs": (NAMED.format("\t"), WEIGHED),
    "names and blanks": (NAMED.format(" "), WEIGHED),
    "columns in another order": ("weight,target,source\n2.5,b,a\n1,c,b\n", WEIGHED),
    "an index": (",from,to,weight\n0,a,b,2.5\n1,b,c,1\n", WEIGHED),
    "gephi": (
        "Source,Target,Type,Id,Label,Weight\n"
        "a,b,Undirected,0,,2.5\nb,c,Undirected,1,,1\n",
        WEIGHED,
    ),
    "a title above the names": (
        "Clinics of 2024\n\nsource,target,weight\na,b,2.5\nb,c,1\n",
        (*WEIGHED[:2], "line 1: left out 'Clinics of 2024'"),
    ),
    "unknown names above numbers": (
        "Absender,Empfaenger\n0,1\n1,2\n",
        (*PATH[:2], "line 1: left out 'Absender Empfaenger'"),
    ),
    "a separator for spreadsheets": ("sep=;\n0;1\n1;2\n", PATH),
    # names
    "a number behind a name": (
        "Clinic #1,Clinic #2\nClinic #2,hub, # here\n",
        ("Clinic #1 Clinic #2 hub", "Clinic #1-Clinic #2 Clinic #2-hub", ""),
    ),
    "names in quotes with a mark of comments": (
        '"C#" F # keys\nF "#1"\n',
        ("#1 C# F", "#1-F C#-F", ""),
    ),
    "a first link that counts nothing": (
        "2 5\n0 1\n1 2\n5 0\n",
        ("0 1 2 5", "0-1 0-5 1-2 2-5", ""),
    ),
    # directions
    "both directions": (
        "0 1\n1 0\n1 2\n2 1\n",
        PATH,
    ),
    "both directions with weights": (
        "a b 2.5\nb c 1\nb a 2.5\nc b 1\n",
        WEIGHED,
    ),
    # order
    "zeros in front": ("08 09\n09 10\n", ("08 09 10", "08-09 09-10", "")),
    "numbers in names": ("n10 n2\nn2 n1\n", ("n1 n2 n10", "n1-n2 n2-n10", "")),
    "numpy.savetxt": (
        "1.000000000000000000e+01 2.000000000000000000e+00\n"
        "2.000000000000000000e+00 1.000000000000000000e+00\n",
        ("1 2 10", "1-2 2-10", ""),
    ),
    "a column that had gaps": ("10.0,9\n9.0,8\n", ("8 9 10", "8-9 9-10", "")),
    "accents in parts": (
        "Zu\u0308rich Bern\nBern Z\u00fcrich\n",
        (
            "Bern Z\u00fcrich",
            "Bern-Z\u00fcrich",
            "",
        ),
    ),
    "names that look alike": (
        "a B\nb c\nB c\n",
        (
            "B a b c",
            "B-a B-c b-c",
            "'b' and 'B' are two peers; make the names identical if they are one",
        ),
    ),
    "dictionaries and commas": ("a,b,{'weight': 2.5}\nb,c,{'weight': 1}\n", WEIGHED),
    "dictionaries and comments": ("# two words\n0 1 {}\n1 2 {}\n", PATH),
    "decimal commas and blanks": ("a b 2,5\nb c 1,0\n", WEIGHED),
    "aligning tabs": ("\t0\t\t1\n1\t2\n", PATH),
    "a mark within a cell": (
        "a,Bed # 1\na,Bed # B\n",
        ("Bed # 1 Bed # B a", "Bed # 1-a Bed # B-a", ""),
    ),
    "a mark within quotes": ('a "b # c" # d\n', ("a b # c", "a-b # c", "")),
    "a comment after tabs": ("0\t1\t# first\n1\t2\n", PATH),
    "comments with commas": ("0 1 # one, two\n1 2 # three, four\n", PATH),
    "dictionaries, then comments": ("0 1 {} # one\n1 2 {} # two\n", PATH),
    "an edge that is left out": ("a b 2.5\n#a c 1\nb c 1\n", WEIGHED),
    "a banner": ("######\n0 1\n1 2\n", PATH),
    "a sharp in a name": ("F C#\nC# D\n", ("C# D F", "C#-D C#-F", "")),
}


@pytest.mark.parametrize("case", READ)
def test_a_list_of_links_is_read_as_it_is_meant(case, tmp_path):
    text, expected = READ[case]
    assert read(tmp_path, text) == expected


REFUSED = {
    "an error value": ("0 1 #N/A\n1 2 2.5\n", "line 1: .*error value"),
    "an error value in a table": ("a,b\nb,#REF!\n", "line 2: .*error value"),
    "an error value in front": ("0 1\n#NAME? 2\n", "line 2: .*error value"),
    "an error value of another language": ("0 1 #N/V\n1 2 1\n", "line 1: .*error v"),
    "a narrow column": ("0 1 ########\n1 2 2.5\n", "line 1: .*error value"),
    "mixed separators": ("0, 1\n1 2\n2 0\n", "line 1: .*one separator"),
    "other mixed separators": ("0,1\n1,2\n2 0\n", "line 3: .*one separator"),
    "a missing end": ("a,b\nb,\nb,c\n", "line 2: must be 'u v'"),
    "a missing end with a weight": ("a\tb\t1\nb\t\t2\n", "line 2: .*two ends"),
    "a missing number": ("0,1\n1,nan\n", "both ends of each edge, got 'nan'"),
    "names of columns alone": ("source,target\n", "line 1: must be followed by rows"),
    "more columns than names": (
        '"source" "target"\n"1" "a" "b"\n"2" "b" "c"\n',
        "line 2: must be 2 columns",
    ),
    "counts": ("4 5\n1 2\n2 3\n3 4\n4 1\n1 3\n", "line 1: .*numbers of vertices"),
    "counts of arcs": ("3 2\n0 1\n1 0\n1 2\n2 1\n", "line 1: .*numbers of vertices"),
    "a count that can be a link": ("3 2\n0 1\n1 2\n", "line 1: .*numbers of vertices"),
    "a count that is wrong": ("4 9\n1 2\n2 3\n3 4\n4 1\n", "line 1: .*numbers of vert"),
    "counts with a lone vertex": ("5 3\n1 2\n2 3\n3 4\n", "line 1: .*numbers of vert"),
    "a lone count": ("3\n0 1\n1 2\n", "line 1: must be 'u v'.*delete this line"),
    "a number that may be a comment": ("a Bed # 1\nb Bed # 2\n", "line 1: .*not both"),
    "a comment within a cell": ("a,b\nb,c\nc,a # last\n", "line 3: .*not both"),
    "a name that begins like a comment": ("a b\n%c a\n", "line 2: .*not both"),
    "a name in two fields": ("a b\nb Ward 7\n", "line 2: .*2 fields, like line 1"),
    "ditto marks": ('u,v,note\na,b,"\nb,c,"\nb,d,x\n', "line 2: .*quotation mark"),
    "counts in words": ("nodes 3\nedges 2\n1 2\n2 3\n", "got 'nodes' among numbers"),
    "one number in two ways": ("08 9\n9 8\n", "got '08' and '8'"),
    "rounded numbers": ("1.23457e+06 1\n1 2\n", "1.23457e.06, which was rounded"),
    "code": ("a b {'weight': __import__('os')}\n", "attributes as in"),
    "deep code": ("a b {" + "[" * 9999 + "}\n", "attributes as in"),
    "a lone name among dictionaries": ("a\na b {}\n", "attributes as in"),
    "lines between names": ("0 - 1\n1 - 2\n", "line 1: .*punctuation"),
    "arrows": ("a->b\nb->c\n", "line 1: must be 'u v'"),
    "arrows and blanks": ("0 -> 1\n1 -> 2\n", "line 1: .*punctuation"),
    "neighbours behind a colon": ("0: 1\n1: 0 2\n2: 1\n", "line 1: .*punctuation"),
    "printed pairs": ("(0, 1)\n(1, 2)\n", "line 1: .*punctuation"),
    "a comment without a blank": ("0 1\n1 2#second\n", "line 2: .*comments"),
    "a comment that may be a name": ("a,b\nb,c\nc,a #1\n", "line 3: .*comments"),
    "kinds of lines": ("v 0\nv 1\ne 0 1\n", "line 1: .*first word"),
    "dimacs": ("e 1 2\ne 2 3\ne 3 1\n", "line 1: .*first word"),
    "an open quotation": ('"a,b\n' + "b,c\n" * 20, "quotation mark"),
    "two stray quotes": ('"a,b\nb,c\nc,d\nd,e"\n', "line 1: .*quotation mark"),
    "a word in a matrix": (",a,b\na,0,1\nb,one,0\n", "line 3: .*a number in each cell"),
    "bipartite": ("% bip unweighted\n1 1\n1 2\n", "one set of vertices"),
    "directed of konect": ("% asym unweighted\n1 2\n2 3\n", "directed graph .edge 1.2"),
    "directed of gephi": (
        "Source,Target,Type\na,b,Directed\nb,c,Directed\n",
        "directed graph .edge a.b",
    ),
    "metis": ("4 4\n2\n1 3 4\n2 4\n2 3\n", "line 2: .*extension"),
    "metis or links": ("5 5\n2 5\n1 3\n2 4\n3 5\n4 1\n", "line 1: .*numbers of vert"),
    "pajek": ("*Vertices 3\n*Edges\n1 2\n2 3\n", "line 2: .*extension"),
    "neighbours or weights": ("0 1 2\n1 0 2\n2 0 1\n", "as .adjlist"),
    "neighbours": ("0 1 2\n1 2\n2\n", "line 3: .*extension"),
    "weights of two kinds": ("a;b;2,5\nb;c;1.5\n", "line 2: .* decimal comma"),
    "both directions that differ": ("a b 1\nb a 2\n", "got 1.0 and 2.0; make them"),
    "one endless line": ("0 1\n" * 9999 + "1 " * 9999, "lines of similar length"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_line_that_is_no_link_is_named(case, tmp_path):
    text, message = REFUSED[case]
    with pytest.raises((TopologyError, InputFileError), match=message):
        read(tmp_path, text)


def test_a_title_is_no_peer(tmp_path):
    with pytest.raises(DisconnectedGraphError, match="my, network"):
        read(tmp_path, "my network\na b\nb c\n")


@pytest.mark.parametrize("seed", range(10))
def test_letters_are_peers_and_no_names_of_columns(seed, tmp_path):
    graph = nx.relabel_nodes(
        nx.random_labeled_tree(26, seed=seed),
        dict(enumerate("ijuvwabcdefghklmnopqrstxyz")),
    )
    edges = random.Random(seed).sample(["i j", *map(" ".join, graph.edges)], 26)
    found = read(tmp_path, "\n".join(dict.fromkeys(edges)), merge_parallel=True)
    assert len(found[0].split()) == 26
    assert len(found[1].split()) == 25 + (not graph.has_edge("i", "j"))
    assert found[2] == ""


def test_parallel_links_are_joined_when_asked(tmp_path):
    text = "a b 1\nb c 2\na b 3\n"
    with pytest.raises(TopologyError, match=r"lines 1 and 3: .*merge_parallel=True"):
        read(tmp_path, text)
    assert read(tmp_path, text, merge_parallel=True)[1] == "a-b:4 b-c:2"
    assert read(tmp_path, "a b\nb c\na b\n", merge_parallel=True)[1] == "a-b b-c"


def test_arcs_of_a_list_need_a_word(tmp_path):
    arcs = "0 1\n1 0\n1 2\n"
    with pytest.raises(TopologyError, match="parallel"):
        read(tmp_path, arcs)
    assert read(tmp_path, arcs, make_undirected=True) == PATH


@pytest.mark.parametrize("seed", range(20))
def test_what_libraries_write_comes_back(seed, tmp_path):
    """Any order of links, and any first link, is the same graph."""
    draw = random.Random(seed)
    graph = nx.connected_watts_strogatz_graph(12, 4, 0.5, seed=seed)
    names = draw.sample([f"p{k}" for k in range(30)], 12)
    graph = nx.relabel_nodes(graph, dict(enumerate(names)))
    for u, v in graph.edges:
        graph.edges[u, v]["weight"] = draw.randint(1, 8) / 4
    wanted = sorted(
        f"{min(e)}-{max(e)}:{graph.edges[e]['weight']:g}" for e in graph.edges
    )
    frame = nx.to_pandas_edgelist(graph).sample(frac=1, random_state=seed)
    nx.write_edgelist(graph, tmp_path / "a.edgelist")
    nx.write_weighted_edgelist(graph, tmp_path / "b.edgelist", delimiter="\t")
    frame.to_csv(tmp_path / "c.csv")
    frame.to_csv(tmp_path / "d.csv", index=False, sep=";", decimal=",")
    for name in ("a.edgelist", "b.edgelist", "c.csv", "d.csv"):
        labels, found, said = read(tmp_path, (tmp_path / name).read_bytes(), name)
        ends = [f.partition(":") for f in found.split()]
        sorted_ends = sorted(
            "-".join(sorted(e.split("-"))) + f":{w}" for e, _, w in ends
        )
        assert (sorted_ends, said) == (wanted, ""), name
        assert labels.split() == sorted(names, key=lambda n: int(n[1:]))


def test_numbers_of_savetxt_and_of_frames_are_the_same_peers(tmp_path):
    pairs = np.array([[10, 2], [2, 1], [1, 30]])
    np.savetxt(tmp_path / "a.txt", pairs)
    pd.DataFrame(pairs.astype(float)).to_csv(
        tmp_path / "b.csv", header=False, index=False
    )
    for name in ("a.txt", "b.csv"):
        assert load_topology(tmp_path / name).labels == ("1", "2", "10", "30")


@pytest.mark.parametrize(
    "text",
    [
        "t,1,5\n" + "".join(f"{k},{k + 1},{k % 3 + 20}\n" for k in range(1, 11)),
        "a,b,1\nb,c,1\ni,j,1\nc,d,1\n",
        "1,2,1\nsource,target,1\n2,3,1\n",
        "0,1,5\n1,2,\n2,3,1\n3,0,2\n",
    ],
    ids=["a time's name", "column names", "column names, numbers", "a matrix's names"],
)
def test_first_edges_are_not_taken_for_a_header(text, tmp_path):
    (path := tmp_path / "graph.csv").write_text(text)
    graph = nx.from_pandas_edgelist(pd.read_csv(path, header=None, dtype=str), 0, 1)
    graph = graph.subgraph(max(nx.connected_components(graph), key=len))
    topology = load_topology(path, largest_component=True)
    edges = [tuple(topology.labels[i] for i in edge) for edge in topology.edges]
    assert nx.utils.edges_equal(edges, graph.edges)


def test_an_edge_is_not_taken_for_a_comment(tmp_path):
    (path := tmp_path / "graph.csv").write_text("#lab,bo\nann,#lab\nann,bo\n")
    with pytest.raises(TopologyError, match=r"#lab,bo.*quotes"):
        load_topology(path)
    path.write_text('"#lab",bo\nann,#lab\n#ann,cy\nann,bo\n')
    assert len(load_topology(path).edges) == len(pd.read_csv(path, header=None)) - 1


def test_the_remedy_for_a_header_with_unknown_names_works(tmp_path):
    path, rows = tmp_path / "links.csv", "A,B,3.5\nB,C,4\n"
    path.write_text("hospital,partner,km\n" + rows)
    with pytest.raises(TopologyError, match=r"line 1: .*columns source and target"):
        load_topology(path)
    path.write_text("source,target,km\n" + rows)
    assert load_topology(path).labels == ("A", "B", "C")
