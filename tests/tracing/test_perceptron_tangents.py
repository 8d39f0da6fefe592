"""The closed forms of linear models and MLPs against autograd on the same network."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs
from torch import nn

from dfl_unlearn import (
    DSgd,
    FlatModel,
    ForgetRequest,
    GradientTracking,
    LocalSteps,
    PeerData,
    SimulationConfig,
    simulate,
)
from dfl_unlearn.tracing import state_reconstruction
from dfl_unlearn.tracing.batch_derivatives import BatchLoss
from dfl_unlearn.tracing.exact_influence import track_influence, who_influenced

SIZES = [3, 9, 2, 6, 5]
EPOCH = LocalSteps(epochs=1, batch_size=2, weight_decay=0.1)
CONFIG = SimulationConfig.plain(rounds=4, local=EPOCH, dtype="float64", kernel="loop")


def check_against_autograd(data, layers, loss, config, monkeypatch, topology="ring"):
    model = FlatModel.from_module(nn.Sequential(*layers), loss, l2=0.05, start="fresh")
    run = simulate(topology, data, model, config)
    request = ForgetRequest.samples(1, [0, 4])

    def derivatives():
        vectors = track_influence(run, request, vectors=True).vectors
        return vectors, who_influenced(run, 2).values

    with monkeypatch.context() as patch:
        patch.delattr(BatchLoss, "_autograd_derivatives")
        closed = derivatives()
    monkeypatch.setattr(FlatModel, "perceptron", None)
    for value, expected in zip(closed, derivatives(), strict=True):
        assert np.abs(expected).max() > 1e-5
        np.testing.assert_allclose(value, expected, rtol=1e-9, atol=1e-14)


@pytest.mark.matrix(every=5)
@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"local": replace(EPOCH, momentum=0.5), "peer_weighting": "size"},
        {"trainer": DSgd(form="cta"), "peer_weighting": "updates"},
        {"trainer": GradientTracking(), "local": LocalSteps(batch_size=4)},
    ],
)
@pytest.mark.parametrize("activation", [nn.ReLU, nn.Tanh, nn.Sigmoid])
def test_three_layers_with_and_without_bias(activation, changes, monkeypatch):
    layers = [nn.Linear(6, 5), activation(), nn.Linear(5, 4, bias=False), activation()]
    config = replace(CONFIG, **changes)
    layers.append(nn.Linear(4, 3))
    check_against_autograd(blobs(SIZES), layers, "cross-entropy", config, monkeypatch)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("loss", ["binary-logistic", "squared-error"])
def test_one_output_after_an_activation(loss, monkeypatch):
    layers = [nn.Linear(6, 5), nn.Sigmoid(), nn.Linear(5, 1), nn.Tanh()]
    data = blobs(SIZES, classes=2)
    if loss == "squared-error":
        parts = [(x, x.sum(1).sin()) for x in data.store.inputs.split(SIZES)]
        data = PeerData.from_tensors(parts, test=parts[0])
    check_against_autograd(data, layers, loss, CONFIG, monkeypatch)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("flip", [False, True])
def test_pixels_with_a_server(flip, monkeypatch):
    rng = np.random.default_rng(0)

    def images(count):
        pixels = rng.integers(0, 256, (count, 4, 4), dtype=np.uint8)
        return torch.from_numpy(pixels), torch.arange(count) % 3

    data = PeerData.from_tensors(list(map(images, SIZES)), test=images(6))
    config = replace(CONFIG, local=replace(EPOCH, flip=flip))
    layers = [nn.Flatten(), nn.Linear(16, 5), nn.ReLU(), nn.Linear(5, 3)]
    check_against_autograd(data, layers, "cross-entropy", config, monkeypatch, "server")


def test_influence_with_a_server_is_that_of_the_complete_graph():
    server, complete = (
        track_influence(simulate(name, blobs(SIZES), "logistic", CONFIG), 1).norms
        for name in ("server", "complete")
    )
    np.testing.assert_allclose(server, complete, rtol=1e-12)


@pytest.mark.parametrize("partition", ["iid", "dirichlet"])
def test_merged_chunks_give_the_bits_of_single_ones(partition, monkeypatch):
    data = PeerData.load("digits", peers=53, partition=partition)
    local = LocalSteps(steps=2, batch_size=20, momentum=0.5)
    run = simulate(
        "star", data, "logistic", SimulationConfig.plain(rounds=5, local=local)
    )
    sizes, merge = [], state_reconstruction._merge_chunks

    def recording(chunks, _):
        merged = list(merge(chunks, 40))
        sizes.extend(len(peers) for peers, _ in merged)
        return merged

    monkeypatch.setattr(state_reconstruction, "_merge_chunks", recording)
    wide = track_influence(run, 3, vectors=True)
    assert 16 < max(sizes) <= 40
    monkeypatch.setattr(state_reconstruction, "_merge_chunks", lambda each, _: each)
    narrow = track_influence(run, 3, vectors=True)
    np.testing.assert_array_equal(wide.vectors, narrow.vectors)
