"""Given mixing weights are used when asked for, and never ignored in silence."""

import json
import warnings
from functools import partial

import networkx as nx
import numpy as np
import pytest
import scipy.io
import scipy.sparse as sp
import torch
from typer.testing import CliRunner

from dfl_unlearn import (
    DSgd,
    FaultPlan,
    ForgetRequest,
    LocalSteps,
    PeerData,
    PushSum,
    SimulationConfig,
    Topology,
    load_run,
    load_topology,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.cli import app
from dfl_unlearn.engine.failures.fault_models import MessageLoss
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidMixingMatrixError,
    TopologyError,
)
from dfl_unlearn.topology.input_conversion import as_topology
from dfl_unlearn.topology.load_and_save import save_graph

SYMMETRIC = np.array([[4, 1, 0, 2], [1, 3, 3, 0], [0, 3, 3, 1], [2, 0, 1, 4]]) / 7
DIRECTED = np.array([np.roll([4, 2, 1, 0], k) for k in range(4)]) / 7
ROWS = np.array([[5, 2, 0, 0], [0, 1, 6, 0], [1, 0, 3, 3], [4, 0, 0, 3]]) / 7
WEIGHTS = {
    "symmetric": (SYMMETRIC, "doubly"),
    "directed": (DIRECTED, "doubly"),
    "rows": (ROWS, "row"),
    "columns": (ROWS.T, "column"),
    "no diagonal": (
        np.array([np.roll([0, 2, 3, 2], k) for k in range(4)]) / 7,
        "doubly",
    ),
}
DATA = PeerData.load("gaussian-classes", peers=4, partition="dirichlet", seed=0)


def graph_of(weights):
    kind = nx.Graph if np.array_equal(weights, weights.T) else nx.DiGraph
    return nx.from_numpy_array(weights.T, create_using=kind)


def assert_weights(topology, expected, atol=1e-15):
    np.testing.assert_allclose(topology.weights.toarray(), expected, rtol=0, atol=atol)


def refusal(build):
    with pytest.raises(TopologyError, match="must come with a mixing rule") as caught:
        build()
    return str(caught.value)


# --- sources and rounding ---------------------------------------------------------

OBJECTS = {
    "graph": graph_of,
    "array": np.asarray,
    "sparse": sp.coo_matrix,
    "tensor": lambda weights: torch.tensor(weights, requires_grad=True),
    "sparse tensor": lambda weights: torch.tensor(weights).to_sparse(),
}
FILES = {
    "npy": np.save,
    "csv": partial(np.savetxt, delimiter=","),
    "mtx": lambda path, weights: scipy.io.mmwrite(path, sp.coo_array(weights)),
    "graphml": lambda path, weights: nx.write_graphml(graph_of(weights), path),
    "edges": lambda path, weights: nx.write_weighted_edgelist(graph_of(weights), path),
}
ROUNDINGS = {
    "exact": (lambda weights: weights, 0),
    "float32": (lambda weights: weights.astype(np.float32), 1e-7),
    "four decimals": (lambda weights: weights.round(4), 1e-4),
}


@pytest.mark.matrix(every=3)
@pytest.mark.parametrize("rounding", ROUNDINGS)
@pytest.mark.parametrize("case", WEIGHTS)
def test_every_source_gives_the_weights_without_their_rounding(
    tmp_path, case, rounding
):
    (weights, kind), (rounded, error) = WEIGHTS[case], ROUNDINGS[rounding]
    given, symmetric = rounded(weights), np.array_equal(weights, weights.T)
    found = [Topology.from_graph(form(given), "user") for form in OBJECTS.values()]
    found.append(
        Topology.from_graph(graph_of(weights), "user", matrix=torch.tensor(given))
    )
    for suffix, write in FILES.items():
        write(tmp_path / f"w.{suffix}", given)
        arcs = not symmetric and suffix in ("graphml", "edges")
        found.append(
            load_topology(tmp_path / f"w.{suffix}", mixing="user", directed=arcs)
        )
    for topology in found:
        assert_weights(topology, weights, atol=error)
        used = topology.weights.toarray()
        assert (topology.stochastic, topology.directed) == (kind, not symmetric)
        assert np.array_equal(used == 0, weights == 0)
        assert np.array_equal(used, used.T) == symmetric
        for axis in {"doubly": (0, 1), "row": (1,), "column": (0,)}[kind]:
            assert abs(used.sum(axis=axis) - 1).max() < 1e-14


