"""A privacy-utility curve joins only points that differ in nothing but epsilon."""

from itertools import product

import pytest

import dfl_unlearn as dfl
from dfl_unlearn.errors import InvalidArgumentError

pytestmark = pytest.mark.long
DATA = dfl.PeerData.load("gaussian-classes", peers=4)


def study(*settings):
    configs = [
        dfl.SimulationConfig.plain(
            rounds=own.get("rounds", 3),
            trainer=dfl.DpGossip(**{k: v for k, v in own.items() if k != "rounds"}),
        )
        for own in settings
    ]
    return dfl.benchmark("path", DATA, config=configs, jobs=1)


def joined(figure):
    """Return the points of each line that is drawn through several."""
    lines = (line for axes in figure.axes for line in axes.lines)
    solid = (line for line in lines if line.get_linestyle() not in ("None", ""))
    return {tuple(line.get_ydata()) for line in solid if len(line.get_xdata()) > 1}


@pytest.mark.parametrize(
    ("name", "values"),
    [("rate", (0.1, 0.5)), ("clip_norm", (0.1, 2.0)), ("rounds", (2, 5))],
)
def test_each_value_of_a_second_setting_has_its_own_curve(name, values):
    result = study(*({"epsilon": e, name: x} for e, x in product((0.3, 1, 4), values)))
    column = name.replace("_", "-")
    table = result.to_frame().sort_values("epsilon")
    expected = {tuple(own["test-accuracy"]) for _, own in table.groupby(column)}
    apart = dfl.plot(result, "privacy-utility")
    assert (len(apart.axes), joined(apart)) == (2, expected)
    for overlay in (name, result.view.axes[0]):
        together = dfl.plot(result, "privacy-utility", overlay=overlay)
        assert (len(together.axes), joined(together)) == (1, expected)
    with pytest.raises(InvalidArgumentError, match=f"besides epsilon.*{column}"):
        dfl.plot(result, "privacy-utility", overlay="epsilon")


def test_settings_that_change_together_with_epsilon_are_not_joined():
    result = study({"epsilon": 1, "rounds": 2}, {"epsilon": 4, "rounds": 5})
    figure = dfl.plot(result, "privacy-utility")
    assert (len(figure.frame()), joined(figure)) == (2, set())
    assert "also differ in the rounds" in figure.caption


def test_a_curve_follows_the_rounds_if_they_alone_set_epsilon():
    result = study(*({"noise_multiplier": 2.0, "rounds": n} for n in (2, 5, 9)))
    figure = dfl.plot(result, "privacy-utility")
    assert joined(figure) == {tuple(result.to_frame()["test-accuracy"])}
    assert "also differ in the rounds" in figure.caption
