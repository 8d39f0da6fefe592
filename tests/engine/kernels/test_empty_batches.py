"""A batch without rows has no loss: NaN, which is in no mean and no divergence."""

import logging
from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs, needs_a_compiler
from stand_in_device import StandIn

from dfl_unlearn import ForgetRequest, SimulationConfig, load_run, simulate
from dfl_unlearn.engine.backend import RoundInfo
from dfl_unlearn.engine.callbacks import ProgressLog
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.simulation.simulator import retrain

DATA = blobs([12, 7, 9, 10])
PRIVATE = SimulationConfig.plain(rounds=12, trainer=DpGossip(rate=0.1))


class Seen(list):
    """Keeps the losses of every round."""

    def on_round(self, info):
        self.append(info.loss)


def losses(config, data=DATA, model="logistic"):
    seen = Seen()
    simulate("ring", data, model, config, callbacks=[seen])
    return np.array(seen)


@pytest.mark.long
@pytest.mark.parametrize(
    "kernel", ["loop", "vmap", pytest.param("compiled", marks=needs_a_compiler)]
)
def test_every_kernel_has_no_loss_for_an_empty_batch(kernel):
    expected = losses(PRIVATE)
    assert 5 < np.isnan(expected).sum() < 30
    assert (expected[~np.isnan(expected)] > 0).all()
    found = losses(replace(PRIVATE, kernel=kernel))
    np.testing.assert_allclose(found, expected, rtol=1e-4)


def test_a_gpu_has_no_loss_for_an_empty_batch(monkeypatch):
    expected = losses(PRIVATE)
    with StandIn().as_gpu(monkeypatch):
        found = losses(replace(PRIVATE, device="cuda"))
    np.testing.assert_allclose(found, expected, rtol=1e-4)


@pytest.mark.parametrize("batch_size", [None, 3])
def test_a_peer_whose_rows_are_forgotten_has_no_loss(batch_size):
    config = SimulationConfig.plain(rounds=4, local=LocalSteps(batch_size=batch_size))
    run = simulate("ring", DATA, "logistic", config)
    request = ForgetRequest.whole_peer(2).resolve(DATA)
    rest = retrain(run, DATA.without(request))
    assert np.isnan(rest.history.loss).tolist() == [[False, False, True, False]]
    assert torch.isfinite(rest.state.params).all()


def test_the_mean_loss_in_the_log_is_that_of_real_batches(caplog):
    def told(*loss):
        caplog.clear()
        info = RoundInfo(
            round=1, loss=np.array(loss), gradient_norms=np.zeros(2), seconds=0.0
        )
        with caplog.at_level(logging.INFO, "dfl_unlearn"):
            ProgressLog(1).on_round(info)
        return caplog.messages[-1]

    assert told(2.5, np.nan) == "training: round 1 of 1, mean loss 2.5000"
    assert told(np.nan, np.nan) == "training: round 1 of 1, no samples drawn"


def test_a_folder_keeps_that_there_was_no_loss(tmp_path):
    config = replace(PRIVATE, evaluate_every=1)
    run = simulate("ring", DATA, "logistic", config, folder=tmp_path / "run")
    assert np.isnan(run.history.loss).any()
    opened = load_run(tmp_path / "run", data=DATA)
    np.testing.assert_array_equal(opened.history.loss, run.history.loss)
    assert opened.digest == run.digest
