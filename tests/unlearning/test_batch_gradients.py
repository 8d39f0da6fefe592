"""The gradients that protocols take through their context."""

from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch
from networks import blobs
from torch import nn

from dfl_unlearn import (
    FastRetrain,
    ForgetRequest,
    Lamri2026,
    PeerData,
    ProtocolContext,
    RrDu,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.kernels.autograd import ModuleGradient
from dfl_unlearn.engine.kernels.batched_linear_mlp import StackedKernel
from dfl_unlearn.engine.kernels.loops.attention import AttentionGradient
from dfl_unlearn.engine.kernels.loops.channels_last import ChannelsLastGradient
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.initialization import use_as_global_rng
from dfl_unlearn.unlearning.batch_gradients import BatchGradients
from dfl_unlearn.unlearning.protocols.rr_du.step_rules import Adam

REQUEST = ForgetRequest.whole_peer(1)
CONFIG = SimulationConfig.plain(rounds=2)


def images():
    draws = torch.Generator().manual_seed(0)
    x = torch.randint(256, (60, 1, 8, 8), generator=draws, dtype=torch.uint8)
    parts = list(zip(x.split(15), (torch.arange(60) % 3).split(15), strict=True))
    return PeerData.from_tensors(parts[:3], test=parts[3])


def sigmoids():
    layers = nn.Linear(64, 5), nn.Tanh(), nn.Linear(5, 3), nn.Sigmoid()
    return nn.Sequential(nn.Flatten(), *layers)


def cnn():
    layers = nn.Conv2d(1, 2, 3), nn.Tanh(), nn.Dropout(0.5), nn.Flatten()
    return nn.Sequential(*layers, nn.Linear(72, 3))


def transformer():
    block = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.5, batch_first=True)
    return nn.Sequential(nn.Flatten(1, 2), block, nn.Flatten(), nn.Linear(64, 3))


def trained(model, kernel="auto"):
    with use_as_global_rng(torch.Generator().manual_seed(0)):
        model = model() if callable(model) else model
    return simulate("ring", images(), model, replace(CONFIG, kernel=kernel))


def gradients(run, **options):
    return ProtocolContext(RrDu(), run, run.resolved(REQUEST)).gradients(**options)


def by_autograd(run, params, rows):
    leaf, store = params.double().requires_grad_(), run.data.store
    losses = run.model.sample_losses(leaf, (store.inputs[rows], store.labels[rows]))
    return torch.autograd.grad(losses.mean(), leaf)[0]


def spy(owner, name):
    original = getattr(owner, name)
    return mock.patch.object(owner, name, autospec=True, side_effect=original)


@pytest.mark.long
@pytest.mark.parametrize(
    ("model", "kernel", "used"),
    [
        ("logistic", "auto", (StackedKernel, "_forward")),
        ("mlp", "auto", (StackedKernel, "_forward")),
        (sigmoids, "auto", (StackedKernel, "_forward")),
        (cnn, "loop", (ModuleGradient, "__call__")),
        (cnn, "channels-last", (ChannelsLastGradient, "_outputs")),
        pytest.param(
            transformer,
            "attention",
            (AttentionGradient, "_outputs"),
            marks=pytest.mark.slow,
        ),
    ],
)
@pytest.mark.parametrize("at_a_time", [4, 1024])
def test_a_kernel_gives_the_mean_gradient(monkeypatch, model, kernel, used, at_a_time):
    run, rows = trained(model, kernel), np.array([3, 40, 7, 21, 22, 0, 44, 9, 30])
    monkeypatch.setattr(FlatModel, "rows_at_a_time", at_a_time)
    quick, exact = gradients(run), gradients(run, exact=True)
    for params in run.state.params[:2]:
        expected, before = by_autograd(run, params, rows), params.clone()
        with spy(*used) as calls:
            precise = exact.mean(params.double(), rows)
            assert not calls.called
            rounded = quick.mean(params, rows)
            assert calls.called
        torch.testing.assert_close(precise, expected, rtol=1e-10, atol=1e-12)
        torch.testing.assert_close(rounded, expected.float(), rtol=1e-4, atol=1e-6)
        assert params.equal(before)


@pytest.mark.parametrize("model", ["logistic", cnn])
def test_each_of_many_models_gets_the_gradient_of_its_own_samples(monkeypatch, model):
    run, rows = trained(model), [np.arange(5, 8), np.arange(0), np.array([40, 2])]
    monkeypatch.setattr(FlatModel, "rows_at_a_time", 6)
    params = run.state.params.double()
    each = gradients(run, exact=True).means(params, rows)
    assert not each[1].any()
    for i in (0, 2):
        expected = by_autograd(run, params[i], rows[i])
        torch.testing.assert_close(each[i], expected, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("protocol", [RrDu(hops=70), FastRetrain(hops=70)])
def test_a_walk_by_kernels_differs_from_autograd_by_rounding(protocol, monkeypatch):
    run = simulate("ring", blobs([40] * 3), "mlp", CONFIG)
    with spy(StackedKernel, "_forward") as calls:
        outcome = unlearn(run, REQUEST, protocol)
    assert {call.args[1].dtype for call in calls.call_args_list} == {np.dtype("f4")}
    monkeypatch.setattr(ProtocolContext, "gradients", exact_gradients)
    with spy(StackedKernel, "_forward") as calls:
        by_autograd = unlearn(run, REQUEST, protocol)
    assert not calls.called
    torch.testing.assert_close(outcome.state.params, by_autograd.state.params)
    assert outcome.ledger.entries == by_autograd.ledger.entries
    assert outcome.cost.payload_bytes < by_autograd.cost.payload_bytes


def exact_gradients(peers, **_):
    return BatchGradients(peers.run, exact=True)


@pytest.mark.parametrize(
    ("kind", "releases_later"),
    [(RrDu, False), (Lamri2026, True)],
)
def test_every_release_of_a_walk_is_float64(kind, releases_later):
    protocol = kind(hops=9, restart_probability=0.9)
    with spy(ProtocolContext, "release") as calls:
        unlearn(trained("mlp"), ForgetRequest.samples(1, [0]), protocol)
    assert (calls.call_count > 1) == releases_later
    assert {call.args[1].dtype for call in calls.call_args_list} == {torch.float64}


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_adam_takes_the_steps_of_torch(dtype):
    draws = torch.Generator().manual_seed(0)
    theta, rule = torch.zeros(2, 3, dtype=dtype), Adam(0.01)
    leaf = theta.clone().requires_grad_()
    theirs = torch.optim.Adam([leaf], lr=0.01)
    for _ in range(70):
        scales = torch.tensor([1.0, 1e-4, 1e-9])
        leaf.grad = torch.randn(2, 3, generator=draws, dtype=dtype) * scales
        theta -= rule.step(theta, leaf.grad)
        theirs.step()
    torch.testing.assert_close(theta, leaf.detach(), rtol=1e-5, atol=1e-7)


def test_the_moment_of_a_dead_unit_never_becomes_subnormal():
    rule, zero = Adam(0.01), torch.zeros(1)
    rule.step(zero, torch.ones(1))
    for _ in range(1000):
        rule.step(zero, zero)
        assert not 0 < rule._moments[0] < torch.finfo().tiny
