"""Accuracy against bytes, of one run or several."""

import pytest
from networks import blobs
from quadratics import trained

from dfl_unlearn import SimulationConfig, plot, simulate
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.engine.trainers.choco_sgd import ChocoSgd
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.errors import InvalidArgumentError

pytestmark = pytest.mark.long


def test_every_run_is_a_named_line_over_its_own_bytes():
    plain, signs = (
        trained(trainer, network="ring", evaluate_every=4)
        for trainer in (DSgd(), ChocoSgd(compression="sign"))
    )
    lines = plot([plain, signs, plain]).axes[0].lines
    names = [line.get_label() for line in lines]
    assert names == ["d-sgd (run 1)", "choco-sgd, sign", "d-sgd (run 3)"]
    assert lines[0].get_xdata()[-1] == 8 * 16 * (HEADER_BYTES + 80)
    frame = plot({"few": signs}, "accuracy-bytes").frame()
    assert list(frame["series"]) == ["few"] * 2
    assert list(frame["cost-payload-bytes"]) == [
        t * 16 * (HEADER_BYTES + 2 + 8) for t in (4, 8)
    ]
    assert list(frame["mean"]) == list(signs.history.accuracy.mean(axis=1))


def test_runs_of_different_tasks_are_refused():
    classes = simulate(
        "ring", blobs([5] * 3), "logistic", SimulationConfig.plain(rounds=1)
    )
    with pytest.raises(InvalidArgumentError, match="with the same test metric"):
        plot([classes, trained(DSgd())])
