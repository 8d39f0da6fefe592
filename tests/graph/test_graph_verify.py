"""Verdicts: a retrained network is not accused, an unchanged one not acquitted."""

import json
import math
import pickle
from dataclasses import replace

import numpy as np
import pytest
from small_graphs import made_of, trained

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import InvalidArgumentError, MissingDataError
from dfl_unlearn.graph import verify
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.evidence.gradient_attribution import Explanation, explain
from dfl_unlearn.graph.evidence.membership_attacks import MembershipAttackResult
from dfl_unlearn.graph.evidence.outputs_and_explanations import ModelEvidence
from dfl_unlearn.graph.evidence.retraining_distance import (
    Measured,
    memory_of,
    of_numbers,
    tau,
)
from dfl_unlearn.graph.forget import forget
from dfl_unlearn.graph.networks.models import Sgc
from dfl_unlearn.graph.training import default_recipe, train
from dfl_unlearn.graph.verify import Verifier
from dfl_unlearn.unlearning.methods.retrain import Retrain

FRESH = Retrain(coupled=False, seed_offset=1)
REQUESTS = [
    ForgetRequest.graph(nodes=[0, 32]),
    ForgetRequest.graph(nodes=[5], features="all"),
    ForgetRequest.graph(edges=[(0, 1), (32, 33)]),
    ForgetRequest.graph(nodes=[2], edges=[(32, 33)]),
]


@pytest.fixture(scope="module")
def verifier():
    return Verifier(references=3, anchors=5)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("request_", REQUESTS, ids=lambda r: r.kind)
def test_on_a_small_graph_nobody_is_judged_wrongly(verifier, request_, tmp_path):
    before = trained("sgc")
    again = forget(before, request_, FRESH)
    references = verifier.retrained(again)
    innocent = verifier.verify(again, references)
    guilty = verifier.verify(forget(before, request_, "original"), references)
    assert innocent.label != "residual"
    assert guilty.label in ("residual", "inconclusive")
    assert "weights_unchanged" in guilty.flags
    if guilty.label == "inconclusive":
        assert "nothing to verify" in guilty.reasons[0]
    stored = json.loads(guilty.save(tmp_path / "new").read_text())
    assert stored["format"] == 1
    assert set(stored["measures"]) == set(guilty.measures)


@pytest.mark.long
def test_references_are_asked_once_for_several_methods(monkeypatch):
    before, judge, asked = trained("sgc"), Verifier(references=3, anchors=5), []
    read = verify.probe_gnn
    monkeypatch.setattr(
        verify,
        "probe_gnn",
        lambda each, *rest, **more: asked.append(each) or read(each, *rest, **more),
    )
    again = forget(before, REQUESTS[0], FRESH)
    references = judge.retrained(again)
    judge.verify(again, references)
    asked.clear()
    done = forget(before, REQUESTS[0], "gif")
    second = judge.verify(done, references)
    assert asked == [done.after, done.after]  # on the graph as it was, and as it is
    fresh = Verifier(references=3, anchors=5).verify(done, references)
    assert replace(fresh, seconds=second.seconds) == second
    assert pickle.loads(pickle.dumps(judge)) == judge
    other = forget(before, REQUESTS[2], "gif")
    judge.verify(other, references)
    assert len(asked) > 9  # another request asks all of them


# A star around 0, a triangle, and nodes without neighbours.
STAR = [(0, 1), (0, 2), (0, 3)]
LONELY = {
    "the centre of a star": (STAR, {"nodes": [0]}),
    "a leaf": (STAR, {"nodes": [1]}),
    "a node without neighbours": (STAR, {"nodes": [7]}),
    "the last node of a class": (STAR, {"nodes": [4, 5, 6, 7]}),
    "one of a pair": ([(0, 1), (2, 3)], {"nodes": [0]}),
    "the only edge": ([(0, 1)], {"edges": [(0, 1)]}),
    "a node of a graph without edges": ([], {"nodes": [0]}),
    "features in a graph without edges": ([], {"nodes": [0], "features": "all"}),
}


