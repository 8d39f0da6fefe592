"""States that are lost with committed requests in them: made again, or refused."""

import json
import shutil
from dataclasses import replace

import pytest
import torch
from networks import blobs

from dfl_unlearn import DpGossip, FaultPlan
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import ExecutionConfig, LocalSteps, SimulationConfig
from dfl_unlearn.engine.failures.fault_models import MessageLoss
from dfl_unlearn.errors import (
    DataMismatchError,
    NoValidCheckpointError,
    ReplayDivergedError,
    ResumeWouldUndoUnlearningError,
    StoreCorruptError,
)
from dfl_unlearn.simulation.folder.checkpoint import _json_hash
from dfl_unlearn.simulation.simulator import load_run, resume, simulate
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.protocols.fine_tune import FineTune
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests

DATA = blobs([12, 7, 9, 10])
CONFIG = SimulationConfig.plain(
    rounds=9, local=LocalSteps(batch_size=5), evaluate_every=2
)
OFTEN = ExecutionConfig(checkpoint_every=2)
REQUEST = ForgetRequest.samples(peer=1, indices=[0, 4])
MORE = ForgetRequest.samples(peer=2, indices=[3])


@pytest.fixture(
    params=["newton-fisher", FineTune(rounds=2), "one-shot-newton"],
    ids=["newton", "tuned", "one-shot"],
)
def committed(request, tmp_path):
    """Two requests with training between; checkpoints from before were kept."""
    path = tmp_path / "a"
    run = simulate("ring", DATA, "logistic", CONFIG, folder=path, execution=OFTEN)
    shutil.copytree(path / "ckpt", tmp_path / "old")
    outcome = unlearn(run, REQUEST, request.param, folder=path)
    commit_outcome(outcome, keep_checkpoints=True)
    run = resume(path, data=DATA, rounds=14)
    outcome = unlearn(run, MORE, request.param, folder=path)
    run = commit_outcome(outcome, keep_checkpoints=True)
    clean = resume(path, data=DATA, rounds=20, execution=OFTEN)
    shutil.rmtree(path / "ckpt")
    return clean


def contents(folder):
    return {place: place.read_bytes() for place in folder.rglob("*") if place.is_file()}


def lose(run, old=None):
    """Lose the final state, and all checkpoints but old ones."""
    (run.folder / "state/final.safetensors").write_bytes(b"\0" * 60)
    if old is not None:
        shutil.copytree(old, run.folder / "ckpt")


@pytest.mark.parametrize("old", [True, False])
def test_a_lost_state_is_made_again(committed, tmp_path, old):
    lose(committed, tmp_path / "old" if old else None)
    with pytest.raises(StoreCorruptError):
        load_run(committed.folder, data=DATA)
    run = resume_and_replay_requests(committed.folder, data=DATA)
    assert run.digest == committed.digest
    assert torch.equal(run.state.params, committed.state.params)
    assert run.ledger.entries == committed.ledger.entries
    assert run.requests == 2
    assert load_run(committed.folder, data=DATA).digest == committed.digest


def test_without_being_asked_nothing_is_replayed(committed, tmp_path):
    lose(committed, tmp_path / "old")
    (committed.folder / "done.json").unlink()
    with pytest.raises(ResumeWouldUndoUnlearningError, match="--replay"):
        resume(committed.folder, data=DATA)


def test_a_replay_that_ends_elsewhere_is_refused(committed, tmp_path):
    lose(committed)
    place = committed.folder / "manifest.json"
    manifest = json.loads(place.read_text())
    manifest["committed"][1]["state"] = "0" * 64
    place.write_text(json.dumps(manifest))
    before = contents(committed.folder)
    with pytest.raises(ReplayDivergedError, match=r"r1: the result must have .* 0000"):
        resume_and_replay_requests(committed.folder, data=DATA)
    assert contents(committed.folder) == before


def test_rounds_after_the_last_request_must_end_in_the_stored_state(committed):
    lose(committed)
    place = committed.folder / "manifest.json"
    place.write_text(json.dumps(json.loads(place.read_text()) | {"state": "0" * 64}))
    before = contents(committed.folder)
    with pytest.raises(ReplayDivergedError, match="after round 20 must have the dig"):
        resume_and_replay_requests(committed.folder, data=DATA)
    assert contents(committed.folder) == before


@pytest.mark.parametrize("changed", [False, True])
def test_a_run_without_requests_is_restored_only_to_its_own_state(tmp_path, changed):
    run = simulate("ring", DATA, "logistic", CONFIG, folder=tmp_path)
    if changed:  # the manifest has only the last rate
        slower = replace(CONFIG, local=LocalSteps(batch_size=5, learning_rate=0.01))
        run = run.replaced(config=slower).train(3)
    lose(run)
    shutil.rmtree(tmp_path / "ckpt", ignore_errors=True)
    if not changed:
        assert resume_and_replay_requests(tmp_path, data=DATA).digest == run.digest
        return
    before = contents(tmp_path)
    with pytest.raises(
        ReplayDivergedError, match="settings were changed after round 9"
    ):
        resume_and_replay_requests(tmp_path, data=DATA)
    assert contents(tmp_path) == before
    (tmp_path / "done.json").unlink()
    with pytest.raises(ReplayDivergedError, match="after round 12 must have the dig"):
        resume(tmp_path, data=DATA)


def test_a_replay_on_other_data_leaves_the_run_finished(tmp_path):
    simulate("ring", DATA, "logistic", CONFIG, folder=tmp_path)
    before = contents(tmp_path)
    with pytest.raises(DataMismatchError, match="must have the fingerprint"):
        resume_and_replay_requests(tmp_path, data=blobs([12, 7, 9, 10], seed=1))
    assert contents(tmp_path) == before


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "protocol"),
    [
        ({"faults": FaultPlan(models=(MessageLoss(p=0.3),))}, "newton-fisher"),
        ({"trainer": DpGossip(noise_multiplier=20.0, rate=0.2)}, "dp-gossip"),
    ],
    ids=["faults", "private"],
)
def test_later_rounds_are_replayed_with_their_faults_and_noise(
    tmp_path, settings, protocol
):
    config = SimulationConfig.plain(rounds=9, **settings)
    run = simulate("ring", DATA, "logistic", config, folder=tmp_path)
    run = commit_outcome(unlearn(run, REQUEST, protocol)).train(4)
    lose(run)
    shutil.rmtree(tmp_path / "ckpt")
    again = resume_and_replay_requests(tmp_path, data=DATA)
    assert torch.equal(again.state.params, run.state.params)


def test_damaged_checkpoints_are_not_replayed_from(committed, tmp_path):
    lose(committed, tmp_path / "old")
    for place in (committed.folder / "ckpt").glob("*/manifest.json"):
        known = json.loads(place.read_text())
        del known["check"]
        known["arrays"]["params"]["sha256"] = "0" * 64
        place.write_text(json.dumps(known | {"check": _json_hash(known)}))
    with pytest.raises(NoValidCheckpointError):
        resume_and_replay_requests(committed.folder, data=DATA)


def test_an_intact_run_is_read(committed):
    assert (
        resume_and_replay_requests(committed.folder, data=DATA).digest
        == committed.digest
    )
