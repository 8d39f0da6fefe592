"""Protocols compute with training's compiled kernel, and get the same results."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs, needs_a_compiler
from torch import nn

from dfl_unlearn import (
    FlatModel,
    ForgetRequest,
    LocalSteps,
    RrDu,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.kernels.selection import with_auto_kernel_resolved
from dfl_unlearn.unlearning.batch_gradients import BatchGradients
from dfl_unlearn.unlearning.protocols.rr_du.token_updates import Token

pytestmark = needs_a_compiler
DATA, PEER = blobs([40, 9, 25, 31]), ForgetRequest.whole_peer(1)


def trained(dtype="float64"):
    width = DATA.store.inputs.shape[1]
    layers = (
        nn.Linear(width, 8),
        nn.Tanh(),
        nn.Dropout(),
        nn.Linear(8, DATA.num_classes),
    )
    model = FlatModel.from_module(
        nn.Sequential(*layers), "cross-entropy", l2=0.05, start="fresh"
    )
    config = SimulationConfig.plain(
        rounds=10,
        local=LocalSteps(batch_size=4),
        peer_weighting="size",
        kernel="compiled",
        dtype=dtype,
    )
    return simulate("path", DATA, model, config)


def test_the_gradient_is_that_of_autograd():
    run, rows = trained(), np.array([3, 70, 3, 44, 104])
    params, gradients = run.state.params[2].clone(), BatchGradients(run, exact=False)
    assert gradients.compiled
    expected = BatchGradients(run, exact=True).mean(params, rows)
    torch.testing.assert_close(gradients.mean(params, rows), expected)
    assert params.equal(run.state.params[2])


@pytest.mark.parametrize("asked", [PEER, ForgetRequest.samples(2, [1, 5])])
def test_a_hop_in_one_call_is_the_usual_step(asked, monkeypatch):
    run = trained()
    with monkeypatch.context() as patch:
        patch.delattr(Token, "descend")
        fused = unlearn(run, asked, RrDu(hops=40))
    monkeypatch.setattr(Token, "_steps_in_one_call", False)
    usual = unlearn(run, asked, RrDu(hops=40))
    torch.testing.assert_close(fused.state.params, usual.state.params)
    assert fused.cost.sample_gradients == usual.cost.sample_gradients


def test_a_token_is_charged_for_its_precision():
    single, double = (
        max(x.nbytes for x in unlearn(trained(dtype), PEER, RrDu(hops=9)).messages)
        for dtype in ("float32", "float64")
    )
    assert double - single == 3 * 4 * trained().model.size


@pytest.mark.skipif(
    not torch.backends.cpu.get_cpu_capability().startswith("AVX"), reason="needs AVX2"
)
def test_a_small_module_is_compiled_for_a_long_run_unless_its_kernel_is_stored():
    run = trained("float32")

    def kernel(rounds, stored=None):
        config = replace(run.config, rounds=rounds, kernel="auto")
        return with_auto_kernel_resolved(DATA, run.model, config, stored).kernel

    assert (kernel(10), kernel(600), kernel(600, "loop")) == (
        "loop",
        "compiled",
        "loop",
    )


def test_heuristic_newton_names_the_exact_alternative():
    assert "fast-retrain" in str(unlearn(trained(), PEER, "newton-fisher"))
    convex = simulate("path", DATA, "logistic", rounds=2)
    assert "fast-retrain" not in str(unlearn(convex, PEER, "newton-fisher"))
