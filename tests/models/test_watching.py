"""A module becomes a program only where the program is all that it does."""

import random

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.layer_tracer import trace_training_step
from dfl_unlearn.models.zoo import models


class Between(nn.Module):
    def __init__(self, work):
        super().__init__()
        self.first, self.last = nn.Linear(16, 16), nn.Linear(16, 3)
        self.work, self.calls = work, 0

    def forward(self, x):
        return self.last(self.work(self, self.first(x)).flatten(1))


class Reversed(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.view_as(x))
    backward = staticmethod(lambda _, delta: -delta)


def through_a_view(_, x):
    x.view(-1, 4, 4).relu_()
    return x


def counting(module, x):
    module.calls += 1
    return x.relu() if module.calls > 100 else x


@pytest.mark.parametrize(
    ("work", "reason"),
    [
        (lambda _, x: 2 * x, "mul"),
        (lambda _, x: x + 1, "add of unequal shapes"),
        (lambda _, x: torch.add(x, x, alpha=2), "add with unusual arguments"),
        (lambda _, x: x.detach(), "detach"),
        (lambda _, x: x.data, "data"),
        (lambda _, x: x.relu() if x.sum() > 0 else x, "sum"),
        (lambda _, x: x.relu() if len(x) > 2 else x, "changes from call to call"),
        (lambda _, x: x.relu() if random.random() < 1e-9 else x, "from call to call"),
        (counting, "changes from call to call"),
        (lambda _, x: Reversed.apply(x), "view_as"),
        (torch.no_grad()(lambda _, x: x.relu()), "grad"),
        (lambda _, x: x.view(-1, 8).view(-1, 16), "view across samples"),
        (lambda _, x: x.log_softmax(0), "over something else"),
        (lambda _, x: F.max_pool2d(x.view(-1, 1, 4, 4), 3, 1, 1), "with padding"),
        (lambda _, x: F.avg_pool2d(x.view(-1, 4, 4), 1), "else than images"),
        (lambda _, x: (x.tanh(), x)[1], "outputs are not used"),
        (lambda module, x: module.first(x), "read twice"),
        (lambda _, x: 1 / 0, "ZeroDivisionError"),
        (through_a_view, "overwritten"),
    ],
)
def test_what_no_layer_does_is_named(work, reason):
    assert reason in trace_training_step(
        FlatModel(Between(work), "cross-entropy"), (16,)
    )


def test_hooks_frozen_layers_and_own_losses_have_no_program():
    hooked, frozen, plain = (Between(lambda _, x: x) for _ in range(3))
    hooked.last.register_full_backward_hook(lambda *_: None)
    frozen.first.requires_grad_(False)
    for module, loss, reason in (
        (hooked, "cross-entropy", "a hook on Linear"),
        (frozen, "cross-entropy", "linear of constants"),
        (plain, nn.CrossEntropyLoss(label_smoothing=0.1), "a custom loss"),
    ):
        assert reason in trace_training_step(FlatModel(module, loss), (16,))


@pytest.mark.parametrize(
    "mode", [torch.enable_grad, torch.no_grad, torch.inference_mode]
)
def test_pooling_joins_its_convolution(mode):
    model = models.build("small-cnn", input_shape=(784,), num_classes=10)
    with mode():
        program = trace_training_step(model, (784,))
    assert [op.kind.name for op in program.operations] == [
        *("INPUT", "TRANSPOSE", *("POOLED_CONVOLUTION", "RELU") * 2),
        *("TRANSPOSE", "LINEAR"),
    ]
    assert program.products == 28**2 * 16 * 9 + 14**2 * 32 * 16 * 9 + 1568 * 10
