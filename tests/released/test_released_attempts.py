"""No attempt of an earlier release is replayed or finished, or shares new noise."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors.torch import load_file
from typer.testing import CliRunner

import dfl_unlearn as dfl
from dfl_unlearn.cli import app
from dfl_unlearn.errors import ReplayDivergedError
from dfl_unlearn.experiment import resume_experiment
from dfl_unlearn.migrations.release import RELEASE
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests
from tests.released.archives import RELEASES, case_of, contents, unpack
from tests.released.record import REQUESTS

COMMITTED = [
    (release, f"{model}.{protocol['use']}")
    for model, protocol, since in REQUESTS
    for release in RELEASES[since - 1 :]
    if release < RELEASE
] + [("paper_methods7", name) for name in ("wu2026", "lamri2026", "r2d")]


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(("release", "name"), COMMITTED)
def test_a_replay_is_refused_and_a_copy_of_the_state_restores_the_run(release, name):
    folder = Path("runs", name)
    unpack(release, folder)
    digest, state = dfl.load_run(folder).digest, folder / "state/final.safetensors"
    copy = state.rename("copy")
    before = contents(folder)
    with pytest.raises(ReplayDivergedError, match="replayed by the algorithms"):
        resume_and_replay_requests(folder)
    assert contents(folder) == before
    copy.rename(state)
    assert dfl.load_run(folder).digest == digest


@pytest.mark.parametrize("name", [f"{x}.{y['use']}" for x, y, _ in REQUESTS])
def test_a_run_of_the_last_release_opens_with_its_request_served(name):
    folder = Path("runs", name)
    unpack(RELEASES[-1], folder)
    run = dfl.load_run(folder)
    stored = load_file(folder / "state/final.safetensors")
    assert run.state.params.equal(stored["params"])
    assert (~run.data.keep).sum() == 2


def killed(release):
    """Return a run, the request of its killed attempt, and that attempt's folder."""
    unpack(release)
    run = dfl.load_run(case_of("rr-du"))
    (first,) = dfl.load_outcomes(run)
    place = first.ledger.path.parent
    (place / "outcome.json").unlink()
    return run, first, place


def accounts(folder):
    printed = CliRunner().invoke(app, ["ledger", str(folder), "--json"]).stdout
    return {title: rows for title, rows in json.loads(printed).items() if rows}


@pytest.mark.parametrize("release", [1, 2, 5, 9])
def test_a_killed_attempt_is_not_finished_and_stays_charged(release):
    run, first, place = killed(release)
    before, charged = contents(run.folder), accounts(run.folder)
    other_default = replace(first.protocol, hops=9)
    for name in ("", "r0"):
        request = replace(first.request, request_id=name)
        for protocol in (first.protocol, other_default):
            with pytest.raises(ReplayDivergedError, match="request_id other than 'r0'"):
                dfl.unlearn(run, request, protocol, folder=run.folder)
    with pytest.raises(ReplayDivergedError, match="finished by the algorithms"):
        resume_experiment(run.folder)
    assert contents(run.folder) == before
    request = replace(first.request, request_id="again")
    dfl.unlearn(run, request, other_default, folder=run.folder)
    assert contents(place).items() <= before.items()
    after = accounts(run.folder)
    assert (len(charged), len(after)) == (1, 2)
    assert charged.items() < after.items()


def test_a_commit_from_memory_keeps_the_ledger_of_a_killed_attempt():
    run, first, place = killed(9)
    ledger = (place / "ledger.jsonl").read_bytes()
    outcome = dfl.unlearn(run, first.request, first.protocol)
    assert outcome.attempt != first.attempt
    dfl.commit_outcome(outcome)
    assert (place / "ledger.jsonl").read_bytes() == ledger
    assert not (place / "outcome.json").exists()


@pytest.mark.parametrize("release", [3, 9])
def test_a_new_attempt_beside_a_stored_one_has_its_own_noise(release):
    unpack(release)
    run = dfl.load_run(case_of("rr-du"))
    (first,) = dfl.load_outcomes(run)
    asked = first.request, first.protocol
    alone = dfl.unlearn(run.replaced(folder=None), *asked)
    in_memory = dfl.unlearn(run, *asked)
    stored = dfl.unlearn(run, *asked, folder=run.folder)
    assert stored.attempt == in_memory.attempt not in (alone.attempt, first.attempt)
    assert not stored.state.params.allclose(alone.state.params, atol=1e-2)
    assert [x.is_repeatable for x in dfl.load_outcomes(run)] == [False, True]
    # The new attempt can be committed and replayed.
    dfl.commit_outcome(stored)
    (run.folder / "state/final.safetensors").unlink()
    replayed = resume_and_replay_requests(run.folder).state.params
    assert replayed.allclose(stored.state.params, atol=1e-4)
