"""A stored position can be that of any peer that joined."""

from pathlib import Path

import pytest
from numbered_sites import BASE, sites

from dfl_unlearn.experiment import load_experiment, read_experiment, run_experiment

POSITIONS = """
format = 1
[topology]
use = "path"
n = 2
[data]
use = "table"
file = "sites.csv"
label = "grade"
peer = "site"
features = ["dose", "age"]
[[events]]
join = [1]
[[events]]
join = [2]
[[forget]]
kind = "peer"
peer = 3
[[unlearning]]
use = "retrain"
"""


@pytest.mark.long
def test_the_position_of_the_second_peer_that_joined_is_its_site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sites().to_csv("sites.csv", index=False)
    grown = BASE | {
        "topology": {"use": "path", "n": 2},
        "events": [{"join": [2]}, {"join": [3]}],
        "forget": [{"kind": "peer", "peer": 4}],
    }
    run, *_ = run_experiment(read_experiment(grown), "runs")
    assert run.topology.labels == ("1", "2", "3", "4")
    stored = Path(run.folder, "config.toml")
    stored.write_text(POSITIONS)
    Path("sites.csv").unlink()  # so the names can only be those of the manifest
    (request,) = load_experiment(stored).forget
    assert request.peers == ("4",)
