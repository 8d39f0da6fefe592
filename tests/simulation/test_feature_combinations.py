"""Guarantees and defaults when tables, joins, privacy and augmentation meet."""

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch

from dfl_unlearn import (
    AtPeer,
    DpGossip,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    Topology,
    commit_outcome,
    converging,
    errors,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.experiment import run_experiment
from dfl_unlearn.experiment.config_files import read_experiment
from dfl_unlearn.tracing.pairwise_privacy_conditions import proven_bound

CONFIG = SimulationConfig.plain(rounds=2)


def sites():
    values = np.random.default_rng(0).normal(50, 10, (120, 2))
    table = pd.DataFrame(values, columns=["a", "b"])
    return table.assign(site=np.repeat(list("pqrs"), 30), y=(table.a > 50).astype(int))


def settings(table, folder, **changes):
    table.to_csv(folder / "sites.csv", index=False)
    data = {"use": "table", "file": str(folder / "sites.csv"), "label": "y"}
    return {
        "topology": {"use": "ring", "n": 3},
        "data": data | ({"peer": "site"} if "site" in table else {}),
        "training": {"converge": False, "rounds": 2},
        "report": {"figures": [], "html": False},
        "events": [{"join": [0, 1]}],
        **changes,
    }


def joined(table, folder, **changes):
    experiment = read_experiment(settings(table, folder, **changes))
    return run_experiment(experiment, folder)[0]


def status(run, request):
    return unlearn(run, request, "retrain").certificate.status


@pytest.mark.parametrize("names", ["pqr", "rpq"])
def test_the_test_rows_of_a_joined_peer_count_as_its_own(names, tmp_path):
    nx.write_graphml(nx.path_graph(list(names)), tmp_path / "graph.graphml")
    run = joined(sites(), tmp_path, topology={"use": str(tmp_path / "graph.graphml")})
    for each in (run, load_run(run.folder)):
        assert each.data.peer_names == (*names, "s")
        assert status(each, ForgetRequest.whole_peer(3)) == "certified_conditional"
        assert status(each, ForgetRequest.samples(3, [0])) == "exact"


def test_a_peer_that_is_yet_to_join_is_not_forgotten(tmp_path):
    request = {"kind": "samples", "peer": 0, "indices": [0]}
    events = [{"forget": request, "unlearning": {"use": "retrain"}}, {"join": [0]}]
    assert joined(sites(), tmp_path, events=events).certificates[0].status == "exact"


def test_a_peer_may_join_with_rows_that_set_the_scale():
    data = PeerData.from_table(sites(), "y", peer="site")
    run, request = (
        simulate("ring", data, "logistic", CONFIG),
        ForgetRequest.whole_peer(4),
    )
    assert status(run.join(data.test, [0]), request) == "certified_conditional"
    assert status(run.join(data.local(0), [0]), request) == "exact"


def test_a_class_of_a_joined_peer_may_have_set_the_model_size(tmp_path):
    table = sites()
    held_out = PeerData.from_table(table, "y", peer="site").held_out
    table.loc[np.flatnonzero(~held_out)[-1], "y"] = 2
    run = joined(table, tmp_path)
    (row,) = np.flatnonzero(run.data.local(3).labels == 2).tolist()
    assert status(run, ForgetRequest.samples(3, [row])) == "heuristic"
    assert status(run, ForgetRequest.samples(3, [row - 1])) == "exact"


def test_the_receipt_says_which_rows_of_a_joined_peer_must_stay(tmp_path):
    table = sites()
    run = joined(table, tmp_path)
    outcome = unlearn(run, ForgetRequest.whole_peer(3), "retrain", folder=run.folder)
    assert (
        "joined in the experiment must stay" in commit_outcome(outcome).erase().receipt
    )
    table[table.site != "s"].to_csv(tmp_path / "sites.csv", index=False)
    with pytest.raises(errors.DflUnlearnError, match="must stay"):
        load_run(run.folder)
    table[(table.site != "s") | run.data.held_out].to_csv(
        tmp_path / "sites.csv", index=False
    )
    assert load_run(run.folder).data.retained[3] == 0
    table.loc[(table.site == "s") & ~run.data.held_out, ["a", "b"]] = 0
    table.to_csv(tmp_path / "sites.csv", index=False)
    assert load_run(run.folder).data.retained[3] == 0


def test_converge_weights_the_peers_as_simulate_does(tmp_path):
    table = sites()
    expected = converging(PeerData.from_table(table, "y", peer="site"), "logistic")
    given = settings(table, tmp_path, training={"converge": True})
    assert expected.peer_weighting == "size"
    assert read_experiment(given).training == expected
    given["training"]["peer_weighting"] = "uniform"
    assert read_experiment(given).training.peer_weighting == "uniform"


@pytest.mark.parametrize("first", [False, True])
def test_a_join_does_not_make_other_models_private(first):
    data = PeerData.load("gaussian-classes", peers=3)
    run = simulate(
        "ring", data, "logistic", SimulationConfig.plain(rounds=2, trainer=DpGossip())
    )
    plain, request = (
        simulate("ring", data, "logistic", CONFIG),
        ForgetRequest.samples(0, [0]),
    )
    if first:
        run = run.replaced(state=plain.state).join(data.test, [0]).train(1)
    else:
        run = run.join(data.test, [0]).replaced(state=plain.join(data.test, [0]).state)
    with pytest.raises(errors.SensitivityUnprovenError, match="imported or changed"):
        unlearn(run, request, "dp-gossip")
    assert proven_bound(run, run.resolved(request)).name == "none"


@pytest.mark.parametrize(("flip", "expected"), [(False, "exact"), (True, "heuristic")])
def test_retraining_one_model_does_not_repeat_augmentation(flip, expected):
    x, y = torch.linspace(0, 1, 128).view(8, 1, 4, 4), torch.arange(8) % 2
    data = PeerData.from_tensors([(x, y)], test=(1 - x, y))
    config = SimulationConfig.plain(rounds=2, local=LocalSteps(flip=flip))
    run = simulate(Topology.single(), data, "logistic", config)
    outcome = unlearn(run, ForgetRequest.samples(0, [0]), AtPeer(method="retrain"))
    assert outcome.certificate.status == expected
