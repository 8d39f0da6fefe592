"""The refit of a network uses the compiled kernel exactly where training did."""

import numpy as np
import pytest
import torch
from networks import needs_a_compiler
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.models.curvature import running_fisher
from dfl_unlearn.unlearning.certificates.retain_objective import network_objective
from dfl_unlearn.unlearning.protocols.newton.compiled_passes import CompiledPasses

pytestmark = needs_a_compiler

REQUEST = dfl.ForgetRequest.samples(1, [0, 2])


def trained(kind, kernel="compiled"):
    torch.manual_seed(0)
    x = torch.randint(256, (50, 1, 6, 6), dtype=torch.uint8)
    y = torch.randn(50) if kind == "regression" else torch.arange(50) % 3
    sizes = [14, 7, 19, 10]
    *parts, test = zip(x.split(sizes), y.split(sizes), strict=True)
    data = dfl.PeerData.from_tensors(parts, test)
    body = [nn.Conv2d(1, 4, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()]
    if kind == "dropout":
        body.append(nn.Dropout(0.5))
    model = nn.Sequential(*body, nn.Linear(16, 1 if kind == "regression" else 3))
    if kind == "l2":
        model = dfl.FlatModel.from_module(model, "cross-entropy", l2=0.3)
    config = dfl.SimulationConfig.plain(rounds=3, kernel=kernel)
    return dfl.simulate("path", data, model, config)


@pytest.mark.parametrize("kind", ["l2", "dropout", "regression"])
def test_losses_and_gradients_are_those_of_autograd(kind):
    run = trained(kind)
    batch = network_objective(run).batch(np.random.default_rng(0), 13)
    theta = run.state.params[1].clone().requires_grad_()
    loss = run.model.loss(theta, batch)
    passes = CompiledPasses(run)
    value, gradient = passes.loss_and_gradient(batch, theta.detach())
    assert value == pytest.approx(loss.item(), rel=1e-5)
    assert passes.loss(batch, theta.detach()) == pytest.approx(loss.item(), rel=1e-5)
    torch.testing.assert_close(gradient, torch.autograd.grad(loss, theta)[0])


@pytest.mark.long
def test_autograd_remains_for_other_kernels(monkeypatch):
    calls, gradient = [], CompiledPasses.loss_and_gradient
    monkeypatch.setattr(
        CompiledPasses, "loss_and_gradient", lambda *x: calls.append(1) or gradient(*x)
    )
    run, protocol = trained("l2"), dfl.NewtonFisher(recovery_rounds=0)
    by_autograd = dfl.unlearn(trained("l2", "loop"), REQUEST, protocol)
    assert not calls
    present = dfl.unlearn(run, REQUEST, protocol)
    assert calls
    assert present.cost.gradient_evaluations == by_autograd.cost.gradient_evaluations


@pytest.mark.parametrize("count", [2, 90], ids=["all", "a draw"])
def test_the_fisher_factors_get_the_patches_of_unfold(count):
    geometry = {"kernel_size": (2, 3), "dilation": (2, 1), "padding": (1, 2)}
    geometry["stride"] = 1, 2
    images = torch.randn(count, 3, 7, 6)
    expected = nn.functional.unfold(images, **geometry).mT.flatten(0, 1)
    if len(expected) > 1024:
        drawn = np.random.default_rng(0).choice(len(expected), 1024, replace=False)
        expected = expected[drawn]
    layer, draws = nn.Conv2d(3, 4, **geometry), np.random.default_rng(0)
    assert running_fisher._drawn_patches(layer, images, draws).equal(expected)
