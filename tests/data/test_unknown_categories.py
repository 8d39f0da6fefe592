"""A value that is no known category is named, with its column and the nearest one."""

import numpy as np
import pandas as pd
import pytest

import dfl_unlearn as dfl

K = np.arange(90)
TABLE = pd.DataFrame(
    {
        "age": 30.0 + K % 41,
        "smoker": np.array(["never", "former", "current"])[K % 3],
        "ward": np.array([11, 12, 40, 41])[K % 4],
        "ill": K % 3 == 2,
    }
)


def read(table=TABLE, **options):
    columns = ["smoker", "ward"]
    return dfl.PeerData.from_table(table, "ill", peers=3, one_hot=columns, **options)


def rows(smokers, ward=40):
    return pd.DataFrame({"age": 50.0, "smoker": smokers, "ward": ward})


@pytest.mark.parametrize(
    ("value", "nearest"),
    [("Current", "current"), ("NEVER ", "never"), ("fromer", "former")],
)
def test_a_prediction_names_column_value_and_nearest(value, nearest, caplog):
    module = dfl.simulate("ring", read(), "logistic", rounds=9).module(
        0, preprocess=True
    )
    caplog.clear()
    module(rows(["former", value, value]))
    (message,) = caplog.messages
    assert "column 'smoker' has an unknown category in 2 rows" in message
    assert f"{value!r} (nearest known value: {nearest!r})" in message


def test_known_values_whole_floats_and_imputed_gaps_are_silent(caplog):
    table = read(missing="impute").preprocessing
    caplog.clear()
    inputs = table.transform(rows(["never", None], ward=40.0))
    assert inputs[:, 1:].sum(dim=1).tolist() == [2, 1]
    assert caplog.messages == []


def test_each_column_warns_once_and_counts_further_values(caplog):
    table = read().preprocessing
    caplog.clear()
    table.transform(rows(list("abcde"), ward=14))
    smoker, ward = caplog.messages
    assert "in 5 rows" in smoker
    assert "and 2 more" in smoker
    assert "column 'ward'" in ward
    assert "'14'" in ward


def test_the_rows_of_a_joining_peer_warn(caplog):
    run = dfl.simulate("ring", read(), "logistic", rounds=9)
    run.join((rows(["never", "Former"]), [False, True]), [0, 2])
    assert "'Former' (nearest known value: 'former')" in caplog.text


def test_an_undeclared_value_in_the_table_names_the_nearest(caplog):
    table = TABLE.assign(smoker=TABLE["smoker"].where(K != 7, "Former"))
    read(table, categories={"smoker": ["never", "former", "current"]}, missing="impute")
    assert "nearest known value: 'former'" in caplog.text
