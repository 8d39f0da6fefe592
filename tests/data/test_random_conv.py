"""The extractor ``random-conv``, and the ``l2`` that it supplies to ``ridge-head``."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.nn import functional

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    benchmark,
    load_run,
    simulate,
    unlearn,
    zoo,
)
from dfl_unlearn.data.extractors.interface import FeatureOptions
from dfl_unlearn.data.extractors.random_features import conv_extractor
from dfl_unlearn.errors import DataError, InvalidArgumentError
from dfl_unlearn.experiment.build_components import build_parts
from dfl_unlearn.experiment.config_files import read_experiment, read_stored, to_config
from dfl_unlearn.experiment.schema import ModelSection
from dfl_unlearn.rng import RngTree


def pixels(shape, count=40):
    return np.random.default_rng(0).integers(256, size=(count, *shape), dtype=np.uint8)


def images(shape=(8, 8)):
    *peers, test = [(x, np.arange(10) % 3) for x in np.split(pixels(shape), 4)]
    return PeerData.from_tensors(peers, test=test, num_classes=3)


def features(data, **options):
    return data.with_features("random-conv", **{"width": 36} | options, progress=False)


@pytest.fixture
def tables(tmp_path):
    inputs, labels = pixels((8, 8)), np.arange(40) % 3
    test = {"test_inputs": inputs[30:], "test_labels": labels[30:]}
    np.savez(tmp_path / "a.npz", inputs=inputs[:30], labels=labels[:30], **test)
    extractor = {"use": "random-conv", "width": 36, "progress": False}
    data = {"use": "arrays", "file": str(tmp_path / "a.npz"), "features": extractor}
    return {"topology": {"use": "ring", "n": 3}, "data": data}


@pytest.mark.parametrize(
    ("shape", "windows", "strides"),
    [
        ((28, 28), (12, 12), (7, 7)),
        ((3, 32, 9), (14, 3), (8, 2)),
        ((2, 5, 6), (1, 2), (1, 1)),
    ],
)
def test_the_features_are_pooled_responses_of_whitened_filters(shape, windows, strides):
    rows = torch.from_numpy(pixels(shape, 3))
    inputs = rows.double().reshape(3, -1, *shape[-2:]) / 255 - 0.5
    channels = inputs.shape[1]
    grid = torch.cartesian_prod(torch.arange(3.0), torch.arange(3.0)).double()
    colours = 0.9 + 0.1 * torch.eye(channels).double()
    prior = torch.kron(colours, 0.9 ** torch.cdist(grid, grid))
    left, values, right = torch.linalg.svd(prior + 0.1 * torch.eye(len(prior)).double())
    drawn = torch.from_numpy(RngTree(4).numpy("init").standard_normal((5, len(prior))))
    filters = functional.normalize(drawn @ (left * values.rsqrt()) @ right)
    responses = functional.conv2d(inputs, filters.view(5, channels, 3, 3))
    both = torch.cat([responses, -responses], dim=1).relu()
    expected = functional.avg_pool2d(both, windows, strides).flatten(1)
    options = FeatureOptions(use="random-conv", width=100, seed=4)
    extractor = conv_extractor(options, rows, texts=False)
    assert extractor.name == "90 random convolutional features"
    torch.testing.assert_close(
        extractor.load()(rows) ** 2, expected, rtol=0, atol=1e-12
    )


@pytest.mark.parametrize("shape", [(7, 7), (3, 9, 11)])
def test_an_image_has_the_same_bits_at_any_position_and_in_any_batch(shape):
    rows = torch.from_numpy(pixels(shape, 13))
    options = FeatureOptions(use="random-conv")
    network = conv_extractor(options, rows, texts=False).load()
    together = network(rows)
    assert together.shape == (13, 2304)
    assert together.equal(torch.cat([network(row[None]) for row in rows]))
    assert together.equal(network(rows.flip(0)).flip(0))


@pytest.mark.parametrize("shape", [(64,), (4, 9), (8, 8, 3), (2, 2, 8, 8)])
def test_tables_and_small_images_are_rejected(shape):
    with pytest.raises(DataError, match=r"^data: must be images .* got samples of"):
        features(images(shape))


def test_texts_and_unsupported_options_are_rejected():
    with pytest.raises(DataError, match="got texts"):
        conv_extractor(FeatureOptions(use="random-conv"), torch.ones(2, 9), texts=True)
    for option in ({"width": 17}, {"scale": 1.0}, {"pixels": 8}):
        with pytest.raises(InvalidArgumentError, match=f"^{next(iter(option))}: must"):
            features(images(), **option)


@pytest.mark.long
def test_a_peer_samples_and_a_class_are_forgotten_exactly():
    run = simulate("ring", features(images()), "ridge-head")
    peer, samples = ForgetRequest.whole_peer(1), ForgetRequest.samples(2, [0, 4])
    for request in (peer, samples, ForgetRequest.class_(2)):
        outcome = unlearn(run, request, "one-shot-newton")
        assert outcome.certificate.status == "exact"
        assert not outcome.state.params.equal(run.state.params)
        assert outcome.state.params.equal(unlearn(run, request, "retrain").state.params)


def test_only_a_ridge_head_by_name_gets_the_l2_of_the_extractor():
    data = features(images())
    built = zoo.build("ridge-head", input_shape=(37,), num_classes=3)
    assert simulate("ring", data, "ridge-head").model.l2 == 1e-6
    assert simulate("ring", data, built).model.l2 == 1e-4
    assert simulate("ring", data, "head", rounds=1).model.l2 == 1e-4
    fourier = images().with_features("random", width=8)
    assert simulate("ring", fourier, "ridge-head").model.l2 == 1e-4


@pytest.mark.parametrize(("given", "l2"), [({}, 1e-6), ({"l2": 1e-4}, 1e-4)])
def test_an_experiment_and_its_run_store_the_l2_they_used(given, l2, tables, tmp_path):
    experiment = read_experiment(tables | {"model": {"use": "ridge-head", **given}})
    assert to_config(experiment)["model"]["l2"] == l2
    assert read_stored(to_config(experiment)) == experiment
    by_hand = replace(experiment, model=ModelSection(use="ridge-head", fields=given))
    topology, data, model = build_parts(by_hand)
    simulate(topology, data, model if given else "ridge-head").save(tmp_path / "run")
    run = load_run(tmp_path / "run")
    assert model.l2 == run.model.l2 == l2
    assert run.data.store.inputs.equal(data.store.inputs)


@pytest.mark.long
def test_a_benchmark_on_features_uses_the_l2_of_the_extractor(tmp_path):
    data = features(images())
    asked = {"request": ForgetRequest.whole_peer(1), "protocols": "one-shot-newton"}
    benchmark("ring", data, "ridge-head", **asked, folder=tmp_path, progress=False)
    (config,) = tmp_path.rglob("config.toml")
    assert "l2 = 1e-06" in config.read_text()
