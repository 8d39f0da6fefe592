"""The influence in private training is that of a peer's data, not of its noise."""

import numpy as np
import pytest
import torch
from networks import blobs
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.tracing.exact_influence import track_influence

DATA = blobs([21, 8, 13, 30])
CLIP, RATE = 0.7, 0.3


def private_run(noise, data=DATA, rounds=1, form="atc"):
    module = nn.Linear(6, 3, bias=False)
    with torch.no_grad():
        module.weight.copy_(torch.linspace(-0.4, 0.5, 18).reshape(3, 6))
    trainer = dfl.DpGossip(noise_multiplier=noise, clip_norm=CLIP, rate=1, form=form)
    local = dfl.LocalSteps(learning_rate=RATE, weight_decay=0.1)
    config = dfl.SimulationConfig.plain(
        rounds=rounds, trainer=trainer, local=local, dtype="float64"
    )
    return dfl.simulate("path", data, module, config), module.weight.detach().double()


@pytest.mark.parametrize("noise", [0.5, 4.0])
@pytest.mark.parametrize("what", [1, dfl.ForgetRequest.whole_peer(1)])
def test_the_first_round_spreads_the_mean_clipped_gradient(noise, what):
    run, weight = private_run(noise)
    samples = DATA.local(1)
    inputs = samples.inputs.double()
    errors = (inputs @ weight.T).softmax(1) - nn.functional.one_hot(samples.labels, 3)
    gradients = (errors[:, :, None] * inputs[:, None]).flatten(1)
    clipped = gradients * (CLIP / gradients.norm(dim=1, keepdim=True)).clamp(max=1)
    step = RATE * float(clipped.mean(0).norm())
    expected = step * np.array([1, 1, 1, 0]) / 3  # Metropolis weights on the path
    assert track_influence(run, what, "leave_out").norms[0] == pytest.approx(expected)


@pytest.mark.parametrize("form", ["atc", "cta"])
def test_samples_without_a_gradient_have_no_influence(form):
    parts = [(DATA.local(i).inputs, DATA.local(i).labels) for i in range(4)]
    parts[1] = 0 * parts[1][0], parts[1][1]
    data = dfl.PeerData.from_tensors(parts, test=parts[0])
    run, _ = private_run(2.0, data, rounds=5, form=form)
    assert not dfl.influence(run, 1).norms.any()
    assert dfl.influence(run, 2).norms[-1].all()


def test_the_refusal_of_exact_names_only_modes_that_work():
    run, _ = private_run(1.0)
    with pytest.raises(UnsupportedRequestError, match="after any clipping"):
        dfl.influence(run, 1, mode="norm_bound")
    with pytest.raises(UnsupportedRequestError, match="use mode='leave_out' or 'mix"):
        dfl.influence(run, 1, mode="exact")
