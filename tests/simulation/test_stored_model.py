"""Modules of the user's own in run folders: the start that training had is kept."""

import pytest
import torch
from torch import nn

from dfl_unlearn import (
    FlatModel,
    PeerData,
    SimulationConfig,
    load_run,
    resume,
    simulate,
)
from dfl_unlearn.errors import StoreCorruptError
from dfl_unlearn.simulation.simulator import retrain

DATA = PeerData.load("gaussian-classes", peers=3, seed=0)
FOUR = SimulationConfig.plain(rounds=4)


def test_a_run_goes_on_from_the_start_that_it_had_not_from_the_module_given_again(
    tmp_path,
):
    first = nn.Linear(10, 3)
    whole = simulate("ring", DATA, first, SimulationConfig.plain(rounds=6))
    run = simulate("ring", DATA, first, FOUR, folder=tmp_path)
    again = load_run(tmp_path, model=nn.Linear(10, 3), data=DATA)
    torch.testing.assert_close(again.model.start, run.model.start)
    assert retrain(again, DATA).digest == retrain(run, DATA).digest
    assert resume(tmp_path, rounds=6, model=nn.Linear(10, 3)).digest == whole.digest


def test_a_fresh_start_is_drawn_again(tmp_path):
    model = FlatModel.from_module(nn.Linear(10, 3), "cross-entropy", start="fresh")
    run = simulate("ring", DATA, model, FOUR, folder=tmp_path)
    other = FlatModel.from_module(nn.Linear(10, 3), "cross-entropy")
    again = load_run(tmp_path, model=other)
    assert again.model.start is None
    assert retrain(again, DATA).digest == retrain(run, DATA).digest


def test_a_start_that_was_changed_is_refused(tmp_path):
    model = nn.Linear(10, 3)
    simulate("ring", DATA, model, FOUR, folder=tmp_path / "one")
    simulate("ring", DATA, nn.Linear(10, 3), FOUR, folder=tmp_path / "two")
    (tmp_path / "two/start.safetensors").replace(tmp_path / "one/start.safetensors")
    with pytest.raises(StoreCorruptError, match=r"start\.safetensors: must have the"):
        load_run(tmp_path / "one", model=model)
