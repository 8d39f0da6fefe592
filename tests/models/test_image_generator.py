"""An image generator trains as in PyTorch, is stored like any model, and is judged."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from generators import (
    CLASSES,
    DATA,
    LOCAL,
    MODEL,
    REQUEST,
    SIZES,
    ConvDenoiser,
    bars,
    drawing_run,
    peers,
    trained,
)
from oracles.pytorch_gossip import gossip
from scipy.linalg import sqrtm
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.errors import (
    InvalidArgumentError,
    MissingInputError,
    UnsupportedModelError,
)
from dfl_unlearn.experiment.config_files import load_experiment
from dfl_unlearn.experiment.runner import run_experiment
from dfl_unlearn.models.image_judge import NONE, Judge, frechet_distance
from dfl_unlearn.rng import RngTree

pytestmark = pytest.mark.usefixtures("quick_judge")


def own_model(data=DATA, **options):
    return dfl.ImageGenerator.for_data(
        data, denoiser=ConvDenoiser(**options), saw="no_data"
    )


def test_training_equals_a_pytorch_loop_with_the_same_noise():
    local = replace(LOCAL, batch_size=None)
    run = trained(model=own_model(), local=local, dtype="float64", seed=3)
    batches = []
    for number in range(3):
        batches.append([])
        for peer, size in enumerate(SIZES):
            draws = RngTree(3).torch("dropout", who=peer, round=number)
            images, labels = bars(size, peer)
            images, steps = 2 * images.double()[:, None] - 1, []
            for _ in range(local.steps):  # batches are padded to the largest
                time = torch.rand(max(SIZES), generator=draws)[:size].double()
                noise = torch.randn(max(SIZES), 1, 4, 4, generator=draws)[:size]
                steps.append(((images, time, noise.double()), labels))
            batches[-1].append(steps)

    def loss(denoiser, inputs, labels):
        images, time, noise = inputs
        noisy = torch.lerp(images, noise, time[:, None, None, None])
        return nn.functional.mse_loss(denoiser(noisy, time, labels), images)

    expected = gossip(
        ConvDenoiser().double(),
        loss,
        lambda weights: torch.optim.Adam(weights, local.learning_rate),
        run.topology.weights.toarray(),
        batches,
    )
    for params, module in zip(run.state.params, expected, strict=True):
        flat = nn.utils.parameters_to_vector(module.parameters())
        torch.testing.assert_close(params, flat.detach(), rtol=1e-9, atol=1e-11)


def test_sampling_takes_euler_steps_along_the_flow():
    class Halving(nn.Linear):
        def forward(self, noisy, time, labels):
            seen.append((noisy, time))
            return noisy / 8 + labels.view(-1, 1, 1, 1) / 10

    seen = []
    model = dfl.ImageGenerator.for_data(DATA, denoiser=Halving(1, 1))
    images = model.generate(torch.zeros(2), [3], steps=2, seed=5)
    (noise, first), (middle, second) = seen
    assert (first.item(), second.item()) == (1.0, 0.5)
    torch.testing.assert_close(middle, (noise + noise / 8 + 0.3) / 2)
    torch.testing.assert_close(images, (middle / 8 + 0.3 + 1) / 2)
    assert not images.equal(model.generate(torch.zeros(2), [3], steps=2, seed=6))


@pytest.mark.long
def test_every_peer_draws_the_class_that_is_requested():
    for params in drawing_run().state.params:
        images = MODEL.generate(params, [2, 0, 3, 1])
        assert images.shape == (4, 1, 4, 4)
        assert images.mean(3).argmax(2).flatten().tolist() == [2, 0, 3, 1]


def test_colour_bytes_are_scaled_and_reduced():
    images = (255 * bars(24)[0]).byte()[:, None].repeat(1, 3, 2, 2)
    labels = bars(24)[1]
    parts = zip(images.split(8), labels.split(8), strict=True)
    data = dfl.PeerData.from_tensors(list(parts), test=(images, labels))
    model = dfl.ImageGenerator.for_data(data, side=4, denoiser=ConvDenoiser(3, 0.2))
    expected = nn.functional.avg_pool2d(images / 255, 2)
    torch.testing.assert_close(model.images(images), expected)
    outcome = dfl.unlearn(trained(data, model), REQUEST, "salun")
    assert dfl.plot(outcome, "pictures").axes[0].images[0].get_array().shape[2] == 3


class KilledError(Exception):
    pass


class Kill:
    def on_round(self, info):
        if info.round == 3:
            raise KilledError


@pytest.mark.long
@pytest.mark.parametrize("is_own", [False, True])
def test_a_killed_run_resumes_and_is_erased(is_own, tmp_path):
    model = own_model(dropout=0.2) if is_own else MODEL
    given = {"data": DATA, "model": own_model(dropout=0.2) if is_own else None}
    more = {"callbacks": [Kill()], "execution": dfl.ExecutionConfig(checkpoint_every=2)}
    with pytest.raises(KilledError):
        trained(model=model, rounds=5, folder=tmp_path, more=more)
    run = dfl.resume(tmp_path, **given)
    assert run.digest == trained(model=model, rounds=5).digest

    outcome = dfl.unlearn(run, REQUEST, "random-label", folder=tmp_path)
    dfl.commit_outcome(outcome).erase()
    erased = dfl.load_run(tmp_path, **given)
    assert isinstance(erased.model, dfl.ImageGenerator)
    assert erased.state.params.equal(outcome.state.params)
    again = dfl.unlearn(erased.train(1), dfl.ForgetRequest.class_(3), "retrain")
    assert "forgotten class drawn" in str(again)


TRAININGS = {
    "faults": {"faults": dfl.FaultPlan(models=(dfl.MessageLoss(p=0.3),))},
    "compression": {"trainer": dfl.ChocoSgd()},
    "push-sum": {"trainer": dfl.PushSum()},
    "tracking": {"trainer": dfl.GradientTracking()},
    "sampling": {"trainer": dfl.ClientSampling(fraction=0.7)},
    "asynchronous": {"trainer": dfl.AsyncGossip()},
    "pairwise": {"trainer": dfl.PairwiseGossip()},
    "ad-psgd": {"trainer": dfl.AdPsgd()},
    "walk": {"trainer": dfl.RandomWalk()},
    "robust": {"trainer": dfl.RobustGossip()},
    "augmentation": {"local": replace(LOCAL, flip=True, crop_padding=1)},
    "local layers": {"local_layers": ("denoiser.label",)},
    "bfloat16": {"precision": "bfloat16"},
}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*emulated")
@pytest.mark.parametrize("name", TRAININGS)
def test_a_training_option_lowers_the_loss_and_keeps_retraining_exact(name):
    settings = {"local": dfl.LocalSteps(batch_size=8), "rounds": 4, **TRAININGS[name]}
    other = peers(lambda x, y: torch.where(y[:, None, None] == 1, 1 - x, x))
    runs = [trained(data, **settings) for data in (DATA, other)]
    start = MODEL.init(RngTree(0))
    losses = [MODEL.loss(x, DATA.test) for x in (runs[0].state.params.mean(0), start)]
    assert losses[0] < losses[1]
    assert not runs[0].state.params.equal(runs[1].state.params)
    first, second = (dfl.unlearn(run, REQUEST, "retrain") for run in runs)
    assert first.state.params.equal(second.state.params)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"trainer": dfl.DpGossip(), "local": dfl.LocalSteps()}, "without DpGossip"),
        ({"local": dfl.LocalSteps(clip_norm=1.0)}, "without DpGossip and clip_norm"),
        ({"kernel": "vmap"}, "kernel: must be auto or loop"),
        ({"kernel": "compiled"}, "kernel: must be auto or loop"),
        ({"device": "cuda"}, "must be 'cpu' for image generators"),
    ],
)
def test_other_training_options_are_refused(settings, message):
    with pytest.raises((UnsupportedModelError, InvalidArgumentError), match=message):
        trained(**settings)


@pytest.mark.usefixtures("shared_ray")
@pytest.mark.ray
def test_ray_workers_give_the_same_digest():
    execution = dfl.ExecutionConfig(engine="ray", workers=2)
    there = trained(block_peers=2, more={"execution": execution})
    assert there.digest == trained(block_peers=2).digest


def test_influence_is_estimated_but_not_differentiated():
    run = trained(local=dfl.LocalSteps())
    assert np.isfinite(dfl.influence(run, 0, mode="mixing_power").norms).all()
    assert dfl.influence(run, 0, mode="leave_out").norms.max() > 0
    with pytest.raises(
        UnsupportedModelError, match=r"image generator.*mode='mixing_power'"
    ):
        dfl.influence(run, 0, mode="exact")


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: trained(peers(lambda x, y: x - 0.5)), r"lie in \[0, 1\]"),
        (lambda: trained(dfl.PeerData.load("digits", peers=3)), "for_data"),
        (lambda: trained(model=own_model(channels=3)), "denoiser: must return"),
        (lambda: dfl.ImageGenerator.for_data(DATA, side=5), "side: .* 5"),
        (lambda: MODEL.generate(torch.zeros(MODEL.size), [CLASSES]), "labels: "),
        (lambda: MODEL.generate(torch.zeros(MODEL.size), 2), "labels: "),
        (lambda: MODEL.predict(torch.zeros(MODEL.size), bars(2)[0]), "its generate"),
        (
            lambda: dfl.ImageGenerator.for_data(DATA, denoiser=nn.BatchNorm2d(1)),
            "GroupNorm",
        ),
    ],
)
def test_what_does_not_fit_is_named(call, message):
    with pytest.raises((InvalidArgumentError, UnsupportedModelError), match=message):
        call()


def test_the_judge_knows_real_images_and_names_no_class_for_blots():
    judge, (images, labels) = Judge.of(MODEL, DATA), bars(200, 77)
    assert (judge.classes(images[:, None]) == labels).double().mean() > 0.85
    blots = images.clone()
    blots[:, :, :2] = 1  # the class is still the brightest row
    assert judge.classes(blots[:, None]).unique().tolist() == [NONE]


def test_the_frechet_distance_follows_its_formula():
    draws = np.random.default_rng(0)
    one, other = (
        draws.normal(k, 1, (50, 3)) @ draws.normal(size=(3, 3)) for k in (0, 1)
    )
    first, second = np.cov(one.T), np.cov(other.T)
    expected = np.square(one.mean(0) - other.mean(0)).sum()
    expected += np.trace(first + second - 2 * sqrtm(first @ second).real)
    found = frechet_distance(torch.tensor(one), torch.tensor(other))
    assert found == pytest.approx(expected, rel=1e-9)


@pytest.mark.long
def test_an_experiment_file_trains_and_scores_a_generator(tmp_path):
    (tmp_path / "draw.toml").write_text(
        """
        topology = { use = "path", n = 2 }
        data = { use = "digits" }
        model = { use = "image-generator", side = 4, width = 8 }
        training = { converge = false, rounds = 2 }
        forget = [{ kind = "class", class_id = 4 }]
        unlearning = [{ use = "random-label" }]
        """
    )
    experiment = load_experiment(tmp_path / "draw.toml")
    folder = run_experiment(experiment, tmp_path / "runs")[0].folder
    assert (folder / "figures" / "pictures.png").is_file()
    assert "forgotten class drawn" in (folder / "report.html").read_text("utf-8")
    assert dfl.load_run(folder).model.shape == (1, 4, 4)


def test_a_stored_run_asks_for_the_user_s_denoiser(tmp_path):
    trained(model=own_model(), rounds=1, folder=tmp_path)
    with pytest.raises(MissingInputError, match="model: must be given"):
        dfl.load_run(tmp_path, data=DATA)
