"""The constants of ``huber-network`` are bounds, and are reached: autograd says so."""

import math

import pytest
import torch

from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree


def build(num_classes=2, **fields):
    fields = {"width": 4, "beta": 1.0} | fields
    return models.build(
        "huber-network", input_shape=(3,), num_classes=num_classes, **fields
    )


def points(count, radius):
    """Return weights of many sizes, inputs of norm ``radius``, and labels."""
    generator = RngTree(0).torch("init")
    w, x = (
        torch.randn(count, size, generator=generator, dtype=torch.float64)
        for size in (12, 3)
    )
    w *= torch.logspace(-1, 1.5, count, dtype=torch.float64)[:, None]
    return w, radius * x / x.norm(dim=1, keepdim=True), torch.arange(count) % 2


@pytest.mark.parametrize(
    ("radius", "beta", "cap", "l2"), [(1.0, 1.0, 0.3, 0.0), (2.5, 2.0, 0.8, 0.01)]
)
def test_gradients_and_hessians_reach_the_constants_and_exceed_none(
    radius, beta, cap, l2
):
    model = build(beta=beta, slope_cap=cap, l2=l2)
    known = model.weakly_convex_constants(radius)
    assert {one.source for one in known.values()} == {"proven"}
    slope, top, rho = (
        known[key].value for key in ("gradient_bound", "smoothness", "weak_convexity")
    )
    assert rho == pytest.approx(cap * radius**2 / (2 * beta))
    assert top == pytest.approx(radius**2 / 4 + rho + l2)

    def loss(w, x, y):
        return model.sample_losses(w, (x[None], y[None]))[0]

    at, gradient = points(600, radius), torch.func.grad(loss)
    norms = torch.func.vmap(gradient)(*at).norm(dim=1)
    curvatures = torch.linalg.eigvalsh(
        torch.func.vmap(torch.func.jacrev(gradient))(*at)
    )
    assert float(norms.max()) == pytest.approx(slope, rel=1e-12)
    assert float(curvatures.min()) == pytest.approx(-rho, rel=1e-12)
    assert 0.55 * top < float(curvatures.max()) + l2 <= top


def test_outputs_and_losses_follow_their_formulas():
    model, (w, x, y) = build(beta=0.7), points(60, 1.0)
    for row, one, label in zip(w, x, y, strict=True):
        z = (row.view(4, 3) @ one).abs()
        units = torch.where(z <= 0.7, z**2 / 1.4, z - 0.35)
        f = float(units[:2].sum() - units[2:].sum()) / 2
        assert model.predict(row, one[None])[0].tolist() == pytest.approx([0, f])
        margin, knee = f if label else -f, math.log(7 / 3)
        loss = math.log1p(math.exp(-max(margin, knee))) + 0.3 * max(knee - margin, 0)
        found = model.sample_losses(row, (one[None], label[None]))
        assert float(found) == pytest.approx(loss)


def test_the_network_starts_at_zero_from_weights_that_depend_on_no_data():
    model = build(width=256, beta=100.0)
    start, x = model.init(RngTree(0)).double(), points(600, 1.0)[1]
    assert float(start.std()) == pytest.approx(800, rel=0.15)
    assert float(model.outputs(start, x).abs().max()) < 1e-9
    assert model.condition is None
    assert not model.convex


@pytest.mark.parametrize(
    "fields",
    [
        {"width": 3},
        {"width": 0},
        {"beta": 0.0},
        {"init_std": math.inf},
        {"slope_cap": 1.0},
        {"slope_cap": 1e-4},
        {"l2": -1.0},
    ],
)
def test_bad_fields_are_named(fields):
    with pytest.raises(InvalidArgumentError, match=f"^{next(iter(fields))}: must"):
        build(**fields)


def test_more_than_two_classes_are_refused():
    with pytest.raises(UnsupportedModelError, match="must have 2 classes"):
        build(num_classes=3)


@pytest.mark.parametrize(("classes", "got"), [(10, "10 classes"), (0, "a regression")])
def test_a_built_network_refuses_data_without_two_classes(classes, got):
    with pytest.raises(InvalidArgumentError, match=f"must have 2 classes.*got {got}"):
        build().check_data(points(4, 1.0)[1], classes)


@pytest.mark.parametrize("label", [-1, 9])
def test_no_label_makes_a_gradient_longer_than_its_bound(label):
    model, (w, x, _) = build(), points(20, 1.0)
    gradient = torch.func.grad(model.loss)
    norms = [
        gradient(row, (one[None], torch.tensor([label]))).norm()
        for row, one in zip(w, x, strict=True)
    ]
    assert float(max(norms)) == pytest.approx(0.3, rel=1e-12)