@pytest.mark.parametrize(
    "graph",
    [nx.barabasi_albert_graph(300, 3, seed=0), nx.star_graph(150), nx.path_graph(900)],
    ids=["hubs", "star", "path"],
)
def test_rounding_is_repaired_on_large_and_slowly_mixing_graphs(graph):
    exact = Topology.from_graph(graph).weights.toarray()
    found = Topology.from_graph(exact.round(4), "user")
    assert found.stochastic == "doubly"
    assert_weights(found, exact, atol=3e-4)


def test_sums_within_the_tolerance_keep_their_bits():
    weights = SYMMETRIC + np.diag([5e-11, 0, -5e-11, 0])
    found = Topology.from_graph(nx.cycle_graph(4), "user", matrix=weights)
    assert_weights(found, weights, atol=0)


def test_float32_noise_makes_no_negative_weight_and_no_direction():
    exact = WEIGHTS["no diagonal"][0]
    noisy = exact - 6e-8 * np.eye(4) + 3e-8 * np.triu(exact)
    found = Topology.from_graph(noisy, "user")
    assert not found.directed
    assert not found.weights.diagonal().any()
    assert_weights(found, exact, atol=1e-7)


@pytest.mark.parametrize(
    "weights",
    [SYMMETRIC * 0.999, np.full((3, 3), 0.33), np.full((200, 200), 0.999 / 200)],
)
def test_more_than_rounding_is_refused_until_it_is_normalized(weights):
    with pytest.raises(InvalidMixingMatrixError, match=r"got 0\.99.*normalize the"):
        Topology.from_graph(weights, "user")
    normalized = weights / weights.sum(axis=1, keepdims=True)
    assert_weights(Topology.from_graph(normalized, "user"), normalized)


@pytest.mark.parametrize("weights", [SYMMETRIC, DIRECTED])
def test_a_peer_without_a_self_loop_keeps_the_rest(weights):
    graph = graph_of(weights.round(4))
    graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    assert_weights(Topology.from_graph(graph, "user"), weights, atol=1e-4)
    refusal(lambda: as_topology(graph))


def test_a_mixing_weight_of_zero_is_no_edge():
    graph = graph_of(SYMMETRIC)
    graph.add_edge(0, 2, weight=0)
    found = Topology.from_graph(graph, "user")
    assert found.fingerprint() == Topology.from_graph(SYMMETRIC, "user").fingerprint()


def test_weights_that_leave_a_choice_are_refused():
    graph = graph_of(ROWS - np.diag(ROWS.diagonal()))
    with pytest.raises(InvalidMixingMatrixError, match="at peer 0; add self-loops"):
        Topology.from_graph(graph, "user")
    graph.add_weighted_edges_from((i, i, ROWS[i, i]) for i in range(4))
    assert_weights(Topology.from_graph(graph, "user"), ROWS)
    graph.add_edge(1, 3)
    with pytest.raises(InvalidMixingMatrixError, match="None from peer 1 to peer 3"):
        Topology.from_graph(graph, "user")


def test_weights_follow_their_peers_through_renumbering_and_saving(tmp_path):
    graph = nx.relabel_nodes(graph_of(ROWS), {0: 30, 1: 10, 2: 40, 3: 20})
    graph.add_edge(5, 5, weight=1.0)
    found = Topology.from_graph(graph, "user", largest_component=True)
    assert_weights(found, ROWS[np.ix_([1, 3, 0, 2], [1, 3, 0, 2])])
    save_graph(found, tmp_path / "g.graphml")
    again = load_topology(tmp_path / "g.graphml", mixing="user", directed=True)
    assert again.fingerprint() == found.fingerprint()


