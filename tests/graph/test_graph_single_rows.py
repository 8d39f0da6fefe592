"""Gradients of single nodes: what private training and many methods rest on."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from small_graphs import made_of

from dfl_unlearn import SimulationConfig, simulate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.forget import forget
from dfl_unlearn.graph.networks.models import Gat, Gcn, GraphModel, Sgc
from dfl_unlearn.graph.partition import partition_graph, peers_of
from dfl_unlearn.graph.training import default_recipe, train
from dfl_unlearn.models.curvature.objective_and_operators import PerSampleGradients
from dfl_unlearn.rng import RngTree

KINDS = [Sgc(), Gcn(hidden=4, dropout=0.0), Gat(heads=2, hidden=2, dropout=0.0)]
names = pytest.mark.parametrize("kind", KINDS, ids=lambda kind: type(kind).__name__)


@names
def test_gradients_of_nodes_at_once_are_those_one_by_one(kind):
    graph = made_of([(0, 1), (1, 2), (0, 3), (2, 3)], 6, y=[0, 1, 0, 1, 1, 0])
    model = GraphModel(kind, graph)  # nothing of the graph is prepared yet
    theta = model.init(RngTree(0)).double()
    rows = model.nodes(graph.train)
    found = PerSampleGradients(model, theta).gradients(
        rows.inputs.double(), rows.labels
    )
    for row, gradient in enumerate(found):
        leaf = theta.clone().requires_grad_()
        one = rows.inputs[row : row + 1], rows.labels[row : row + 1]
        model.sample_losses(leaf, one).sum().backward()
        torch.testing.assert_close(gradient, leaf.grad, rtol=1e-9, atol=1e-12)


@names
@pytest.mark.parametrize("method", ["ssd", "fisher-forgetting", "influence-unlearning"])
def test_methods_that_weigh_single_rows_change_a_graph_network(kind, method):
    graph = load_graph("karate")
    before = train(graph, kind, recipe=replace(default_recipe(kind), epochs=5))
    node = int(np.flatnonzero(graph.train)[0])
    done = forget(before, ForgetRequest.graph(nodes=[node]), method)
    assert done.after.params.isfinite().all()
    assert not torch.equal(done.after.params, before.params)


@names
def test_peers_can_be_trained_together_with_the_same_result(kind):
    data, model = peers_of(partition_graph(load_graph("karate"), 3), kind)
    config = SimulationConfig.plain(rounds=2)
    runs = [
        simulate("ring", data, model, replace(config, kernel=kernel))
        for kernel in ("loop", "vmap")
    ]
    torch.testing.assert_close(*(run.state.params for run in runs))
