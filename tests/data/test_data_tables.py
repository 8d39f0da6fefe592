"""Tables with a named label column become the data of peers."""

import logging

import numpy as np
import pandas as pd
import pytest
import torch

from dfl_unlearn.data.datasets import datasets
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.errors import (
    DataError,
    InputFileError,
    InvalidArgumentError,
    UnsupportedFormatError,
)


def patients(rows=12):
    """Rows of three hospitals, whose names sort otherwise than texts do."""
    at = np.arange(rows)
    return pd.DataFrame(
        {
            "age": 20.5 + at,
            "weight": 60 + 2 * at,
            "hospital": np.array(["ward 10", "ward 2", "north"])[at % 3],
            "ill": np.where(at % 4 == 0, "yes", "no"),
        }
    )


def same(one, other):
    assert one.fingerprint() == other.fingerprint()
    assert (one.classes, one.peer_names) == (other.classes, other.peer_names)


def test_a_column_says_whose_a_row_is():
    table = patients()
    data = PeerData.from_table(table, "ill", peer="hospital", test=patients(6))
    assert data.peer_names == ("north", "ward 2", "ward 10")
    assert data.classes == ("no", "yes")
    assert data.sizes.tolist() == [4, 4, 4]
    for i, name in enumerate(data.peer_names):
        rows = table[table["hospital"] == name]
        expected = rows[["age", "weight"]].to_numpy(np.float32)
        np.testing.assert_array_equal(data.local(i).inputs.numpy(), expected)
        assert (
            data.local(i).labels.tolist() == (rows["ill"] == "yes").astype(int).tolist()
        )
    assert [len(batch) for batch in data.own_tests] == [2, 2, 2]
    assert len(data.test) == 6


def test_without_test_rows_a_share_of_each_peers_is_held_out():
    data = PeerData.from_table(patients(60), "ill", peer="hospital", test_share=0.25)
    assert data.sizes.tolist() == [15, 15, 15]
    assert [len(batch) for batch in data.own_tests] == [5, 5, 5]
    held = torch.cat([data.store.inputs, data.test.inputs])[:, 0].sort().values
    assert torch.equal(held, torch.arange(60) + 20.5)


def test_rows_without_a_peer_column_are_split():
    table = patients(40).drop(columns="hospital")
    data = PeerData.from_table(
        table, "ill", peers=4, partition="dirichlet", partition_options={"alpha": 5.0}
    )
    assert data.n == 4
    assert data.own_tests is None
    assert len(data.store) + len(data.test) == 40
    for options in ({}, {"peers": 3, "peer": "age"}):
        with pytest.raises(InvalidArgumentError, match="exactly one must be given"):
            PeerData.from_table(table, "ill", **options)


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_a_file_gives_the_same_data_and_can_be_read_again(tmp_path, monkeypatch, kind):
    table, place = patients(), tmp_path / f"patients.{kind}"
    save = table.to_parquet if kind == "parquet" else table.to_csv
    save(place, index=False)
    monkeypatch.chdir(tmp_path)
    data = PeerData.from_table(place.name, "ill", peer="hospital")
    same(data, PeerData.from_table(table, "ill", peer="hospital"))
    assert data.recipe["dataset_options"]["file"] == str(place)
    monkeypatch.chdir("/")
    same(PeerData.load(**data.recipe), data)


def test_a_saved_index_is_no_feature(tmp_path):
    place = tmp_path / "patients.csv"
    patients().to_csv(place)
    data = PeerData.from_table(place, "ill", peer="hospital")
    assert data.store.inputs.shape[1] == 2
    again = pd.read_csv(place)
    assert again.columns[0] == "Unnamed: 0"
    assert PeerData.from_table(again, "ill", peers=2, features=["age"]).n == 2
    same(PeerData.from_table(again, "ill", peer="hospital"), data)


def test_text_columns_are_refused_or_written_as_0_and_1():
    table = patients()
    with pytest.raises(DataError, match=r"'hospital' must hold .*one_hot=\['hospital'"):
        PeerData.from_table(table, "ill", peers=2)
    for chosen in (True, ["hospital"], "hospital"):
        data = PeerData.from_table(table, "ill", peers=1, test=table, one_hot=chosen)
        codes = data.store.inputs[:, 2:]
        assert codes[:3].tolist() == [[0, 0, 1], [0, 1, 0], [1, 0, 0]]
        assert data.condition.source == "assumed"


def test_empty_cells_are_named_or_their_rows_left_out(caplog):
    table = patients()
    table.loc[4, "weight"] = None
    with pytest.raises(DataError, match=r"row 4: column 'weight' is empty.*1 rows"):
        PeerData.from_table(table, "ill", peer="hospital")
    data = PeerData.from_table(
        table, "ill", peer="hospital", test=patients(), missing="drop"
    )
    assert len(data.store) == 11
    assert "1 rows with empty cells are left out" in caplog.text
    only = PeerData.from_table(table, "ill", peer="hospital", features=["age"])
    assert only.store.inputs.shape[1] == 1


