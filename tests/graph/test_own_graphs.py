"""Graphs as people have them, against the same ones that come with the package."""

import logging
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import torch
from small_graphs import trained

from dfl_unlearn.errors import DataError, InvalidArgumentError, InvalidTypeError
from dfl_unlearn.graph.data import sorted_edges
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.inputs import from_networkx, from_pyg
from dfl_unlearn.graph.training import train


def people(kind=nx.Graph, labels=("a", "b", "a", "b")):
    """Four people in an order that is not the alphabet's."""
    graph = kind()
    for name, label in zip(("zoe", "bob", "ann", "max"), labels, strict=True):
        graph.add_node(name, job=label, age=len(name), seen=[1.0, ord(name[0])])
    graph.add_edges_from([("bob", "zoe"), ("ann", "max"), ("zoe", "max")])
    return graph


def test_a_networkx_graph_is_the_embedded_one():
    found = from_networkx(nx.karate_club_graph(), "club")
    known = load_graph("karate")
    assert np.array_equal(found.edges, known.edges)
    assert np.array_equal(found.y, known.y)
    assert (found.x != known.x).nnz == 0
    assert train(found, "sgc").accuracy() > 0.8


def test_nodes_keep_their_order_and_their_attributes():
    found = from_networkx(people(), "job", features="seen")
    assert found.edges.tolist() == [[0, 1], [0, 3], [2, 3]]
    assert found.y.tolist() == [0, 1, 0, 1]
    assert found.x.toarray()[:, 1].tolist() == [ord(letter) for letter in "zbam"]
    both = from_networkx(people(), "job", features=["age", "seen"])
    assert both.x.toarray()[0].tolist() == [3, 1, ord("z")]


@pytest.mark.parametrize(
    ("labels", "y", "words"),
    [
        ((0, 1, 2, 1), [0, 1, 2, 1], ""),
        ((1, 2, 3, 2), [0, 1, 2, 1], "classes: 0 is 1, 1 is 2, 2 is 3"),
        ((255, 0, 0, 255), [1, 0, 0, 1], "classes: 0 is 0, 1 is 255"),
        ((-1, 1, 1, -1), [0, 1, 1, 0], "classes: 0 is -1, 1 is 1"),
        (("10", "9", "10", "9"), [1, 0, 1, 0], "classes: 0 is '9', 1 is '10'"),
        (
            (np.array([1]), 0, None, 1),
            [1, 0, 0, 1],
            "in no part of the data: 1",
        ),
    ],
)
def test_classes_are_counted_from_0_and_their_names_are_said(labels, y, words, caplog):
    with caplog.at_level(logging.WARNING):
        found = from_networkx(people(labels=labels), "job")
    assert found.y.tolist() == y
    assert words in found.source
    assert words in caplog.text
    if None in labels:
        assert not (found.train | found.val | found.test)[labels.index(None)]


def test_directions_weights_and_loops_are_left_out_and_said():
    graph = people(nx.DiGraph)
    graph.add_edge("zoe", "bob", weight=3.0)
    graph.add_edge("ann", "ann")
    found = from_networkx(graph, "job")
    assert found.edges.tolist() == from_networkx(people(), "job").edges.tolist()
    for words in ("directions left out", "weights left out", "loops left out: 1"):
        assert words in found.source


def test_parts_are_names_or_an_attribute():
    graph = people()
    for name in ("zoe", "bob"):
        graph.nodes[name]["learn"] = 1
    found = from_networkx(graph, "job", train="learn", test=["max"])
    assert found.train.tolist() == [True, True, False, False]
    assert found.test.tolist() == [False, False, False, True]
    rest = from_networkx(graph, "job", train="learn")
    assert rest.test.tolist() == [False, False, True, True]
    assert "all other nodes are for tests" in rest.source


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"label": "jobs"}, r"got 'jobs'; they have \['age', 'job', 'seen'\]"),
        ({"label": "seen"}, "must be one class per node"),
        ({"label": "age"}, "must be a class that nodes share, got 1 different"),
        ({"features": "job"}, "must be numbers at every node"),
        ({"test": ["zoe"]}, "train: must be given with val or test"),
        ({"train": ["zoe"], "test": ["eve"]}, "must be names of nodes, got 'eve'"),
        ({"train": ["zoe"], "test": ["zoe"]}, "share no node with train, got 1"),
    ],
)
def test_what_cannot_be_read_is_named(fields, words):
    with pytest.raises((DataError, InvalidArgumentError), match=words):
        from_networkx(people(), **{"label": "job", **fields})


