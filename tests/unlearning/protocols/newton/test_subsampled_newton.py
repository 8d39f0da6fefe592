"""The solver for large data: its bound, its cost, its fallback and its replays."""

from collections import Counter
from dataclasses import replace
from functools import cache

import numpy as np
import pytest
import torch
from networks import blobs
from noises import measured
from replays import replay_request
from torch import nn
from torch.nn import functional

from dfl_unlearn import (
    FlatModel,
    ForgetRequest,
    NewtonFisher,
    PeerData,
    commit_outcome,
    simulate,
    unlearn,
    zoo,
)
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.errors import MissingDataError
from dfl_unlearn.models.curvature import subsampled_newton
from dfl_unlearn.models.curvature.kronecker_preconditioner import matrix_places
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.curvature.subsampled_hessian import (
    LinearPasses,
    SubsampledHessian,
)

REQUEST = ForgetRequest.samples(peer=1, indices=[0, 4, 9])
BARE = NewtonFisher(recovery_rounds=0)
PRODUCT = "subsampled curvature product"
ROWS, WIDTH, L2 = 4000, 30, 0.02  # more than one block
KINDS = ["softmax", "pixels", "no bias", "binary", "regression"]


@pytest.fixture
def forced(monkeypatch):
    monkeypatch.setattr(subsampled_newton, "LEAST_ROWS", 0)
    monkeypatch.setattr(subsampled_newton, "LEAST_INPUTS", 0)
    monkeypatch.setattr(subsampled_newton, "_SUBSAMPLE", 300)


def trained(folder=None):
    data = blobs([220, 70, 190, 100, 150], features=WIDTH)
    return simulate("ring", data, "logistic", rounds=5, folder=folder)


@cache
def problem(kind):
    """Return an objective with unequal and zero weights, and the same in PyTorch."""
    draws = np.random.default_rng(0)
    pixels = torch.from_numpy(draws.integers(256, size=(ROWS, WIDTH), dtype=np.uint8))
    inputs = pixels if kind == "pixels" else pixels / 255
    x = pixels.double() / 255 if kind == "pixels" else inputs.double()
    classes = {"binary": 2, "regression": 0}.get(kind, 3)
    labels = x[:, :classes].argmax(1) if classes else 150 * x[:, :4].sum(1).float()
    weights = draws.uniform(0.2, 2, ROWS) / ROWS
    weights[5:900:7] = 0
    if kind == "no bias":
        module = nn.Linear(WIDTH, classes, bias=False)
        model = FlatModel.from_module(module, "cross-entropy", l2=L2, saw="no_data")
    else:
        name = "logistic" if classes else "linear"
        model = zoo.build(name, input_shape=(WIDTH,), num_classes=classes, l2=L2)

    def value(theta):
        z = functional.linear(x, *model.named(theta).values())
        if classes == 3:
            losses = functional.cross_entropy(z, labels, reduction="none")
        elif classes == 2:
            losses = functional.softplus(z[:, 0]) - labels * z[:, 0]
        else:
            losses = (z[:, 0] - labels) ** 2 / 2
        return losses @ torch.from_numpy(weights) + L2 / 2 * theta @ theta

    return Objective(model=model, inputs=inputs, labels=labels, weights=weights), value


def kinds(outcome):
    return Counter(message.kind for message in outcome.messages)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("target", [1e3, 1e-5, 1e-10])
def test_the_last_norm_is_that_of_the_float64_gradient(forced, kind, target):
    objective, value = problem(kind)
    path = subsampled_newton.subsampled_newton_minimize(
        objective, torch.zeros(objective.model.size), target=target, spend=lambda *_: 0
    )
    true = float(torch.func.grad(value)(path.theta).norm())
    assert path.proven
    assert path.residuals[-1] == pytest.approx(true, rel=1e-12, abs=1e-12)
    assert path.residuals[-1] <= min(target, path.residuals[0] / 2)


def test_a_float32_gradient_never_proves_the_bound(forced, monkeypatch):
    (objective, value), gradient, calls = problem("softmax"), LinearPasses.gradient, []

    def vanishing(self, matrix, dtype):
        calls.append(dtype)
        wrong = len(calls) > 1 and dtype == torch.float32
        return gradient(self, matrix, dtype) * (not wrong)

    monkeypatch.setattr(LinearPasses, "gradient", vanishing)
    path = subsampled_newton.subsampled_newton_minimize(
        objective, torch.zeros(objective.model.size), target=1e-6, spend=lambda *_: 0
    )
    assert calls[:3] == [torch.float32, torch.float32, torch.float64]
    assert torch.func.grad(value)(path.theta).norm() <= 1e-6


@pytest.mark.parametrize("kind", KINDS)
def test_the_subsampled_hessian_is_unbiased_and_inverted_in_its_subspace(kind):
    (objective, value), draws = problem(kind), np.random.default_rng(1)
    theta, direction = torch.from_numpy(draws.normal(0, 0.5, (2, objective.model.size)))
    places, data = matrix_places(objective), LinearPasses(objective)
    true = torch.autograd.functional.hvp(value, theta, direction)[1].numpy()[places]
    theta, direction = theta.numpy()[places], direction.numpy()[places]
    data.gradient(theta, torch.float32)
    hessians = [SubsampledHessian(data, theta, 500, draws) for _ in range(100)]
    products = np.array([hessian.times(direction) for hessian in hessians])
    assert np.mean([hessian.rows for hessian in hessians]) == pytest.approx(500, abs=10)
    assert np.linalg.norm(products.mean(0) - true) < 0.03 * np.linalg.norm(true)
    basis = np.linalg.qr(draws.normal(size=[places.shape[1]] * 2))[0]
    inverse = hessians[0].preconditioner(basis, 1.0)
    np.testing.assert_allclose(inverse(products[0]), direction, atol=1e-3)


