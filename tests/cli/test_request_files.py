"""Peers by name in files: requests of their own, and experiments."""

import json

import networkx as nx
import pytest

from dfl_unlearn import cli

EXPERIMENT = """
name = "friends"

[topology]
use = "friends.edges"

[data]
use = "gaussian-classes"

[training]
converge = false
rounds = 2

[[forget]]
kind = "samples"
peer = "bob"
fraction = 0.2

[[unlearning]]
use = "retrain"

[report]
figures = []
html = false
"""


def call(*words):
    with pytest.raises(SystemExit) as stop:
        cli.main([str(w) for w in words])
    return stop.value.code


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    root = tmp_path_factory.mktemp("runs")
    ring = nx.relabel_nodes(
        nx.cycle_graph(4), dict(enumerate(("ann", "bob", "cy", "di")))
    )
    nx.write_edgelist(ring, root / "friends.edges", data=False)
    (root / "a.toml").write_text(EXPERIMENT)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(root)
        assert call("run", root / "a.toml", "--runs", root, "--quiet") == 0
    return root


def owners(runs):
    places = sorted((runs / "friends" / "outcomes").glob("*/request.json"))
    return [json.loads(place.read_text())["peers"] for place in places]


def test_an_experiment_may_name_its_peers(runs):
    assert owners(runs)[0] == [1]


def test_a_request_file_may_name_its_peers(runs, tmp_path, capsys):
    (tmp_path / "r.toml").write_text(
        '[[forget]]\nkind = "peer"\npeer = "cy"\n\n'
        '[[forget]]\nkind = "class"\nclass_id = 1\npeers = ["bob", 0]\n'
    )
    words = ("unlearn", "friends", "--runs", runs, "--request", tmp_path / "r.toml")
    assert call(*words, "--protocol", "retrain", "--no-reference") == 0
    assert "Forgetting " in capsys.readouterr().out
    assert owners(runs)[1:] == [[2], [0, 1]]


def test_a_name_in_a_file_that_no_peer_has_is_refused(runs, tmp_path, capsys):
    (tmp_path / "r.toml").write_text('kind = "peer"\npeer = "cyd"\n')
    words = ("unlearn", "friends", "--runs", runs, "--request", tmp_path / "r.toml")
    assert call(*words) == 2
    assert "did you mean 'cy'" in capsys.readouterr().err
