"""An experiment lists joins, further training and requests."""

import tomllib

import pytest
import torch

from dfl_unlearn import ForgetRequest, PeerData, errors, load_run, simulate, unlearn
from dfl_unlearn._core.files.config_file import to_toml
from dfl_unlearn.data.joined_peers import first_peers
from dfl_unlearn.experiment import (
    resume_experiment,
    run_experiment,
    to_config,
    unfinished_experiment,
)
from dfl_unlearn.experiment.config_files import read_experiment
from dfl_unlearn.reporting.html.runs.certificates import guarantees_section
from dfl_unlearn.reporting.html.runs.headline_and_comparison import result_header
from dfl_unlearn.reporting.html.runs.training import peer_training_charts
from dfl_unlearn.reporting.results.run_view import ResultsView

FILE = """
topology = {use = "ring", n = 4}
data = {use = "gaussian-classes"}
training = {converge = false, rounds = 4, evaluate_every = 2}
report = {figures = [], html = false}
evaluation = {metrics = ["test-accuracy"]}
forget = [{kind = "peer", peer = 4}]
unlearning = [{use = "retrain"}]
events = [
    {join = [0, 3]},
    {train = 2},
    {forget = {kind = "peer", peer = 2}, unlearning = {use = "retrain"}},
    {train = 2},
]
"""
TABLE = tomllib.loads(FILE)
EXPERIMENT = read_experiment(TABLE)


@pytest.fixture(scope="module")
def expected():
    data = PeerData.load("gaussian-classes", peers=5)
    run = simulate("ring", first_peers(data, 4), "logistic", EXPERIMENT.training)
    run = run.join(data.local(4), [0, 3]).train(2)
    return unlearn(run, ForgetRequest.whole_peer(2), "retrain").as_run().train(2)


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("stop", ["peer 4 joins", "training for", "request e", "retr"])
def test_an_interrupted_experiment_applies_every_event_once(stop, expected, tmp_path):
    def tell(line):
        if line.startswith(stop):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_experiment(EXPERIMENT, tmp_path, tell=tell)
    assert unfinished_experiment(tmp_path / "run") == EXPERIMENT
    run, (outcome,), _ = resume_experiment(tmp_path / "run")
    assert torch.equal(load_run(run.folder).state.params, expected.state.params)
    assert outcome.request.peers == (4,)
    run.train(1)
    assert unfinished_experiment(run.folder) is None


def test_events_are_stored_only_if_there_are_any():
    assert read_experiment(tomllib.loads(to_toml(to_config(EXPERIMENT)))) == EXPERIMENT
    assert "events" not in to_config(read_experiment({}))


@pytest.mark.parametrize(
    "event",
    [
        {},
        {"train": 0},
        {"train": 1, "join": [0]},
        {"join": [4]},
        {"join": []},
        {"forget": {"kind": "peer", "peer": 1}},
        {"forget": {"kind": "peer", "peer": 4}, "unlearning": {"use": "retrain"}},
    ],
)
def test_a_wrong_event_is_rejected_before_anything_is_written(event, tmp_path):
    table = {**TABLE, "events": [event, {"join": [0]}]}
    with pytest.raises(errors.DflUnlearnError, match=r"events.0"):
        run_experiment(read_experiment(table), tmp_path)
    assert not list(tmp_path.iterdir())


def test_the_report_marks_the_events_on_the_curves(expected):
    (chart,) = peer_training_charts(ResultsView.of(expected), 4)
    assert [line["x0"] for line in chart.layout["shapes"]] == [4, 6]
    labels = [note["text"] for note in chart.layout["annotations"]]
    assert labels == ["peer 4 joins", "unlearning at peer 2"]
    assert "forgotten: 120 samples" in result_header(ResultsView.of(expected))
    assert "r0, by retrain: exact" in guarantees_section(ResultsView.of(expected))
