"""Peers by name on the command line."""

import json

import networkx as nx
import pytest

from dfl_unlearn import PeerData, SimulationConfig, cli, simulate
from dfl_unlearn.topology.graph import Topology


def call(*words):
    with pytest.raises(SystemExit) as stop:
        cli.main([str(w) for w in words])
    return stop.value.code


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Finished runs whose peers are called by words, and by other numbers."""
    root = tmp_path_factory.mktemp("runs")
    for name, labels in {
        "friends": ("alice", "bob", "carol", "dave"),
        "ids": ("1", "2", "3", "4"),
        "padded": ("00", "01", "02", "11"),
    }.items():
        data = PeerData.load("gaussian-classes", peers=4, seed=0)
        ring = Topology.from_graph(nx.cycle_graph(4), name=name, labels=labels)
        config = SimulationConfig.plain(rounds=2)
        simulate(ring, data, "logistic", config, folder=root / name)
    return root


def asked(runs, capsys, run, peer):
    """Number of the peer that was forgotten."""
    words = ("unlearn", run, "--runs", runs, "--peer", peer, "--all", "--json")
    assert call(*words, "--protocol", "retrain", "--no-reference") == 0
    told = json.loads(capsys.readouterr().out)
    place = sorted((runs / run / "outcomes").glob(f"{told['request']}.*"))[0]
    request = json.loads((place / "request.json").read_text())
    return request["peers"]


@pytest.mark.parametrize(
    ("run", "peer", "number"),
    [
        ("friends", "bob", 1),
        ("friends", "2", 2),
        ("ids", "1", 0),
        ("ids", "4", 3),
        ("padded", "01", 1),
        ("padded", "11", 3),
        ("padded", "2", 2),
    ],
)
def test_a_peer_is_its_number_or_its_name(runs, capsys, run, peer, number):
    assert asked(runs, capsys, run, peer) == [number]


def test_an_unknown_name_is_answered_with_a_near_one(runs, capsys):
    words = ("unlearn", "friends", "--runs", runs, "--peer", "bop", "--all")
    assert call(*words) == 2
    assert "got 'bop'; did you mean 'bob'?" in capsys.readouterr().err