@pytest.mark.parametrize(
    ("text", "weights"),
    [
        ("0.75 0.25\n0.25 0.75\n", [[6, 2], [2, 6]]),
        (".5,.25,.25\n.125,.5,.375\n.5,.25,.25\n", [[4, 2, 2], [1, 4, 3], [4, 2, 2]]),
        (
            "%MatrixMarket matrix coordinate real general\n2 2 4\n"
            "1 1 .75\n1 2 .25\n2 1 .5\n2 2 .5\n",
            [[6, 2], [4, 4]],
        ),
    ],
)
def test_a_matrix_is_not_taken_for_an_edge_list(tmp_path, text, weights):
    (tmp_path / "w.txt").write_text(text)
    assert_weights(
        load_topology(tmp_path / "w.txt", mixing="user"), np.divide(weights, 8)
    )


# --- weights that were not asked for ----------------------------------------------


@pytest.mark.parametrize("rounding", ROUNDINGS)
@pytest.mark.parametrize("source", [*OBJECTS, *FILES])
def test_weights_need_a_rule_and_both_remedies_work(tmp_path, source, rounding):
    weights = ROUNDINGS[rounding][0](SYMMETRIC)
    if source in OBJECTS:
        given, remedy = OBJECTS[source](weights), "from_graph(graph_or_matrix, 'user')"
        follow = Topology.from_graph
    else:
        given, remedy = tmp_path / f"w.{source}", "mixing='user' to load_topology"
        FILES[source](given, weights)
        follow = load_topology
    assert remedy in refusal(lambda: as_topology(given))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*dropped 4 self-loops")
        replaced = follow(given, mixing="metropolis-hastings")
    assert replaced.fingerprint() == load_topology("ring", n=4).fingerprint()
    assert_weights(follow(given, mixing="user"), SYMMETRIC, atol=1e-4)


def test_asymmetric_weights_name_the_rule_too():
    assert "'user'" in refusal(lambda: as_topology(graph_of(DIRECTED)))
    with pytest.raises(InvalidArgumentError, match=r"graph_or_matrix, 'user'\)"):
        as_topology(DIRECTED)


def test_other_weights_do_not_look_like_mixing_weights():
    with pytest.warns(UserWarning, match="dropped 4 self-loops") as caught:
        as_topology(SYMMETRIC * 1.5)
    assert len(caught) == 1


def test_a_schedule_rejects_the_weights_of_a_round():
    def first_round(network):
        config = SimulationConfig.plain(rounds=1, schedule=lambda t: network)
        return simulate("ring", DATA, "logistic", config).schedule.at(0)

    with pytest.raises(TopologyError, match=r"from_graph\(graph, 'user'\)"):
        first_round(graph_of(SYMMETRIC))
    assert_weights(first_round(Topology.from_graph(graph_of(ROWS), "user")), ROWS)
    pairs = np.kron(np.eye(2), [[0.75, 0.25], [0.25, 0.75]])
    graph = nx.Graph([(0, 1), (2, 3)])
    apart = Topology(graph=graph, weights=pairs, connected=False)
    assert_weights(first_round(apart), pairs)


# --- runs -------------------------------------------------------------------------


def trained(weights, rounds=4, folder=None, **settings):
    local = LocalSteps(batch_size=None, learning_rate=0.1)
    config = SimulationConfig.plain(
        rounds=rounds, dtype="float64", local=local, **settings
    )
    topology = Topology.from_graph(graph_of(weights), "user")
    return simulate(topology, DATA, "logistic", config, folder=folder)


@pytest.mark.parametrize("case", WEIGHTS)
def test_training_equals_a_loop_that_multiplies_by_the_matrix(case):
    weights, kind = WEIGHTS[case]
    settings = {"trainer": PushSum()} if kind == "column" else {}
    start, matrix = trained(weights, 1, **settings), torch.tensor(weights)
    model, mass = start.model, matrix.sum(dim=1, keepdim=True)
    sums = start.state.params * mass
    for _ in range(5):
        rows = (sums / mass).requires_grad_()
        losses = [model.sample_losses(rows[i], DATA.local(i)).mean() for i in range(4)]
        (sum(losses) + model.l2 / 2 * rows.square().sum()).backward()
        sums, mass = matrix @ (sums - 0.1 * rows.grad), matrix @ mass
    found = trained(weights, 6, **settings).state.params
    torch.testing.assert_close(found, sums / mass, rtol=0, atol=1e-12)


