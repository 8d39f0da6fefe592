"""The Newton step from stored sums, against a dense solver that shares no code."""

import math

import numpy as np
import pytest
import torch
from scipy.special import softmax

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.models.curvature.stored.newton_step import (
    gradient_and_hessian_sums,
    newton_step,
    newton_step_error_bound,
    rounding_error_bound,
)
from dfl_unlearn.models.curvature.stored.packed_symmetric import unpack_triangle
from dfl_unlearn.models.linearize import linearized
from dfl_unlearn.models.zoo import linear, logistic, mlp


def derivatives(w, x, y, weights, l2):
    """Gradient and Hessian of softmax regression; one row of w is one logit."""
    one_logit = len(w) == 1
    gradient, hessian = l2 * w.ravel(), l2 * np.eye(w.size)
    for row, label, weight in zip(x, y, weights, strict=True):
        p = softmax(np.r_[0, w @ row] if one_logit else w @ row)
        slope, bend = p - np.eye(len(p))[label], np.diag(p) - np.outer(p, p)
        if one_logit:
            slope, bend = slope[1:], bend[1:, 1:]
        gradient = gradient + weight * np.kron(slope, row)
        hessian += weight * np.kron(bend, np.outer(row, row))
    return gradient, hessian


def minimizer(x, y, classes, l2):
    w = np.zeros((1 if classes == 2 else classes, x.shape[1]))
    for _ in range(200):
        gradient, hessian = derivatives(w, x, y, np.full(len(y), 1 / len(y)), l2)
        if np.linalg.norm(gradient) < 1e-12 * l2:
            return w
        move = np.linalg.solve(hessian, gradient).reshape(w.shape)
        w = w - move / max(1, np.linalg.norm(move))
    raise AssertionError("the oracle did not converge")


def step_without(x, y, classes, l2, start, removed):
    """Sum over all samples, subtract the first ones, and step."""
    model = logistic((x.shape[1],), classes, l2=l2, bias=False)
    store = TensorBatch(torch.from_numpy(x), torch.from_numpy(y))
    theta, n = torch.from_numpy(start.ravel()), len(y)
    total, maxima = gradient_and_hessian_sums(
        model, store, np.ones(n, dtype=bool), theta
    )
    part, _ = gradient_and_hessian_sums(model, store, np.arange(n) < removed, theta)
    sums = (total - part) / (n - removed)
    found = newton_step(
        model, sums, theta, maxima, rounding=rounding_error_bound(model, n)
    )
    return (theta + found.move).numpy(), found.distance


def a_priori(removed, n, l2, residual=0.0):
    """The bound from public numbers alone, for samples of norm at most 1."""
    gradient = (residual * (n + removed) + 2 * math.sqrt(2) * removed) / (n - removed)
    rho, energy = math.sqrt(2) * gradient / l2, gradient**2 / (4 * l2)
    return newton_step_error_bound(rho, energy, l2, math.sqrt(2))


def test_the_oracle_values():
    i = np.arange(200)
    x = np.stack([np.cos(i), np.sin(2 * i), np.ones(200)], axis=1) / math.sqrt(3)
    y = (i % 3 + (np.cos(i) > 0.5)) % 3
    start, target = minimizer(x, y, 3, 0.05), minimizer(x[5:], y[5:], 3, 0.05)
    found, bound = step_without(x, y, 3, 0.05, start, 5)
    assert np.linalg.norm(start - target) == pytest.approx(0.04078697, rel=1e-6)
    assert np.linalg.norm(found - target.ravel()) == pytest.approx(9.42349e-5, rel=1e-5)
    # The oracle takes B = 1, the product the largest norm of a sample: 0.92.
    assert 9.42349e-5 < bound < 6.548805e-4
    model = logistic((3,), 3, l2=0.05, bias=False)
    store = TensorBatch(torch.from_numpy(x), torch.from_numpy(y))
    theta = torch.from_numpy(start.ravel())
    sums = gradient_and_hessian_sums(model, store, i >= 5, theta)[0] / 195
    step = newton_step(model, sums, theta, torch.tensor([1.0, 2.0]), rounding=0.0)
    assert step.distance == pytest.approx(6.548805e-4, rel=1e-6)
    assert a_priori(5, 200, 0.05) == pytest.approx(8.331062, rel=1e-6)


