"""Runs of 0.9.0 keep their secret noise, and lose their revealing keys."""

import json
import tarfile
from itertools import count
from pathlib import Path

import pytest
from secret_runs import patients

import dfl_unlearn as dfl
from dfl_unlearn.migrations.release import RELEASE
from dfl_unlearn.simulation.folder.cross_platform_tolerance import replays_bitwise
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from tests.released.archives import contents


@pytest.fixture(autouse=True)
def stored(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("secret_runs.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)


def manifest(folder):
    return json.loads(Path(folder, "manifest.json").read_text())


def test_a_private_run_opens_unchanged_with_its_secret():
    before = contents("finished")
    run = dfl.load_run("finished")
    assert manifest("finished")["format"] == 10
    assert run.rng.secret.hex() in Path("finished/noise-secret").read_text()
    assert run.export("models.safetensors").is_file()  # seeded noise is refused
    assert contents("finished") == before


def test_a_killed_one_resumes_as_its_release_did():
    resumed, finished = dfl.resume("killed"), dfl.load_run("finished")
    is_bitwise = replays_bitwise(finished.facts)
    distance = (resumed.state.params - finished.state.params).abs().max()
    assert distance <= (0 if is_bitwise else 1e-5)
    assert (manifest("killed")["format"], manifest("killed")["noise"]) == (
        RELEASE,
        "secret",
    )


def test_it_trains_further_in_parts_as_at_once():
    run = dfl.load_run("finished")
    whole = run.replaced(folder=None).train(4)
    run.train(1)
    parts = dfl.load_run("finished").train(3)
    assert parts.state.params.equal(whole.state.params)
    assert parts.rng.secret == run.rng.secret
    assert parts.privacy.epsilon > run.privacy.epsilon


def accounts(run):
    return [(row.owner, row.releases, row.epsilon) for row in run.ledger.table()]


def opened(folder):
    return dfl.load_run(folder, data=patients())


def assert_has_no_old_key(folder, keys):
    assert len(keys) == 2
    stored = b"".join(contents(folder).values())
    assert not [key for key in keys if key[8:].encode() in stored]
    assert not Path(folder, "manifest.json").stat().st_mode & 0o044


@pytest.mark.parametrize("folder", ["committed", "erased"])
def test_the_next_erasure_renews_keys_that_covered_statistics(folder):
    run = opened(folder)
    keys = [past.attempt for past in run.carried_out]
    assert keys[0].encode() in Path(folder, "ledger.jsonl").read_bytes()
    run.erase()
    assert_has_no_old_key(folder, keys)
    assert accounts(opened(folder)) == accounts(run) != []
    assert opened(folder).certificates[1].status == "exact"
    assert not opened(folder).erase().rewritten
    # The run from before the erasure can go on, and brings no key back.
    outcome = dfl.unlearn(run, dfl.ForgetRequest.records(["P11"]), "newton-fisher")
    dfl.commit_outcome(outcome)
    assert_has_no_old_key(folder, keys)


@pytest.mark.parametrize("writes", range(1, 7))
def test_a_renewal_that_is_killed_is_completed_by_the_next(writes, monkeypatch):
    run, write, numbers = opened("erased"), RunFolder.write_bytes, count(1)

    def killed(*args, **options):
        write(*args, **options)
        if next(numbers) == writes:
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(RunFolder, "write_bytes", killed)
        with pytest.raises(KeyboardInterrupt):
            run.erase()
    opened("erased").erase()
    assert_has_no_old_key("erased", [past.attempt for past in run.carried_out])
    assert accounts(opened("erased")) == accounts(run)


def test_a_stored_retraining_has_still_rescaled_the_table():
    assert opened("committed").data.preprocessing.rescaled