def test_push_sum_rejects_weights_that_it_would_replace():
    trained(ROWS, trainer=DSgd())
    trained(ROWS.T, trainer=PushSum())
    with pytest.raises(InvalidArgumentError, match=r"use trainer=DSgd\(\)"):
        trained(ROWS, trainer=PushSum())


@pytest.mark.parametrize("weights", [SYMMETRIC, ROWS])
def test_a_run_is_opened_and_resumed_with_its_weights(tmp_path, weights):
    first = trained(weights.round(4), 2, tmp_path / "run")
    assert load_run(first.folder).topology.fingerprint() == first.topology.fingerprint()
    resumed = resume(first.folder, rounds=5)
    assert_weights(resumed.topology, weights, atol=1e-4)
    assert torch.equal(resumed.state.params, trained(weights.round(4), 5).state.params)


@pytest.mark.usefixtures("one_figure")
@pytest.mark.long
def test_the_command_line_follows_the_remedy(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savetxt("w.csv", SYMMETRIC, fmt="%.4f", delimiter=",")
    text = '[data]\nuse="gaussian-classes"\n[training]\nconverge = false\nrounds=2\n'
    text += '[topology]\nuse="w.csv"\n'
    (tmp_path / "plain.toml").write_text(text)
    (tmp_path / "asked.toml").write_text(text + 'mixing="user"\n')

    def topology(*words):
        result = CliRunner().invoke(app, ["run", *words, "--json"])
        assert result.exit_code == 0, result.output
        return load_run(json.loads(result.stdout)["folder"]).topology

    refused = CliRunner().invoke(app, ["run", "plain.toml"]).exception
    assert "topology.mixing=user" in str(refused)
    assert_weights(topology("plain.toml", "topology.mixing=user"), SYMMETRIC, 1e-4)
    assert_weights(topology("asked.toml"), SYMMETRIC, 1e-4)


LEAVE = ForgetRequest.whole_peer(3, departure="leave")
SAMPLES = DATA.local(0).inputs, DATA.local(0).labels


def test_leaving_and_joining_change_only_the_neighbours_weights(tmp_path):
    left = unlearn(trained(SYMMETRIC.round(4)), LEAVE, "retrain").as_run().topology
    expected = np.array([[6, 1, 0, 0], [1, 3, 3, 0], [0, 3, 4, 0], [0, 0, 0, 7]]) / 7
    assert_weights(left, expected, atol=1e-4)
    run = trained(SYMMETRIC.round(4), folder=tmp_path / "run")
    run.join(SAMPLES, neighbors=[0]).train(2)
    expected = np.pad(SYMMETRIC, (0, 1))
    expected[np.ix_([0, 4], [0, 4])] = np.array([[2, 2], [2, 5]]) / 7
    assert_weights(load_run(run.folder).topology, expected, atol=1e-4)


@pytest.mark.parametrize("weights", [DIRECTED, ROWS])
def test_events_that_need_symmetric_weights_refuse_others(weights):
    run = trained(weights)
    with pytest.raises(TopologyError, match=r"symmetric weights.*departure='relay'"):
        unlearn(run, LEAVE, "retrain")
    with pytest.raises(TopologyError, match="symmetric weights for a peer to join"):
        run.join(SAMPLES, neighbors=[0])
    with pytest.raises(InvalidArgumentError, match="not symmetric"):
        trained(weights, faults=FaultPlan(models=(MessageLoss(p=0.3),)))


@pytest.mark.parametrize(
    ("weights", "policy"), [(SYMMETRIC, "symmetric_drop"), (ROWS, "self")]
)
def test_a_lost_message_moves_its_given_weight_to_the_diagonal(weights, policy):
    faults = FaultPlan(models=(MessageLoss(p=0.3),), weight_policy=policy)
    run = trained(weights.round(4), 8, faults=faults)
    rounds = np.array([run.faults().at(t).topology.weights.toarray() for t in range(8)])
    edges = (weights > 0) & ~np.eye(4, dtype=bool)
    lost = rounds[:, edges] == 0
    assert 0 < lost.mean() < 1
    np.testing.assert_allclose(rounds[:, edges], ~lost * weights[edges], atol=1e-4)
    np.testing.assert_allclose(rounds.sum(axis=2), 1, rtol=1e-14)