def pyg(**fields):
    """What ``torch_geometric.data.Data`` has; the library is not needed for it."""
    given = {
        "x": torch.eye(4),
        "edge_index": torch.tensor([[0, 1, 0, 2, 3], [1, 0, 2, 3, 2]]),
        "y": torch.tensor([0, 1, 1, 0]),
        "train_mask": torch.tensor([True, True, False, False]),
        "test_mask": torch.tensor([False, False, True, True]),
    }
    return SimpleNamespace(**{**given, **fields})


def test_a_graph_of_pytorch_geometric_keeps_its_numbers_and_masks():
    found = from_pyg(pyg())
    assert found.edges.tolist() == [[0, 1], [0, 2], [2, 3]]
    assert found.y.tolist() == [0, 1, 1, 0]
    assert np.flatnonzero(found.train).tolist() == [0, 1]
    assert np.flatnonzero(found.test).tolist() == [2, 3]
    numbers = from_pyg(pyg(train_mask=torch.tensor([1, 1, 0, 0])))
    assert numbers.fingerprint() == found.fingerprint()
    ones = from_pyg(pyg(y=torch.tensor([[1, 0], [0, 1], [0, 1], [1, 0]])))
    assert ones.fingerprint() == found.fingerprint()


def test_one_of_several_published_splits_is_chosen_by_its_number():
    first, second = torch.tensor([1, 1, 0, 0]), torch.tensor([0, 1, 1, 0])
    masks = {
        "train_mask": torch.stack([first, second], dim=1).bool(),
        "test_mask": torch.tensor([0, 0, 0, 1]),
    }
    with pytest.raises(InvalidArgumentError, match=r"split: must be one of 0\.\.1"):
        from_pyg(pyg(**masks))
    assert from_pyg(pyg(**masks), split=1).train.tolist() == [False, True, True, False]


@pytest.mark.parametrize(
    ("fields", "error", "words"),
    [
        ({"edge_index": None}, InvalidTypeError, r"pass dataset\[0\]"),
        ({"y": torch.ones(4, 3)}, DataError, "must be one class per node"),
        ({"y": torch.tensor([0, -1, 1, 0])}, DataError, "train: .* got 1 without"),
        ({"test_mask": torch.tensor([3, 2])}, DataError, "a boolean mask over 4"),
    ],
)
def test_other_graphs_of_pytorch_geometric_are_refused(fields, error, words):
    with pytest.raises(error, match=words):
        from_pyg(pyg(**fields))


def test_edges_as_two_rows_are_not_taken_for_pairs():
    star = np.array([[0, 0, 0], [1, 2, 3]])
    with pytest.raises(DataError, match=r"got \(2, 3\); transpose it with \.T"):
        sorted_edges(star)
    assert sorted_edges(star.T).tolist() == [[0, 1], [0, 2], [0, 3]]
    assert sorted_edges(star.T.astype(float)).tolist() == [[0, 1], [0, 2], [0, 3]]
    with pytest.raises(DataError, match="got fractions"):
        sorted_edges(star.T / 2)


def test_a_mask_of_zeros_and_ones_is_no_list_of_nodes():
    before, test = trained("sgc"), load_graph("karate").test
    assert before.accuracy(test.astype(np.int64)) == before.accuracy(test)
    assert before.accuracy(np.flatnonzero(test)) == before.accuracy(test)
    rows = before.model.nodes(test.astype(np.uint8)).inputs[:, 0]
    assert rows.tolist() == np.flatnonzero(test).tolist()
