"""Long calls show progress by default, and none when it is turned off."""

import pytest
from noise_audit import audit_noise_std
from sweep_base import forgetting

from dfl_unlearn import (
    ExecutionConfig,
    ForgetRequest,
    PeerData,
    SimulationConfig,
    Sweep,
    cli,
    compare,
    influence,
    run_sweep,
    simulate,
    unlearn,
)

DATA = PeerData.load("gaussian-classes", peers=4, seed=0)
SHORT = SimulationConfig.plain(rounds=3)
SILENT = ExecutionConfig(progress=False)
REQUEST = ForgetRequest.samples(peer=1, fraction=0.2)


@pytest.fixture(scope="module")
def run():
    return simulate("ring", DATA, "logistic", SHORT)


def test_training_shows_its_rounds_and_gives_the_same_result(run, slow_phases, capsys):
    assert simulate("ring", DATA, "logistic", SHORT).digest == run.digest
    assert "... training: 2 of 3 rounds, mean loss" in capsys.readouterr().err
    simulate("ring", DATA, "logistic", SHORT, execution=SILENT)
    assert not capsys.readouterr().err


def test_unlearning_shows_its_protocol_and_its_reference(run, slow_phases, capsys):
    unlearn(run, REQUEST, "newton-fisher", reference=True)
    err = capsys.readouterr().err
    assert "... unlearning > newton-fisher: " in err
    assert "... unlearning > retraining: 1 of 3 rounds" in err
    compare(run, REQUEST, "fine-tune", execution=SILENT)
    assert not capsys.readouterr().err


def test_exact_influence_shows_its_replay(run, slow_phases, capsys):
    influence(run, 0, mode="exact")
    assert (
        "tracing influence > replaying the training: 1 of 3 rounds"
        in capsys.readouterr().err
    )


def test_an_audit_shows_its_stages(run, slow_phases, capsys):
    audit_noise_std(run, REQUEST, "newton-fisher", replicas=2)
    assert "auditing > second release: 1 of 2 replicas" in capsys.readouterr().err


def test_a_sweep_shows_the_metrics_of_its_cases(slow_phases, capsys, tmp_path):
    sweep = Sweep(base=forgetting(), axes={})
    run_sweep(sweep, tmp_path / "a", progress=True)
    lines = capsys.readouterr().err.splitlines()
    for part in ("> training: 1 of 3 rounds", "> evaluating"):
        assert any(x.startswith("... sweep: 0 of 1 cases") and part in x for x in lines)
    run_sweep(sweep, tmp_path / "b", progress=False)
    assert not capsys.readouterr().err


@pytest.mark.parametrize("option", ["--debug", "--quiet", "--json"])
def test_a_command_shows_progress_unless_it_is_quiet(
    option, slow_phases, capsys, tmp_path
):
    simulate("ring", DATA, "logistic", SHORT, execution=SILENT, folder=tmp_path / "a")
    words = ["--peer", "1", "--all", "--protocol", "retrain", "--no-reference", option]
    with pytest.raises(SystemExit, match="0"):
        cli.main(["unlearn", str(tmp_path / "a"), *words])
    assert ("... unlearning" in capsys.readouterr().err) == (option == "--debug")
