"""The lists and the defaults of a study are those that ``simulate`` would take."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

import dfl_unlearn as dfl
from dfl_unlearn import ForgetRequest, SimulationConfig, Sweep, benchmark
from dfl_unlearn.errors import ConfigError
from dfl_unlearn.experiment import read_experiment
from dfl_unlearn.experiment.sweeps.listed_values import named_values
from dfl_unlearn.graph import GraphParts, from_networkx, peers_of

pytestmark = pytest.mark.long

DATA = dfl.PeerData.load("gaussian-classes", peers=5, partition="dirichlet")
ARCS = nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (0, 2), (3, 2)])


def split_graph(scale=1.0):
    network = nx.planted_partition_graph(3, 12, 0.4, 0.05, seed=0)
    rng = np.random.default_rng(0)
    for v in network:
        features = scale * (rng.normal(size=4) + np.eye(4)[v // 12])
        network.nodes[v].update(y=v // 12, x=features)
    graph = from_networkx(network, "y", features="x")
    return GraphParts(graph=graph, owner=np.arange(36) % 3, peers=3)


def test_a_directed_graph_is_trained_as_simulate_trains_it():
    run = dfl.simulate(ARCS, DATA, "logistic", rounds=4)
    (case,) = benchmark(ARCS, DATA, rounds=4).view.cases
    assert run.config.trainer == dfl.PushSum()
    assert case.digest == run.digest


@pytest.mark.parametrize(
    ("given", "trainer"),
    [
        ({}, dfl.PushSum),
        ({"trainer": {"use": "d-sgd"}}, dfl.DSgd),
        ({"faults": {"weight_policy": "push_sum"}}, dfl.PushSum),
    ],
)
def test_a_file_that_converges_selects_an_omitted_trainer(given, trainer, tmp_path):
    nx.write_gml(ARCS, tmp_path / "arcs.gml")
    topology = {"use": str(tmp_path / "arcs.gml"), "directed": True}
    table = {"topology": topology, "training": {"converge": True, **given}}
    assert type(read_experiment(table).training.trainer) is trainer


def test_small_features_are_refused_unless_the_rate_was_chosen():
    data, model = peers_of(split_graph(0.01), "gcn")
    chosen = SimulationConfig.plain(rounds=1, local=dfl.LocalSteps(learning_rate=2.0))
    benchmark("ring", data, model, config=chosen)
    with pytest.raises(ConfigError, match="node features"):
        benchmark("ring", data, model, rounds=1)


def test_a_single_peer_has_the_edges_between_the_peers(tmp_path, caplog):
    parts = split_graph()
    data, model = peers_of(parts, "sgc")
    run = dfl.simulate("single", data, model, rounds=3, folder=tmp_path / "run")
    assert run.model.graph.fingerprint() == parts.graph.fingerprint()
    loaded = dfl.load_run(tmp_path / "run", data=data.pooled(), model=model)
    assert loaded.model.graph.fingerprint() == parts.graph.fingerprint()
    single, _ = benchmark(["single", "ring"], data, model, rounds=3).view.cases
    assert single.digest == run.digest
    assert "lacks the edges" not in caplog.text

    cut = dfl.simulate("single", data.pooled(), model, rounds=3, folder=tmp_path / "a")
    assert "lacks the edges" in caplog.text
    loaded = dfl.load_run(tmp_path / "a", data=data.pooled(), model=model)
    assert len(loaded.model.graph.edges) < len(parts.graph.edges)
    assert cut.digest != run.digest


def test_pooling_restores_no_forgotten_edge():
    _, model = peers_of(split_graph(), "sgc")
    edge = model.graph.edges[0].tolist()
    after = model.without(ForgetRequest.graph(edges=[edge], by="index"))
    assert edge not in after.pooled().graph.edges.tolist()


def test_iterators_give_the_cases_of_lists():
    lists = {
        "topology": [nx.cycle_graph(5), nx.path_graph(5)],
        "request": [ForgetRequest.whole_peer(k) for k in (3, 1)],
        "config": [SimulationConfig.plain(rounds=1)],
        "protocols": ["retrain"],
        "metrics": ["parameter-distance"],
        "seeds": [2],
    }
    listed = benchmark(data=DATA, **lists)
    iterated = benchmark(data=DATA, **{key: iter(x) for key, x in lists.items()})
    assert len(listed.view.cases) == 4
    assert iterated.view.plan["cases"] == listed.view.plan["cases"]


@pytest.mark.parametrize(
    ("argument", "given", "names"),
    [
        ("topology", {"west": "a.gml", "east": nx.path_graph(3)}, ["west", "east"]),
        ("topology", ["ring", {"wide": {"use": "torus"}}], ["", "wide"]),
        ("topology", {"n": 6}, [""]),
        ("topology", np.ones((3, 3)), [""]),
        ("data", {"partition": {"use": "dirichlet"}}, [""]),
        ("config", {"local": {"steps": 2}}, [""]),
        (
            "config",
            {"local": SimulationConfig.plain(), "usual": None},
            ["local", "usual"],
        ),
        ("request", {"kind": "each-peer"}, [""]),
        ("protocols", {"short": dfl.FineTune(rounds=1)}, ["short"]),
        ("peers", {"few": 3}, ["few"]),
    ],
)
def test_a_dictionary_is_a_table_or_names_values(argument, given, names):
    assert [name for name, _ in named_values(argument, given)] == names


def test_a_sweep_takes_iterators_and_names_without_renaming_its_cases():
    plain = Sweep(base={}, axes={"training.rounds": [1, 2], "model.l2": [0.1, 0.2]})
    axes = {"training.rounds": iter([1, 2]), "model.l2": {"weak": 0.1, "strong": 0.2}}
    named = replace(plain, axes=axes)
    assert named.names == {"model.l2": ["weak", "strong"]}
    assert [c.name for c in named.cases()] == [c.name for c in plain.cases()]


def test_an_axis_is_nested_no_deeper_than_a_file():
    with pytest.raises(ConfigError, match="deeper than 32 levels"):
        Sweep(base={}, axes={"training" + ".a" * 5000: [1, 2]})
