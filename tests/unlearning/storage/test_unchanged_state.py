"""A committed request that leaves the models as they are is no trial of its run."""

import pytest
from networks import blobs
from typer.testing import CliRunner

from dfl_unlearn import (
    DpGossip,
    ForgetRequest,
    PeerData,
    SimulationConfig,
    commit_outcome,
    simulate,
    unlearn,
)
from dfl_unlearn.cli import app
from dfl_unlearn.errors import RefusedError
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

CONFIG = SimulationConfig.plain(
    rounds=4, trainer=DpGossip(noise_multiplier=20.0, rate=0.2)
)
FIRST, OTHER = ForgetRequest.samples(0, [1]), ForgetRequest.samples(2, [3])


@pytest.mark.parametrize("keep", [False, True])
def test_only_trials_after_the_commit_are_listed(tmp_path, keep):
    run = simulate("ring", blobs([12, 7, 9]), "logistic", CONFIG, folder=tmp_path)
    chosen = unlearn(run, FIRST, "dp-gossip", folder=tmp_path)
    earlier = unlearn(run, OTHER, "dp-gossip", folder=tmp_path)
    run = commit_outcome(chosen, keep_checkpoints=keep)
    assert load_outcomes(run) == []
    with pytest.raises(RefusedError, match="got another committed request"):
        commit_outcome(earlier)
    unlearn(run, OTHER, "fine-tune", folder=tmp_path)
    assert [outcome.label for outcome in load_outcomes(run)] == ["fine-tune"]


@pytest.mark.long
def test_the_report_is_written_after_the_commit(tmp_path):
    data = PeerData.load("digits", peers=3)
    run = simulate("ring", data, "logistic", CONFIG, folder=tmp_path)
    commit_outcome(unlearn(run, FIRST, "dp-gossip"))
    result = CliRunner().invoke(app, ["report", str(tmp_path), "--quiet"])
    assert result.exit_code == 0, result.output
    assert (tmp_path / "report.html").is_file()
