"""Tables are standardized with statistics that a certificate can account for."""

import json

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.preprocessing import StandardScaler

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    SimulationConfig,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import DataError, InvalidArgumentError
from dfl_unlearn.experiment import read_experiment, to_config
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome

NUMBERS = ["age", "fat"]
PUBLIC = {"age": (50, 10), "fat": (200, 50)}
SAMPLES, PEER = ForgetRequest.samples(1, [0, 2]), ForgetRequest.whole_peer(1)


def patients(rows=60, seed=0):
    z = np.random.default_rng(seed).normal(size=(rows, 2))
    table = pd.DataFrame(z * [9, 50] + [54, 240], columns=NUMBERS).round(3)
    table["smokes"] = np.arange(rows) % 2
    table["ill"] = (z[:, 0] > 0).astype(int)
    table["site"] = np.resize(list("abc"), rows)
    return table


def by_site(table, **options):
    return PeerData.from_table(table, "ill", peer="site", **options)


def test_columns_are_standardized_by_the_test_rows_and_new_rows_likewise():
    table = patients().assign(town=np.resize(["x", "y"], 60))
    data = by_site(table, one_hot=True)
    scaler = StandardScaler().fit(table.loc[data.held_out, [*NUMBERS, "smokes"]])
    rows = table.iloc[data.origin[data.keep]]
    expected = scaler.transform(rows[[*NUMBERS, "smokes"]])
    np.testing.assert_allclose(data.store.inputs[:, :3], expected, atol=1e-6)
    reordered = rows.drop(columns="ill").iloc[:, ::-1]
    assert torch.equal(data.preprocessing.transform(reordered), data.store.inputs)
    with pytest.raises(DataError, match="must have the feature columns"):
        data.preprocessing.transform(rows[["age"]])
    with pytest.raises(DataError, match="'fat' must have no empty cell"):
        data.preprocessing.transform(rows.assign(fat=np.nan))


def test_unit_scale_and_bounded_features_stay_as_they_are():
    table = patients()
    assert not by_site(table, feature_bound=500).preprocessing.statistics
    table[NUMBERS] = StandardScaler().fit_transform(table[NUMBERS])
    raw = by_site(table, statistics="none")
    assert by_site(table).fingerprint() == raw.fingerprint()


def test_gaps_become_the_mean_of_the_test_rows():
    table, test = patients(), patients(20, 1)
    table["town"], test["town"] = np.resize(["x", "y", None, "x"], 60), "x"
    table.loc[[0, 3], "fat"] = test.loc[0, "fat"] = table.loc[59, "ill"] = None
    data = by_site(table, test=test, missing="impute", one_hot=True, num_classes=2)
    assert len(data.store) == 59
    assert data.preprocessing.statistics["fat"][0] == pytest.approx(test["fat"].mean())
    assert (data.local(0).inputs[:3, 1] == 0).tolist() == [True, True, False]
    assert data.local(0).inputs[:3, 3:].tolist() == [[1, 0], [1, 0], [0, 0]]


def test_without_test_rows_nothing_is_estimated(caplog):
    table = patients()
    assert float(by_site(table, test_share=0).store.inputs[:, 1].mean()) > 200
    assert "['age', 'fat'] stay far from unit scale" in caplog.text
    table.loc[0, "fat"] = None
    with pytest.raises(DataError, match="needs the mean of column 'fat'"):
        by_site(table, test_share=0, missing="impute")
    data = by_site(table, test_share=0, missing="impute", statistics=PUBLIC)
    assert data.store.inputs[0, 1] == 0


@pytest.mark.parametrize(
    "given", ["all", {"height": (1, 1)}, {"age": (1, 0)}, {"age": 3}, {"ill": (0, 1)}]
)
def test_invalid_statistics_are_refused(given):
    with pytest.raises(InvalidArgumentError, match="statistics: "):
        by_site(patients(), statistics=given)


@pytest.mark.long
@pytest.mark.parametrize("mean", [28, 2000])
def test_a_regression_in_natural_units_is_fitted(mean):
    table = patients(200)
    table["ill"] = mean + 0.5 * (table["age"] - 54) + 0.06 * (table["fat"] - 240)
    run = simulate("ring", by_site(table), "linear", rounds=50)
    assert -run.own_scores().mean() < 0.01 * table["ill"].var()


@pytest.mark.long
def test_a_peer_far_from_the_others_does_not_make_a_regression_diverge():
    draws = np.random.default_rng(0)
    site = np.arange(1500) % 20
    level = draws.normal(size=1500) + 40 * (site == 7)
    table = pd.DataFrame(level[:, None] + draws.normal(size=(1500, 6)) + 100)
    table["ill"], table["site"] = level, site
    run = simulate("complete", by_site(table), "linear", rounds=100)
    assert -run.own_scores().mean() < 0.05 * level.var()


