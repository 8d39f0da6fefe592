"""Small graphs whose numbers can be written down, and trained networks to share."""

from dataclasses import replace
from functools import cache

import numpy as np
import torch
from scipy.sparse import csr_array

from dfl_unlearn.graph.data import GraphData, sorted_edges
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.networks.models import GraphModel, Sgc
from dfl_unlearn.graph.steps.influence_step import regularized_node_loss
from dfl_unlearn.graph.training import TrainedGraph, default_recipe, train
from dfl_unlearn.models.curvature.inverse_hessian_solvers import conjugate_gradient
from dfl_unlearn.rng import RngTree


def made_of(edges, n, train=None, y=None, x=None):
    """A graph with one feature per node, two classes, and all nodes trained on."""
    chosen = np.isin(np.arange(n), range(n) if train is None else train)
    return GraphData(
        x=csr_array(np.eye(n) if x is None else x, dtype=np.float32),
        edges=sorted_edges(np.array(edges).reshape(-1, 2)),
        y=np.zeros(n, dtype=np.int64) if y is None else np.array(y, dtype=np.int64),
        train=chosen,
        val=np.zeros(n, dtype=np.bool_),
        test=np.zeros(n, dtype=np.bool_),
        num_classes=2,
    )


def whole_karate():
    """The karate club with every node trained on."""
    graph = load_graph("karate")
    every = np.ones(34, dtype=np.bool_)
    return replace(graph, train=every, val=~every, test=~every)


@cache
def trained(backbone, graph="karate"):
    """A trained network; nobody writes to it."""
    return train(load_graph(graph), backbone)


def solved(graph, l2=1e-2):
    """A linear network without bias at the minimum of its loss, in float64."""
    model = GraphModel(Sgc(bias=False), graph, l2=l2)
    objective = regularized_node_loss(model, np.flatnonzero(graph.train))
    params = torch.zeros(model.size, dtype=torch.float64)
    for _ in range(30):
        gradient = objective.gradient(params)
        if gradient.norm() < 1e-12:
            break
        step = conjugate_gradient(objective.hessian(params), gradient, tolerance=1e-12)
        params = params - step.x
    return TrainedGraph(
        model=model,
        params=params,
        recipe=default_recipe(model.backbone),
        rng=RngTree(0),
    )
