"""A forgotten sample does not decide where the others go, or the guarantee says so."""

import numpy as np
import pandas as pd
import pytest

import dfl_unlearn as dfl
from dfl_unlearn.data.datasets import datasets
from dfl_unlearn.data.validation_split import with_validation_as_test
from dfl_unlearn.experiment import read_experiment, run_experiment

CONDITION = "placement of the samples: assumed"
DIRICHLET = {"partition": "dirichlet", "partition_options": {"alpha": 5.0}}


def patients(rows=120, changed=None):
    """Return a table in which the row ``changed`` has another label and age."""
    draws = np.random.default_rng(8)
    table = pd.DataFrame({"age": draws.uniform(20, 90, rows).round(3)})
    table["ill"] = (table["age"] + draws.normal(0, 8, rows) > 55) * 1
    if changed is not None:
        table.loc[changed] = 99, 1 - table.loc[changed, "ill"]
    return table.assign(id=[f"P{k}" for k in range(rows)])


def frame(table, **options):
    return dfl.PeerData.from_table(table, "ill", **{"id": "id", "peers": 4} | options)


def without_ids(table, **options):
    return frame(table.drop(columns="id"), id=None, **options)


def csv(table, **options):
    table.to_csv("t.csv", index=False)
    return frame("t.csv", **options)


def parquet(table, seed=0):
    table.to_parquet("t.parquet")
    options = {"file": "t.parquet", "label": "ill", "id": "id"}
    return dfl.PeerData.load("table", 4, seed=seed, dataset_options=options)


def experiment(table, seed=0):
    table.to_csv("t.csv", index=False)
    data = {"use": "table", "file": "t.csv", "label": "ill", "id": "id", "seed": seed}
    tables = {"topology": {"use": "ring", "n": 4}, "training": {"rounds": 1}}
    return run_experiment(read_experiment({"data": data, **tables}), "runs")[0].data


def arrays(table, **options):
    np.savez("t.npz", inputs=table[["age"]] / 50, labels=table["ill"])
    return dfl.PeerData.load("arrays", 4, dataset_options={"file": "t.npz", **options})


def places(data):
    return data.origin.tolist(), data.owner.tolist()


def retrained(data, row, **options):
    run = dfl.simulate("ring", data, "logistic", rounds=3, **options)
    return dfl.unlearn(run, dfl.ForgetRequest.records([row]), "retrain")


def named(data, k=0):
    return int(data.origin[k]) if data.ids is None else data.ids[k]


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(
    ("read", "rows", "options"),
    [
        (frame, 120, {}),
        (frame, 16, {"statistics": {"age": (55, 20)}}),
        (frame, 120, {"rows": 50, "test_rows": 10}),
        (frame, 120, {"partition": "by-size", "partition_options": {"sizes": [9] * 4}}),
        (without_ids, 120, {}),
        (without_ids, 120, {"rows": 50}),
        (parquet, 120, {}),
        (arrays, 120, {}),
        (arrays, 120, {"rows": 50}),
    ],
)
def test_retraining_does_not_depend_on_the_forgotten_row(read, rows, options):
    data = read(patients(rows), **options)
    other = read(patients(rows, changed=data.origin[0]), **options)
    assert data.fingerprint() != other.fingerprint()
    one, two = (retrained(each, named(data)) for each in (data, other))
    assert one.state.params.equal(two.state.params)
    assert one.certificate.status == two.certificate.status == "exact"


@pytest.mark.long
@pytest.mark.parametrize(
    ("read", "options"),
    [
        (csv, {"split": "stratified"}),
        (without_ids, {"split": "stratified"}),
        (arrays, {"split": "stratified"}),
        (csv, DIRICHLET),
        (frame, {"partition": "shards"}),
    ],
)
def test_a_placement_by_labels_is_a_condition_even_after_erasure(read, options):
    data = read(patients(), **options)
    assert places(read(patients(changed=data.origin[0]), **options)) != places(data)
    data = read(patients(), **options)
    outcome = retrained(data, named(data), folder="run")
    assert outcome.certificate.reasons == (CONDITION,)
    dfl.commit_outcome(outcome).erase()
    run = dfl.load_run("run", data=None if data.recipe else read(patients()))
    later = dfl.unlearn(run, dfl.ForgetRequest.records([named(data, 1)]), "retrain")
    assert CONDITION in later.certificate.reasons


@pytest.mark.parametrize("options", [{}, {"rows": 200}])
def test_a_simulated_partition_of_a_built_in_dataset_is_no_condition(options):
    data = dfl.PeerData.load("digits", 4, "dirichlet", dataset_options=options)
    assert retrained(data, named(data)).certificate.status == "exact"


@pytest.mark.parametrize("read", [frame, csv, parquet, experiment])
def test_a_table_with_ids_is_split_by_id_however_it_is_loaded(read):
    stated = frame(patients(), split="by_id", seed=3)
    assert places(read(patients(), seed=3)) == places(stated)
    assert places(stated) != places(frame(patients(), split="by_id"))


@pytest.mark.parametrize("options", [DIRICHLET, {"rows": 50}, {"peers": 70}])
def test_rows_that_their_ids_did_not_place_are_not_said_to_be(options):
    data = frame(patients(), **options)
    assert data.sizes.all()
    assert data.records.split_seed is None


def test_a_loaded_table_takes_any_partition():
    patients().to_csv("t.csv", index=False)
    table = datasets.build("table", file="t.csv", label="ill", id="id")
    assert dfl.PeerData.load(table.subset(60), 3, "shards").sizes.tolist() == [20] * 3


@pytest.mark.parametrize("rows", [5, 12, 25])
def test_a_small_table_has_test_rows_and_no_empty_peer(rows):
    table = patients(rows)
    sites = table.assign(site=["a"] * (rows - 1) + ["b"])
    for seed in range(12):
        data = frame(table, seed=seed)
        assert len(data.test) >= round(rows / 5)
        assert data.sizes.all()
        assert frame(sites, peer="site", peers=None, seed=seed).sizes.all()


def test_validation_samples_do_not_depend_on_the_forgotten_row():
    data = frame(patients())
    request = dfl.ForgetRequest.records([named(data)])
    one, other = (
        with_validation_as_test(each, [request.resolve(each)], 0)
        for each in (data, frame(patients(changed=data.origin[0])))
    )
    assert one.keep.tolist() == other.keep.tolist()


@pytest.mark.long
def test_the_statistics_of_a_second_request_leave_out_both_records():
    table = patients()
    data = frame(table, statistics="train")
    run, left = dfl.simulate("ring", data, "logistic", rounds=3), set(data.ids)
    for name in data.ids[[0, 40]]:
        outcome = dfl.unlearn(run, dfl.ForgetRequest.records([name]), "retrain")
        run, left = outcome.as_run(), left - {name}
        ages = table["age"][table["id"].isin(left)]
        expected = pytest.approx((ages.mean(), ages.std(ddof=0)))
        assert run.data.preprocessing.statistics["age"] == expected
        assert outcome.certificate.status == "exact"
