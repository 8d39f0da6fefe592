"""Graph files as NumPy, SciPy, Network Repository and Orange write them."""

import networkx as nx
import numpy as np
import pytest
import scipy.sparse as sp

from dfl_unlearn import load_topology
from dfl_unlearn.errors import InputFileError, InputTooLargeError, InvalidTypeError

PATH = nx.to_numpy_array(nx.path_graph(3))
EDGES = [[0, 1], [1, 2]]


@pytest.mark.parametrize("dtype", ["f8", "f4", "i8", "i4", "i2", "u1", "bool"])
def test_a_numpy_file_is_read_like_its_array(tmp_path, dtype):
    np.save(tmp_path / "g.npy", PATH.astype(dtype))
    np.savez_compressed(tmp_path / "g.npz", links=PATH.astype(dtype))
    for name in ("g.npy", "g.npz"):
        assert load_topology(tmp_path / name).edges.tolist() == EDGES


@pytest.mark.parametrize("form", [sp.csr_array, sp.csc_matrix, sp.coo_array])
def test_a_sparse_matrix_file_keeps_rows_and_columns_apart(tmp_path, form):
    weights = np.array([[0.5, 0.5, 0], [0, 0.25, 0.75], [0.125, 0, 0.875]])
    sp.save_npz(tmp_path / "g.npz", form(weights))
    found = load_topology(tmp_path / "g.npz", mixing="user")
    np.testing.assert_array_equal(found.weights.toarray(), weights)


def test_an_array_file_without_one_plain_matrix_is_refused(tmp_path):
    single, several = tmp_path / "g.npy", tmp_path / "g.npz"
    np.save(single, PATH.astype(object), allow_pickle=True)
    with pytest.raises(InputFileError, match="plain numbers"):
        load_topology(single)
    np.save(single, np.ones(3))
    with pytest.raises(InvalidTypeError, match="got 1 dimensions"):
        load_topology(single)
    with pytest.raises(InputTooLargeError):
        load_topology(single, max_bytes=8)
    np.savez(several, a=PATH, b=PATH)
    with pytest.raises(InputFileError, match=r"one matrix.*\['a', 'b'\]; write it"):
        load_topology(several)
    sp.save_npz(several, sp.csr_array(PATH))
    with np.load(several) as stored:
        parts = dict(stored)
    np.savez(several, **{**parts, "indices": parts["indices"] + 10**6})
    with pytest.raises(InputFileError, match="one matrix"):
        load_topology(several)


MARKET = "MatrixMarket matrix coordinate pattern symmetric\n % note\n3 3 2\n2 1\n3 2\n"
TEXTS = {
    "one percent sign": ("g.mtx", f"%{MARKET}"),
    "a space after it": ("g.mtx", f"\n% {MARKET}"),
    "a description": ("g.net", '*Description "a b"\n*Vertices 3\n*Edges\n1 2\n2 3\n'),
    "between edges": ("g.net", "*Vertices 3\n*Edges\n1 2\n*description x\n2 3\n"),
}


@pytest.mark.parametrize("case", TEXTS)
def test_variants_of_a_header_are_read(tmp_path, case):
    name, text = TEXTS[case]
    (tmp_path / name).write_text(text)
    assert load_topology(tmp_path / name).edges.tolist() == EDGES


@pytest.mark.parametrize(
    ("suffix", "write"),
    [
        ("net", nx.write_pajek),
        ("gml", nx.write_gml),
        ("gexf", nx.write_gexf),
        ("graphml", nx.write_graphml),
        ("edges", nx.write_weighted_edgelist),
    ],
)
def test_an_edge_of_weight_zero_stays_an_edge(tmp_path, suffix, write):
    graph = nx.Graph([("a", "b", {"weight": 0.0}), ("b", "c", {"weight": 3.0})])
    write(graph, tmp_path / f"g.{suffix}")
    with pytest.warns(UserWarning, match="kept 1 edge of weight 0; remove"):
        found = load_topology(tmp_path / f"g.{suffix}")
    assert found.fingerprint() == load_topology("path", n=3).fingerprint()
