import pytest
from results.sweep_samples import privacy_sweep

from dfl_unlearn.reporting.results.figure_data.sweep_axis_labels import (
    axis_display_names,
)
from dfl_unlearn.reporting.results.figure_data.sweep_data import SweepLines
from dfl_unlearn.reporting.results.figure_data.sweep_metric_curves import (
    protocol_curves_along_axis,
)
from dfl_unlearn.reporting.results.figure_data.sweep_privacy_utility import (
    utility_vs_epsilon_panels,
)
from dfl_unlearn.reporting.results.sweep_view import SweepView

PLANS = [{"base": {"unlearning": [{"use": u} for u in ("scrub", "rr-du", "rr-du")]}}]
BOTH = "unlearning.0.epsilon,unlearning.1.epsilon"


@pytest.mark.parametrize(
    "names",
    [
        {BOTH: "epsilon", "topology": "topology", "model.use": "model"},
        {"topology.n, data.peers": "peers", "topology.p": "p of the topology"},
        {"training.rounds,unlearning.1.hops": "rounds and hops"},
        {"unlearning.0": "protocol 1", "unlearning.1.use": "protocol 2"},
        {
            "training.local.learning_rate": "learning rate of the training",
            "unlearning.1.learning_rate": "learning rate of rr-du",
            "unlearning.7.learning_rate": "learning rate of protocol 8",
        },
        {axis: axis for axis in ("unlearning.1.hops", "unlearning.2.hops")},
    ],
)
def test_axes_get_the_shortest_words_that_keep_them_apart(names):
    assert axis_display_names(list(names), PLANS) == tuple(names.values())


@pytest.mark.parametrize(("step", "band"), [(0.1, True), (0.005, False)])
def test_spreads_are_bands_only_where_no_two_meet(tmp_path, step, band):
    def values(epsilon, seed):
        return [0.5 + 0.01 * seed + k * step for k in range(3)]

    root = privacy_sweep(tmp_path / "made", seeds=(0, 1), values=values)
    sweep = SweepLines(SweepView.open(root))
    curves = utility_vs_epsilon_panels(sweep)[0].curves
    assert [curve.band for curve in curves] == [band] * 3
    assert [curve.aside for curve in curves] == ([0] * 3 if band else [-0.5, 0.5, 0])
    ring = {"topology": sweep.places[0][0]}
    (along,) = protocol_curves_along_axis(
        SweepLines(sweep.view, ring), "test-accuracy", BOTH
    )
    assert along.scale.name == "epsilon"
    assert [curve.band for curve in along.curves] == [band] * 3
