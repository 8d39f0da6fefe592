"""A stored run takes data that are passed again, however its release read them."""

import json
import tarfile
from pathlib import Path

import pytest
from given_tables import RUNS, listed_digits

import dfl_unlearn as dfl
from dfl_unlearn._core.roster import Position
from dfl_unlearn.errors import StoreCorruptError
from dfl_unlearn.migrations.release import RELEASE

CASES = {f"{x}-{build.__name__}": build for x in RUNS for build in RUNS[x]}


@pytest.fixture(params=CASES)
def name(request, tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("given_tables.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    return request.param


def test_the_run_opens_unchanged_with_its_own_samples(name):
    text = Path(name, "manifest.json").read_text()
    given, stored = CASES[name](), json.loads(text)["data"]["fingerprint"]
    assert given.fingerprint() != stored
    assert dfl.load_run(name, data=given).data.fingerprint() == stored
    assert Path(name, "manifest.json").read_text() == text
    with pytest.raises(StoreCorruptError):
        dfl.load_run(name, data=CASES[name](shift=1))


def test_it_trains_further_and_is_erased_in_its_folder_and_in_a_copy(name):
    given = CASES[name]()
    dfl.load_run(name, data=given).save("copy")
    for folder in (name, "copy"):
        run = dfl.resume(folder, rounds=3, data=given)
        outcome = dfl.unlearn(
            run, dfl.ForgetRequest.samples(Position(1), [0]), "retrain"
        )
        dfl.commit_outcome(outcome).erase()
        opened = dfl.load_run(folder, data=given)
        assert opened.state.params.equal(outcome.state.params)
        assert opened.data.store.inputs[:2].equal(run.data.store.inputs[:2])
        assert (
            json.loads(Path(folder, "manifest.json").read_text())["format"] == RELEASE
        )


def test_a_new_run_accepts_no_other_reading(tmp_path):
    given = listed_digits()
    lists = [sorted(rows) for rows in given.recipe["lists"]]
    data = dfl.PeerData.load("digits", peers=3, partition="lists", lists=lists)
    dfl.simulate("ring", data, "logistic", rounds=1, folder=tmp_path)
    with pytest.raises(StoreCorruptError, match="fingerprint"):
        dfl.load_run(tmp_path, data=given)
