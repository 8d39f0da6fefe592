"""Random crops and flips: the images, their keys, and what is claimed about them."""

from dataclasses import replace
from itertools import product

import numpy as np
import pytest
import torch
from networks import needs_a_compiler

from dfl_unlearn import (
    DpGossip,
    DSgd,
    ExecutionConfig,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    resume,
    simulate,
    unlearn,
    zoo,
)
from dfl_unlearn.accounting.certificate import EMPTY_POSITIONS
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.kernels.augmentation import Augmentation
from dfl_unlearn.engine.rounds.local_training import LocalData, batch_plan
from dfl_unlearn.errors import (
    InvalidArgumentError,
    MissingDataError,
    UnsupportedRequestError,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.trained_run import state_digest
from dfl_unlearn.tracing.exact_influence import track_influence
from dfl_unlearn.unlearning.protocols.fine_tune import FineTune

BOTH = LocalSteps(steps=2, batch_size=4, crop_padding=1, flip=True)


def images(sizes=(5, 7, 6, 9), shape=(2, 6, 5)):
    generator = torch.Generator().manual_seed(0)
    parts = [
        (
            torch.randint(256, (n, *shape), generator=generator, dtype=torch.uint8),
            torch.arange(n) % 3,
        )
        for n in (*sizes, 6)
    ]
    return PeerData.from_tensors(parts[:-1], parts[-1], num_classes=3)


def config(local=BOTH, **fields):
    return SimulationConfig.plain(
        **{"rounds": 3, "dtype": "float64", **fields}, local=local
    )


def trained(settings, model="logistic", data=None, **more):
    return simulate("ring", data or images(), model, settings, **more)


def plain(local):
    return replace(local, crop_padding=0, flip=False)


@pytest.mark.parametrize(("padding", "flip"), [(2, True), (1, False), (0, True)])
@pytest.mark.parametrize(
    ("stored", "shape"),
    [((3, 5, 4), (3, 5, 4)), ((4, 6), (1, 4, 6)), ((25,), (1, 5, 5))],
)
def test_every_crop_and_flip_has_an_equal_share(padding, flip, stored, shape):
    image = np.arange(1, 1 + np.prod(shape), dtype=np.uint8).reshape(shape)
    padded = np.pad(image, ((0, 0), (padding,) * 2, (padding,) * 2))
    expected = [
        padded[:, top : top + shape[1], left : left + shape[2]][..., ::step].tobytes()
        for top, left in product(range(2 * padding + 1), repeat=2)
        for step in (1, -1 if flip else 1)
    ]
    count = len(expected)
    uniforms = (np.arange(count)[None] + 0.5) / count
    rows = torch.from_numpy(np.stack([image.reshape(stored)] * count))
    found = Augmentation(LocalSteps(crop_padding=padding, flip=flip), uniforms)(rows)
    assert (found.shape, found.dtype) == (rows.shape, rows.dtype)
    assert sorted(row.numpy().tobytes() for row in found) == sorted(expected)
    assert (rows.numpy().reshape(-1, *shape) == image).all()


def test_draws_differ_by_step_and_sample_but_not_by_worker_or_forget_set():
    data, settings = images(), config(replace(BOTH, batch_size=None), block_peers=2)

    def draws(local_data, peers, step):
        plan = batch_plan(local_data, settings, RngTree(0))
        return plan.batch(np.array(peers), np.full(2, step)).augmentation.uniforms

    whole = LocalData.of(data, settings)
    found = [draws(whole, peers, t) for peers in ([0, 1], [2, 3]) for t in (0, 1)]
    assert len(np.unique([each[:, :5] for each in found])) == 4 * 2 * 5
    assert np.array_equal(draws(whole.part(np.array([1]), 2), [0, 1], 1), found[3])
    fewer = LocalData.of(data.without(ForgetRequest.samples(2, [0, 3])), settings)
    assert np.array_equal(draws(fewer, [2, 3], 1), found[3])


def test_a_step_descends_on_the_augmented_batch():
    data, settings = images(), config(replace(BOTH, steps=1), rounds=1)
    settings = replace(settings, trainer=DSgd(form="cta"))
    run = trained(settings, data=data)
    plan = batch_plan(LocalData.of(data, settings), settings, run.rng)
    batch = plan.batch(np.array([2]), np.array([0]))
    rows = torch.from_numpy(batch.index[0])
    seen = batch.augmentation(data.store.inputs[rows]), data.store.labels[rows]
    start = run.record.initial[2]
    expected = start - 0.1 * torch.func.grad(run.model.loss)(start, seen)
    torch.testing.assert_close(run.state.params[2], expected)


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize(
    ("model", "kernel", "fields"),
    [
        ("mlp", "stacked", {}),
        ("mlp", "vmap", {"momentum": 0.5}),
        ("lenet5", "loop", {}),
        pytest.param(
            "lenet5", "compiled", {"steps": 1, "epochs": 1}, marks=needs_a_compiler
        ),
        pytest.param("mlp", "compiled", {"optimizer": "adam"}, marks=needs_a_compiler),
        ("small-cnn", "ghost", {"clip_norm": 0.1}),
    ],
)
def test_all_kernels_and_chunks_see_the_same_images(model, kernel, fields):
    local = replace(BOTH, **fields)
    expected = trained(config(local, kernel="loop", chunk_peers=1), model)
    found = trained(config(local, kernel=kernel), model)
    torch.testing.assert_close(found.state.params, expected.state.params)


@pytest.mark.parametrize("name", ["d-sgd", "gradient-tracking", "dp-gossip", "ad-psgd"])
def test_every_kind_of_trainer_augments_reproducibly(name):
    local = LocalSteps(flip=True)
    trainer = DpGossip(rate=0.5) if name == "dp-gossip" else trainers.build(name)
    one, again, other = (
        trained(config(each, trainer=trainer)).state.params
        for each in (local, local, plain(local))
    )
    assert torch.equal(one, again)
    assert not torch.allclose(one, other)


@pytest.mark.ray
@pytest.mark.slow
def test_workers_give_the_same_bits():
    settings = config(block_peers=1)
    spread = trained(settings, execution=ExecutionConfig(engine="ray", workers=2))
    assert torch.equal(spread.state.params, trained(settings).state.params)


def test_a_stored_run_resumes_to_the_same_bits(tmp_path):
    data = images()
    trained(config(rounds=1, evaluate_rows="all"), folder=tmp_path)
    resumed = resume(tmp_path, rounds=3, data=data)
    assert torch.equal(resumed.state.params, trained(config()).state.params)


def test_retraining_repeats_the_draws_of_the_retained_samples():
    settings, data = config(replace(BOTH, batch_size=None)), images()
    request = ForgetRequest.samples(1, [0, 2])
    outcome = unlearn(trained(settings), request, "retrain")
    without = trained(settings, data=data.without(request))
    assert torch.equal(outcome.state.params, without.state.params)
    assert EMPTY_POSITIONS in " ".join(outcome.certificate.notes)


@pytest.mark.parametrize("name", ["d-sgd", "ad-psgd"])
def test_exact_influence_differentiates_the_augmented_steps(name):
    # With tiny steps, training is linear in the samples' weights.
    settings = config(replace(BOTH, learning_rate=1e-7), trainer=trainers.build(name))
    run = trained(settings)
    request = ForgetRequest.samples(1, [0, 2, 3], normalization="fixed")
    exact, left_out = (
        track_influence(run, request, mode).norms[-1] for mode in ("exact", "leave_out")
    )
    assert exact.max() > 0
    np.testing.assert_allclose(exact, left_out, rtol=1e-4)


def test_bounds_on_the_objectives_own_gradients_name_the_augmentation():
    local = LocalSteps(batch_size=None, flip=True)
    run = trained(config(local, trainer=DSgd(form="cta")))
    with pytest.raises(UnsupportedRequestError, match=r"augmented images \(flip=True"):
        unlearn(run, ForgetRequest.samples(1, [0]), FineTune(epsilon=1.0))
    with pytest.raises(UnsupportedRequestError, match=r"augmented images \(flip=True"):
        track_influence(run, 1, "norm_bound")


@pytest.mark.parametrize(
    ("data", "model", "message"),
    [
        (lambda: images(shape=(7,)), "mlp", r"need images of shape .*\(7,\)"),
        (lambda: images(shape=(8, 8, 3)), "mlp", "put the channels first"),
        (lambda: images(shape=(4, 4)), "mlp", "^crop_padding: must be below 4, "),
        (lambda: images().with_features("random", width=24), "head", "frozen features"),
        (images, "ridge-head", "ridge-head, got crop_padding=4"),
    ],
)
def test_what_cannot_be_augmented_is_refused_at_once(data, model, message, tmp_path):
    with pytest.raises(InvalidArgumentError, match=message):
        trained(config(LocalSteps(crop_padding=4)), model, data(), folder=tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.data
@pytest.mark.slow
def test_resnet18_trains_on_cifar10_resumes_and_forgets_a_peer(tmp_path):
    try:
        data = PeerData.load("cifar10", 3, dataset_options={"rows": 24, "test_rows": 8})
    except MissingDataError as error:
        pytest.skip(str(error))
    model = zoo.build("resnet18", input_shape=(3, 32, 32), num_classes=10)
    local = LocalSteps(batch_size=4, learning_rate=0.002, crop_padding=4, flip=True)
    settings = SimulationConfig.plain(rounds=2, local=local, evaluate_every=0)
    run = simulate("ring", data, model, settings)
    first, last = (
        model.loss(params.mean(0), data.store)
        for params in (run.record.initial, run.state.params)
    )
    assert last < first
    simulate("ring", data, model, replace(settings, rounds=1), folder=tmp_path)
    resumed = resume(tmp_path, rounds=2)
    assert resumed.digest == run.digest
    request = ForgetRequest.whole_peer(1)
    outcome = unlearn(resumed, request, "retrain")
    never = simulate("ring", data.without(request), model, settings)
    assert state_digest(outcome.state) == state_digest(never.state)
    assert not torch.equal(outcome.state.params, run.state.params)
    assert outcome.certificate.status == "exact"
