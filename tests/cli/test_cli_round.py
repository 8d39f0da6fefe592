"""A request with a round, in an experiment file and on the command line."""

import pytest

from dfl_unlearn import cli, load_run
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

EXPERIMENT = """
name = "early"
topology = { use = "ring", n = 4 }
data = { use = "gaussian-classes" }
training = { converge = false, rounds = 6 }
report = { figures = [], html = false }
forget = [{ kind = "peer", peer = 1, round = 2 }]
unlearning = [{ use = "retrain" }]
"""
pytestmark = pytest.mark.long


def call(*words):
    with pytest.raises(SystemExit) as stop:
        cli.main([str(w) for w in words])
    return stop.value.code


def test_a_file_and_a_flag_give_a_round_that_is_never_committed(tmp_path, capsys):
    (tmp_path / "a.toml").write_text(EXPERIMENT)
    assert call("run", tmp_path / "a.toml", "--runs", tmp_path, "--quiet") == 0
    words = "unlearn", "early", "--runs", tmp_path, "--class", 1, "--round", 4
    assert call(*words, "--protocol", "retrain") == 0
    assert call(*words, "--protocol", "fine-tune", "--commit") != 0
    assert "round: must be left out to commit" in capsys.readouterr().err
    outcomes = load_outcomes(load_run(tmp_path / "early"))
    assert [outcome.request.round for outcome in outcomes] == [2, 4]
    for outcome in outcomes:
        assert outcome.state.params.equal(outcome.reference.state.params)


def test_a_benchmark_takes_a_round_with_each_request(tmp_path, capsys):
    requests = "--request", "peer=1,2,round=2", "--request", "ids=5,6,round=3"
    setting = "--rounds", 4, "--peers", 4, "--seeds", 0, "--protocols", "retrain"
    assert call("benchmark", *requests, *setting, "--jobs", 1, "--runs", tmp_path) == 0
    printed = capsys.readouterr().out
    assert "Forgetting peers 1, 2 after round 2" in printed
    assert "Forgetting 2 records after round 3" in printed
