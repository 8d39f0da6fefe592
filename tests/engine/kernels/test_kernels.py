"""Every kernel against D-SGD written out peer by peer and sample by sample."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs, needs_a_compiler
from oracles.training import train
from small_models import MODELS, SIZES, features, shapes
from torch import nn

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.kernels.autograd import BatchedKernel, ClippedGradient
from dfl_unlearn.engine.kernels.batch_sampling import Batch
from dfl_unlearn.engine.kernels.interface import SgdCoefficients, StepRule
from dfl_unlearn.engine.kernels.per_peer_loop import LoopedKernel
from dfl_unlearn.engine.kernels.selection import requested_or_default_kernel
from dfl_unlearn.engine.rounds.local_training import (
    LocalData,
    LocalTraining,
    peer_objective_weights,
)
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.topology.load_and_save import load_topology

SETTINGS = {
    "one-batch": {"batch_size": 3},
    "full-batch": {"batch_size": None, "steps": 2},
    "several-steps": {"batch_size": 4, "steps": 3, "weight_decay": 0.02},
    "epochs": {"batch_size": 2, "epochs": 1.5, "momentum": 0.8},
    "clipped": {"batch_size": 3, "steps": 2, "clip_norm": 0.4},
    "everything": {
        "batch_size": 3,
        "epochs": 1.0,
        "momentum": 0.5,
        "weight_decay": 0.03,
        "clip_norm": 0.7,
        "lr_schedule": "cosine",
    },
}
ROUNDS = 4
COMPILED = pytest.param("compiled", marks=needs_a_compiler)


def runs(kind, kernel, local, *, requests=(), **fields):
    """The engine's run and the oracle's parameters for the same setting."""
    losses, use, model_fields = MODELS[kind]
    pairs = features(kind)
    data = PeerData.from_tensors(
        pairs, test=pairs[0], num_classes=model_fields["num_classes"]
    )
    for request in requests:
        data = data.without(request)
    model = models.build(use, l2=0.05, **shapes(kind), **model_fields)
    config = SimulationConfig.plain(
        rounds=ROUNDS,
        seed=11,
        local=LocalSteps(learning_rate=0.1, **local),
        dtype="float64",
        kernel=kernel,
        common_init=False,
        **fields,
    )
    topology = load_topology("path", n=len(SIZES))
    run = simulate(topology, data, model, config)
    split = [
        slice(a, b) for a, b in zip(data.offsets[:-1], data.offsets[1:], strict=True)
    ]
    counts = np.array([data.counted[s].sum() for s in split])
    active = np.array([data.keep[s].any() for s in split])
    share = np.where(active, counts if config.peer_weighting == "size" else 1.0, 0.0)
    if local.get("epochs"):
        batches = [-(-n // local["batch_size"]) for n in SIZES]
        steps = [max(1, int(np.rint(local["epochs"] * b))) for b in batches]
    else:
        steps = [local.get("steps", 1)] * len(SIZES)
    cosine = 0.5 * (1 + np.cos(np.pi * np.arange(ROUNDS) / ROUNDS))
    expected = train(
        run.record.initial,
        losses,
        pairs,
        torch.from_numpy(topology.weights.toarray()),
        seed=11,
        rates=0.1 * (cosine if "lr_schedule" in local else np.ones(ROUNDS)),
        steps=steps,
        batch_size=local["batch_size"],
        scale=share / share.sum() * len(SIZES),
        keep=[data.keep[s] for s in split],
        counted=[data.counted[s] for s in split],
        form=config.trainer.form,
        l2=0.05,
        weight_decay=local.get("weight_decay", 0.0),
        momentum=local.get("momentum", 0.0),
        clip_norm=local.get("clip_norm"),
        block_peers=config.block_peers,
    )
    return run, expected


def agree(actual, expected):
    np.testing.assert_allclose(actual, expected, rtol=1e-12, atol=1e-12)


@pytest.mark.matrix
@pytest.mark.long
@pytest.mark.parametrize("setting", SETTINGS)
@pytest.mark.parametrize("kind", ["softmax", "binary", "squared", "mlp"])
def test_the_stacked_kernel_is_descent_peer_by_peer(kind, setting):
    run, expected = runs(kind, "stacked", SETTINGS[setting])
    agree(run.state.params, expected)


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize("setting", SETTINGS)
def test_a_small_cnn_is_trained_by_descent_peer_by_peer(setting):
    run, expected = runs("cnn", "auto", SETTINGS[setting])
    assert run.info["arithmetic"]["kernel"] == "loop"
    agree(run.state.params, expected)


@pytest.mark.matrix
@pytest.mark.long
@needs_a_compiler
@pytest.mark.parametrize("setting", SETTINGS)
@pytest.mark.parametrize("kind", ["softmax", "binary", "squared", "mlp", "cnn"])
def test_the_compiled_kernel_is_descent_peer_by_peer(kind, setting):
    run, expected = runs(kind, "compiled", SETTINGS[setting])
    agree(run.state.params, expected)


@pytest.mark.matrix
@pytest.mark.long
@pytest.mark.parametrize("setting", ["several-steps", "everything"])
@pytest.mark.parametrize("kernel", ["loop", "vmap"])
@pytest.mark.parametrize("kind", ["softmax", "squared", "mlp", "cnn"])
def test_the_autograd_kernels_are_descent_peer_by_peer(kind, kernel, setting):
    run, expected = runs(kind, kernel, SETTINGS[setting])
    assert run.info["arithmetic"]["kernel"] == kernel
    agree(run.state.params, expected)


class Odd(nn.Module):
    """A weight that is used twice, one that is not, constants and a convolution."""

    def __init__(self):
        super().__init__()
        self.image = nn.Conv2d(1, 6, 3)
        self.first, self.again = nn.Linear(6, 6), nn.Linear(6, 6)
        self.again.weight = self.first.weight
        self.spare = nn.Parameter(torch.ones(2))
        self.norm = nn.BatchNorm1d(6)
        self.norm.running_mean += 0.5
        self.last = nn.Linear(6, 3)

    def forward(self, x):
        seen = self.image(x[:, None]).mean(dim=(2, 3))
        return self.last(self.norm(self.again(self.first(seen).tanh())))


def test_the_loop_trains_any_module_as_functional_calls_do():
    model = FlatModel.from_module(
        Odd(), "cross-entropy", batch_norm="freeze", start="fresh"
    )
    fresh = model.init(RngTree(0))
    draw = np.random.default_rng(0)
    pairs = [
        (torch.from_numpy(draw.normal(size=(n, 5, 4))), torch.arange(n) % 3)
        for n in SIZES
    ]
    data = PeerData.from_tensors(pairs, test=pairs[0])
    for setting in ("several-steps", "epochs"):
        config = SimulationConfig.plain(
            rounds=3, local=LocalSteps(**SETTINGS[setting]), dtype="float64"
        )
        loop = simulate("ring", data, model, config)
        assert loop.info["arithmetic"]["kernel"] == "loop"
        calls = simulate("ring", data, model, replace(config, kernel="vmap"))
        agree(loop.state.params, calls.state.params)
        agree(loop.record.gradient_norms, calls.record.gradient_norms)
    assert torch.equal(model.init(RngTree(0)), fresh)  # nothing is written to it


REQUESTS = (
    ForgetRequest.samples(peer=2, indices=[0, 3, 4]),
    ForgetRequest.samples(peer=0, indices=[1, 2], normalization="fixed"),
    ForgetRequest.whole_peer(3),
)


@pytest.mark.matrix
@pytest.mark.long
@pytest.mark.parametrize("form", ["atc", "cta"])
@pytest.mark.parametrize("weighting", ["uniform", "size"])
@pytest.mark.parametrize(
    ("kind", "kernel"),
    [
        ("softmax", "stacked"),
        ("softmax", "loop"),
        ("mlp", "vmap"),
        pytest.param("mlp", "compiled", marks=needs_a_compiler),
    ],
)
def test_forgotten_rows_and_empty_peers_in_every_kernel(kind, kernel, weighting, form):
    run, expected = runs(
        kind,
        kernel,
        SETTINGS["everything"],
        requests=REQUESTS,
        peer_weighting=weighting,
        trainer=DSgd(form=form),
        block_peers=2,
    )
    agree(run.state.params, expected)


@pytest.mark.parametrize("kernel", ["stacked", "loop", "vmap", COMPILED])
def test_a_peer_without_rows_is_a_pure_average_of_its_neighbours(kernel):
    data = blobs(SIZES, dtype=np.float64).without(ForgetRequest.whole_peer(1))
    config = SimulationConfig.plain(
        rounds=1,
        local=LocalSteps(momentum=0.5, weight_decay=0.1),
        trainer=DSgd(form="cta"),
        dtype="float64",
        kernel=kernel,
        common_init=False,
    )
    run = simulate("ring", data, "logistic", config)
    expected = run.topology.weights @ run.record.initial.numpy()
    agree(run.state.params[1], expected[1])
    assert run.record.gradient_norms[0, 1] == 0
    moved = np.abs(run.state.params.numpy() - expected).max(axis=1) > 1e-3
    assert moved.tolist() == [True, False, True, True, True]


@pytest.mark.matrix
@pytest.mark.long
@pytest.mark.parametrize("kernel", ["stacked", "vmap", COMPILED])
@pytest.mark.parametrize("local", ["epochs", "everything"])
def test_the_chunk_size_changes_nothing_but_the_last_bits(kernel, local):
    data = blobs([9, 4, 13, 6, 9, 5, 20], dtype=np.float64)
    config = SimulationConfig.plain(
        rounds=3,
        local=LocalSteps(**SETTINGS[local]),
        dtype="float64",
        kernel=kernel,
        block_peers=4,
        chunk_peers=1,
    )
    first = simulate("ring", data, "logistic", config)
    for chunk in (2, 3, 99):
        other = simulate("ring", data, "logistic", replace(config, chunk_peers=chunk))
        agree(other.state.params, first.state.params)
        np.testing.assert_allclose(
            other.record.gradient_norms, first.record.gradient_norms, rtol=1e-12
        )


@pytest.mark.parametrize("kernel", ["stacked", "loop", "vmap", COMPILED])
def test_images_are_trained_on_as_fractions(kernel):
    rng = np.random.default_rng(0)
    parts = [
        (
            torch.from_numpy(rng.integers(0, 256, (n, 4, 4), dtype=np.uint8)),
            torch.from_numpy(rng.integers(0, 3, n)),
        )
        for n in SIZES
    ]
    as_floats = [(x.double() / 255, y) for x, y in parts]
    config = SimulationConfig.plain(rounds=3, dtype="float64", kernel=kernel)
    a, b = (
        simulate(
            "ring", PeerData.from_tensors(p, test=p[0]), "logistic", config
        ).state.params
        for p in (parts, as_floats)
    )
    agree(a, b)


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("kernel", ["stacked", COMPILED])
def test_kernels_record_the_same_losses_and_gradient_norms(kernel):
    for local in (SETTINGS["several-steps"], SETTINGS["everything"]):
        results = [runs("mlp", name, local)[0] for name in (kernel, "loop")]
        first, second = (r.record.gradient_norms for r in results)
        assert (first > 0).all()
        np.testing.assert_allclose(first, second, rtol=1e-10)
        np.testing.assert_allclose(
            results[0].history.loss, results[1].history.loss, rtol=1e-10
        )


def test_the_kernel_follows_from_the_structure_alone():
    cnn_model = models.build("small-cnn", input_shape=(8, 8), num_classes=3)
    mlp_model = models.build("mlp", input_shape=(6,), num_classes=3)
    assert (
        requested_or_default_kernel(mlp_model, SimulationConfig.plain(kernel="auto"))
        == "stacked"
    )
    resnet = models.build("resnet8", input_shape=(8, 8), num_classes=3)
    assert (
        requested_or_default_kernel(cnn_model, SimulationConfig.plain(kernel="auto"))
        == "loop"
    )
    assert (
        requested_or_default_kernel(resnet, SimulationConfig.plain(kernel="auto"))
        == "loop"
    )
    assert (
        requested_or_default_kernel(mlp_model, SimulationConfig.plain(kernel="vmap"))
        == "vmap"
    )
    with pytest.raises(UnsupportedModelError, match=r"kernel: .*got 'stacked'"):
        requested_or_default_kernel(cnn_model, SimulationConfig.plain(kernel="stacked"))


def test_the_scales_of_the_peers_average_to_one():
    data = blobs(SIZES).without(ForgetRequest.whole_peer(4))
    for weighting in ("uniform", "size"):
        scale = peer_objective_weights(data, weighting)
        assert scale[4] == 0
        assert scale.mean() == pytest.approx(1.0)
    assert scale[2] / scale[1] == pytest.approx(9 / 4)


@pytest.mark.parametrize("kernel", ["stacked", COMPILED])
@pytest.mark.parametrize(
    ("dtype", "huge", "moved"), [("float32", 1e20, 0.01), ("float64", 1e200, 0.0)]
)
def test_a_row_whose_square_overflows_does_not_escape_clipping(
    kernel, dtype, huge, moved
):
    config = SimulationConfig.plain(
        kernel=kernel, dtype=dtype, local=LocalSteps(learning_rate=1.0, clip_norm=0.01)
    )
    x, y = torch.ones((1, 32), dtype=config.torch_dtype), torch.tensor([0])
    data = LocalData.of(
        PeerData.from_tensors([(x, y)] * 2, (x, y), num_classes=3), config
    )
    data.inputs[0, 0] = huge
    module = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 3))
    model = FlatModel(module, "cross-entropy")
    start = model.init(RngTree(0)).to(x)
    params = start[None].clone()
    LocalTraining(data, model, config, RngTree(0)).round(0, np.array([0]), params, None)
    assert float((params - start).norm()) == pytest.approx(moved, rel=1e-4)


class Tempered(nn.Linear):
    """A layer with a parameter of shape ``()``."""

    def __init__(self):
        super().__init__(6, 3)
        self.temperature = nn.Parameter(torch.tensor(1.5))

    def forward(self, x):
        return super().forward(x) / self.temperature


@pytest.mark.parametrize("clip_norm", [None, 0.1])
def test_vmap_takes_the_loops_step_with_a_scalar_parameter(clip_norm):
    model, store = FlatModel(Tempered(), "cross-entropy"), blobs([4, 4]).store
    rule = StepRule(l2=0.0, weight_decay=0.0, momentum=0.0, clip_norm=clip_norm)
    given = {"inputs": store.inputs, "labels": store.labels, "dtype": torch.float32}
    batch = Batch(np.arange(8).reshape(2, 4), np.full((2, 4), 0.25))
    found, expected = (model.init(RngTree(0)).repeat(2, 1) for _ in range(2))
    BatchedKernel(model, rule, **given).step(found, batch, np.ones(2), np.ones(2), None)
    looped = LoopedKernel(ClippedGradient(model, clip_norm or 1e9), rule, **given)
    looped.step(expected, batch, np.ones(2), np.ones(2), None)
    torch.testing.assert_close(found, expected)
    assert (model.named(found)["temperature"] != 1.5).all()


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_updating_a_large_model_in_parts_changes_no_bit(momentum):
    rule = StepRule(l2=0.01, weight_decay=0.1, momentum=momentum, clip_norm=None)
    rows = torch.randn(3, 1, 150_001, generator=torch.Generator().manual_seed(0))
    whole, parts = rows.clone(), rows.clone()
    descent = SgdCoefficients.of(rule, np.array([0.3]), np.array([0.7]), rows)
    with limited_threads(1):
        descent.move(*whole[:2], whole[2] if momentum else None)
        descent.for_peer(0).move(*parts[:2, 0], parts[2, 0] if momentum else None)
    assert parts.equal(whole)
    assert not parts[0].equal(rows[0])
