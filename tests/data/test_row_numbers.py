"""A column that only numbers a table's rows is a feature only if the user says so."""

import json

import numpy as np
import pandas as pd
import pytest

import dfl_unlearn as dfl
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import peer_scores
from dfl_unlearn.errors import DataError

NOISE = np.random.default_rng(0).normal(size=60)
TABLE = pd.DataFrame({"noise": NOISE, "ill": np.arange(60) >= 30}).reset_index()


def read(table=TABLE, **options):
    return dfl.PeerData.from_table(table, "ill", peers=3, **options)


def test_row_numbers_are_rejected_and_each_remedy_works():
    with pytest.raises(DataError, match=r"^features: .* as 'index' does"):
        read()
    assert list(read(id="index").preprocessing.numeric) == ["noise"]
    for features in (["noise"], ["index", "noise"]):
        assert list(read(features=features).preprocessing.numeric) == features


def test_a_measurement_that_rises_by_one_is_a_feature():
    data = read(TABLE.assign(index=TABLE["index"] + 20.5))
    assert list(data.preprocessing.numeric) == ["index", "noise"]


def test_a_stored_run_keeps_its_row_numbers_and_the_units_of_its_scores(tmp_path):
    file, manifest = tmp_path / "t.csv", tmp_path / "run" / "manifest.json"
    TABLE.assign(ill=100 * NOISE).to_csv(file, index=False)
    scales = {"index": (30, 20), "ill": (0, 100)}
    data = read(file, features=["index", "noise"], statistics=scales)
    run = dfl.simulate("ring", data, "linear", rounds=1, folder=manifest.parent)
    stored = json.loads(manifest.read_text()) | {"format": 9, "keyed": True}
    del stored["data"]["recipe"]["dataset_options"]["features"]
    manifest.write_text(json.dumps(stored))
    opened = dfl.load_run(manifest.parent)
    assert opened.data.store.inputs.equal(data.store.inputs)
    new, old = (peer_scores(x.model, x.state.params, x.data) for x in (run, opened))
    np.testing.assert_allclose(new, 100**2 * old)
