"""Graph requests go through the same calls as requests for samples."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
import torch
from scipy.sparse import csr_array

from dfl_unlearn import (
    AtPeer,
    EvaluationView,
    FineTune,
    ForgetRequest,
    LocalSteps,
    SimulationConfig,
    benchmark,
    commit_outcome,
    compare,
    evaluate,
    load_run,
    simulate,
    unlearn,
    write_report,
)
from dfl_unlearn.errors import (
    DataMismatchError,
    InvalidArgumentError,
    InvalidForgetSetError,
    UnsupportedModelError,
    UnsupportedRequestError,
)
from dfl_unlearn.graph import (
    Gcn,
    GraphEditor,
    GraphParts,
    Verifier,
    load_graph,
    peers_of,
)
from dfl_unlearn.graph.data import apply_request, sorted_edges
from dfl_unlearn.graph.evidence.retraining_distance import MEASURES
from dfl_unlearn.graph.forget import forget
from dfl_unlearn.graph.methods.graph_eraser import GraphEraser
from dfl_unlearn.graph.networks.ridge import Ridge
from dfl_unlearn.graph.training import train
from dfl_unlearn.tracing.exact_influence import leave_out, track_influence
from dfl_unlearn.unlearning.contracts import unlearners
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

TEST = np.arange(34) % 4 == 3
GRAPH = replace(load_graph("karate"), train=~TEST, test=TEST, val=np.zeros(34, bool))
OWNER = np.repeat([1, 0, 2], [16, 7, 11])
NODES = ForgetRequest.graph(1, nodes=[2, 3, 13])  # node 3 is a test node
EDGES = ForgetRequest.graph(1, edges=[(0, 1), (4, 10)])
FEATURES = ForgetRequest.graph(2, nodes=[32, 33], features=[5, 32, 33])
REQUESTS = {"nodes": NODES, "edges": EDGES, "features": FEATURES}
GCN = Gcn(hidden=6, dropout=0)
CONFIG = SimulationConfig.plain(
    rounds=6, local=LocalSteps(batch_size=None, learning_rate=0.5)
)


def inputs(graph=GRAPH, backbone=GCN):
    data, model = peers_of(GraphParts(graph=graph, owner=OWNER, peers=3), backbone)
    return {"data": data, "model": model}


def network(graph=GRAPH, backbone=GCN, config=CONFIG, **options):
    return simulate("path", *inputs(graph, backbone).values(), config, **options)


def other_world():
    """Other features, labels and edges at the forgotten nodes."""
    nodes, x, y = list(NODES.items[0]), GRAPH.x.toarray(), GRAPH.y.copy()
    x[nodes], y[nodes] = 7.0, 1 - y[nodes]
    kept = GRAPH.edges[~np.isin(GRAPH.edges, nodes).any(axis=1)]
    edges = sorted_edges(np.vstack([kept, [(2, 5), (3, 6), (13, 14), (13, 30)]]))
    return replace(GRAPH, x=csr_array(x), y=y, edges=edges)


@pytest.fixture(scope="module")
def run():
    return network()


@pytest.mark.matrix(every=3)
@pytest.mark.usefixtures("short_walks")
@pytest.mark.parametrize(
    ("protocol", "backbone", "exact"),
    [
        ("retrain", GCN, True),
        ("retrain", "gat", True),
        ("fast-retrain", GCN, True),
        ("fast-retrain", "gat", True),
        ("fast-retrain", "sgc", True),
        ("graph-editor", "sgc", True),
        ("graph-editor", GCN, False),
        ("fine-tune", GCN, False),
    ],
)
def test_exact_results_are_the_same_in_two_worlds(protocol, backbone, exact):
    config = SimulationConfig.plain(
        rounds=3, local=LocalSteps(batch_size=4, momentum=0.9)
    )
    runs = [network(graph, backbone, config) for graph in (GRAPH, other_world())]
    assert not runs[0].state.params.equal(runs[1].state.params)
    outcomes = [unlearn(each, NODES, protocol) for each in runs]
    one, other = (each.as_run().train(2).state.params for each in outcomes)
    assert one.equal(other) == exact
    assert outcomes[0].certificate == outcomes[1].certificate
    assert getattr(outcomes[0].certificate, "status", None) == (
        "exact" if exact else None
    )


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("kind", REQUESTS)
def test_every_reference_is_a_network_that_never_had_the_data(run, kind):
    request = REQUESTS[kind]
    expected = network(apply_request(GRAPH, request)[0]).state.params
    assert not torch.allclose(run.state.params, expected, atol=1e-3)
    for result in (
        unlearn(run, request, "retrain"),
        unlearn(run, request, "gif", reference=True).reference,
        compare(run, request, "gif").outcomes[0].reference,
        leave_out(run, request),
    ):
        torch.testing.assert_close(result.state.params, expected)


def test_features_that_derive_from_the_graph_weaken_the_certificate():
    derived = load_graph("karate", features="structural")
    run = network(replace(GRAPH, x=derived.x, conditions=derived.conditions))
    assert unlearn(run, NODES, "retrain").certificate.status != "exact"


def test_graph_editor_gives_every_peer_the_fit_on_the_whole_remaining_graph():
    outcome = unlearn(network(backbone="sgc"), NODES, GraphEditor())
    expected = train(outcome.as_run().model.graph, "sgc", recipe=Ridge()).params
    torch.testing.assert_close(outcome.state.params, expected.float().expand(3, -1))
    assert (outcome.cost.messages, outcome.cost.computing_peers) == (4, 3)
    assert outcome.cost.payload_bytes >= 4 * 8 * 35 * (35 + 2)


def test_the_owners_step_reaches_every_peer(run):
    alone, shared = (
        unlearn(run, NODES, AtPeer(method="gif", reentry=reentry))
        for reentry in ("requester", "delta")
    )
    step = alone.state.params - run.state.params
    assert step.any(dim=1).tolist() == [False, True, False]
    torch.testing.assert_close(shared.state.params, run.state.params + step[1] / 3)
    assert (alone.cost.messages, shared.cost.messages) == (0, 2)


@pytest.mark.parametrize(
    "method", ["gnn-delete", GraphEraser(shards=2, partition="random")]
)
def test_a_result_that_cannot_be_shared_stays_with_the_owner(run, method):
    result = compare(run, NODES, [method], reference=False)
    (outcome,) = result.outcomes
    assert any("stays with the owner" in note for note in result.notes)
    assert outcome.state.params.equal(run.state.params)
    view, nodes = EvaluationView.of(outcome), run.data.store
    changed = view.losses(nodes) != view.at("before").losses(nodes)
    assert changed.any(dim=1).tolist() == [False, True, False]
    ((_, before),), ((_, after),) = (
        view.at(x).predictions(nodes) for x in ("before", "after")
    )
    assert (before != after).flatten(1).any(dim=1).tolist() == [False, True, False]


def test_the_owner_reads_no_other_peers_nodes(run):
    x = csr_array(np.where((OWNER == 1)[:, None], GRAPH.x.toarray(), np.float32(3)))
    other = replace(run, model=inputs(replace(GRAPH, x=x))["model"])
    results = [unlearn(each, NODES, "gnn-delete").personal for each in (run, other)]
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.matrix(cover=())
@pytest.mark.usefixtures("short_walks")
@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "second"),
    list(pairwise(["retrain", "gnn-delete", "idea", "graph-editor", "fine-tune"])),
)
def test_a_stored_sequence_equals_that_in_memory(run, tmp_path, first, second):
    folder, nodes = tmp_path / "run", torch.arange(34.0)[:, None]
    stored, graph = network(folder=folder), run.model.graph
    for request, protocol in ((EDGES, first), (NODES, second), (FEATURES, first)):
        unlearn(stored, request, protocol, folder=folder)
        commit_outcome(*load_outcomes(stored)).erase()
        stored = load_run(folder, **inputs()).train(1)
        run = unlearn(run, request, protocol).as_run().train(1)
        graph, _ = apply_request(graph, request)
        assert np.array_equal(stored.model.graph.edges, graph.edges)
        assert (stored.model.graph.x != graph.x).nnz == 0
        for peer in range(3):
            assert stored.module(peer)(nodes).equal(run.module(peer)(nodes))


def test_an_erased_run_opens_without_the_forgotten_nodes_but_needs_the_rest(tmp_path):
    folder = tmp_path / "run"
    committed = commit_outcome(unlearn(network(folder=folder), NODES, "retrain"))
    assert "that graph requests name" in committed.erase().receipt
    expected = unlearn(committed, EDGES, "retrain").state.params
    for graph in (other_world(), apply_request(GRAPH, NODES)[0]):
        loaded = load_run(folder, **inputs(graph))
        assert unlearn(loaded, EDGES, "retrain").state.params.equal(expected)
    with pytest.raises(DataMismatchError, match="the run's graph"):
        load_run(folder, **inputs(apply_request(GRAPH, EDGES)[0]))


def test_a_run_saved_after_a_request_keeps_its_graph(run, tmp_path):
    after = unlearn(run, [EDGES, FEATURES], "fine-tune").as_run().save(tmp_path / "run")
    graph = load_run(after.folder, **inputs()).model.graph
    assert graph.fingerprint() == after.model.graph.fingerprint()
    assert len(graph.edges) == len(run.model.graph.edges) - 2


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("kind", REQUESTS)
def test_benchmark_agrees_with_unlearn(run, kind):
    request, protocols = REQUESTS[kind], ["gnn-delete", "retrain"]
    result = benchmark(
        "path",
        **inputs(),
        request=request,
        protocols=protocols,
        config=CONFIG,
        metrics="parameter-distance",
        progress=False,
    )
    outcome = unlearn(run, request, "gnn-delete", reference=True)
    distance = evaluate(outcome, "parameter-distance", "after").rows[0]["value"]
    assert distance > 0
    assert f"{distance:.3g}" in str(result)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("kind", ["nodes", "edges"])
def test_table_and_report_show_the_verdicts(run, tmp_path, kind):
    result = compare(run, REQUESTS[kind], ["retrain", "gnn-delete"])
    report = Verifier().verify(result.outcomes[1])
    assert result.to_frame()["verdict"].iloc[-1] == report.label
    assert "verdict" in str(result)
    assert MEASURES.keys() - report.measures.keys() == (
        {"memory"} if kind == "edges" else set()
    )
    assert (
        report.measures_html()
        in write_report(result, tmp_path / "report.html").read_text()
    )


@pytest.mark.long
def test_the_verifier_tells_retraining_from_a_peer_that_did_not_forget():
    y = GRAPH.y.copy()
    y[[2, 13]] = 1 - y[[2, 13]]  # these can only be memorized
    local = LocalSteps(batch_size=None, learning_rate=2.0)
    run = network(
        replace(GRAPH, y=y),
        "sgc",
        SimulationConfig.plain(rounds=60, evaluate_every=60, local=local),
    )
    retrained, verifier = unlearn(run, NODES, "retrain"), Verifier()
    references = verifier.retrained(retrained)
    assert verifier.verify(retrained, references).label == "forgotten"
    alone = unlearn(run, NODES, AtPeer(method="gif"))
    assert verifier.verify(alone, references, peer=0).label == "residual"
    with pytest.raises(InvalidArgumentError, match="another graph"):
        verifier.verify(alone, [run] * 3)


@pytest.mark.parametrize(
    "name",
    sorted(
        {*unlearners.names()}
        - {"retrain", "fine-tune", "fast-retrain", "newton-fisher"}
    ),
)
def test_protocols_for_samples_refuse(run, name):
    with pytest.raises(UnsupportedRequestError, match="use retrain, fine-tune or"):
        unlearn(run, NODES, name)


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda run: unlearn(run, NODES, FineTune(epsilon=1.0)), "epsilon: must be"),
        (
            lambda run: unlearn(run, [NODES, EDGES], "retrain", coalesce=True),
            "coalesced",
        ),
        (lambda run: unlearn(run.join(run.data.test, [0]), NODES, "gif"), "joined"),
        (
            lambda run: unlearn(run, ForgetRequest.whole_peer(0), "gif"),
            "got kind 'peer'",
        ),
        (
            lambda run: unlearn(run, ForgetRequest.graph(nodes=range(16, 23)), "gif"),
            "leave its owner",
        ),
        (lambda run: AtPeer(method="gnn-delete", reentry="delta"), "'pinned'"),
        (lambda run: track_influence(run, NODES), "about samples"),
        (lambda run: evaluate(unlearn(run, NODES, "gif"), "lira"), "about samples"),
    ],
)
def test_options_for_samples_refuse(run, call, words):
    with pytest.raises(UnsupportedRequestError, match=words):
        call(run)


def test_guarantees_for_a_single_model_are_refused():
    run = network(backbone="sgc")
    assert unlearn(run, NODES, "idea").certificate is None
    with pytest.raises(UnsupportedRequestError, match="release=None"):
        unlearn(run, NODES, AtPeer(method="idea"))
    with pytest.raises(UnsupportedModelError, match="Logistic"):
        unlearn(run, NODES, "cgu")
    with pytest.raises(TypeError, match="call unlearn"):
        forget(run, NODES)


@pytest.mark.parametrize(
    ("items", "words"),
    [
        ({"nodes": [0, 33]}, "index 33 of peer 2"),
        ({"nodes": [34]}, "has 34 nodes"),
        ({"nodes": [2]}, "forgotten already"),
        ({"edges": [(0, 2)]}, "edges of the graph"),
        ({"edges": [(0, 31)]}, "between peers"),
    ],
)
def test_a_request_names_what_its_owner_still_holds(run, items, words):
    with pytest.raises(InvalidForgetSetError, match=words):
        unlearn(run, [NODES, ForgetRequest.graph(1, **items)], "retrain")
