"""Data know their peers' names from the start, and a run's data have the run's."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import TensorDataset

import dfl_unlearn as dfl
from dfl_unlearn import ForgetRequest, PeerData
from dfl_unlearn._core.integer_text import as_integer
from dfl_unlearn.errors import DataError, InvalidArgumentError, InvalidTypeError

NAMES = ["oslo", "bern", "rome", "graz"]
SIZES = [30, 50, 70, 90]
FROM_ONE = nx.path_graph([3, 1, 4, 2])
TRIGGER = {"fraction": 0.2, "trigger": dfl.Trigger(size=2), "target": 0}


def digits(peers):
    return PeerData.load("digits", peers=peers, partition="by-size", sizes=SIZES)


def train(graph, data, **options):
    return dfl.simulate(graph, data, "logistic", rounds=2, seed=0, **options)


def sizes_by_name(data, names):
    return [len(data.local(name)) for name in names]


@pytest.mark.parametrize(
    "peers",
    [
        NAMES,
        np.array(NAMES),
        nx.path_graph(NAMES),
        dfl.Topology.from_graph(nx.path_graph(NAMES)),
    ],
    ids=["list", "array", "graph", "topology"],
)
def test_names_change_nothing_but_the_names(peers):
    data = digits(peers)
    assert data.peer_names == tuple(NAMES)
    assert sizes_by_name(data, NAMES) == SIZES
    assert data.fingerprint() == digits(4).fingerprint()
    features = (x.with_features("random", width=8) for x in (data, digits(4)))
    assert len({x.fingerprint() for x in features}) == 1


def test_a_pytorch_dataset_is_partitioned_and_poisoned_by_name():
    x = torch.rand(330, 4, 4, generator=torch.Generator().manual_seed(0))
    y = torch.arange(330) % 3
    graph, own = nx.florentine_families_graph(), TensorDataset(x[:300], y[:300])
    test = TensorDataset(x[300:], y[300:])
    clean = PeerData.load(own, test=test, peers=graph, partition="dirichlet", alpha=9)
    assert clean.store.inputs.equal(x[clean.origin])
    assert clean.test.labels.equal(y[300:])
    data, request = dfl.backdoored(clean, peer="Pazzi", **TRIGGER)
    run = train(graph, data)
    assert run.resolved(request).requester == list(graph).index("Pazzi")
    after = run.data.without(ForgetRequest.whole_peer("Pazzi"))
    assert not np.isin(after.origin[after.keep], data.backdoor.poisoned).any()
    for arguments in ({"dataset": own}, {"dataset": "digits", "test": test}):
        with pytest.raises(InvalidArgumentError, match="test: must be given with"):
            PeerData.load(peers=3, **arguments)


@pytest.mark.parametrize(
    "peers", [[], ["a", "a"], [1, "1"], {"a", "b"}, np.eye(3), "ring"]
)
def test_peers_that_are_no_list_of_names_are_refused(peers):
    with pytest.raises((InvalidArgumentError, InvalidTypeError), match="peers: must"):
        PeerData.load("digits", peers=peers)


@pytest.mark.parametrize("peers", [4, [1, 2, 3, 4], ["1.0", "2.0", "3.0", "4.0"]])
def test_a_runs_data_have_its_names_also_when_stored(peers, tmp_path):
    run = train(FROM_ONE, digits(peers), folder=tmp_path / "run")
    for each in (run, dfl.load_run(run.folder)):
        assert each.data.peer_names == ("1", "2", "3", "4")
        assert sizes_by_name(each.data, [1, 2, 3, 4]) == SIZES
        assert not each.data.test_set_may_be_private


def test_names_in_another_order_are_stored_and_outlast_an_erasure(tmp_path):
    run = train(nx.path_graph(NAMES[::-1]), digits(NAMES), folder=tmp_path / "run")
    assert sizes_by_name(dfl.load_run(run.folder).data, NAMES) == SIZES
    outcome = dfl.unlearn(run, ForgetRequest.whole_peer("bern"), "retrain")
    dfl.commit_outcome(outcome).erase()
    data = dfl.load_run(run.folder).data
    assert sizes_by_name(data, NAMES) == [30, 0, 70, 90]
    assert not data.source_has_names


def test_a_peer_that_joins_names_the_data():
    run = train("ring", digits(4))
    joined = run.join(run.data.test, neighbors=[0], name="kyiv")
    assert len(joined.data.local("kyiv")) == len(run.data.test)


CHANGES = {
    "backdoor": lambda data, peer: dfl.backdoored(data, peer=peer, **TRIGGER)[0],
    "forgotten": lambda data, peer: data.without(ForgetRequest.samples(peer, [0, 1])),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_change_by_position_is_refused_where_it_names_another_peer(change):
    with pytest.raises(DataError, match=r"is peer 4, whereas 3 now means peer 3"):
        train(FROM_ONE, change(digits(4), 3))
    with pytest.raises(DataError, match=r"is peer graz, whereas 3 now means peer oslo"):
        train(nx.path_graph(NAMES[::-1]), change(digits(NAMES), 3))
    for graph, peers, peer, position in [
        (FROM_ONE, FROM_ONE, 3, 2),
        (FROM_ONE, 4, 0, 0),  # no peer is called 0
        ("ring", 4, 3, 3),
        (nx.path_graph(NAMES), 4, 3, 3),
        (nx.path_graph(NAMES[::-1]), NAMES, "graz", 0),
    ]:
        data = train(graph, change(digits(peers), peer)).data
        poisoned = data.backdoor.poisoned if data.backdoor else ()
        is_changed = ~data.keep | np.isin(data.origin, poisoned)
        assert set(data.owner[is_changed]) == {position}


def test_a_stored_run_with_a_change_by_position_still_opens(tmp_path):
    data = CHANGES["backdoor"](digits(4), 3)
    run = train(FROM_ONE, replace(data, changed_at=()), folder=tmp_path / "run")
    again = dfl.load_run(run.folder, data=data)
    after = dfl.unlearn(again, ForgetRequest.whole_peer(4), "retrain").as_run()
    assert after.data.retained.tolist() == [30, 50, 70, 0]


@pytest.fixture
def patients():
    k = np.arange(100)
    sites = np.repeat([1.0, 2.0, 3.0, 4.0], [10, 20, 30, 40])
    return pd.DataFrame({"id": 5001.0 + k, "site": sites, "x": np.sin(k), "ill": k % 2})


def test_sites_written_as_floats_match_the_nodes(patients, tmp_path):
    patients.to_csv(file := tmp_path / "t.csv", index=False)
    data = PeerData.from_table(file, "ill", peer="site", id="id", split="random")
    graph = dfl.Topology.from_graph(nx.path_graph(4), labels=("4", "2", "3", "1"))
    run = train(graph, data, folder=tmp_path / "run")
    for each in (run, dfl.load_run(run.folder)):
        assert sizes_by_name(each.data, "1234") == [8, 16, 24, 32]


@pytest.mark.parametrize("spell", [int, float, "{:.1f}".format, "{:.18e}".format])
def test_ids_written_as_floats_match_themselves(spell, patients, tmp_path):
    patients.to_csv(file := tmp_path / "t.csv", index=False)
    data = PeerData.from_table(file, "ill", peers=NAMES, id="id")
    rows = data.origin[[0, 40]]
    request = ForgetRequest.records([spell(x) for x in patients["id"][rows]])
    run = dfl.unlearn(train("ring", data), request, "retrain").as_run()
    assert run.data.origin[~run.data.keep].tolist() == rows.tolist()
    again = patients.iloc[rows]
    with pytest.raises(DataError, match="must not belong to forgotten records"):
        run.join((again, again["ill"]), neighbors=["oslo"])


def test_an_unknown_class_is_told_the_labels():
    x, names = torch.zeros(6, 2), ["1", "2", "3"] * 2
    data = PeerData.from_tensors([(x, names)], test=(x, names))
    with pytest.raises(dfl.errors.InvalidForgetSetError, match=r"\('1', '2', '3'\)"):
        ForgetRequest.class_(0).resolve(data)


def test_what_an_integer_is():
    texts = "7", " +007", "7.00", "7.0e+00", "-7", "1e+05"
    assert [*map(as_integer, texts)] == [7, 7, 7, 7, -7, 100_000]
    others = "", "7.5", "2e10", "1.23457e+06", "7.5e+00", "1_000", "True", "\u0667"
    assert {*map(as_integer, others)} == {None}


def test_only_the_names_of_a_source_weight_the_peers_by_size(patients):
    table = patients.assign(x=100 * patients["x"])
    for owners, weighting in ({"peers": 4}, "uniform"), ({"peer": "site"}, "size"):
        data = PeerData.from_table(table, "ill", features=["x"], **owners)
        assert train(FROM_ONE, data).config.peer_weighting == weighting