def sparse_graph(edges, tests=range(8, 12)):
    graph = made_of(edges, 12, train=range(8), y=[0, 0, 0, 0, 1, 1, 1, 1, 0, 1, 0, 1])
    return replace(graph, test=np.isin(np.arange(12), list(tests)))


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize("case", LONELY)
def test_nodes_whose_neighbours_have_no_other_edges_get_a_verdict(case, verifier):
    edges, asked = LONELY[case]
    recipe = replace(default_recipe(Sgc()), epochs=20)
    before = train(sparse_graph(edges), "sgc", recipe=recipe)
    done = forget(before, ForgetRequest.graph(**asked), "original")
    report = verifier.verify(done)
    assert report.label in ("residual", "inconclusive")
    assert report.flags == ("weights_unchanged",)
    assert json.loads(report.to_json())["label"] == report.label


def test_without_edges_a_prediction_rests_on_none():
    model = trained("gcn").model
    alone = made_of([], 34)
    found = explain(model, trained("gcn").params, alone, np.array([3, 5]))
    assert found == [Explanation(3, frozenset()), Explanation(5, frozenset())]


def test_a_graph_without_test_nodes_has_no_accuracy_and_still_a_verdict(verifier):
    recipe = replace(default_recipe(Sgc()), epochs=20)
    before = train(sparse_graph(STAR, tests=()), "sgc", recipe=recipe)
    assert math.isnan(before.accuracy())
    done = forget(before, ForgetRequest.graph(nodes=[0]), "original")
    told = json.loads(verifier.verify(done).to_json())
    assert told["accuracy_before"] is told["accuracy_after"] is None
    assert told["accuracy_references"] == [None] * 3
    assert told["attack_before"] is None


def test_one_forgotten_node_proves_nothing_about_membership():
    assert MembershipAttackResult.of(np.array([1.0]), np.array([0.0])).doubt == 0.5
    many = MembershipAttackResult.of(np.arange(50) + 50.0, np.arange(50.0))
    assert (many.auc, many.doubt < 0.02) == (1.0, True)


def test_fewer_than_three_references_say_nothing(verifier):
    done = forget(trained("sgc"), REQUESTS[0], "original")
    with pytest.raises(InvalidArgumentError, match="at least 3, got 1"):
        verifier.verify(done, [trained("sgc")])


@pytest.mark.parametrize(
    ("count", "limit"), [(3, 8.04), (5, 4.10), (6, 3.63), (10, 2.96)]
)
def test_a_further_reference_stays_below_tau(count, limit):
    assert tau(count) == pytest.approx(limit, abs=5e-3)


def measured(z_before, z_after, progress=None, informative=False):
    return Measured(
        before=2.0,
        after=1.0,
        floor=1.0,
        spread=0.1,
        z_before=z_before,
        z_after=z_after,
        limit=7.0,
        progress=progress,
        informative=informative,
    )


@pytest.mark.parametrize(
    ("measures", "label"),
    [
        ([measured(20, 1, 1.0, True), measured(1, 5)], "forgotten"),
        ([measured(20, 8, 0.9, True), measured(1, 5)], "partial"),
        ([measured(20, 19, 0.1, True), measured(9, 1, 1.0)], "residual"),
        # It forgot, and still is like no retrained network: what shows that, decides.
        ([measured(20, 1, 1.0, True), measured(1, 40)], "diverged"),
        ([measured(20, 9, 0.6, True), measured(10, 14, -0.1)], "residual"),
        ([measured(20, 80, -2.0, True)], "diverged"),
        ([measured(1, 40)], "diverged"),
        ([measured(8, 1, 1.0)], "inconclusive"),
        ([measured(8, 8, 0.0)], "residual"),
    ],
)
def test_labels_follow_from_distance_and_progress(verifier, measures, label):
    named = {str(k): each for k, each in enumerate(measures)}
    assert verifier._decide_verdict(named)[0] == label


