"""A regression's large errors and its acronym, as a paper would print them."""

import numpy as np
import pytest

import dfl_unlearn as dfl
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS


@pytest.mark.parametrize(
    ("mean", "deviation", "shown"),
    [
        (999.4, 79.4, ("999", "79.4")),
        (999.6, 79.4, ("1,000", "79")),
        (1123.4, 0.25, ("1,123", "0.25")),
        (52_300.2, 1840.7, ("52,300", "1,841")),
        (3.21e9, 1.5e8, ("3.21e+09", "1.5e+08")),
    ],
)
def test_an_error_in_the_thousands_has_no_exponent(mean, deviation, shown):
    column = COLUMNS["test-mse"]
    texts = column.format_number(mean), column.format_deviation(deviation, mean)
    assert texts == shown


@pytest.mark.long
def test_the_figures_of_a_sweep_write_an_acronym_in_capitals():
    inputs = np.random.default_rng(0).normal(size=(200, 3))
    targets = inputs @ [1.0, -2.0, 0.5]
    result = dfl.benchmark(
        "path",
        dfl.PeerData.load(
            (inputs[50:], targets[50:]), 3, test=(inputs[:50], targets[:50])
        ),
        "linear",
        request=dfl.ForgetRequest.whole_peer(0),
        protocols=[dfl.NewtonFisher(epsilon=epsilon) for epsilon in (1.0, 2.0)],
        rounds=5,
        seeds=[0],
        jobs=1,
    )
    lines = dfl.plot(result, "lines", metric="test-mse", axis="epsilon")
    for figure in (lines, dfl.plot(result, "privacy-utility")):
        assert figure.axes[0].get_ylabel() == "test MSE"
        assert figure.caption.startswith("Test MSE against")
