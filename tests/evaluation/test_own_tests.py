"""A test set per peer is measured beside the common one."""

import numpy as np
import pytest
import torch

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    SimulationConfig,
    evaluate,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.unlearning.protocols.retrain import Retrain


def rows(classes, count, seed):
    """Rows around a corner per class."""
    draws = torch.Generator().manual_seed(seed)
    labels = torch.tensor(classes).repeat(count)
    return torch.eye(3)[labels] + 0.4 * torch.randn(
        len(labels), 3, generator=draws
    ), labels


@pytest.fixture(scope="module")
def run():
    kinds = [(0, 1), (1, 2), (0, 2)]
    data = PeerData.from_tensors(
        [rows(classes, 40, i) for i, classes in enumerate(kinds)],
        test=rows((0, 1, 2), 30, 9),
        tests=[rows(classes, 20 + i, 5 + i) for i, classes in enumerate(kinds)],
    )
    return simulate("ring", data, "logistic", SimulationConfig.plain(rounds=30))


def test_each_model_is_scored_on_its_own_rows(run):
    expected = [
        float(
            (run.model.predict(row, own.inputs).argmax(1) == own.labels).double().mean()
        )
        for row, own in zip(run.state.params, run.data.own_tests, strict=True)
    ]
    np.testing.assert_allclose(run.own_scores(), expected)
    assert len(set(expected)) > 1


def test_the_metric_is_measured_where_peers_have_rows_of_their_own(run):
    outcome = unlearn(run, ForgetRequest.samples(0, indices=(0,)), Retrain())
    table = evaluate(outcome, worlds="before")
    found = {
        r["peer"]: r["value"] for r in table.rows if r["metric"] == "own-test-accuracy"
    }
    assert [found[i] for i in range(3)] == pytest.approx(run.own_scores().tolist())
    assert found[-1] == pytest.approx(run.own_scores().mean())


def test_without_such_rows_the_remedy_is_named():
    data = PeerData.load("gaussian-classes", peers=3)
    run = simulate("ring", data, "logistic", SimulationConfig.plain(rounds=1))
    with pytest.raises(MissingInputError, match="tests="):
        run.own_scores()