@pytest.mark.slow
def test_the_error_never_exceeds_the_bound_on_1000_random_problems():
    draws, ratios = np.random.default_rng(7), []
    for _ in range(1000):
        n, width, classes = draws.integers((8, 1, 2), (40, 4, 5)).tolist()
        l2, removed = 10 ** draws.uniform(-2.5, 0), int(draws.integers(1, 6))
        x = draws.normal(size=(n, width)) + draws.normal(size=width)
        x /= np.linalg.norm(x, axis=1, keepdims=True)
        y = draws.choice(classes, n, p=draws.dirichlet(np.full(classes, 0.4)))
        start = minimizer(x, y, classes, l2)
        start += draws.choice([0, 0.05, 0.5]) * draws.normal(size=start.shape)
        found, bound = step_without(x, y, classes, l2, start, removed)
        target = minimizer(x[removed:], y[removed:], classes, l2)
        error = np.linalg.norm(found - target.ravel())
        residual = np.linalg.norm(derivatives(start, x, y, np.full(n, 1 / n), l2)[0])
        assert error <= bound + 1e-12  # the oracle's own error
        assert bound <= a_priori(removed, n, l2, residual) + 1e-9
        ratios.append(error / bound)
    assert 0.5 < max(ratios) <= 1  # half the bound would be refuted


@pytest.mark.parametrize(
    "model",
    [
        linear((3,)),
        logistic((3,), 2),
        logistic((3,), 4),
        linearized(mlp((3,), 3, hidden=(2,)), l2=0.1, bound=1.2),
    ],
    ids=repr,
)
def test_the_sums_are_those_of_automatic_differentiation(model):
    draws = torch.Generator().manual_seed(0)
    x = torch.randn(9, 3, generator=draws, dtype=torch.float64)
    y = x[:, 0] if model.loss_name == "squared-error" else torch.arange(9) % 2
    theta = torch.randn(model.size, generator=draws, dtype=torch.float64)
    selected = np.arange(9) != 4
    sums, _ = gradient_and_hessian_sums(model, TensorBatch(x, y), selected, theta)

    def loss(params):
        return model.sample_losses(params, (x[selected], y[selected])).sum()

    gradient = torch.autograd.functional.jacobian(loss, theta)
    hessian = torch.autograd.functional.hessian(loss, theta)
    torch.testing.assert_close(sums[: model.size], gradient)
    torch.testing.assert_close(unpack_triangle(sums[model.size :], model.size), hessian)


@pytest.mark.parametrize("size", [1e4, 1e7, 1e9, 1e15])
def test_a_sample_that_dominates_the_sums_cannot_hide_in_their_rounding(size):
    draws, model = np.random.default_rng(0), linear((3,), l2=0.1, bias=False)
    x, y = draws.normal(size=(20, 3)), draws.normal(size=20)
    x[0] *= size
    store = TensorBatch(torch.from_numpy(x), torch.from_numpy(y))
    theta = torch.ones(3, dtype=torch.float64)
    total, maxima = gradient_and_hessian_sums(
        model, store, np.ones(20, dtype=bool), theta
    )
    part, _ = gradient_and_hessian_sums(model, store, np.arange(20) == 0, theta)
    rounding = rounding_error_bound(model, 20)
    step = newton_step(model, (total - part) / 19, theta, maxima, rounding=rounding)
    target = np.linalg.solve(x[1:].T @ x[1:] + 1.9 * np.eye(3), x[1:].T @ y[1:])
    assert np.linalg.norm((theta + step.move).numpy() - target) <= step.distance
