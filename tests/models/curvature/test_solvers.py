"""Series over random parts of the curvature, and steps that are searched along."""

import numpy as np
import pytest
import torch
from networks import blobs, l6_data, logistic4

from dfl_unlearn.errors import NonPositiveCurvatureError
from dfl_unlearn.models.curvature.inverse_hessian_solvers import woodbury_solve
from dfl_unlearn.models.curvature.newton import descend
from dfl_unlearn.models.curvature.objective_and_operators import (
    EmpiricalFisher,
    Objective,
)
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree

DATA = blobs([30, 17], dtype=np.float64)


class Matrix:
    rows = 1

    def __init__(self, a):
        self.a = torch.as_tensor(np.array(a), dtype=torch.float64)

    def __matmul__(self, v):
        return self.a @ v


def objective_of(name="logistic", classes=3, weights=None, **fields):
    model = models.build(name, input_shape=(6,), num_classes=classes, **fields)
    labels = DATA.store.labels
    labels = {0: labels.double(), 2: labels % 2, 3: labels}[classes]
    rows = len(labels)
    return Objective(
        model=model,
        inputs=DATA.store.inputs,
        labels=labels,
        weights=np.full(rows, 1 / rows) if weights is None else weights,
    )


@pytest.mark.statistical
def test_batches_have_the_objective_as_their_mean():
    """Rows as often as their weights say: 20 000 of them, within 5 standard errors."""
    weights = np.random.default_rng(2).random(len(DATA.store))
    weights[::3] = 0.0
    objective = objective_of(weights=weights)
    batch = objective.batch(RngTree(0).numpy("method"), 20_000)
    assert batch.weights.sum() == pytest.approx(weights.sum())
    place = {x: i for i, x in enumerate(objective.inputs[:, 0].tolist())}
    drawn = np.bincount([place[x] for x in batch.inputs[:, 0].tolist()])
    share = weights / weights.sum()
    spread = np.sqrt(share * (1 - share) / 20_000) + 1e-12
    frequency = np.pad(drawn, (0, len(weights) - len(drawn))) / 20_000
    assert (np.abs(frequency - share) / spread).max() < 5
    even = (weights > 0) / (weights > 0).sum()
    assert (np.abs(frequency - even) / np.sqrt(even / 20_000 + 1e-12)).max() > 5


# --- proven smoothness -------------------------------------------------------------


# --- steps that are searched along -------------------------------------------------


def l6_objective():
    data = l6_data()
    rows = len(data.store)
    return Objective(
        model=logistic4(),
        inputs=data.store.inputs,
        labels=data.store.labels,
        weights=np.full(rows, 1 / rows),
    )


@pytest.mark.parametrize("surrogate", [1.0, 0.02, 1e-5])
def test_a_surrogate_that_is_too_small_still_leads_to_the_minimizer(surrogate):
    """With 0.02 the plain step overshoots by far more than twice."""
    objective = l6_objective()
    values = []

    def direction(theta, gradient, step):
        values.append(objective.value(theta))
        return -gradient / surrogate

    path = descend(
        objective,
        torch.ones(4),
        direction,
        target=1e-9,
        most_steps=500,
    )
    assert path.residuals[-1] <= 1e-9
    norm = float(objective.gradient(path.theta).norm())
    assert norm == pytest.approx(path.residuals[-1])
    assert np.diff(values).max() <= 1e-15  # F never rises
    assert path.gradients >= len(path.residuals)


def test_a_direction_that_leads_up_ends_the_path():
    path = descend(l6_objective(), torch.ones(4), lambda theta, g, step: g, target=1e-9)
    assert len(path.residuals) == 1


def test_least_steps_are_taken_and_most_steps_kept():
    objective = l6_objective()

    def direction(theta, gradient, step):
        return -gradient

    many = descend(
        objective, torch.ones(4), direction, target=1e9, least_steps=3, most_steps=5
    )
    assert len(many.residuals) == 4
    few = descend(objective, torch.ones(4), direction, target=1e-12, most_steps=2)
    assert len(few.residuals) == 3
    assert few.residuals[-1] > 1e-12


# --- woodbury --------------------------------------------------------------------


@pytest.mark.parametrize("rows", [1, 7, 20, 50])
@pytest.mark.parametrize("damping", [1.0, 1e-3])
def test_the_inverse_by_samples_is_the_dense_one(rows, damping):
    """In both forms: fewer rows than the 20 parameters, and more."""
    rng = np.random.default_rng(rows)
    g, w = rng.standard_normal((rows, 20)), rng.random(rows)
    b = rng.standard_normal(20)
    found = woodbury_solve(*map(torch.from_numpy, (g, w, b)), damping=damping)
    expected = np.linalg.inv(damping * np.eye(20) + (w[:, None] * g).T @ g) @ b
    np.testing.assert_allclose(found, expected, rtol=1e-10)


def test_an_inverse_by_samples_needs_damping():
    g, b = torch.ones(1, 3).double(), torch.ones(3).double()
    with pytest.raises(NonPositiveCurvatureError, match="got 0"):
        woodbury_solve(g, torch.ones(1).double(), b, damping=0.0)


@pytest.mark.parametrize("name", ["logistic", "mlp"])
def test_products_with_the_empirical_fisher_are_those_of_its_samples(name):
    objective = objective_of(name, l2=0.03)
    rng = np.random.default_rng(0)
    theta = torch.from_numpy(0.3 * rng.standard_normal(objective.model.size))
    v = torch.from_numpy(rng.standard_normal(len(theta)))
    operator = EmpiricalFisher(objective=objective, theta=theta, damping=0.2)
    dense = 0.23 * np.eye(len(theta))
    for x, y in zip(objective.inputs, objective.labels, strict=True):
        leaf = theta.clone().requires_grad_()
        loss = objective.model.sample_losses(leaf, (x[None], y[None])).sum()
        g = torch.autograd.grad(loss, leaf)[0].numpy()
        dense += np.outer(g, g) / len(objective.labels)
    np.testing.assert_allclose(operator @ v, dense @ v.numpy(), rtol=1e-12, atol=1e-14)
    assert operator.rows == len(objective.labels)