def test_an_empty_cell_of_a_file_is_named_by_its_line(tmp_path):
    place = tmp_path / "x.csv"
    place.write_text("a title\n\nage,ill\n34,no\n,yes\n")
    with pytest.raises(DataError, match=r"the table, line 5: column 'age' is empty"):
        PeerData.from_table(place, "ill", peers=1)
    place.write_text("age,ill\n34,no\n12345678901234567890123,yes\n")
    data = PeerData.from_table(place, "ill", peers=1, test_share=0.0)
    assert float(data.store.inputs.max()) == pytest.approx(1.2345678901234568e22)


def test_numbers_as_labels(caplog):
    caplog.set_level(logging.INFO)
    table = patients(40)
    table["grade"] = 1 + np.arange(40) % 3
    data = PeerData.from_table(table, "grade", peers=2, features=["age"])
    assert data.classes == (1, 2, 3)
    table["price"] = np.arange(40)[::-1]
    with pytest.raises(
        DataError, match=r"label 'price': .* of 40 classes in 40 samples"
    ):
        PeerData.from_table(table, "price", peers=2, features=["age"])
    table["price"] = 1000 + 7 * np.arange(40)
    with pytest.raises(
        DataError, match=r"integers of 40 classes in 40 .*num_classes=0"
    ):
        PeerData.from_table(table, "price", peers=2, features=["age"])
    data = PeerData.from_table(table, "price", peers=2, features="age", num_classes=0)
    assert data.store.is_regression
    assert float(data.store.labels.min()) >= 1000
    data = PeerData.from_table(table, "age", peers=2, features=["weight"])
    assert data.num_classes == 0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"label": "sick"}, r"label: must be a column .*'sick'.*'age', 'weight'"),
        (
            {"features": ["agee"]},
            r"features: must be a column of the table, got 'agee'",
        ),
        ({"features": ["ill"]}, "features: must be columns other than the label"),
        ({"test": patients()[["age", "ill"]]}, "test: must have the column 'weight'"),
        ({"partition": "shards"}, "partition: must be omitted if the samples are"),
    ],
)
def test_columns_that_do_not_fit_are_refused(options, message):
    given = {"label": "ill", "peer": "hospital", **options}
    with pytest.raises((DataError, InvalidArgumentError), match=message):
        PeerData.from_table(patients(), **given)


def test_files_that_are_no_tables_are_refused(tmp_path):
    damaged = tmp_path / "x.parquet"
    damaged.write_bytes(b"PAR1 and nothing more")
    for name, error in (
        ("x.xlsx", UnsupportedFormatError),
        ("missing.csv", InputFileError),
        ("missing.parquet", InputFileError),
        ("x.parquet", InputFileError),
    ):
        with pytest.raises(error, match=name):
            PeerData.from_table(tmp_path / name, "ill", peers=2)


def test_a_configuration_names_the_table(tmp_path):
    place = tmp_path / "patients.csv"
    patients().to_csv(place, index=False)
    options = {"file": place, "label": "ill", "peer": "hospital"}
    source = datasets.build("table", **options)
    assert source.peer_names == ("north", "ward 2", "ward 10")
    data = PeerData.load("table", 3, dataset_options=options)
    same(data, PeerData.from_table(place, "ill", peer="hospital"))
    with pytest.raises(DataError, match=r"peers: must be 3, .* got 4; .*'north'"):
        PeerData.load("table", 4, dataset_options=options)


def test_named_peers_follow_the_order_of_a_network(tmp_path):
    place = tmp_path / "patients.csv"
    patients(30).to_csv(place, index=False)
    data = PeerData.from_table(place, "ill", peer="hospital")
    data = data.without(ForgetRequest.samples(0, indices=[1]))
    names = ("ward 10", "north", "ward 2")
    turned = data.arranged(names)
    assert turned.peer_names == names
    for new, old in enumerate([2, 0, 1]):
        assert torch.equal(turned.local(new).inputs, data.local(old).inputs)
        assert torch.equal(turned.own_tests[new].inputs, data.own_tests[old].inputs)
    assert turned.retained.tolist() == data.retained[[2, 0, 1]].tolist()
    again = PeerData.load(**turned.recipe)
    assert again.peer_names == names
    assert torch.equal(again.store.inputs, turned.store.inputs)
    assert turned.arranged(names) is turned
    with pytest.raises(
        DataError, match=r"names: .* difference in \['north', 'south'\]"
    ):
        data.arranged(("ward 10", "south", "ward 2"))
