"""A value that is no known category is named, with its column and the nearest one."""

import numpy as np
import pandas as pd
import pytest

import dfl_unlearn as dfl
from dfl_unlearn.errors import DataError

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
def test_a_prediction_names_column_value_and_nearest(value, nearest):
    run = dfl.simulate("ring", read(), "logistic", rounds=9)
    with pytest.raises(DataError, match=r"column 'smoker' .* in 2 rows") as error:
        run.module(0, preprocess=True)(rows(["former", value, value]))
    assert f"{value!r} (nearest known value: {nearest!r})" in str(error.value)


def test_known_values_whole_floats_and_imputed_gaps_are_silent(caplog):
    table = read(missing="impute").preprocessing
    caplog.clear()
    inputs = table.transform(rows(["never", None], ward=40.0))
    assert inputs[:, 1:].sum(dim=1).tolist() == [2, 1]
    assert caplog.messages == []


def test_with_imputation_an_unknown_category_is_an_empty_cell():
    table = read(missing="impute").preprocessing
    unknown, empty = table.transform(rows(["Never", None]))
    assert unknown.equal(empty)


def test_an_unknown_number_is_rejected_like_a_text():
    with pytest.raises(DataError, match=r"column 'ward' .* '14'"):
        read().preprocessing.transform(rows(["never"], ward=14))


def test_the_rows_of_a_joining_peer_are_checked():
    run = dfl.simulate("ring", read(), "logistic", rounds=9)
    with pytest.raises(DataError, match=r"'Former' \(nearest known value: 'former'"):
        run.join((rows(["never", "Former"]), [False, True]), [0, 2])


def test_an_undeclared_value_in_the_table_names_the_nearest(caplog):
    table = TABLE.assign(smoker=TABLE["smoker"].where(K != 7, "Former"))
    read(table, categories={"smoker": ["never", "former", "current"]}, missing="impute")
    assert "nearest known value: 'former'" in caplog.text
