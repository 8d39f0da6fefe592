"""Runs of 0.9.0 keep their secret noise."""

import json
import tarfile
from pathlib import Path

import pytest

import dfl_unlearn as dfl
from dfl_unlearn.migrations.release import RELEASE
from dfl_unlearn.simulation.folder.cross_platform_tolerance import replays_bitwise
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
    is_bitwise = replays_bitwise(finished.info["platforms"], finished.info)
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
