"""A graph without what a request names."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from small_graphs import made_of, trained, whole_karate

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import (
    DataError,
    InvalidArgumentError,
    InvalidForgetSetError,
    UnsupportedRequestError,
)
from dfl_unlearn.graph.data import apply_request, changed_nodes
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.networks.models import Gat, Gcn, GraphModel, Sgc
from dfl_unlearn.rng import RngTree

PATH = [(0, 1), (1, 2), (2, 3), (3, 4)]


def test_a_node_goes_with_its_edges_features_and_place_but_not_its_number():
    graph = made_of(PATH, 5)
    after, delta = apply_request(graph, ForgetRequest.graph(nodes=[2]))
    assert after.n == 5
    assert after.edges.tolist() == [[0, 1], [3, 4]]
    assert after.x.toarray()[2].tolist() == [0] * 5
    assert not after.alive[2]
    assert not after.train[2]
    assert delta.dead.tolist() == delta.trained.tolist() == [2]
    assert delta.edges.tolist() == [[1, 2], [2, 3]]


def test_features_go_whole_or_in_part_and_the_node_stays():
    graph = made_of(PATH, 5, x=np.ones((5, 3)))
    whole, _ = apply_request(graph, ForgetRequest.graph(nodes=[1], features="all"))
    part, _ = apply_request(graph, ForgetRequest.graph(nodes=[1], features=[2]))
    assert whole.x.toarray()[1].tolist() == [0, 0, 0]
    assert part.x.toarray()[1].tolist() == [1, 1, 0]
    assert part.train[1]
    assert len(part.edges) == 4


def test_an_edge_goes_in_both_directions_and_its_ends_stay():
    after, delta = apply_request(made_of(PATH, 5), ForgetRequest.graph(edges=[(3, 2)]))
    assert after.edges.tolist() == [[0, 1], [1, 2], [3, 4]]
    assert after.alive.all()
    assert delta.touched.tolist() == [2, 3]


def test_a_subgraph_is_its_nodes_and_its_edges_in_any_order():
    graph = whole_karate()
    both, delta = apply_request(graph, ForgetRequest.graph(nodes=[5], edges=[(0, 1)]))
    assert delta.size == 2
    first, _ = apply_request(graph, ForgetRequest.graph(nodes=[5]))
    then, _ = apply_request(first, ForgetRequest.graph(edges=[(0, 1)]))
    other, _ = apply_request(graph, ForgetRequest.graph(edges=[(0, 1)]))
    last, _ = apply_request(other, ForgetRequest.graph(nodes=[5]))
    assert both.fingerprint() == then.fingerprint() == last.fingerprint()


def test_the_graph_that_was_given_stays_as_it_was():
    graph = whole_karate()
    before = graph.fingerprint()
    apply_request(graph, ForgetRequest.graph(nodes=[0, 33]))
    assert graph.fingerprint() == before


@pytest.mark.parametrize("backbone", [Sgc(), Gcn(hidden=6), Gat(heads=2, hidden=3)])
def test_a_dead_node_changes_no_other_node_than_its_absence_does(backbone):
    graph = made_of([*PATH, (0, 2), (2, 4)], 5, x=np.arange(15).reshape(5, 3))
    after, _ = apply_request(graph, ForgetRequest.graph(nodes=[2]))
    kept = [0, 1, 3, 4]
    renumbered = made_of([(0, 1), (2, 3)], 4, x=graph.x.toarray()[kept])
    model = GraphModel(backbone, after)
    params = model.init(RngTree(0))
    with torch.no_grad():
        dead = model.logits(params)[kept]
        absent = GraphModel(backbone, renumbered).logits(params)
    torch.testing.assert_close(dead, absent, rtol=0, atol=1e-6)


@pytest.mark.long
@given(
    seed=st.integers(0, 2**32 - 1),
    kind=st.sampled_from(["nodes", "edges", "features"]),
    backbone=st.sampled_from([Sgc(), Sgc(layers=1), Gcn(hidden=4), Gat(hidden=2)]),
)
def test_nodes_that_are_not_marked_as_changed_keep_their_output(seed, kind, backbone):
    rng = np.random.default_rng(seed)
    pairs = rng.integers(0, 14, size=(15, 2))
    graph = made_of(pairs, 14)
    node = [int(rng.integers(14))]
    request = ForgetRequest.graph(nodes=node, features="all")
    if kind == "nodes":
        request = ForgetRequest.graph(nodes=node)
    elif kind == "edges" and len(graph.edges):
        request = ForgetRequest.graph(edges=[graph.edges[0]])
    after, _ = apply_request(graph, request)
    model = GraphModel(backbone, graph)
    params = model.init(RngTree(seed)).double()
    with torch.no_grad():
        one, other = model.logits(params), model.logits(params, after)
    same = ~changed_nodes(graph, after, backbone.reach)
    torch.testing.assert_close(one[same], other[same], rtol=0, atol=1e-12)


def test_a_class_that_loses_its_last_trained_node_is_named():
    graph = made_of(PATH, 5, y=[0, 0, 1, 0, 0])
    _, delta = apply_request(graph, ForgetRequest.graph(nodes=[2]))
    assert delta.notes[0].startswith("class 1 vanished")


@pytest.mark.parametrize(
    ("request_", "words"),
    [
        (ForgetRequest.graph(nodes=[40]), "must be in 0..33, got 40"),
        (ForgetRequest.graph(edges=[(0, 33)]), "must be edges of the graph"),
        (ForgetRequest.graph(edges=[(0, 99)]), "must be edges of the graph"),
        (ForgetRequest.graph(nodes=[1], features=[34]), "must be in 0..33, got 34"),
        (ForgetRequest.graph(nodes=range(34)), "must leave nodes to train on"),
    ],
)
def test_what_is_not_there_cannot_be_forgotten(request_, words):
    with pytest.raises(InvalidForgetSetError, match=words):
        apply_request(whole_karate(), request_)


def test_a_node_is_forgotten_once():
    after, _ = apply_request(whole_karate(), ForgetRequest.graph(nodes=[3]))
    with pytest.raises(InvalidForgetSetError, match="got 3, forgotten already"):
        apply_request(after, ForgetRequest.graph(nodes=[3]))


def test_rows_and_graphs_have_requests_of_their_own():
    from dfl_unlearn.data.peer_data import PeerData

    with pytest.raises(UnsupportedRequestError, match=r"ForgetRequest\.graph"):
        apply_request(whole_karate(), ForgetRequest.samples(0, [1]))
    rows = PeerData.load("digits", peers=2)
    with pytest.raises(UnsupportedRequestError, match="must be about samples"):
        ForgetRequest.graph(nodes=[1]).resolve(rows)
    with pytest.raises(UnsupportedRequestError, match="must be about samples"):
        ForgetRequest.graph(edges=[(0, 1)]).mask(rows)


@pytest.mark.parametrize(
    ("fields", "error", "words"),
    [
        ({}, InvalidArgumentError, "one must be given, got neither"),
        ({"edges": [(1, 2)], "features": "all"}, InvalidArgumentError, "with nodes"),
        ({"edges": [(1, 1)]}, InvalidForgetSetError, "must join two nodes"),
        ({"edges": [(1, 2), (2, 1)]}, InvalidForgetSetError, "got \\(1, 2\\) twice"),
        ({"edges": [(1, 2, 3)]}, InvalidForgetSetError, "must be pairs of nodes"),
        ({"nodes": [1, 1]}, InvalidForgetSetError, "must be unique"),
        ({"nodes": []}, InvalidForgetSetError, "at least one"),
    ],
)
def test_a_request_that_names_nothing_sensible_is_refused(fields, error, words):
    with pytest.raises(error, match=words):
        ForgetRequest.graph(**fields)


def test_a_graph_that_does_not_fit_together_is_refused():
    graph = whole_karate()
    with pytest.raises(DataError, match="train: must be bool with shape"):
        replace(graph, train=graph.train[:3])
    with pytest.raises(DataError, match="ascending pairs"):
        replace(graph, edges=graph.edges[::-1].copy())
    with pytest.raises(DataError, match="y: must be in"):
        replace(graph, y=graph.y + 5)


def test_embedded_graphs_have_their_known_sizes():
    found = {name: load_graph(name) for name in ("karate", "lesmis", "davis")}
    sizes = {name: (graph.n, len(graph.edges)) for name, graph in found.items()}
    assert sizes == {"karate": (34, 78), "lesmis": (77, 254), "davis": (32, 89)}
    assert np.bincount(found["karate"].y).tolist() == [17, 17]


def test_structural_features_tell_nodes_apart_without_any_of_their_own():
    graph = load_graph("karate", features="structural")
    assert graph.num_features == 13
    assert trained("sgc").accuracy() > 0.7
