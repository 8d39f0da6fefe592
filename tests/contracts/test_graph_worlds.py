"""Claims of graph methods against two worlds that differ only in what is forgotten.

Every registered method that can claim anything about a graph network is asked, and
nothing here knows how it works: a new one is held to the same by being there.
"""

from dataclasses import fields, is_dataclass, replace
from itertools import combinations

import numpy as np
import pytest
import torch
from scipy.sparse import csr_array
from test_graph_methods import SMALL

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.graph.data import GraphData, sorted_edges
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.forget import forget
from dfl_unlearn.graph.networks.logistic import (
    Logistic,
    OneVsRestObjective,
    weight_matrix,
)
from dfl_unlearn.graph.training import train
from dfl_unlearn.unlearning.methods.retrain import Retrain
from dfl_unlearn.unlearning.single_model.interface import Budget, methods, uses_of

pytestmark = pytest.mark.usefixtures("short_graph_training")

GONE = 5
"""The node whose data the worlds differ in; it is trained on."""


def can_claim(name):
    """Whether a method's certificate can be about a graph network."""
    kind = methods.get(name)
    if GraphData in getattr(kind, "data_types", ()) or kind is Retrain:
        return hasattr(kind, "claim")
    return hasattr(kind, "claim") and "history" not in uses_of(methods.build(name))


NAMES = [name for name in methods if can_claim(name)]
NOISED = [name for name in NAMES if methods.get(name).claim != "exact"]
REQUESTS = {
    "nodes": [{"nodes": [GONE]}, {"nodes": [16]}, {"nodes": [0]}],
    "edges": [{"edges": [(0, 1)]}, {"edges": [(32, 33)]}, {"edges": [(0, 2)]}],
}


def built(name):
    return methods.build(name, **SMALL.get(name, {}))


def kind_of(name):
    """What a method is asked to forget: nodes if it can."""
    return (
        "nodes" if "nodes" in getattr(methods.get(name), "kinds", "nodes") else "edges"
    )


def asked(name, number):
    return ForgetRequest.graph(**REQUESTS[kind_of(name)][number])


def network(graph, name, backbone="sgc", seed=0):
    recipe = (
        getattr(methods.get(name), "trained_by", None) if backbone == "sgc" else None
    )
    return train(graph, backbone, recipe=recipe and recipe(), l2=0.1, seed=seed)


def like(name):
    """A method that forgets nodes of the networks that this one serves."""
    if kind_of(name) == "nodes":
        return name
    trained_by = getattr(methods.get(name), "trained_by", None)
    return next(
        other
        for other in NOISED
        if kind_of(other) == "nodes"
        and getattr(methods.get(other), "trained_by", None) is trained_by
    )


def other_world(graph, what, size):
    """The same graph with other data of the node that goes."""
    if what == "features":
        x = graph.x.toarray()
        x[GONE, [0, GONE]] = 1, size
        return replace(graph, x=csr_array(x.astype(np.float32)))
    if what == "class":
        y = graph.y.copy()
        y[GONE] = 1 - y[GONE]
        return replace(graph, y=y)
    own = (graph.edges == GONE).any(axis=1)
    moved = [(GONE, node) for node in (20, 25, 30, 33)]
    return replace(graph, edges=sorted_edges(np.vstack([graph.edges[~own], moved])))


def released(trained):
    """Parameters, in the space where the method's noise is added."""
    if not isinstance(trained.recipe, Logistic):
        return trained.params.double()
    graph, weights = trained.graph, weight_matrix(trained.model, trained.params)
    silent = torch.zeros_like(weights)
    loss = OneVsRestObjective.of(
        trained.model, graph.train, trained.recipe.penalty, silent
    )
    return loss.gradient(weights).flatten()


def public(done, folder, name):
    """All that a certificate and a ledger show."""
    certificate, ledger = done.outcome.certificate, done.after.ledger
    ledger.save(folder / name)
    return (
        None if certificate is None else (certificate.to_text(), certificate.to_json()),
        (str(ledger), ledger.table(), (folder / name).read_bytes()),
        (done.after.params.shape, done.after.params.dtype),
    )


