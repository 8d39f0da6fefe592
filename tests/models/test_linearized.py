"""A linearized network is the network's expansion, with a linear model's constants."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.autograd.functional import hessian, jacobian

from dfl_unlearn.errors import DflUnlearnError, UnsupportedModelError
from dfl_unlearn.models.curvature.objective_and_operators import PerSampleGradients
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.linearize import linearized
from dfl_unlearn.models.modules.explicit_generator_dropout import (
    Dropout,
    dropout_enabled,
)
from dfl_unlearn.models.zoo import logistic, mlp, small_cnn
from dfl_unlearn.rng import RngTree

X, Y = RngTree(1).normal((6, 16), "method"), torch.arange(6) % 3


def own(*layers, **fields):
    module = nn.Sequential(*layers)
    return FlatModel.from_module(module, "cross-entropy", start="fresh", **fields)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell = nn.LSTM(4, 3, batch_first=True)

    def forward(self, x):
        return self.cell(x.view(-1, 4, 4))[0][:, -1]


NETWORKS = {
    "mlp": lambda: mlp((16,), 3, hidden=(5, 4)),
    "cnn": lambda: small_cnn((16,), 3, channels=(2, 3)),
    "smooth cnn": lambda: small_cnn((16,), 3, channels=(2, 3), smooth=True),
    "frozen statistics": lambda: own(
        nn.Linear(16, 4),
        nn.BatchNorm1d(4),
        nn.Tanh(),
        Dropout(0.5),
        nn.Linear(4, 3),
        batch_norm="freeze",
    ),
    "attention": lambda: own(
        nn.Unflatten(1, (4, 4)),
        nn.TransformerEncoderLayer(4, 2, 4, batch_first=True),
        nn.Flatten(),
        nn.Linear(16, 3),
    ),
    "recurrent": lambda: own(Recurrent()),
}


def change_of(model):
    return RngTree(2).normal((model.size,), "method")


@pytest.mark.long
@pytest.mark.parametrize("name", NETWORKS)
def test_outputs_and_gradients_are_those_of_the_stored_jacobian(name):
    network = NETWORKS[name]()
    point, w = network.init(RngTree(0)).double(), change_of(network)
    dense = jacobian(lambda at: network.predict(at, X), point)
    norms = torch.linalg.matrix_norm(dense, ord=2)
    bound = float(norms.mean())
    model = linearized(network, bound=bound)
    model.check_data(X, 3)
    factors = model.factors(X)
    assert (factors * norms <= bound).all()
    # Norms are rounded up to 20 bits.
    np.testing.assert_allclose(factors, (bound / norms).clamp_max(1), rtol=2e-6)
    scaled = factors[:, None, None] * dense
    logits = network.predict(point, X) + scaled @ w
    with dropout_enabled(torch.Generator()):
        np.testing.assert_allclose(model.predict(w, X), logits, atol=1e-12)
    each = torch.einsum("bc,bcp->bp", logits.softmax(1) - torch.eye(3)[Y], scaled)
    if name != "recurrent":  # vmap does not take an LSTM
        np.testing.assert_allclose(
            PerSampleGradients(model, w).gradients(X, Y), each, atol=1e-12
        )
    found = jacobian(lambda at: model.loss(at, (X, Y)), w)
    np.testing.assert_allclose(found, each.mean(0) + model.l2 * w, atol=1e-12)
    assert model.step_condition is None


@pytest.mark.parametrize("name", ["mlp", "cnn"])
def test_first_and_second_derivatives_are_finite_differences(name):
    model = linearized(NETWORKS[name]())
    w = change_of(model).requires_grad_()
    for check in torch.autograd.gradcheck, torch.autograd.gradgradcheck:
        assert check(lambda at: model.loss(at, (X, Y)), w, fast_mode=True)


@pytest.mark.parametrize("size", [1.0, 30.0, 1e6])
def test_constants_hold_for_rows_of_any_length(size):
    model = linearized(mlp((16,), 3, hidden=(3,)), bound=0.5, l2=0.01)
    known = {name: found.value for name, found in model.constants(1e-3).items()}
    w, x = change_of(model), size * X
    gradients = PerSampleGradients(model, w).gradients(x, Y).norm(dim=1)
    assert known["gradient_bound"] / 4 < gradients.max() <= known["gradient_bound"]
    curved = torch.linalg.eigvalsh(
        hessian(lambda at: model.loss(at, (x[:1], Y[:1])), w)
    )
    assert known["strong_convexity"] - 1e-12 <= curved[0]
    assert curved[-1] <= known["smoothness"]


@pytest.mark.parametrize("classes", [2, 3])
def test_a_linear_model_at_zero_stays_what_it_is(classes):
    plain = logistic((16,), classes, zero_start=True)
    model, w = linearized(plain, l2=plain.l2), change_of(plain)
    assert torch.equal(model.predict(w, X), plain.predict(w, X))
    assert model.constants(1.0) == plain.constants(10.0)


def test_a_regression_has_no_gradient_bound_since_its_start_has_none():
    model = linearized(mlp((16,), 0))
    assert "gradient_bound" not in model.constants(1.0)


def test_factors_do_not_depend_on_which_rows_were_seen_together():
    one, other = (linearized(NETWORKS["cnn"](), bound=0.1) for _ in range(2))
    alone = torch.cat([one.factors(row[None]) for row in X])
    assert torch.equal(alone, other.factors(X))


def brought(**fields):
    return FlatModel.from_module(nn.Linear(16, 3), "cross-entropy", **fields)


@pytest.mark.long
@pytest.mark.parametrize(
    ("network", "fields", "origin"),
    [
        (logistic((16,), 3), {}, "no_data"),
        (logistic((16,), 3), {"start": torch.ones(51)}, "unknown"),
        ("mlp", {"public": (X, Y), "steps": 1, "saw": "no_data"}, "other_data"),
        (nn.Linear(16, 3), {}, "unknown"),
        (nn.Linear(16, 3), {"public": (X, Y), "steps": 1}, "unknown"),
        (nn.Linear(16, 3), {"saw": "other_data"}, "other_data"),
        (brought(saw="these_data"), {"saw": "no_data"}, "these_data"),
    ],
)
def test_every_claim_rests_on_the_worst_that_the_point_saw(network, fields, origin):
    model = linearized(network, **fields)
    assert model.origin == origin
    assert model.lasting_condition.value == origin.replace("_", " ")


@pytest.mark.long
def test_public_rows_train_the_start_and_give_the_bound():
    model = linearized("mlp", public=(X.numpy(), Y.numpy()), steps=50)
    assert torch.equal(model.predict(torch.zeros(model.size), X).argmax(1), Y)
    assert model.factors(X).min() == 1 > model.factors(1.1 * X).min()
    with pytest.raises(DflUnlearnError, match="got 2 of the peers'"):
        model.check_data(torch.cat([X[:2], 2 * X[2:]]), 3, Y)


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"l2": 0}, "l2: .*strong convexity"),
        ({"bound": float("nan")}, "bound: "),
        ({"saw": "mine"}, "saw: .*mine"),
        ({"steps": 3}, "steps: .*without public"),
        ({"start": torch.ones(3)}, r"51 finite floats, got 3"),
        ({"public": "rows"}, "public: must be a pair"),
        ({"public": (X, Y[:2])}, r"\(6, 16\) and \(2,\)"),
        ({"public": (X, -Y)}, "got sample 1"),
        ({"public": (X[:, :3], Y)}, r"inputs of shape \(3,\)"),
        ({"model": "mlp"}, "name together with public"),
        ({"model": FlatModel(nn.Linear(2, 1), lambda z, y: z.sin())}, "convex"),
    ],
)
def test_bad_arguments_are_named(fields, words):
    with pytest.raises(DflUnlearnError, match=words):
        linearized(**{"model": logistic((16,), 3), **fields})


@pytest.mark.long
def test_a_network_that_rounds_to_float32_is_refused():
    class Rounded(nn.Linear):
        def forward(self, x):
            return super().forward(x).float()

    with pytest.raises(UnsupportedModelError, match="float32"):
        linearized(Rounded(16, 3)).check_data(X, 3)
