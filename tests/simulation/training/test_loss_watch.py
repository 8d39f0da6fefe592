"""What is said, once, when a peer's loss is far above what guessing loses."""

import numpy as np
import pytest
import torch

from dfl_unlearn import PeerData, SimulationConfig, simulate
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.training.divergence_warning import DivergenceMonitor

NAME = "dfl_unlearn.simulation.training.divergence_warning"


@pytest.fixture(scope="module")
def data():
    return PeerData.load("digits", peers=16, partition="dirichlet", seed=0)


def said(caplog, data, losses, num_classes=10, **local):
    """Return what is said of the losses of some rounds."""
    model = models.build(
        "logistic" if num_classes else "linear",
        input_shape=tuple(data.store.inputs.shape[1:]),
        num_classes=num_classes,
    )
    watch = DivergenceMonitor(
        data, model, SimulationConfig.plain(local=LocalSteps(**local))
    )
    caplog.clear()
    for done, loss in enumerate(losses, start=1):
        every = np.full(data.n, loss[0])
        every[3] = loss[-1]
        watch.update(done, every)
    return [r.getMessage() for r in caplog.records if r.name == NAME]


def test_a_jump_is_said_once_with_peer_round_losses_and_remedy(caplog, data):
    jump = [(1.0,), (1.0,), (1.0, 25.0), (1.0, 60.0)]
    assert said(caplog, data, jump, learning_rate=0.7) == [
        "peer 3: loss rose from 1 to 25 by round 3, which is worse than random "
        "guessing; lower learning_rate (0.7 in that round)"
    ]


@pytest.mark.parametrize(
    "losses",
    [
        [(2.3,), (0.01,), (0.01, 0.9), (0.01,)],  # ninety times a small loss
        [(2.3,), (1.0, 7.0), (1.0, 0.2), (1.0, 8.0)],  # noise
        [(2.3,), (np.nan, np.nan), (np.nan, 2.0)],  # batches without rows
        [(80.0,), (60.0, 200.0)],  # began with weights that fit nothing
    ],
)
def test_small_and_noisy_losses_are_no_jumps(caplog, data, losses):
    assert not said(caplog, data, losses)


def test_a_few_wrongly_labelled_rows_are_no_jump(caplog, data):
    losses = [(2.3,), (0.1, 14.0), (0.1,), (0.1, 14.0), (0.1, 14.0)]
    assert not said(caplog, data, losses, batch_size=2)
    assert said(caplog, data, [*losses, *losses[-2:]], batch_size=2)


def test_errors_of_numbers_are_compared_with_their_variance(caplog):
    rows = torch.linspace(-1, 1, 40)[:, None]
    pair = rows, 100 * rows[:, 0]
    numbers = PeerData.from_tensors([pair] * 4, test=pair)
    losses = [(0.1,), (0.2,), (0.1, 900.0)]  # the variance is 3,500: fits nearly
    assert not said(caplog, numbers, losses, num_classes=0)
    assert said(caplog, numbers, [*losses, (0.1, 1e5)], num_classes=0)
    pair = rows, 0 * rows[:, 0]
    zeros = PeerData.from_tensors([pair] * 4, test=pair)
    assert not said(caplog, zeros, [(0.0,), (0.0, 1e-9)], num_classes=0)


@pytest.mark.parametrize(("rate", "times"), [(0.5, 0), (10.0, 1)])
def test_training_tells_of_a_rate_that_is_too_large(caplog, data, rate, times):
    config = SimulationConfig.plain(rounds=30, local=LocalSteps(learning_rate=rate))
    simulate("ring", data, "logistic", config)
    told = [r.getMessage() for r in caplog.records if r.name == NAME]
    assert len(told) == times
    assert all("lower learning_rate (10 in that round)" in one for one in told)
