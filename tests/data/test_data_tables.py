"""Tables with a named label column become the data of peers."""

import logging
import os
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest
import torch

from dfl_unlearn.data.datasets import datasets
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import (
    DataError,
    InputFileError,
    InputTooLargeError,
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
    data = PeerData.from_table(
        table, "ill", peer="hospital", test=patients(6), statistics="none"
    )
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
    data = PeerData.from_table(
        patients(60), "ill", peer="hospital", test_share=0.25, statistics="none"
    )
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
    mean, deviation = data.preprocessing.statistics["price"]
    assert float(data.store.labels.min()) * deviation + mean == pytest.approx(1000)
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


def written(tmp_path, head, rows, end="\n"):
    place = tmp_path / "rows.csv"
    place.write_text("\n".join([head, *rows]) + end)
    return place


@pytest.mark.parametrize("end", ["\n\n", "\n,,\n", "\n7,0.5,NA\n", "\n7,0.5,\n"])
def test_empty_rows_and_cells_change_neither_classes_nor_peers(tmp_path, end):
    rows = [f"{7 * 10**18 + i % 3},{i / 30},{i % 2}" for i in range(30)]
    file = written(tmp_path, "user,x,y", rows, end)
    data = PeerData.from_table(file, "y", peer="user", missing="drop")
    assert data.num_classes == 2
    assert data.peer_names == tuple(str(7 * 10**18 + i) for i in range(3))


@pytest.mark.parametrize(
    "names", [("2.1", "2.2", "2.10"), ("004", "04", "120"), ("501", "K9", "NA")]
)
def test_peers_categories_and_named_classes_stay_as_written(tmp_path, names):
    rows = [f"{a},{b},{a}" for a in names for b in names * 3]
    file = written(tmp_path, "Ward,code,y", rows)
    data = PeerData.from_table(file, "y", peer="ward", one_hot="code", classes=names)
    assert set(data.peer_names) == {x for _, x in data.preprocessing.inputs} == {*names}
    for name in names:
        assert set(data.local(name).labels.tolist()) == {names.index(name)}


def test_classes_may_still_name_the_labels_0_and_1(tmp_path):
    file = written(tmp_path, "x,y", [f"{i},{i % 2}" for i in range(10)])
    data = PeerData.from_table(file, "y", peers=1, classes=("no", "yes"), test=file)
    assert data.store.labels.tolist() == [0, 1] * 5


def test_columns_that_are_not_used_may_hold_anything(tmp_path):
    notes = ["31;1,5", "22;0.5", "QX 17;1.234"]
    rows = [f"{notes[i % 3]};{i}.25;{i % 2}" for i in range(12)]
    file = written(tmp_path, "note;note;x;y", rows)
    data = PeerData.from_table(file, "y", peers=1, features="x", test_share=0)
    assert data.store.inputs[:, 0].tolist() == [i + 0.25 for i in range(12)]
    file = written(tmp_path, "z;x;y", ["0,5;1,234;a", "2;2,500;b"])
    data = PeerData.from_table(file, "y", peers=1, features="x", test_share=0)
    assert data.store.inputs[:, 0].tolist() == pytest.approx([1.234, 2.5])


def test_a_file_past_the_size_limit_is_never_opened(tmp_path, monkeypatch):
    file = written(tmp_path, "x,y", ["0.5,1"])
    os.truncate(file, 3 * 2**30)  # sparse
    monkeypatch.setattr(type(file), "open", lambda *_: pytest.fail("it was opened"))
    with pytest.raises(InputTooLargeError, match=r"3,072 MB; limit 2,048 MB .*Parquet"):
        PeerData.from_table(file, "y", peers=2)


def test_columns_may_be_called_by_their_numbers():
    table = patients().set_axis(range(4), axis=1)
    same(
        PeerData.from_table(table, 3, peer=np.int64(2), features=range(2)),
        PeerData.from_table(patients(), "ill", peer="hospital"),
    )
    for label in (table[3], [], None, 1.5):
        with pytest.raises(InvalidArgumentError, match="label: must name columns"):
            PeerData.from_table(table, label, peers=2)


@pytest.mark.parametrize("kind", ["frame", "csv", "parquet"])
def test_booleans_with_gaps_and_decimals_are_numbers(tmp_path, kind):
    table = pd.DataFrame({"fasting": [True, False, None, True], "y": [0, 1, 0, 1]})
    table["dose"] = [Decimal(text) for text in ("1.25", "2.50", "3.00", "0.75")]
    if kind != "frame":
        place = tmp_path / f"rows.{kind}"
        options = {"na_rep": "NA"} if kind == "csv" else {}
        getattr(table, f"to_{kind}")(place, index=False, **options)
        table = place
    data = PeerData.from_table(table, "y", peers=1, missing="drop", test_share=0)
    assert data.store.inputs.tolist() == [[1, 1.25], [0, 2.5], [1, 0.75]]


def test_a_partitioned_parquet_folder_is_one_table(tmp_path):
    table = patients(30)
    table["hospital"] = np.repeat(["004", "031", "120"], 10)
    table.to_parquet(tmp_path / "rows", partition_cols=["hospital"], index=False)
    same(
        PeerData.from_table(tmp_path / "rows", "ill", peer="hospital"),
        PeerData.from_table(table, "ill", peer="hospital"),
    )
    (tmp_path / "empty").mkdir()
    with pytest.raises(InputFileError, match="must hold Parquet files"):
        PeerData.from_table(tmp_path / "empty", "ill", peers=2)


def test_a_peer_that_loses_all_its_rows_is_named(caplog):
    table = patients()
    table.loc[table["hospital"] == "north", "weight"] = None
    assert PeerData.from_table(table, "ill", peer="hospital", missing="drop").n == 2
    assert "peers 'north' lose all their rows" in caplog.text


def test_a_small_peer_leaves_the_others_their_test_rows(caplog):
    table = patients(42)
    table["hospital"] = ["a"] * 20 + ["b"] * 20 + ["c"] * 2
    data = PeerData.from_table(table, "ill", peer="hospital")
    assert [len(batch) for batch in data.own_tests] == [4, 4, 0]
    assert "peers ['c'] have no test rows" in caplog.text


@pytest.mark.parametrize(
    ("values", "warned"),
    [
        ([f"id-{i}" for i in range(120)], True),
        ([f"${i % 30}.50" for i in range(120)], True),
        ([f"town {i % 30}" for i in range(120)], False),
    ],
)
def test_one_hot_warns_about_ids_and_amounts(caplog, values, warned):
    table = pd.DataFrame({"v": values, "y": np.arange(120) % 2})
    PeerData.from_table(table, "y", peers=2, one_hot=True)
    assert ("one_hot: column 'v' has" in caplog.text) == warned


def test_one_hot_refuses_what_would_fill_the_memory():
    table = pd.DataFrame({"id": [f"u{i}" for i in range(20_000)], "y": [0, 1] * 10_000})
    with pytest.raises(DataError, match=r"column 'id' .* 20,000 different values"):
        PeerData.from_table(table, "y", peers=2, one_hot=True)


@pytest.mark.parametrize(
    ("last", "message"),
    [
        ("Total,45,4.5,5", "line 12: must be a sample, got the totals"),
        ("a,3,-inf,1", "line 12: column 'z' must be finite, got -inf"),
    ],
)
def test_a_row_that_is_no_sample_is_refused(tmp_path, last, message):
    rows = [f"a,{i},{i / 10},{i % 2}" for i in range(10)]
    file = written(tmp_path, "site,x,z,y", [*rows, last])
    with pytest.raises(DataError, match=message):
        PeerData.from_table(file, "y", peer="site")


def test_categories_that_look_alike_are_named(caplog):
    table = pd.DataFrame({"town": ["Le Mans", "Le\u00a0Mans"] * 5, "y": [0, 1] * 5})
    PeerData.from_table(table, "y", peers=1, one_hot=True)
    assert "column 'town': 'Le Mans' and" in caplog.text


def test_a_column_is_found_whatever_the_form_of_its_accents(tmp_path):
    file = written(tmp_path, "x,Gr\u00f6\u00dfe", [f"{i},{i % 2}" for i in range(9)])
    assert PeerData.from_table(file, "Gro\u0308\u00dfe", peers=1).num_classes == 2


@pytest.mark.parametrize("in_file", [False, True])
def test_several_label_columns_give_several_targets(tmp_path, in_file):
    table = patients(30).assign(a=np.arange(30) % 2, b=np.arange(30) % 3 == 0)
    table.to_csv(tmp_path / "t.csv", index=False)
    source = tmp_path / "t.csv" if in_file else table
    options = {"peers": 1, "features": "weight", "test_share": 0}
    data = PeerData.from_table(source, ["a", "b"], **options)
    assert data.num_classes == 2
    assert data.store.labels[:4].tolist() == [[0, 1], [1, 0], [0, 0], [1, 1]]
    data = PeerData.from_table(source, ["age", "a"], **options)
    assert data.num_classes == 0
    assert data.store.labels[:2].tolist() == [[20.5, 0], [21.5, 1]]
