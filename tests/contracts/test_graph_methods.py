"""What every registered method for graphs must do, whatever it is asked and of whom."""

import numpy as np
import pytest
import torch

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import UnsupportedModelError, UnsupportedRequestError
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.forget import forget
from dfl_unlearn.graph.training import train
from dfl_unlearn.unlearning.single_model.interface import methods, takes_rows
from dfl_unlearn.unlearning.single_model.train_from_scratch import TrainingRecipe

pytestmark = pytest.mark.usefixtures("short_graph_training")

SMALL = {
    "graph-eraser": {
        "shards": 2,
        "partition": "random",
        "recipe": TrainingRecipe(epochs=4, batch_size=None),
    },
    "gnn-delete": {"epochs": 5},
    "sisa": {"recipe": TrainingRecipe(epochs=4)},
}
"""What is enough on a graph of 34 nodes."""

NAMES = [name for name in methods if not takes_rows(methods.get(name))]
ALL = {"nodes", "node_features", "edges", "subgraph"}
EVERY = {"sgc", "gcn", "gat"}
SERVED = {
    "graph-editor": (ALL, EVERY),
    "gnn-delete": (ALL, {"gcn", "gat"}),
    "idea": (ALL, EVERY),
    "gif": (ALL, EVERY),
    "cgu": (ALL, {"sgc"}),
    "ceu": ({"edges"}, EVERY),
    "graph-eraser": (ALL, EVERY),
}
"""Requests and networks that each method serves."""

REQUESTS = {
    "nodes": ForgetRequest.graph(nodes=[5, 16]),
    "node_features": ForgetRequest.graph(nodes=[5], features=[5]),
    "edges": ForgetRequest.graph(edges=[(0, 1)]),
    "subgraph": ForgetRequest.graph(nodes=[5], edges=[(32, 33)]),
}


@pytest.fixture(scope="module", params=["sgc", "gcn", "gat"])
def network(request):
    return request.param, train(load_graph("karate"), request.param)


@pytest.mark.matrix
@pytest.mark.long
@pytest.mark.parametrize("kind", REQUESTS)
@pytest.mark.parametrize("name", NAMES)
def test_it_serves_what_it_says_and_refuses_the_rest(network, name, kind):
    backbone, before = network
    entry, request = methods.get(name), REQUESTS[kind]
    kept, graph = before.params.clone(), before.graph.fingerprint()
    if kind not in entry.kinds or backbone not in entry.backbones:
        served = entry.kinds if kind not in entry.kinds else entry.backbones
        with pytest.raises(UnsupportedRequestError) as refusal:
            forget(before, request, name)
        assert all(each in str(refusal.value) for each in served)
        return
    if backbone == "sgc" and hasattr(entry, "trained_by"):
        with pytest.raises(UnsupportedModelError, match="recipe"):
            forget(before, request, name)
        before = train(before.graph, backbone, recipe=entry.trained_by())
        kept = before.params.clone()
    method = methods.build(name, **SMALL.get(name, {}))
    done = forget(before, request, method, seed=1)
    again = forget(before, request, method, seed=1)
    assert torch.equal(done.after.params, again.after.params)
    assert torch.equal(before.params, kept)
    assert before.graph.fingerprint() == graph
    assert done.after.params.dtype == before.params.dtype
    assert bool(done.after.params.isfinite().all())
    assert done.after.graph.fingerprint() == again.after.graph.fingerprint() != graph
    certificate, claim = done.outcome.certificate, getattr(entry, "claim", None)
    if certificate is not None:
        assert claim in ("exact", "certified")
        if claim != "exact":
            assert before.model.convex or certificate.status == "heuristic"
    assert done.outcome.cost.wall_seconds > 0
    with torch.no_grad():
        assert bool(done.after.model.logits(done.after.params).isfinite().all())


@pytest.mark.parametrize("name", NAMES)
def test_it_documents_itself(name):
    assert methods.help(name).endswith(".")


def test_every_method_serves_these_requests_and_networks():
    found = {
        n: (set(methods.get(n).kinds), set(methods.get(n).backbones)) for n in NAMES
    }
    assert found == SERVED


@pytest.mark.long
@pytest.mark.parametrize("name", NAMES)
def test_two_requests_follow_each_other(name):
    method, graph = methods.build(name, **SMALL.get(name, {})), load_graph("karate")
    before = train(graph, "gcn")
    if hasattr(method, "trained_by"):
        before = train(graph, "sgc", recipe=method.trained_by())
    kind = "nodes" if "nodes" in method.kinds else "edges"
    more = {"nodes": {"nodes": [0]}, "edges": {"edges": [(32, 33)]}}[kind]
    first = forget(before, REQUESTS[kind], method)
    then = forget(first.after, ForgetRequest.graph(**more), method).after.graph
    if kind == "nodes":
        assert np.flatnonzero(~then.alive).tolist() == [0, 5, 16]
    else:
        assert len(then.edges) == len(graph.edges) - 2
