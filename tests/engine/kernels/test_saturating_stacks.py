"""The stacked kernel takes perceptrons with sigmoid and tanh where it is named."""

import pytest
import torch
from torch import nn

from dfl_unlearn import LocalSteps, PeerData, SimulationConfig, simulate
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel


def trained(layers, kernel, clip_norm=None):
    data = PeerData.load("gaussian-classes", peers=3, seed=0)
    model = FlatModel(nn.Sequential(*layers), "cross-entropy")
    assert not model.convex
    local = LocalSteps(clip_norm=clip_norm)
    config = SimulationConfig.plain(
        rounds=3, local=local, kernel=kernel, dtype="float64"
    )
    return simulate("ring", data, model, config).state.params


@pytest.mark.parametrize("clip_norm", [None, pytest.param(0.1, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "layers",
    [
        [nn.Linear(10, 3), nn.Sigmoid()],
        [nn.Linear(10, 5), nn.Tanh(), nn.Linear(5, 3)],
        [nn.Flatten(), nn.Linear(10, 5), nn.Sigmoid(), nn.Linear(5, 3), nn.ReLU()],
    ],
)
def test_steps_are_those_of_autograd(layers, clip_norm):
    both = [trained(layers, kernel, clip_norm) for kernel in ("stacked", "loop")]
    torch.testing.assert_close(*both, rtol=0, atol=1e-12)


def test_an_activation_that_is_used_twice_is_not_taken_for_one():
    twice = nn.Tanh()
    with pytest.raises(UnsupportedModelError, match="got 'stacked'"):
        trained([nn.Linear(10, 5), twice, nn.Linear(5, 3), twice], "stacked")