def test_a_number_is_held_against_the_references_own_numbers():
    # References at -1, 0 and 1: mean 0, deviation 1.
    found = of_numbers(np.array([9.0, -2.0, -1.0, 0.0, 1.0]))
    assert (found.z_before, found.z_after) == (9, 2)
    assert found.floor == 1  # each from the mean of the other two: 1.5, 0, 1.5
    judged = found.judged(tau=4.0, limit=5.0)
    assert judged.progress == (9 - 2) / (9 - 1)
    assert judged.informative
    assert not found.judged(tau=4.0, limit=5.1).informative
    assert found.judged(tau=9.1, limit=10.0).progress is None


def reading(log_probability):
    return ModelEvidence(
        heat=np.zeros(0),
        forgotten=np.zeros(0),
        explanations=[],
        rules=None,
        log_probability=log_probability,
        accuracy=1.0,
    )


def test_the_spread_of_memory_is_that_of_its_nodes_and_holds():
    """1,000 times five references and one more, whose nodes vary on their own."""
    graph = made_of([(k, k + 1) for k in range(0, 80, 2)], 200)  # pairs hang together
    members, strangers = np.arange(100), np.arange(100, 200)
    rng, far, freedoms = np.random.default_rng(0), 0, []
    for _ in range(1000):
        said = rng.normal(size=(7, 200)) + rng.normal(size=(7, 1))
        said[:, 1:80:2] = said[:, 0:80:2]
        found, freedom = memory_of(list(map(reading, said)), members, strangers, graph)
        far += found.z_after > tau(5, confidence=0.95, freedom=freedom)
        freedoms.append(freedom)
    assert 70 < far < 130  # one in 20 on either side
    assert np.mean(freedoms) > 100


def test_nodes_that_all_hang_together_are_one():
    graph = made_of([(k, k + 1) for k in range(9)], 10)
    said = np.random.default_rng(0).normal(size=(7, 10))
    found, freedom = memory_of(
        list(map(reading, said)), np.arange(5), np.arange(5, 10), graph
    )
    numbers = said[:, :5].mean(axis=1) - said[:, 5:].mean(axis=1)
    assert found.spread == pytest.approx(numbers[2:].std(ddof=1))
    assert found.z_before == pytest.approx(
        abs(numbers[0] - numbers[2:].mean()) / found.spread
    )
    assert freedom == pytest.approx(4)


@pytest.mark.long
def test_memory_votes_where_nodes_that_were_trained_on_go(verifier):
    for request, there in ((REQUESTS[0], True), (REQUESTS[2], False)):
        report = verifier.verify(forget(trained("sgc"), request, "original"))
        assert ("memory" in report.measures) == there
        # Asked about what is left, nobody attributes anything to what went.
        assert report.deployed_measures["residual-attribution"].after == 0


@pytest.mark.slow
@pytest.mark.data
def test_on_cora_a_retrained_network_has_forgotten_and_the_original_has_not():
    try:
        graph = load_graph("cora")
    except MissingDataError as error:
        pytest.skip(str(error))
    before = train(graph, "gcn")
    rows = np.flatnonzero(graph.train)
    nodes = np.random.default_rng(0).choice(rows, len(rows) // 20, replace=False)
    request, judge = ForgetRequest.graph(nodes=nodes), Verifier(references=6)
    again = forget(before, request, FRESH)
    references = judge.retrained(again)
    assert judge.verify(again, references).label == "forgotten"
    # Deleted from the graph alone: no attribution is left there, which fools nobody.
    report = judge.verify(forget(before, request, "original"), references)
    assert report.label == "residual"
    assert report.deployed.residual_after == 0
    assert all(m.progress in (None, 0) for m in report.measures.values())
    assert replace(report, label="residual") == report
