"""Every layer of the compiled kernel against torch's own, through the loop."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import needs_a_compiler
from torch import nn
from torch.nn import functional as F

from dfl_unlearn import ForgetRequest, LocalSteps, PeerData, SimulationConfig, simulate
from dfl_unlearn.engine.kernels import compiled
from dfl_unlearn.engine.kernels.batch_sampling import Batch
from dfl_unlearn.engine.kernels.interface import StepRule
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.layer_tracer import trace_training_step
from dfl_unlearn.models.sequential.smooth_relu import SmeLU
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree

pytestmark = [needs_a_compiler, pytest.mark.long]

SHAPE = (2, 11, 9)
ACTIVATIONS = [
    *(nn.ReLU(), nn.LeakyReLU(0.2), nn.ReLU6(), nn.Hardtanh(-0.3, 0.5), SmeLU(0.3)),
    *(nn.ELU(0.7), nn.Tanh(), nn.Sigmoid(), nn.SiLU(inplace=True), nn.Softplus(2, 5)),
    nn.Mish(),
    *(nn.GELU(), nn.GELU("tanh")),
]


class Written(nn.Module):
    """As people write them: functions, views and sums in place."""

    def __init__(self):
        super().__init__()
        self.a, self.b = nn.Conv2d(2, 8, 3), nn.Conv2d(8, 8, 3, padding="same")
        self.c, self.d = nn.Linear(96, 8), nn.Linear(8, 3)

    def forward(self, x):
        x = F.max_pool2d(F.relu(self.a(x)), 2)
        y = self.b(x)
        y += x
        z = torch.tanh(self.c(y.view(len(y), -1))) + y.mean((2, 3))
        return F.log_softmax(self.d(z), dim=1)


def stack(*layers):
    body = nn.Sequential(*layers, nn.Flatten())
    last = nn.Linear(body.eval()(torch.zeros(1, *SHAPE)).shape[1], 3)
    return FlatModel(nn.Sequential(body, last), "cross-entropy", l2=0.01)


def zoo(name, **fields):
    return models.build(name, input_shape=SHAPE, num_classes=3, l2=0.01, **fields)


MODELS = {
    "written": lambda: FlatModel(Written(), "cross-entropy"),
    "mlp": lambda: zoo("mlp", hidden=(35, 7)),
    "small-cnn": lambda: zoo("small-cnn", channels=(19, 5)),
    "smooth": lambda: zoo("small-cnn", channels=(3, 16), smooth=True, bias=False),
    "resnet8": lambda: zoo("resnet8", width=4, groups=2),
    "large patches": lambda: stack(nn.Conv2d(2, 3, 7, padding=1), nn.MaxPool2d(2)),
    "strides": lambda: stack(
        *(nn.Conv2d(2, 5, 1), nn.Conv2d(5, 17, (2, 3), (1, 2), (3, 1))),
        *(nn.MaxPool2d(3, (2, 1)), nn.AvgPool2d((2, 1), 1)),
    ),
    "norms": lambda: stack(
        *(nn.GroupNorm(1, 2), nn.Conv2d(2, 6, 3), nn.GroupNorm(2, 6, affine=False)),
        *(nn.LayerNorm((6, 9, 7), bias=False), nn.Flatten(), nn.Linear(378, 8)),
        *(nn.LayerNorm(8), nn.LogSoftmax(1)),
    ),
}


def peers(dtype=torch.float32):
    """One has more rows than a block; one has forgotten some, and one all."""
    draw = torch.Generator().manual_seed(0)
    pairs = [
        (torch.randn((n, *SHAPE), generator=draw, dtype=dtype), torch.arange(n) % 3)
        for n in (75, 9, 1, 4)
    ]
    data = PeerData.from_tensors(pairs, test=pairs[1], num_classes=3)
    return data.without(ForgetRequest.samples(1, [0, 4])).without(
        ForgetRequest.whole_peer(3)
    )


def agree(model, data=None, *, dtype="float64", **fields):
    config = SimulationConfig.plain(rounds=2, dtype=dtype, **fields)
    ours, theirs = (
        simulate("ring", data or peers(), model, replace(config, kernel=kernel))
        for kernel in ("compiled", "loop")
    )
    close = {"rtol": 0, "atol": 1e-10 if dtype == "float64" else 5e-5}
    assert (ours.state.params - model.init(RngTree(0))).abs().max() > 1e-3
    torch.testing.assert_close(ours.state.params, theirs.state.params, **close)
    torch.testing.assert_close(
        dict(ours.state.slots), dict(theirs.state.slots), **close
    )
    np.testing.assert_allclose(ours.history.loss, theirs.history.loss, **close)
    norms = (run.record.gradient_norms for run in (ours, theirs))
    np.testing.assert_allclose(*norms, rtol=1e-4)
    return ours


@pytest.mark.matrix
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize(
    ("dtype", "local"),
    [
        ("float32", {}),
        ("float64", {"momentum": 0.8, "weight_decay": 0.1}),
        ("float64", {"clip_norm": 1.0}),
    ],
)
def test_steps_are_torchs(name, dtype, local):
    local = LocalSteps(epochs=1.0, batch_size=70, learning_rate=0.03, **local)
    agree(MODELS[name](), dtype=dtype, local=local)


@pytest.mark.parametrize("name", ["small-cnn", "resnet8"])
def test_private_steps_are_torchs(name):
    agree(MODELS[name](), trainer=DpGossip(rate=0.2))


def test_rows_of_a_wider_type_are_converted():
    agree(MODELS["mlp"](), peers(torch.float64), dtype="float32")


@pytest.mark.parametrize("name", ["mlp", "written"])
@pytest.mark.parametrize(
    ("optimizer", "options"),
    [
        ("adam", {}),
        ("adamw", {"betas": [0.4, 0.9], "eps": 1e-3}),
        ("adam", {"amsgrad": True}),
    ],
)
def test_adam_is_torchs(name, optimizer, options):
    local = LocalSteps(
        epochs=1.0,
        learning_rate=0.01,
        weight_decay=0.1,
        optimizer=optimizer,
        optimizer_options=options,
    )
    agree(MODELS[name](), local=local, peer_weighting="size")


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_dropout_leaves_out_what_torchs_layers_would(dtype, monkeypatch):
    model = stack(
        *(nn.Dropout(0.1), nn.Conv2d(2, 4, 3), nn.Dropout2d(0.3), nn.MaxPool2d(2)),
        *(nn.Dropout(0.2), nn.Flatten(), nn.Linear(48, 9), nn.Dropout(0.5)),
    )
    whole = agree(model, dtype=dtype, local=LocalSteps(epochs=1.0))
    monkeypatch.setattr(compiled, "_MASK_BYTES", 1)
    assert simulate("ring", whole.data, model, whole.config).digest == whole.digest


def gradients(model, x, y, clip_norm=None):
    """Return the kernel's gradient of each row alone, at parameters that are drawn."""
    rule = StepRule(l2=0.0, weight_decay=0.0, momentum=0.0, clip_norm=clip_norm)
    program = trace_training_step(model, tuple(x.shape[1:]))
    kernel = compiled.CompiledKernel(program, rule, inputs=x, labels=y, dtype=x.dtype)
    params, ones = model.init(RngTree(0)).to(x).repeat(len(x), 1), np.ones(len(x))
    found = torch.zeros_like(params)
    kernel.step(
        params, Batch(np.arange(len(x))[:, None], ones[:, None]), ones, ones, found
    )
    return found


