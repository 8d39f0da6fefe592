"""Run folders and sweeps of released versions open, resume and are erased.

``format1.tar.xz`` was written by commit 817a8cd and ``format2.tar.xz`` by 9bd0f36e.
``expected.json`` has the values that those versions read or computed. A release adds an
archive and its values; existing ones never change.
"""

import json
import tarfile
import tomllib
from hashlib import sha256
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from dfl_unlearn import SweepView, load_run, resume
from dfl_unlearn.cli import app
from dfl_unlearn.errors import ConfigMismatchError, ReplayDivergedError
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests
from tests.released.archives import contents

HERE = Path(__file__).parent
EXPECTED = json.loads((HERE / "expected.json").read_text())
ACROSS_PROCESSORS = 1e-4  # relative; other processors round differently


@pytest.fixture(params=EXPECTED)
def expected(request, tmp_path, monkeypatch):
    """Unpack one release into the working directory and return its values."""
    with tarfile.open(HERE / f"{request.param}.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DFL_UNLEARN_RUNS", str(tmp_path))
    return EXPECTED[request.param]


def command(*words):
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output


def outcomes(run):
    return {f"{o.request.request_id}.{o.label}": o for o in load_outcomes(run)}


@pytest.mark.parametrize("name", ["finished", "committed"])
def test_a_run_opens_with_its_parameters_ledger_and_certificates(expected, name):
    run, stored = load_run(name), expected[name]
    assert run.digest == stored["digest"]
    assert (
        sha256(run.state.params.numpy().tobytes())
        .hexdigest()
        .startswith(stored["params"])
    )
    assert run.state.round == stored["round"]
    assert len(run.ledger.entries) == stored["ledger_entries"]
    keys = ("status", "epsilon", "delta", "noise_std")
    assert stored["certificates"] == {
        label: o.certificate and {key: getattr(o.certificate, key) for key in keys}
        for label, o in outcomes(run).items()
    }
    command("ledger", name, "--verify")


def test_a_request_committed_by_a_release_can_be_erased(expected):
    before = load_run("committed")
    command("erase", "committed", "--yes")
    assert before.data.fingerprint() not in Path("committed/manifest.json").read_text()
    after = load_run("committed")
    assert torch.equal(after.state.params, before.state.params)
    assert after.ledger.head == before.ledger.head
    assert resume("committed", rounds=after.state.round + 1).history.rounds.size == 1
    command("ledger", "committed", "--verify")


@pytest.mark.parametrize("name", ["finished", "committed"])
def test_a_finished_run_trains_further(expected, name):
    before = load_run(name)
    resume(name, rounds=expected[name]["round"] + 3)
    after = load_run(name)
    assert after.state.round == expected[name]["round"] + 3
    assert not torch.equal(after.state.params, before.state.params)
    assert (after.data.keep == before.data.keep).all()


def test_an_interrupted_run_resumes_from_its_checkpoint(expected):
    stored, rounds = expected["interrupted"], []

    class Callback:
        def on_round(self, info):
            rounds.append(info.round)

    run = resume("interrupted", callbacks=[Callback()])
    assert [rounds[0], rounds[-1]] == stored["trained"]
    norm = float(run.state.params.double().norm())
    assert norm == pytest.approx(stored["norm"], rel=ACROSS_PROCESSORS)
    command("resume", "interrupted", "--quiet")
    assert sorted(outcomes(load_run("interrupted"))) == stored["outcomes"]


def test_committed_requests_are_not_replayed(expected):
    Path("committed/state/final.safetensors").unlink()
    before = contents("committed")
    with pytest.raises(ReplayDivergedError, match="algorithms"):
        resume_and_replay_requests("committed")
    assert contents("committed") == before


def test_a_sweep_gives_its_results_again_but_takes_no_seed(expected):
    name = tomllib.loads(Path("sweep.toml").read_text())["name"]
    folder = Path("sweep").rename(name)
    before, cases = contents(folder), SweepView.open(folder).cases
    assert {case.name: case.digest for case in cases} == expected["sweep"]
    command("resume", name)
    refused = CliRunner().invoke(app, ["sweep", "sweep.toml", "--seeds", "0,1,2"])
    assert isinstance(refused.exception, ConfigMismatchError)
    assert contents(folder) == before
