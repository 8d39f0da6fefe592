"""Ticks, colour scales and line widths, which figures and reports share."""

from types import SimpleNamespace

import numpy as np
import pytest
from matplotlib.figure import Figure

from dfl_unlearn.reporting.plots._style import percent_axis
from dfl_unlearn.reporting.results.comparison_rows import Column
from dfl_unlearn.reporting.scales.colours import MetricScale
from dfl_unlearn.reporting.scales.overlap import covering_curves
from dfl_unlearn.reporting.scales.ticks import axis_ticks

FACTORS = {"%": 0.01, "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "": 1}


def read(label):
    number, _, unit = label.replace("\N{MINUS SIGN}", "-").partition(" ")
    return float(number.replace(",", "")) * FACTORS[unit.removesuffix("B")]


@pytest.mark.parametrize("unit", ["", "fraction", "bytes", "gradients"])
@pytest.mark.parametrize("log", [False, True])
def test_any_axis_has_two_or_more_ticks_that_state_their_values(unit, log):
    random = np.random.default_rng(0)
    for _ in range(300):
        low = 10 ** random.uniform(-9, 9) * (1 if log else random.choice([-1, 0, 1]))
        high = low + (abs(low) or 1) * 10 ** random.uniform(-5, 8)
        most = random.integers(2, 9)
        ticks = axis_ticks(low, high, unit, log=log, most=most)
        assert 2 <= len(set(ticks.values())) == len(ticks) <= most
        assert low - 1e-8 * (high - low) <= min(ticks) < max(ticks)
        assert max(ticks) <= high + 1e-8 * (high - low)
        assert list(map(read, ticks.values())) == pytest.approx([*ticks], 1e-10, 0)


@pytest.mark.parametrize(
    ("ends", "options", "labels"),
    [
        ((0.9275, 0.9325), {"unit": "fraction", "most": 4}, "92.8 %|93.0 %|93.2 %"),
        ((0.03, 0.9), {"log": True}, "0.05|0.1|0.2|0.5"),
        (
            (1e-7, 0.02),
            {"log": True, "most": 3},
            "1e\N{MINUS SIGN}6|1e\N{MINUS SIGN}4|0.01",
        ),
        ((0.6, 2.4), {"unit": "integer"}, "1|2"),
        ((5, 7), {"unit": "integer", "log": True}, "5|6|7"),
        ((0, 1.6e6), {"unit": "bytes"}, "0 B|500 kB|1 MB|1.5 MB"),
    ],
)
def test_labels_are_short(ends, options, labels):
    assert "|".join(axis_ticks(*ends, **options).values()) == labels


@pytest.mark.parametrize("values", [[1, 1], [0, 0], [0.999, 1], [0, 1], [0.2, 4.1]])
def test_an_axis_of_shares_passes_its_range_only_with_its_data(values):
    axes = Figure().subplots()
    axes.plot(values)
    percent_axis(axes)
    ticks = [read(label.get_text()) for label in axes.get_yticklabels()]
    assert ticks == pytest.approx(axes.get_yticks())
    assert 0 <= ticks[0] < ticks[-1]
    assert (ticks[-1] > 1) == (values[-1] > 1)
    low, high = axes.get_ylim()
    assert -0.11 * (high - low) < low
    assert high - max(1, *values) < 0.11 * (high - low)


@pytest.mark.parametrize(
    ("metric", "unit", "values", "labels"),
    [
        ("remaining-influence", "fraction", [0, 0.4, 1.19, 4.13], "0 %|100 %|500 %"),
        ("remaining-influence", "fraction", [0, 0.3, 1.1], "0 %|60 %|120 %"),
        ("test-accuracy", "fraction", [0.91, 0.93, 0.97], "90 %|95 %|100 %"),
        ("test-loss", "", [0.12341, 0.12349], "0.12341|0.12345|0.12349"),
        ("parameter-distance", "", [0.001, 0.1, 10], "0.001|0.1|10"),
    ],
)
def test_a_colour_scale_tells_all_values_apart(metric, unit, values, labels):
    values = np.array(values)
    panel = SimpleNamespace(values=values, owners=(), mean=values.mean())
    scale = MetricScale(Column.of(metric, unit), [panel])
    lightness = scale.rgba(values)[:, :3].mean(axis=1)
    assert (np.diff(lightness) < -0.04).all()
    assert "|".join(scale.ticks()) == labels
    assert np.ptp(scale.rgba(np.array([np.nan]))[0, :3]) < 0.06  # grey


def test_a_curve_is_hidden_by_those_that_run_along_it():
    whole = np.array([[0, 0.5], [1, 0.5]])
    left, right = np.array([[0, 0.5], [0.5, 0.5]]), np.array([[0.5, 0.5], [1, 0.5]])
    crossing = np.array([[0.5, 0], [0.5, 1]])
    assert covering_curves([whole, crossing, left, right]) == [[2, 3], [], [], []]
    assert covering_curves([whole, left]) == [[], []]
    assert covering_curves([whole, whole + 0.001, whole + 0.05]) == [[1], [], []]