@pytest.mark.parametrize(
    ("options", "asked", "status"),
    [
        ({}, SAMPLES, "exact"),
        ({}, PEER, "exact"),
        ({"statistics": PUBLIC}, PEER, "exact"),
        ({"statistics": "train"}, SAMPLES, "exact"),
        ({"test": "public"}, PEER, "exact"),
        ({"test": "same"}, SAMPLES, "certified_conditional"),
    ],
)
def test_retraining_is_exact_iff_it_ignores_the_forgotten_rows(options, asked, status):
    table, digests = patients(), set()
    data = by_site(table, test_share=0 if "test" in options else 0.2)
    rows = data.origin[asked.mask(data)]
    rows = table.index[table["site"] == "b"] if asked is PEER else rows
    for shift in (0, 30):
        table.loc[rows, "age"] += shift
        tests = {"same": table, "public": patients(20, 1).drop(columns="site")}
        data = by_site(table, **{**options, "test": tests.get(options.get("test"))})
        outcome = unlearn(
            simulate("ring", data, "logistic", rounds=2), asked, "retrain"
        )
        assert outcome.certificate.status == status
        assert (
            "scale of the features" in outcome.certificate.to_text()
            or "statistics" in options
        )
        digests.add(outcome.as_run().digest)
    assert (len(digests) == 1) == (status == "exact")


@pytest.mark.matrix(every=3)
@pytest.mark.parametrize("in_file", [True, False])
@pytest.mark.parametrize("asked", [SAMPLES, PEER])
def test_a_run_keeps_its_statistics_when_forgotten_rows_are_deleted(
    tmp_path, asked, in_file
):
    table, file = patients().assign(town=np.resize(["x", "y"], 60)), tmp_path / "t.csv"
    table.loc[1::3, "town"] = "only b"
    table.loc[[0, 5], "fat"] = None
    table.to_csv(file, index=False)
    options = {"missing": "impute", "one_hot": True}
    data = by_site(file if in_file else table, **options)
    run = simulate("ring", data, "logistic", rounds=2, folder=tmp_path / "run")
    if in_file:
        assert (
            load_run(run.folder).data.recipe["dataset_options"]["statistics"] == "test"
        )
    commit_outcome(unlearn(run, asked, "fine-tune", folder=run.folder)).erase()
    gone = data.origin[asked.mask(data)]
    table = table.drop(table.index[1::3] if asked is PEER else gone)
    table.to_csv(file, index=False)
    fresh = by_site(table, **options)
    assert fresh.preprocessing.statistics != data.preprocessing.statistics
    found = load_run(run.folder, data=None if in_file else fresh).data
    assert torch.equal(found.local(2).inputs, data.local(2).inputs)
    assert found.preprocessing.source == "test"
    converted = found.preprocessing.transform(table)
    assert torch.equal(converted, data.preprocessing.transform(table))


@pytest.mark.parametrize("blank", ["", "\n"])
def test_a_run_of_an_earlier_version_stays_unscaled(tmp_path, blank):
    table, file = patients(), tmp_path / "t.csv"
    table["site"] = ["01"] * 29 + ["02"] * 29 + ["03"] * 2
    file.write_text(table.to_csv(index=False) + blank)
    data = by_site(file, _rules=["guessed-types", "unchecked-cells"])
    assert (data.peer_names, data.own_tests) == (("1", "2", "3"), None)
    assert data.num_classes == (0 if blank else 2)
    assert float(data.store.inputs[:, 1].mean()) > 200
    model, config = "linear" if blank else "logistic", SimulationConfig.plain(rounds=1)
    simulate("ring", data, model, config, folder=tmp_path / "run")
    place = tmp_path / "run" / "manifest.json"
    manifest = json.loads(place.read_text())
    del manifest["data"]["recipe"]["dataset_options"]["_rules"]
    place.write_text(json.dumps(manifest | {"format": 2, "keyed": True}))
    assert load_run(place.parent).data.fingerprint() == data.fingerprint()
    if not blank:
        given = load_run(place.parent, data=by_site(table))
        assert given.data.fingerprint() == data.fingerprint()


def table_experiment(**options):
    data = {"use": "table", "file": "t.csv", "label": "ill", **options}
    return read_experiment({"data": data, "training": {"converge": False}})


def test_a_stored_experiment_keeps_its_meaning():
    now = table_experiment(statistics={"age": [50, 10]})
    assert read_experiment(to_config(now)) == now


def test_an_experiment_file_chooses_the_input_columns():
    experiment = table_experiment(features=["age"])
    assert experiment.data.fields["features"] == ("age",)
    assert read_experiment(to_config(experiment)) == experiment


def test_the_summary_scores_the_forget_set_under_the_new_statistics():
    values = np.random.default_rng(1).normal(0, 10, 240)
    values[160:] += np.resize([20, 500], 80)  # the forgotten site shifts the scale
    sites = np.repeat(["north", "south", "west"], 80)
    table = pd.DataFrame({"value": values, "site": sites, "high": (values > 8) * 1})
    data = PeerData.from_table(table, "high", peer="site")
    run = simulate("path", data, "logistic", rounds=30)
    outcome = unlearn(run, ForgetRequest.whole_peer("west"), "retrain")
    forgotten = table.iloc[data.origin[data.rows(2)]]
    is_high = outcome.module(0, preprocess=True)(forgotten).flatten() > 0
    printed = str(outcome).partition("forget accuracy")[2].split()[0]
    expected = (is_high.numpy() == forgotten["high"]).mean()
    assert float(printed.rstrip(",")) == pytest.approx(expected, abs=0.05)
