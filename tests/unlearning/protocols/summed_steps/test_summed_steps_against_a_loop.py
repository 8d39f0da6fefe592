"""Summed steps equal a plain loop, with unequal peers and batch normalization."""

import copy
import math

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import dfl_unlearn as dfl
from dfl_unlearn.unlearning.protocols.summed_steps.plan import StepPlan

SIZES, FORGOTTEN, STEPS, BATCH, L2 = [41, 9, 20], [1, 4, 6], 4, 32, 0.01


def unit(values):
    return values / values.norm()


def batch_of_step(step, offsets, weights):
    """Take one sample from each of ``BATCH`` strata of equal weight."""
    ends = np.cumsum(weights)
    shifts = (offsets + step * (math.sqrt(5) - 1) / 2) % 1
    return np.array([np.argmax(ends >= (k + shifts[k]) / BATCH) for k in range(BATCH)])


def summed_gradients(module, inputs, labels, owners):
    """Let each peer pass its share through its own copy; average the statistics."""
    copies, shares = [], []
    for peer in set(owners):
        own, local = owners == peer, copy.deepcopy(module).train()
        F.cross_entropy(local(inputs[own]), labels[own]).backward()
        copies.append(local)
        shares.append(own.mean())

    def mean(of):
        return sum(share * of(x) for share, x in zip(shares, copies, strict=True))

    for name, buffer in module.named_buffers():
        if "running" in name:
            buffer.copy_(mean(lambda x, name=name: x.get_buffer(name)))
    return {
        name: mean(lambda x, name=name: x.get_parameter(name).grad) + L2 * weights.data
        for name, weights in module.named_parameters()
    }


def matrix_direction(momentum, gradient, history):
    """Return the damped, orthogonalized direction, and the new (G'G, its rank)."""
    gram, rank = history
    values, vectors = torch.linalg.eigh(0.95**2 * gram + gradient.T @ gradient)
    rank = min(16, min(rank + len(gradient), len(values)) - 1)
    values, vectors = values[-rank:], vectors[:, -rank:]
    cuts = 1 - (values[0] / values) ** 0.25
    damping = torch.eye(len(vectors)) - (vectors * cuts) @ vectors.T
    left, singular, right = torch.linalg.svd(momentum @ damping, full_matrices=False)
    levelled = singular / (singular**2 + 1e-4 * singular[0] ** 2).sqrt()
    return (left * levelled) @ right @ damping, ((vectors * values) @ vectors.T, rank)


def plain_loop(module, inputs, labels, offsets, flips):
    owners, kept = np.repeat(range(3), SIZES), np.ones(sum(SIZES))
    kept[SIZES[0] + np.array(FORGOTTEN)] = 0
    weights = kept / np.bincount(owners, kept)[owners] / 3  # all peers count equally
    momenta, histories = {}, {}
    for step in range(STEPS):
        rows = batch_of_step(step, offsets, weights)
        images = [
            x.flip(-1) if flips(row, step) else x
            for row, x in zip(rows, inputs[rows], strict=True)
        ]
        gradients = summed_gradients(
            module, torch.stack(images), labels[rows], owners[rows]
        )
        norm = torch.cat([x.flatten() for x in gradients.values()]).norm()
        rate = min(1, (1 - step / STEPS) / 0.7) * 1.8 / math.sqrt(STEPS)
        for name, layer in module.named_parameters():
            gradient = gradients[name] / norm
            momenta[name] = 0.7 * momenta.get(name, 0) + 0.3 * gradient
            direction = 0.7 * momenta[name] + 0.3 * gradient
            if layer.ndim == 2:
                size = (3 * layer.shape[1]) ** -0.5  # also of the vectors that follow
                direction, histories[name] = matrix_direction(
                    direction, gradient, histories.get(name, (0, 0))
                )
            one_byte = (127 * direction / direction.abs().max()).round()
            layer.data -= rate * size * math.sqrt(layer.numel()) * unit(one_byte)
    return module


@pytest.mark.parametrize("flip", [False, True])
@pytest.mark.parametrize("norm", [nn.Identity, nn.BatchNorm1d])
def test_the_solver_equals_the_loop(norm, flip, monkeypatch):
    torch.manual_seed(0)
    inputs, labels = 1 + torch.randn(sum(SIZES), 4, 4).double(), torch.arange(70) % 3
    module = nn.Sequential(
        nn.Flatten(), nn.Linear(16, 5), norm(5), nn.Tanh(), nn.Linear(5, 3)
    ).double()
    nn.init.kaiming_normal_(module[1].weight)
    parts = list(zip(inputs.split(SIZES), labels.split(SIZES), strict=True))
    model = dfl.FlatModel.from_module(module, "cross-entropy", l2=L2)
    local = dfl.LocalSteps(batch_size=None, flip=flip)
    config = dfl.SimulationConfig.plain(rounds=2, dtype="float64", local=local)
    run = dfl.simulate(
        "path", dfl.PeerData.from_tensors(parts, test=parts[0]), model, config
    )
    monkeypatch.setattr(
        StepPlan, "of", lambda *_: StepPlan(steps=STEPS, batch_size=BATCH)
    )
    request = dfl.ForgetRequest.samples(1, FORGOTTEN)
    outcome = dfl.unlearn(run, request, dfl.FastRetrain(solver="summed"))

    def flips(row, step):
        draws = run.rng.child("r0")
        return (
            flip
            and draws.uniform_at(np.array([row]), "batch", who="augment", round=step)
            >= 0.5
        )

    offsets = run.rng.numpy("method", request="r0").random(BATCH)
    expected = plain_loop(copy.deepcopy(module), inputs, labels, offsets, flips)
    for name, values in outcome.module(2).state_dict().items():
        if values.is_floating_point():
            torch.testing.assert_close(
                values, expected.state_dict()[name], atol=1e-7, rtol=0
            )
