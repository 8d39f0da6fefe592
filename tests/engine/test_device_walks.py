"""Walks and ``local`` compute on the run's GPU: see ``stand_in_device``."""

from dataclasses import replace

import pytest
import torch
from networks import blobs
from test_run_device import CPU, DATA, GPU, REQUEST, Counting
from torch import nn

from dfl_unlearn import (
    FastRetrain,
    FedQuit,
    FlatModel,
    Lamri2026,
    ProtocolContext,
    ProtocolSupport,
    RrDu,
    audit_epsilon,
    simulate,
    unlearn,
)
from dfl_unlearn.unlearning import attempt_identity

pytestmark = pytest.mark.long


def ascend(protocol, run, request, rng):
    peers = ProtocolContext(protocol, run, request)
    with peers.local(1) as local:
        for x, y in local.batches("forget"):
            nn.functional.cross_entropy(local.module(x), y).backward()
        with torch.no_grad():
            for weight in local.module.parameters():
                weight += 0.1 * weight.grad
    return peers.outcome()


def network(*between):
    first, last = nn.Conv2d(1, 2, 3, bias=False), nn.Linear(8, 3)
    module = nn.Sequential(first, *between, nn.Tanh(), nn.Flatten(), last)
    return FlatModel.from_module(module, "cross-entropy", start="fresh")


@pytest.fixture(autouse=True)
def same_noise_on_both_devices(monkeypatch):
    public = attempt_identity.describe_config
    monkeypatch.setattr(
        attempt_identity, "describe_config", lambda c: public(replace(c, device="cpu"))
    )


@pytest.mark.matrix(every=4)
@pytest.mark.parametrize(
    ("protocol", "normalized", "dtype"),
    [
        (RrDu(hops=12), False, "float32"),
        (RrDu(hops=12), True, "float64"),
        (Lamri2026(hops=12, radius=0.01), False, "float64"),
        (FastRetrain(hops=12), False, "float64"),
        (FedQuit(), False, "float32"),
        (FedQuit(), True, "float64"),
        (FastRetrain(solver="summed"), False, "float64"),
    ],
)
def test_a_protocol_runs_on_the_gpu_and_equals_the_cpus(
    monkeypatch, protocol, normalized, dtype
):
    monkeypatch.setattr(FedQuit, "unlearn", ascend)  # stands for a user's protocol
    monkeypatch.setattr(FedQuit, "supports", ProtocolSupport())
    model = network(*[nn.BatchNorm2d(2)] * normalized)
    run = simulate("ring", DATA, model, replace(CPU, dtype=dtype))
    expected = unlearn(run, REQUEST, protocol)
    moved = run.replaced(config=replace(GPU, dtype=dtype))
    with Counting().as_gpu(monkeypatch) as gpu, gpu.doing_the_work():
        outcome = unlearn(moved, REQUEST, protocol)
    torch.testing.assert_close(outcome.state.params, expected.state.params)
    assert not outcome.state.params.equal(run.state.params)
    assert outcome.cost.sample_gradients == expected.cost.sample_gradients


def test_the_default_token_stays_on_the_gpu_between_hops(monkeypatch):
    run, copies = simulate("ring", DATA, network(), CPU).replaced(config=GPU), []
    for hops in (5, 15):
        with Counting().as_gpu(monkeypatch) as gpu:
            unlearn(run, REQUEST, RrDu(hops=hops))
        copies.append(gpu.waits.count("copy to host"))
    assert copies[0] == copies[1]


def test_an_audit_of_a_gpu_run_counts_the_errors_of_the_cpus(monkeypatch):
    run = simulate("ring", blobs([8] * 3), "logistic", CPU)
    options = {"replicas": 40, "noise_check": False, "controls": False}
    expected = audit_epsilon(run, REQUEST, RrDu(hops=5), **options)
    with Counting().as_gpu(monkeypatch):
        audit = audit_epsilon(
            run.replaced(config=GPU), REQUEST, RrDu(hops=5), **options
        )
    assert audit.false_positives == expected.false_positives
    assert audit.threshold == pytest.approx(expected.threshold)
