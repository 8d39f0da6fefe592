"""Stored work keeps the stratified split that it had by default."""

import json
import tarfile
from pathlib import Path

import pytest
from stratified_runs import RUNS, frame

import dfl_unlearn as dfl
from dfl_unlearn.experiment import load_experiment, run_experiment


@pytest.fixture(autouse=True)
def stored(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("stratified_runs.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)


def fingerprint(name):
    return json.loads(Path(name, "manifest.json").read_text())["data"]["fingerprint"]


@pytest.mark.long
@pytest.mark.parametrize("read", RUNS)
def test_a_run_keeps_its_split_which_becomes_a_condition(read):
    name, given = read.__name__, read()
    assert given.fingerprint() != fingerprint(name)
    assert dfl.load_run(name, data=given).data.fingerprint() == fingerprint(name)
    data = given if read is frame else None
    origin = dfl.resume(name, rounds=3, data=data).data.origin
    for k in range(2):
        run = dfl.load_run(name, data=data)
        assert run.data.origin.tolist() == origin.tolist()
        outcome = dfl.unlearn(run, dfl.ForgetRequest.samples(1, [k]), "retrain")
        assert "placement of the samples: assumed" in outcome.certificate.reasons
        dfl.commit_outcome(outcome).erase()


def test_a_stored_experiment_keeps_its_split_when_it_is_run_again():
    run, *_ = run_experiment(load_experiment("experiment/config.toml"), "again")
    assert run.data.fingerprint() == fingerprint("experiment") != frame().fingerprint()
    assert dfl.load_run("experiment").data.fingerprint() == fingerprint("experiment")
