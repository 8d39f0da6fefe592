import pytest

from dfl_unlearn.reporting.results.axis_labels import axis_display_names

PLAN = {"base": {"unlearning": [{"use": u} for u in ("scrub", "rr-du", "rr-du")]}}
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
    assert axis_display_names(list(names), PLAN) == tuple(names.values())
