"""Sensitivities as they are claimed, measured on random and worst neighbours."""

import numpy as np
import pytest
import torch

from dfl_unlearn.accounting.noise.clip_and_add_noise import project_ball_

PAIRS = 1000


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_claimed_sensitivity_holds_in_a_ball(dtype):
    rng = np.random.default_rng(5)
    found = []
    for k in range(PAIRS):
        radius = float(10 ** rng.uniform(-2, 2))
        centre = torch.from_numpy(rng.normal(size=6) * 10 ** rng.uniform(-2, 2))
        push = torch.from_numpy(rng.normal(size=6) * 10 ** rng.uniform(-2, 3))
        other = -push if k % 2 else torch.from_numpy(rng.normal(size=6))
        one, two = (centre + push).to(dtype), (centre + other).to(dtype)
        sensitivity = project_ball_(one, radius, centre.to(dtype))
        assert project_ball_(two, radius, centre.to(dtype)) == sensitivity
        found.append(float((one.double() - two.double()).norm()) / sensitivity)
    assert 0.99 < max(found) <= 1
