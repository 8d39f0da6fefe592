"""What only the compiled kernel does; its steps are checked with the others'."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs, needs_a_compiler
from torch import nn

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.kernels import compiled, compiler
from dfl_unlearn.engine.kernels.batch_sampling import Batch
from dfl_unlearn.engine.kernels.interface import StepRule
from dfl_unlearn.errors import DependencyError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.layer_tracer import trace_training_step
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import simulate

CONFIG = SimulationConfig.plain(
    rounds=3, kernel="compiled", local=LocalSteps(epochs=1.0, batch_size=4)
)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("no-such-compiler", "got none at 'no-such-compiler'; install one"),
        ("false", "must compile, got from 'false'"),
    ],
)
def test_who_has_no_compiler_reads_what_to_do(
    command, message, monkeypatch, no_memory_of_compilers
):
    monkeypatch.setenv("CC", command)
    with pytest.raises(DependencyError, match=message) as error:
        simulate("ring", blobs([9, 4, 13]), "logistic", CONFIG)
    assert "or use auto" in str(error.value)


@pytest.mark.long
@needs_a_compiler
@pytest.mark.parametrize("threads", [2, 3])
def test_threads_share_the_peers_and_change_no_bit(threads):
    data = blobs([9, 4, 13, 6, 9, 5, 20])
    model = models.build("mlp", input_shape=(6,), num_classes=3, hidden=(7,))
    sizes = np.diff(data.offsets)
    index = data.offsets[:-1, None] + np.arange(4)
    batches = [
        Batch(index, np.full(index.shape, 0.25)),
        Batch(index[:3, :2] + 2, np.full((3, 2), 0.5)),
    ]
    found = []
    for count in (1, threads):
        kernel = compiled.CompiledKernel(
            trace_training_step(model, (6,)),
            StepRule(l2=0.1, weight_decay=0.0, momentum=0.0, clip_norm=None),
            inputs=data.store.inputs,
            labels=data.store.labels,
            dtype=torch.float32,
            threads=count,
        )
        params = model.init(RngTree(0)).repeat(len(sizes), 1)
        ones = np.ones(len(sizes))
        told = kernel.steps(params, batches, 0.1 * ones, ones, None)
        found.append((params.numpy(), *told))
    for one, several in zip(*found, strict=True):
        np.testing.assert_array_equal(one, several)


@needs_a_compiler
def test_a_peer_that_diverged_leaves_the_others_alone():
    """Peers follow one another in the same buffers, which are read past an image."""
    module = nn.Sequential(
        nn.Unflatten(1, (1, 14, 14)),
        *(nn.Conv2d(1, 2, 3), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Conv2d(2, 3, 3), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(12, 3)),
    )
    model = FlatModel.from_module(module, "cross-entropy", start="fresh")
    draw = torch.Generator().manual_seed(0)
    images = torch.rand((8, 196), generator=draw)
    kernel = compiled.CompiledKernel(
        trace_training_step(model, (196,)),
        StepRule(l2=0.0, weight_decay=0.0, momentum=0.0, clip_norm=None),
        inputs=images,
        labels=torch.arange(8) % 3,
        dtype=torch.float32,
    )
    start = model.init(RngTree(0)).repeat(2, 1)
    ones = np.ones(2)
    few = np.array([[1, 1, 1, 1, 1, 1, 1, 1], [1, 1, 1, 0, 0, 0, 0, 0]]) / 8
    batch = Batch(np.array([np.arange(8), np.arange(8)]), few)
    sound, broken = start.clone(), start.clone()
    broken[0] = torch.nan
    for params in (sound, broken):
        kernel.step(params, batch, 0.1 * ones, ones, None)
    assert sound.isfinite().all()
    assert broken[0].isnan().any()
    assert torch.equal(sound[1], broken[1])


@needs_a_compiler
def test_a_run_says_which_compiler_made_its_bits():
    data = blobs([9, 4, 13])
    first, again = (simulate("ring", data, "logistic", CONFIG) for _ in range(2))
    assert (
        first.info["arithmetic"]["compiler"] == compiler.compiler_version() != "unknown"
    )
    assert first.digest == again.digest


@needs_a_compiler
@pytest.mark.parametrize("momentum", [0.0, 0.5])
@pytest.mark.parametrize("rows", [5, 150])
def test_skipping_the_zeros_behind_relu_changes_neither_steps_nor_norms(rows, momentum):
    draw = torch.Generator().manual_seed(0)
    own = [(torch.randn(150, 141, generator=draw), torch.arange(150) % 3)] * 4
    data = PeerData.from_tensors(own[1:], own[0])
    local = LocalSteps(steps=2, batch_size=rows, momentum=momentum, weight_decay=0.1)
    config = SimulationConfig.plain(rounds=2, local=local, dtype="float64")
    model = models.build("mlp", input_shape=(141,), num_classes=3, hidden=(70, 9))
    ours, theirs = (
        simulate("ring", data, model, replace(config, kernel=kernel))
        for kernel in ("compiled", "loop")
    )
    torch.testing.assert_close(
        ours.state.params, theirs.state.params, rtol=0, atol=1e-12
    )
    norms = ours.record.gradient_norms, theirs.record.gradient_norms
    np.testing.assert_allclose(*norms, rtol=1e-12)


@needs_a_compiler
@pytest.mark.parametrize(("dtype", "error"), [("float32", 1e-5), ("float64", 1e-12)])
@pytest.mark.parametrize("rows", [5, 150])
def test_skipping_zero_inputs_gives_the_steps_of_pytorch(rows, dtype, error):
    draw = torch.Generator().manual_seed(0)
    inputs = torch.randn(150, 301, generator=draw)
    inputs *= torch.rand(150, 301, generator=draw) < 0.01
    own = [(inputs, torch.arange(150) % 3)] * 4
    data = PeerData.from_tensors(own[1:], own[0])
    local = LocalSteps(steps=2, batch_size=rows, learning_rate=0.5)
    config = SimulationConfig.plain(rounds=2, local=local, dtype=dtype)
    model = models.build("mlp", input_shape=(301,), num_classes=3, hidden=(19,))
    ours, theirs = (
        simulate("ring", data, model, replace(config, kernel=kernel)).state.params
        for kernel in ("compiled", "loop")
    )
    torch.testing.assert_close(ours, theirs, rtol=0, atol=error)
