"""The compiled gradients of convolutional networks against autograd."""

import math

import numpy as np
import pytest
import torch
from networks import needs_a_compiler
from torch import nn

from dfl_unlearn.engine.kernels.batch_sampling import Batch
from dfl_unlearn.engine.kernels.compiled import CompiledKernel
from dfl_unlearn.engine.kernels.interface import StepRule
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.layer_tracer import trace_training_step
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree


def sequence(*after, side=9, padding=0, channels=2):
    """One or more convolutions on images of ``side``, and their linear head."""
    return nn.Sequential(
        nn.Unflatten(1, (channels, side, side)),
        nn.Conv2d(channels, 3, 3, padding=padding),
        nn.MaxPool2d(2),
        nn.ReLU(),
        *after,
    )


FLAT = (nn.Flatten(), nn.Linear(27, 4))
MODELS = {
    "two layers, the image odd": (
        lambda: sequence(
            nn.Conv2d(3, 5, 2, padding=1, bias=False),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(20, 6),
            nn.ReLU(),
            nn.Linear(6, 4, bias=False),
            side=10,
        ),
        "cross-entropy",
    ),
    "one layer": (lambda: sequence(*FLAT, side=8), "cross-entropy"),
    "wide": (
        lambda: sequence(
            nn.Conv2d(3, 17, 5, padding=2),
            nn.MaxPool2d(2),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(833, 4),
            side=28,
            padding=1,
        ),
        "cross-entropy",
    ),
    "one number": (
        lambda: sequence(nn.Flatten(), nn.Linear(27, 1), side=8),
        "squared-error",
    ),
    "two classes": (
        lambda: sequence(nn.Flatten(), nn.Linear(27, 1), side=8),
        "binary-logistic",
    ),
}


def image_of(model):
    reshape = model._module[0]
    return reshape.shape if hasattr(reshape, "shape") else reshape.unflattened_size


def compiled(model):
    """The kernel's gradients: a step with momentum leaves them in its velocity."""
    rule = StepRule(l2=0.0, weight_decay=0.0, momentum=0.0, clip_norm=None)

    def gradients(params, x, y, w):
        kernel = CompiledKernel(
            trace_training_step(model, tuple(x.shape[2:])),
            rule,
            inputs=x.flatten(0, 1),
            labels=y.flatten(),
            dtype=torch.float64,
        )
        batch = Batch(np.arange(y.numel()).reshape(y.shape), w.numpy())
        ones, velocity = np.ones(len(params)), torch.zeros_like(params)
        losses, norms = kernel.step(params.clone(), batch, ones, ones, velocity)
        np.testing.assert_allclose(norms, velocity.norm(dim=1), rtol=1e-12)
        return torch.from_numpy(losses), velocity

    return gradients


@pytest.mark.long
@needs_a_compiler
@pytest.mark.parametrize("name", MODELS)
def test_gradients_are_those_of_autograd(name):
    module, loss = MODELS[name]
    model = FlatModel.from_module(module(), loss, start="fresh")
    kernel = compiled(model)
    draw = torch.Generator().manual_seed(0)
    assert model.is_plain_cnn
    size = math.prod(image_of(model))
    for rows in (5, 2, 5):  # buffers are used again
        params = torch.stack([model.init(RngTree(i)) for i in range(3)]).double()
        x = torch.randn((3, rows, size), generator=draw, dtype=torch.float64)
        y = torch.randint(0, 2, (3, rows), generator=draw)
        w = torch.rand((3, rows), generator=draw, dtype=torch.float64)
        losses, gradients = kernel(params, x, y, w)
        for i, row in enumerate(params):
            row = row.clone().requires_grad_()
            expected = model.sample_losses(row, (x[i], y[i])) @ w[i]
            (gradient,) = torch.autograd.grad(expected, row)
            torch.testing.assert_close(losses[i], expected.detach(), rtol=1e-13, atol=0)
            torch.testing.assert_close(gradients[i], gradient, rtol=1e-12, atol=1e-14)


@needs_a_compiler
def test_equal_places_in_a_window_are_told_apart_as_torch_does():
    model = models.build("small-cnn", input_shape=(8, 8), num_classes=3)
    params = model.init(RngTree(1)).double()
    flat = torch.zeros((1, 4, 8, 8), dtype=torch.float64)  # all sums are the bias
    flat[0, 0, :4] = 1.0
    y, w = torch.tensor([[0, 1, 2, 0]]), torch.full((1, 4), 0.25, dtype=torch.float64)
    _, found = compiled(model)(params[None], flat, y, w)
    row = params.clone().requires_grad_()
    loss = model.sample_losses(row, (flat[0], y[0])) @ w[0]
    (expected,) = torch.autograd.grad(loss, row)
    torch.testing.assert_close(found[0], expected, rtol=1e-12, atol=1e-15)


@pytest.mark.parametrize(
    "module",
    [
        sequence(nn.Flatten(), nn.Linear(27, 4), side=8)[1:],  # the image is not known
        nn.Sequential(
            nn.Unflatten(1, (1, 8, 8)),
            nn.Conv2d(1, 2, 3, stride=2),
            nn.MaxPool2d(2),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(2, 4),
        ),
        nn.Sequential(
            nn.Unflatten(1, (1, 8, 8)),
            nn.Conv2d(1, 2, 3),
            nn.AvgPool2d(2),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(18, 4),
        ),
    ],
    ids=["no reshape", "stride", "average"],
)
def test_other_layers_make_no_plain_cnn(module):
    model = FlatModel.from_module(module, "cross-entropy", start="fresh")
    assert not model.is_plain_cnn