@pytest.mark.matrix
@pytest.mark.long
@pytest.mark.parametrize(
    ("what", "at"), [("features", 0), ("class", 0), ("edges", 0), ("features", 1)]
)
@pytest.mark.parametrize(
    ("name", "backbone"),
    [
        (name, backbone)
        for name in NAMES
        for backbone in ("sgc", "gcn")
        if backbone in getattr(methods.get(name), "backbones", {"sgc", "gcn"})
        and (backbone == "sgc" or name not in NOISED)
    ],
)
def test_two_worlds_look_alike_up_to_the_claim(name, backbone, what, at, tmp_path):
    here = load_graph("karate")
    assert here.train[GONE]
    size = 3.0 if name in NOISED else 1e8
    if (name, backbone, at) == ("graph-editor", "gcn", 1):
        # The first request refits the head with the node still in it. At 1e8, the
        # rounding error of H'H exceeds the penalty, so the method may refuse.
        size = 1e4
    there = other_world(here, what, size)
    steps = [(like(name), ForgetRequest.graph(nodes=[GONE])), (name, asked(name, 1))]
    worlds = []
    for place, graph in enumerate((here, there)):
        trained, seen = network(graph, name, backbone), []
        for method, request in steps if at == 0 else steps[::-1]:
            done = forget(trained, request, built(method))
            seen.append((done, public(done, tmp_path, f"{place}-{len(seen)}")))
            trained = done.after
        worlds.append(seen)
    for number, ((one, shown), (other, also)) in enumerate(zip(*worlds, strict=True)):
        assert shown == also
        certificate = one.outcome.certificate
        if certificate is None or number < at:  # the data are still in it
            continue
        if certificate.noise_std == 0:
            assert torch.equal(one.after.params, other.after.params)
            kept = other.outcome.personal
            for key, tensor in one.outcome.personal.items():
                assert torch.equal(tensor, kept[key]), key
            continue
        apart = float((released(one.after) - released(other.after)).norm())
        assert apart <= 2 * certificate.sensitivity * (1 + 1e-4)


def changed(value):
    """A method with one number among its fields a little different."""
    for field in fields(value):
        now = getattr(value, field.name)
        if is_dataclass(now):
            new = changed(now)
        elif isinstance(now, float):
            new = now * 1.01
        elif isinstance(now, int) and not isinstance(now, bool):
            new = now + 1
        else:
            continue
        if new is not None:
            return replace(value, **{field.name: new})
    return None


@pytest.mark.long
@pytest.mark.parametrize("name", NOISED)
def test_no_two_releases_share_their_noise(name):
    graph, method = load_graph("karate"), built(name)
    found = []
    for seed in (1, 2):
        before = network(graph, name, seed=seed)
        one = forget(before, asked(name, 0), method, seed=seed)
        two = forget(one.after, asked(name, 1), method, seed=seed)
        others = [
            two,
            forget(two.after, asked(name, 2), method, seed=seed),
            forget(before, asked(name, 1), method, seed=seed),
            forget(before, asked(name, 0), changed(method), seed=seed),
            forget(
                before, asked(name, 0), method, seed=seed, budget=Budget(max_steps=9)
            ),
        ]
        assert all(each.outcome.certificate.noise_std > 0 for each in (one, *others))
        found.append(
            [released(each) for each in (before, one.after, *(o.after for o in others))]
        )
    # What two seeds make of one attempt differs by its noise, whatever it hides.
    noises = [a - b for a, b in zip(*found, strict=True)]
    for one, other in combinations(noises, 2):
        alike = float(torch.corrcoef(torch.stack([one, other]))[0, 1])
        assert abs(alike) < 0.5


@pytest.mark.parametrize("name", NOISED)
def test_the_same_attempt_is_the_same_release(name):
    before = network(load_graph("karate"), name)
    one, other = (forget(before, asked(name, 0), built(name)) for _ in range(2))
    assert torch.equal(one.after.params, other.after.params)
    assert before.ledger.entries == ()
    assert before.carried == ()
