"""Attributions whose values can be written down, and distances between explanations."""

import numpy as np
import pytest
import torch
from small_graphs import made_of, trained

from dfl_unlearn.graph.data import Surroundings
from dfl_unlearn.graph.evidence.gradient_attribution import (
    Explanation,
    explain,
    heat_of,
)
from dfl_unlearn.graph.evidence.retraining_distance import edit_distance
from dfl_unlearn.graph.evidence.surrogate_trees import (
    fit_surrogate_tree,
    nodes_for_tree_fit,
    rule_jaccard_distance,
    tree_inputs,
)
from dfl_unlearn.graph.networks.models import GraphModel, Sgc


def shares(graph, layers=2, weights=None):
    """Share of the loss's attribution on every node of a linear network."""
    model = GraphModel(Sgc(layers=layers, bias=False), graph)
    params = torch.zeros(model.size).double()
    if weights is not None:
        params = torch.tensor(weights).double().reshape(-1)
    heat = heat_of(model, params, graph, graph.train).nodes
    return heat / heat.sum() if heat.any() else heat


def slopes(n):
    """Weights that push each feature the same way for one class, and back for two."""
    return [[1.0] * n, [-1.0] * n]


def test_no_attribution_reaches_another_component():
    graph = made_of(
        [(0, 1), (1, 2), (0, 2), (3, 4), (4, 5), (3, 5)], 6, train=[0, 1, 2]
    )
    assert shares(graph, weights=slopes(6))[3:].sum() == 0


@pytest.mark.parametrize(("layers", "expected"), [(1, 0.0), (2, 0.15239576400731)])
def test_attribution_on_a_path_is_the_propagations_own(layers, expected):
    graph = made_of([(0, 1), (1, 2), (2, 3), (3, 4)], 5, train=[0])
    assert shares(graph, layers, slopes(5))[2] == pytest.approx(expected, abs=1e-12)


def test_attribution_on_a_star():
    graph = made_of([(0, k) for k in range(1, 5)], 5, train=[1, 2, 3, 4])
    found = shares(graph, 1, slopes(5))
    assert found[1] == pytest.approx(0.15314352831930, abs=1e-12)
    assert found[0] == pytest.approx(0.38742588672279, abs=1e-12)


def test_attribution_is_the_same_on_large_graphs(monkeypatch):
    graph = made_of([(0, 1), (1, 2), (2, 3), (3, 4)], 5, train=[0])
    exact = shares(graph, 2, slopes(5))
    monkeypatch.setattr("dfl_unlearn.graph.evidence.gradient_attribution._MANY", 0)
    assert shares(graph, 2, slopes(5)) == pytest.approx(exact, rel=1e-6)


def test_a_network_without_weights_attributes_nothing():
    assert not shares(made_of([(0, 1), (1, 2)], 3)).any()


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("backbone", ["sgc", "gcn", "gat"])
def test_heat_is_the_derivative_by_features_and_edges(backbone):
    before = trained(backbone)
    graph, model, params = before.graph, before.model, before.params.double()
    heat = heat_of(model, params, graph, graph.train, nodes=np.array([5]), dims=(5,))

    def loss(x=None, gate=None):
        from dataclasses import replace

        from scipy.sparse import csr_array

        where = graph if x is None else replace(graph, x=csr_array(x))
        with torch.no_grad():
            logits = model.layers(params, where, gate=gate)[-1][graph.train]
        return float(
            torch.nn.functional.cross_entropy(
                logits, torch.tensor(graph.y[graph.train])
            )
        )

    step = 2.0**-10  # exact in the float32 that features are
    moved = graph.x.toarray()
    moved[5, 5] += step
    back = graph.x.toarray()
    back[5, 5] -= step
    slope = abs(loss(x=moved) - loss(x=back)) / (2 * step)
    assert heat.features[0, 0] == pytest.approx(slope, rel=1e-3, abs=1e-8)
    gate = torch.ones(len(graph.edges), dtype=torch.float64)
    gate[3] += 1e-5
    other = torch.ones_like(gate)
    other[3] -= 1e-5
    slope = abs(loss(gate=gate) - loss(gate=other)) / 2e-5
    assert heat.edges[3] == pytest.approx(slope, rel=1e-3, abs=1e-8)


def test_explanations_are_near_their_anchor():
    before = trained("gcn")
    found = explain(
        before.model, before.params, before.graph, np.array([11, 16]), size=3
    )
    assert [len(each.edges) for each in found] == [3, 3]
    assert (0, 11) in found[0].edges  # the only edge of node 11


@pytest.mark.parametrize("backbone", ["sgc", "gcn", "gat"])
def test_a_prediction_rests_on_its_surroundings_alone(backbone):
    before = trained(backbone)
    graph, centres = before.graph, np.array([11, 16])
    part = Surroundings.of(graph, centres, before.model.backbone.reach)
    assert len(part.edges) < len(graph.edges)
    outputs = []
    for where in (graph, part.graph):
        gate = torch.ones(len(where.edges), dtype=torch.float64)
        logits = before.model.layers(before.params.double(), where, gate=gate)[-1]
        outputs.append(logits.detach())
    there = np.searchsorted(part.nodes, centres)
    assert torch.equal(outputs[0][centres], outputs[1][there])


def of(*edges, anchor=0):
    return Explanation(anchor, frozenset(edges))


def test_the_anchored_distance_counts_what_is_not_shared():
    one = of((0, 1), (1, 2), (2, 3))
    assert edit_distance(one, one) == 0
    assert edit_distance(one, of((0, 1), (1, 2), (1, 3))) == 2 / 14
    assert edit_distance(one, of((0, 1), (1, 2), (2, 3), (3, 4))) == 2 / 16
    assert edit_distance(one, of(anchor=9)) == 1


def test_equal_predictions_give_equal_rules():
    before = trained("gcn")
    inputs = tree_inputs(before.graph, nodes_for_tree_fit(before.graph))
    one = fit_surrogate_tree(inputs, before.graph.y)
    assert rule_jaccard_distance(one, fit_surrogate_tree(inputs, before.graph.y)) == 0
    assert sum(one.rules.values()) == pytest.approx(1)
    assert (
        rule_jaccard_distance(one, fit_surrogate_tree(inputs, 1 - before.graph.y)) == 1
    )