@pytest.mark.parametrize("protocol", [BARE, "fast-retrain"])
def test_every_gradient_and_product_is_counted(forced, monkeypatch, protocol):
    gradient, times = LinearPasses.gradient, SubsampledHessian.times
    run, item_sizes, drawn = trained(), [], []

    def counted_gradient(self, matrix, dtype):
        item_sizes.append(dtype.itemsize)
        return gradient(self, matrix, dtype)

    def counted_product(self, matrix):
        drawn.append(self.rows)
        return times(self, matrix)

    monkeypatch.setattr(LinearPasses, "gradient", counted_gradient)
    monkeypatch.setattr(SubsampledHessian, "times", counted_product)
    outcome, sent = unlearn(run, REQUEST, protocol), Counter()
    for message in outcome.messages:
        sent[message.kind] += message.nbytes - HEADER_BYTES
    messages, size = 2 * 4, run.model.size  # up and down a tree of five peers
    assert (item_sizes[0], item_sizes[-1]) == (4, 8)
    assert sent["gradient"] == messages * (size + 2) * sum(item_sizes)
    assert sent[PRODUCT] == messages * size * 4 * len(drawn)
    assert {"input norms", "input directions", "projected curvature"} < sent.keys()
    assert outcome.cost.hvps == sum(drawn)
    assert outcome.cost.sample_gradients > 727 * len(item_sizes)


@pytest.mark.parametrize("factor", [1e4, -1, np.nan])
def test_lbfgs_takes_over_if_the_steps_stall(forced, monkeypatch, factor):
    run, times = trained(), SubsampledHessian.times
    sound = unlearn(run, REQUEST, BARE)
    monkeypatch.setattr(SubsampledHessian, "times", lambda *x: factor * times(*x))
    stalled = unlearn(run, REQUEST, BARE)
    assert "kronecker factors" in kinds(stalled).keys() - kinds(sound).keys()
    assert kinds(stalled)["projected curvature"] <= 4 * 8  # four all-reduces
    assert stalled.certificate.status == "certified"
    assert (stalled.state.mean() - sound.state.mean()).norm() <= 2 * BARE.residual_cap


def test_samples_without_weight_might_as_well_be_absent(forced):
    whole, _ = problem("softmax")
    kept = whole.weights > 0
    parts = {k: getattr(whole, k)[kept] for k in ("inputs", "labels", "weights")}
    first, second = (
        subsampled_newton.subsampled_newton_minimize(
            objective, torch.zeros(whole.model.size), target=1e-5, spend=lambda *_: 0
        )
        for objective in (whole, replace(whole, **parts))
    )
    assert first.theta.equal(second.theta)


def test_fast_retrain_keeps_no_float64_copy_of_large_data(forced, monkeypatch):
    gradient, caches = Objective.gradient, []

    def watched(self, theta):
        caches.append(isinstance(self._chunks, list))
        return gradient(self, theta)

    run = trained()
    monkeypatch.setattr(Objective, "gradient", watched)
    unlearn(run, REQUEST, "fast-retrain")
    assert caches == [False]


def test_the_two_solvers_do_not_share_their_noise(forced):
    run = trained()
    full = unlearn(run, REQUEST, replace(BARE, subsampled_newton=False))
    subsampled = unlearn(run, REQUEST, BARE)
    difference = (subsampled.state.mean() - full.state.mean()).norm()
    assert difference > subsampled.info["noise_norm"]


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["newton-fisher", "fast-retrain"])
def test_an_attempt_is_resumed_and_replayed_by_the_solver_that_began_it(
    forced, tmp_path, protocol
):
    run = trained(tmp_path / "run")
    first = unlearn(run, REQUEST, protocol, folder=run.folder)
    (path,) = run.folder.glob("outcomes/*/attempt.json")
    path.with_name("outcome.json").unlink()
    resumed = unlearn(run, REQUEST, protocol, folder=run.folder)
    commit_outcome(resumed)
    for outcome in (resumed, replay_request(trained(), run.folder, "r0")):
        assert PRODUCT in kinds(outcome)
        assert outcome.state.params.equal(first.state.params)
        assert outcome.ledger.entries == first.ledger.entries


@pytest.mark.data
def test_all_of_mnist_is_certified_in_about_ten_passes():
    try:
        data = PeerData.load("mnist", 16, "dirichlet", alpha=0.3)
    except MissingDataError as error:
        pytest.skip(str(error))
    run = simulate("torus", data, "logistic", rounds=300)
    outcome = unlearn(run, ForgetRequest.samples(3, range(10)), "newton-fisher")
    assert outcome.certificate.status == "certified"
    assert measured(outcome, "distance to the exact minimizer") <= BARE.residual_cap
    assert outcome.cost.gradient_evaluations <= 13 * 60_000
