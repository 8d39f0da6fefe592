"""Random modules and losses train as in PyTorch, with the run's seed."""

import copy
import random
from dataclasses import replace
from itertools import product

import numpy as np
import pytest
import torch
from networks import blobs, needs_a_compiler
from one_peer import local_task
from torch import nn
from torch.nn import functional as F

import dfl_unlearn as dfl
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

DATA, REQUEST = blobs([30, 14, 22]), dfl.ForgetRequest.samples(2, [0, 3, 4, 9])
SOURCES = {
    "torch": torch.randn_like,
    "numpy": lambda x: x.new_tensor(np.random.randn(*x.shape)),  # noqa: NPY002
    "python": lambda x: random.gauss(0, 1) * torch.ones_like(x),
}


class Noise(nn.Module):
    def __init__(self, draw):
        super().__init__()
        self.draw = draw

    def forward(self, x):
        return x + self.draw(x) if self.training else x


def network(*layers):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(6, 8), *layers, nn.Tanh(), nn.Linear(8, 3))


def noisy_loss(draw, reduction="none"):
    return lambda z, y: F.cross_entropy(z + draw(z), y, reduction=reduction)


def recording(drawn):
    def draw(x):
        drawn.append(torch.randn_like(x))
        return drawn[-1]

    return draw


def trained(module, loss="cross-entropy", *, data=DATA, local=None, **settings):
    model = dfl.FlatModel.from_module(module, loss, saw="no_data")
    local = local or dfl.LocalSteps(batch_size=8)
    return dfl.simulate(
        "path",
        data,
        model,
        dfl.SimulationConfig.plain(rounds=3, local=local, **settings),
    )


def flat(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach()


@pytest.mark.parametrize("reduction", ["none", "mean"])
def test_a_random_loss_trains_as_in_pytorch_with_fresh_noise(reduction):
    drawn, sizes = [], DATA.sizes.tolist()
    local = dfl.LocalSteps(steps=1, batch_size=None, learning_rate=0.3)
    loss = noisy_loss(recording(drawn), reduction)
    run = trained(network(), loss, local=local, trainer=dfl.DSgd(form="atc"))
    noises = [[x for x in drawn if len(x) == size] for size in sizes]
    assert len({float(x[0, 0]) for own in noises for x in own}) == 9

    module, weights = network(), torch.tensor(run.topology.weights.toarray()).float()
    params = flat(module).repeat(3, 1)
    for t in range(3):
        for peer, own in enumerate(map(DATA.local, range(3))):
            nn.utils.vector_to_parameters(params[peer].clone(), module.parameters())
            module.zero_grad()
            F.cross_entropy(module(own.inputs) + noises[peer][t], own.labels).backward()
            torch.optim.SGD(module.parameters(), 0.3).step()
            params[peer] = flat(module)
        params = weights @ params
    torch.testing.assert_close(run.state.params, params)


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "place"),
    [*product(SOURCES, ["module", "loss"]), ("torch", "clipped loss")],
)
def test_only_the_seed_decides_the_draws(source, place):
    def results(seed):
        draw, clip_norm = SOURCES[source], 1.0 if place == "clipped loss" else None
        draw(torch.ones(1))  # moves the global generator
        parts = (network(), noisy_loss(draw, "mean"))
        parts = (network(Noise(draw)),) if place == "module" else parts
        local = dfl.LocalSteps(steps=1, batch_size=None, clip_norm=clip_norm)
        run = trained(*parts, local=local, seed=seed)
        protocols = dfl.FastRetrain(hops=6), dfl.AtPeer(method="gradient-ascent")
        outcomes = [dfl.unlearn(run, REQUEST, protocol) for protocol in protocols]
        losses = run.model.sample_losses(run.state.params[0], DATA.test)
        return [losses, *(each.state.params for each in (run, *outcomes))]

    first = results(0)
    assert all(map(torch.equal, first, results(0), strict=True))
    assert not any(map(torch.equal, first, results(1), strict=True))


