"""Published graphs from local files, with their known counts."""

import pickle

import numpy as np
import pytest

from dfl_unlearn.errors import MissingDataError, UnsafeFormatError
from dfl_unlearn.graph.dataset_files import _load_verified_file, _RestrictedUnpickler
from dfl_unlearn.graph.datasets import load_graph

COUNTS = {
    "cora": (2708, 5278, 1433, [351, 217, 418, 818, 426, 298, 180]),
    "citeseer": (3327, 4552, 3703, [264, 590, 668, 701, 596, 508]),
    "coauthor-cs": (
        18333,
        81894,
        6805,
        [
            708,
            462,
            2050,
            429,
            1394,
            2193,
            371,
            924,
            775,
            118,
            1444,
            2033,
            420,
            4136,
            876,
        ],
    ),
    "coauthor-physics": (34493, 247962, 8415, [5750, 5045, 17426, 2753, 3519]),
}


def loaded(name, **options):
    try:
        return load_graph(name, **options)
    except MissingDataError as error:
        pytest.skip(str(error))


@pytest.mark.matrix(every=3)
@pytest.mark.data
@pytest.mark.parametrize("name", COUNTS)
def test_the_counts_are_the_published_ones(name):
    nodes, edges, features, classes = COUNTS[name]
    graph = loaded(name)
    assert (graph.n, len(graph.edges), graph.num_features) == (nodes, edges, features)
    assert np.bincount(graph.y).tolist() == classes
    assert set(np.unique(graph.x.data)) == {1.0}


@pytest.mark.data
def test_the_public_split_is_planetoids():
    graph = loaded("cora", split="public")
    assert [mask.sum() for mask in (graph.train, graph.val, graph.test)] == [
        140,
        500,
        1000,
    ]


@pytest.mark.long
@pytest.mark.data
def test_pubmed_works_without_the_file_that_is_missing():
    graph = loaded("pubmed", features="structural")
    assert (graph.n, len(graph.edges)) == (19717, 44324)
    assert np.bincount(graph.y).tolist() == [4103, 7739, 7875]
    same = graph.y[graph.edges[:, 0]] == graph.y[graph.edges[:, 1]]
    assert same.mean() == pytest.approx(0.802, abs=5e-4)


def test_a_missing_file_is_named(tmp_path, monkeypatch):
    monkeypatch.delenv("DFL_UNLEARN_DATA", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    place = tmp_path / "graphs" / "planetoid" / "PubMed" / "raw"
    place.mkdir(parents=True)
    for part in ("x", "tx", "y", "ty", "ally", "graph", "test.index"):
        (place / f"ind.pubmed.{part}").write_bytes(b"")
    with pytest.raises(MissingDataError, match=r"none of ind\.pubmed\.allx .*3b86bc"):
        load_graph("pubmed", root=tmp_path)


def test_only_published_bytes_are_unpickled(tmp_path):
    path = tmp_path / "ind.cora.graph"
    path.write_bytes(pickle.dumps({0: [1]}))
    with pytest.raises(UnsafeFormatError, match="must be the published file"):
        _load_verified_file(path)


def test_the_reader_knows_no_other_names(tmp_path):
    path = tmp_path / "evil"
    path.write_bytes(b"cos\nsystem\n(S'true'\ntR.")
    with path.open("rb") as file, pytest.raises(UnsafeFormatError, match=r"os\.system"):
        _RestrictedUnpickler(file, encoding="latin1").load()