@pytest.mark.parametrize("activation", ACTIVATIONS, ids=repr)
@pytest.mark.parametrize(
    ("dtype", "error"), [(torch.float32, 2e-6), (torch.float64, 1e-13)]
)
def test_activations_and_slopes_hold_from_tiny_to_huge(activation, dtype, error):
    module = nn.Sequential(nn.Linear(1, 1), activation)
    model = FlatModel(module, "squared-error").starting_from(torch.tensor([1.0, 0.0]))
    sizes = torch.logspace(-20, 6, 1500, dtype=dtype)
    x = torch.cat([-sizes, sizes, sizes.new_zeros(1)])
    exact = x.double().clone().requires_grad_()
    ((activation(exact.clone()) + 1) ** 2 / 2).sum().backward()
    found = gradients(model, x[:, None], -torch.ones_like(x))[:, 1]
    torch.testing.assert_close(found.double(), exact.grad, rtol=error, atol=error)


@pytest.mark.parametrize("name", MODELS)
def test_one_row_moves_a_step_by_the_clipping_norm(name):
    model, store = MODELS[name](), peers().store
    found = gradients(model, store.inputs[:6], store.labels[:6], clip_norm=1e-3)
    np.testing.assert_allclose(found.double().norm(dim=1), 1e-3, rtol=1e-6)


def test_a_label_without_an_output_never_reaches_the_machine_code():
    with pytest.raises(InvalidArgumentError, match=r"from 0 to 2 .*, got 3; give"):
        gradients(MODELS["mlp"](), torch.zeros(1, *SHAPE), torch.tensor([3]))
