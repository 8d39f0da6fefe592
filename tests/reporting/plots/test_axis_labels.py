"""A tick's label is the value at which it stands."""

import pytest
from matplotlib.figure import Figure

from dfl_unlearn.reporting.plots._style import percent_axis


@pytest.mark.parametrize(
    "limits", [(0.9215, 0.9365), (0.9981, 0.9989), (-0.03, 0.07), (0, 1), (0, 25)]
)
def test_percentages_on_an_axis_are_not_rounded(limits):
    axes = Figure().subplots()
    axes.set_ylim(*limits)
    percent_axis(axes)
    labels = [label.get_text() for label in axes.get_yticklabels()]
    shown = [float(label.removesuffix(" %").replace(",", "")) for label in labels]
    assert shown == pytest.approx(100 * axes.get_yticks(), abs=1e-9)
    assert max(map(len, labels)) <= len("99.825 %")
