"""Default training and the protocols on deep convolutional networks."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest
import torch
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.models.curvature import objective_and_operators as operators
from dfl_unlearn.models.resnet import three_stage_resnet
from dfl_unlearn.simulation.run_facts import RunFacts
from dfl_unlearn.unlearning.certificates.retain_objective import network_objective
from dfl_unlearn.unlearning.protocols.newton import local_models_variant
from dfl_unlearn.unlearning.protocols.rr_du.walk_hyperparameters import WalkSchedule
from dfl_unlearn.unlearning.requests.recovery_learning_rates import (
    restart_lr_schedule,
    with_learning_rate,
)

DATA = dfl.PeerData.load("digits", peers=4, dataset_options={"rows": 600})
REQUEST = dfl.ForgetRequest.samples(1, range(60))


def built(name, **options):
    return dfl.zoo.build(name, input_shape=(64,), num_classes=10, **options)


def resnet(norm):
    return three_stage_resnet((64,), 10, blocks=1, width=4, groups=2, norm=norm)


@cache
def trained(norm="group", rounds=30):
    return dfl.simulate("complete", DATA, resnet(norm), rounds=rounds, seed=0)


def accuracy(result):
    model = getattr(result, "run", result).model
    logits = model.predict_all(result.state.params, DATA.test.inputs)
    return float((logits.argmax(-1) == DATA.test.labels).float().mean())


def steps(model, **settings):
    local = dfl.converging(DATA, model, **settings).local
    return local.optimizer, local.learning_rate, local.momentum


@pytest.mark.parametrize(
    ("model", "rate"),
    [
        (lambda: built("resnet8", width=4, groups=2), 0.005),
        (lambda: built("resnet20"), 0.0035),  # 0.085 / sqrt(9 * 64)
        (lambda: built("resnet18", width=32), 0.0018),  # 0.085 / sqrt(9 * 256)
    ],
)
def test_a_deep_network_gets_adam_at_a_rate_that_follows_its_width(model, rate):
    assert steps(model()) == steps(model(), optimizer="adam") == ("adam", rate, 0)


@pytest.mark.parametrize("name", ["mlp", "small-cnn", "lenet5", "resnet20"])
def test_shallow_networks_and_batch_normalization_keep_sgd(name):
    options = {"norm": "batch"} if name == "resnet20" else {}
    assert steps(built(name, **options)) == ("sgd", 0.05, 0.9)


def test_a_stated_rate_or_another_trainer_is_not_given_to_adam():
    model = built("resnet8")
    assert steps(model, learning_rate=0.1) == ("sgd", 0.1, 0.9)
    assert steps(model, optimizer="sgd") == ("sgd", 0.05, 0.9)
    assert steps(model, optimizer="adam", learning_rate=0.1) == ("adam", 0.1, 0)
    for trainer in ("gradient-tracking", dfl.DpGossip(epsilon=1)):
        assert steps(model, trainer=trainer) == steps("mlp", trainer=trainer)


@pytest.mark.parametrize(
    ("norm", "factors"), [("group", [0.25, 0.5, 0.75, 1, 1]), ("batch", [1] * 5)]
)
def test_the_restarted_rate_rises_slowly_without_batch_normalization(norm, factors):
    decaying = dfl.LocalSteps(lr_steps=((15, 0.03),))
    run = dfl.simulate("complete", DATA, resnet(norm), rounds=30, local=decaying)
    first = run.config.local.learning_rate
    for restarted in (
        with_learning_rate(run, run.data, 20, "restart"),
        restart_lr_schedule(run, 20),
    ):
        config = restarted.config
        rates = [config.local.rate(t, 50) / first for t in range(30, 50)]
        assert rates[:5] == pytest.approx(factors)
        assert rates[-1] == pytest.approx(0.03)


def test_rr_du_takes_more_passes_over_the_data_for_a_deep_network():
    images = torch.zeros(2000, 64), torch.arange(2000) % 10
    data = dfl.PeerData.from_tensors([images] * 8, (images[0][:10], images[1][:10]))

    def passes(model):
        run = dfl.simulate("complete", data, model, rounds=1, seed=0)
        # 188 rounds of 10 steps are 30 passes.
        longer = replace(run, config=replace(run.config, rounds=188))
        schedule = WalkSchedule.of(dfl.RrDu(), longer, run.resolved(REQUEST))
        return schedule.hops * schedule.rows / len(data.store)

    assert passes(resnet("group")) == pytest.approx(10, rel=0.1)
    assert passes("small-cnn") == pytest.approx(3, rel=0.1)


def test_wu2026_damps_its_step_so_that_a_resnet_keeps_its_accuracy():
    run = trained()
    assert accuracy(dfl.unlearn(run, REQUEST, "wu2026")) > accuracy(run) - 0.03
    small = dfl.Wu2026(damping=0.1)
    assert accuracy(dfl.unlearn(run, REQUEST, small)) < accuracy(run) - 0.06


@pytest.mark.parametrize(
    "request_",
    [dfl.ForgetRequest.samples(1, range(5)), dfl.ForgetRequest.whole_peer(1)],
)
def test_the_step_of_wu2026_is_that_of_a_loop_over_samples(request_, monkeypatch):
    # Two samples' gradients and one peer's model at a time, as for a large network.
    data = dfl.PeerData.load("digits", peers=3, dataset_options={"rows": 36})
    run = dfl.simulate("ring", data, resnet("group"), rounds=2, seed=0)
    monkeypatch.setattr(operators, "_PART_NUMBERS", 2 * run.model.size)
    monkeypatch.setattr(local_models_variant, "_BLOCK", 1)
    protocol = dfl.Wu2026(sparsify=None, recovery_rounds=0, residual_cap=1e-12)
    outcome = dfl.unlearn(run, request_, protocol)
    before = network_objective(run).weights
    after = network_objective(run, run.data.without(outcome.request)).weights
    theta = run.state.mean().requires_grad_()
    draws = run.rng.numpy("method", request=outcome.request.request_id)
    change, fisher = torch.zeros(2, run.model.size, dtype=torch.float64)
    for z, label in enumerate(data.store.labels):
        logits = run.model.predict(theta, data.store.inputs[z : z + 1])[0]
        losses = -logits.log_softmax(0)
        (own,) = torch.autograd.grad(losses[label], theta, retain_graph=True)
        change += (after[z] - before[z]) * own
        if after[z]:
            guess = (logits.softmax(0).cumsum(0) < draws.random()).sum().clamp_max(9)
            fisher += after[z] * torch.autograd.grad(losses[guess], theta)[0] ** 2
    assert fisher.sum() / 30 > 0.1
    expected = -change / (fisher + fisher.sum() / 30)
    for moved in outcome.state.params - run.state.params:
        assert (moved - expected).norm() < 0.01 * expected.norm()


@pytest.mark.parametrize(
    ("name", "small", "deep"),
    [
        ("wu2026", {"damping": 0.1}, {}),
        (
            "lamri2026",
            {"clip_norm": 0.5, "radius": 10.82},
            {"clip_norm": 0.2, "radius": 56.3},
        ),
    ],
)
def test_constants_follow_the_model_and_only_equal_ones_share_noise(name, small, deep):
    shallow = dfl.simulate("complete", DATA, "mlp", rounds=1, seed=0)
    default = dfl.Wu2026() if name == "wu2026" else dfl.Lamri2026(hops=3)
    for run, chosen in ((shallow, small), (trained(), deep)):
        outcome = dfl.unlearn(run, REQUEST, default)
        stated = dfl.unlearn(run, REQUEST, replace(default, **small))
        assert outcome.chosen == chosen
        assert (outcome.attempt == stated.attempt) == (run is shallow)


def test_lamri2026_ascends_alike_with_and_without_the_compiled_kernel():
    run = trained()
    if run.info["arithmetic"]["kernel"] != "compiled":
        pytest.skip("needs the compiled kernel")
    by_torch = replace(
        run, facts=RunFacts.from_json(run.info | {"arithmetic": {"kernel": "loop"}})
    )
    ascent = dfl.Lamri2026(
        hops=3,
        restart_probability=1,
        optimizer="sgd",
        learning_rate=1,
        noise_constant=0,
    )
    in_c, expected = (
        dfl.unlearn(x, REQUEST, ascent).state.params[0] - run.state.params[0]
        for x in (run, by_torch)
    )
    assert (in_c - expected).norm() < 0.01 * expected.norm()


def test_the_noise_and_the_ball_of_lamri2026_spare_the_running_statistics():
    run, path = trained("batch", 3), []
    outcome = dfl.Lamri2026(hops=12, restart_probability=0.5, radius=0.05).unlearn(
        run.replaced(ledger=run.ledger.fork()),
        replace(run.resolved(REQUEST), request_id="r0"),
        run.rng,
        watch=lambda _, theta: path.append(theta),
    )
    count, visits = run.model.num_parameters, outcome.trace["holder"][1:] == 1
    assert 0 < visits.sum() < len(visits)
    for is_visit, old, new in zip(visits, path, path[1:], strict=False):
        assert torch.allclose(old[count:], new[count:], atol=1e-6, rtol=0) == is_visit
        if is_visit:
            assert (new - path[0])[:count].norm() == pytest.approx(0.05, rel=1e-3)


@pytest.mark.parametrize("protocol", [dfl.Lamri2026(hops=10), dfl.Wu2026()])
def test_the_heuristics_compute_in_the_precision_of_training(protocol):
    seen = set()

    class Spy(nn.Module):
        def forward(self, x):
            seen.add(x.dtype)
            return x

    module = nn.Sequential(nn.Linear(64, 8), Spy(), nn.LayerNorm(8), nn.Linear(8, 10))
    run = dfl.simulate("complete", DATA, module, rounds=1, seed=0)
    seen.clear()
    outcome = dfl.unlearn(run, REQUEST, protocol)
    assert np.isfinite(outcome.state.params.numpy()).all()
    assert seen == {torch.float32}
