"""The inverse Hessian of L-BFGS against its definition."""

import pytest
import torch

from dfl_unlearn.models.curvature import lbfgs


def by_definition(pairs, guess):
    """BFGS updates of the scaled first guess, oldest pair first."""
    step, change = pairs[-1]
    inverse = guess * (step @ change) / (change @ guess @ change)
    for step, change in pairs:
        curvature = step @ change
        turn = torch.eye(len(step)) - torch.outer(step, change) / curvature
        inverse = turn @ inverse @ turn.T + torch.outer(step, step) / curvature
    return inverse


@pytest.mark.parametrize("shrink", [1.0, 0.1])
def test_the_inverse_is_that_of_the_last_pairs_that_curve_upwards(monkeypatch, shrink):
    monkeypatch.setattr(lbfgs, "_MOST_PAIRS", 5)
    draws = torch.Generator().manual_seed(0)
    root, steps = torch.randn(2, 13, 13, generator=draws, dtype=torch.float64)
    hessian, guess = root @ root.T + torch.eye(13), torch.diag(root[0].abs())
    inverse, pairs = lbfgs._LbfgsInverse(13), []
    inverse.first_guess = guess.mv
    for k, step in enumerate(steps):
        pairs.append((step * shrink**k, hessian @ step * shrink**k))
        inverse.add_pair(*pairs[-1])
        inverse.add_pair(step, -step)
        expected = by_definition(pairs[-5:], guess) @ root[1]
        torch.testing.assert_close(inverse @ root[1], expected, rtol=1e-9, atol=1e-12)