def test_a_random_loss_resumes_and_voids_only_the_bounds_on_steps(tmp_path):
    whole = trained(network(), noisy_loss(torch.randn_like))
    config = replace(whole.config, rounds=1)
    dfl.simulate("path", DATA, whole.model, config, folder=tmp_path)
    model = dfl.FlatModel.from_module(
        network(), noisy_loss(torch.randn_like), saw="no_data"
    )
    resumed = dfl.load_run(tmp_path, data=DATA, model=model).train(2)
    assert resumed.state.params.equal(whole.state.params)
    for kind, status in ((dfl.RrDu, "certified"), (dfl.Lamri2026, "heuristic")):
        outcome = dfl.unlearn(whole, REQUEST, kind(hops=4))
        assert outcome.certificate.status == status


def test_a_loss_with_its_own_generator_is_announced(caplog):
    trained(network(), noisy_loss(torch.randn_like))
    assert "does not determine" not in caplog.text
    own = torch.Generator()
    trained(network(), noisy_loss(lambda z: torch.randn(z.shape, generator=own)))
    assert "the seed does not determine the run" in caplog.text


@pytest.mark.parametrize(
    ("kernel", "exact"),
    [
        ("loop", False),
        ("loop", True),
        pytest.param("compiled", False, marks=needs_a_compiler),
    ],
)
def test_a_protocols_gradient_is_that_of_the_module_in_training_mode(kernel, exact):
    run = trained(network(nn.Dropout(0.4)), kernel=kernel, dtype="float64")
    peers = dfl.ProtocolContext(dfl.FastRetrain(), run, run.resolved(REQUEST))
    rows = np.tile(np.arange(3, 43), 4)  # enough to be divided among threads
    with peers.training_mode(1, 5):
        found = peers.gradients(exact=exact).mean_in_parts(run.state.params[1], rows)

    module, name = run.module(1).double().train(), peers.request.request_id
    with torch.random.fork_rng():
        masks = run.rng.torch("dropout", who=1, request=name, round=5)
        torch.set_rng_state(masks.get_state())
        logits = module(DATA.store.inputs[rows].double())
    F.cross_entropy(logits, DATA.store.labels[rows]).backward()
    expected = torch.cat([x.grad.flatten() for x in module.parameters()])
    torch.testing.assert_close(found, expected)


def test_ascent_has_the_modules_noise_and_keeps_its_running_statistics():
    drawn = []
    run = trained(network(nn.BatchNorm1d(8), Noise(recording(drawn))))
    method = dfl.methods.build(
        "gradient-ascent",
        epochs=3,
        batch_size=None,
        optimizer=LocalOptimizer(learning_rate=0.2, momentum=0.0, weight_decay=0.0),
        stop_at_chance=False,
    )
    drawn.clear()
    task = local_task(run, REQUEST)
    found = method.unlearn(task, run.rng).params

    module = copy.deepcopy(run.module(2)).train()
    module[1].eval()
    module[2].draw = lambda _: drawn.pop(0)
    optimizer = torch.optim.SGD(module.parameters(), 0.2, maximize=True)
    for _ in range(3):
        optimizer.zero_grad()
        F.cross_entropy(module(task.forget.inputs), task.forget.labels).backward()
        optimizer.step()
    first = run.model.num_parameters
    torch.testing.assert_close(found[:first], flat(module))
    assert found[first:].equal(task.params[first:])


@pytest.mark.long
@pytest.mark.parametrize("options", [{"hops": 9}, {"solver": "summed"}])
def test_two_worlds_with_dropout_give_the_same_bits(options):
    inputs = DATA.store.inputs.clone()
    inputs[REQUEST.resolve(DATA).mask(DATA)] *= -3
    other = replace(DATA, store=TensorBatch(inputs, DATA.store.labels))
    runs = [trained(network(nn.Dropout(0.4)), data=x) for x in (DATA, other)]
    one, two = (dfl.unlearn(run, REQUEST, dfl.FastRetrain(**options)) for run in runs)
    assert not runs[0].state.params.equal(runs[1].state.params)
    assert one.state.params.equal(two.state.params)
    assert one.certificate.status == "exact"


def test_a_newton_step_says_that_it_ignores_dropout():
    for rate in (0.0, 0.4):
        outcome = dfl.unlearn(
            trained(network(nn.Dropout(rate))), REQUEST, "one-shot-newton"
        )
        assert ("ignores the dropout" in str(outcome)) == bool(rate)
