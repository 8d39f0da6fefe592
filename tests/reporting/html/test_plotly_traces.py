import numpy as np
import pytest

from dfl_unlearn.reporting.figure_data.curve_helpers import Series
from dfl_unlearn.reporting.html.plotly_traces import (
    axis,
    curve,
    error_bars,
    widen_hidden,
)


@pytest.mark.parametrize(
    "values", [[0.928, 0.932], [1, 1], [0, 0], [0.5], [0, 1], [], [np.nan]]
)
def test_an_axis_of_shares_has_distinct_ticks_between_0_and_1(values):
    found = axis("share", values, "fraction")
    assert len(set(found["ticktext"])) == len(found["tickvals"]) >= 2
    assert 0 <= found["range"][0] < found["range"][1] <= 1


def test_a_logarithmic_axis_ignores_zero():
    found = axis("distance", [0, 1, 30], log=True, margin=0)
    assert found["tickvals"] == [1, 2, 5, 10, 20]


def test_the_error_bars_of_a_share_end_at_0_and_1():
    bars = error_bars([0.01, 0.98, 0.5], [0.05, 0.05, np.nan], "red", "fraction")
    assert bars["arrayminus"] == [0.01, 0.05, None]
    assert bars["array"] == [0.05, 0.02, None]


def test_a_curve_that_another_hides_is_wider_and_paler_if_equal_in_colour():
    x, rising = np.arange(3), np.array([0.0, 0.5, 1.0])
    given = [(rising, "#0000ff"), (rising[::-1], "#ff0000"), (rising, "#0000ff")]
    data = [curve(Series("", x, y), colour, "") for y, colour in given]
    widen_hidden(data, axis("x", x), axis("y", rising))
    assert [trace["line"]["width"] for trace in data] == [5, 2, 2]
    assert data[0]["line"]["color"] != data[2]["line"]["color"]
