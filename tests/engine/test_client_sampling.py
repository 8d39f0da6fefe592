"""Client sampling against a loop over the sampled clients, and its accounting."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs
from stand_in_device import StandIn
from torch import nn

from dfl_unlearn import (
    ClientSampling,
    DSgd,
    FineTune,
    ForgetRequest,
    LocalSteps,
    RngTree,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.kernels import batched_linear_mlp
from dfl_unlearn.engine.kernels.autograd import ModuleGradient
from dfl_unlearn.engine.kernels.compiler import is_library_available
from dfl_unlearn.engine.rounds.local_training import LocalTraining
from dfl_unlearn.engine.rounds.peer_chunk_executor import ChunkExecutor
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedRequestError

SIZES, GOES = np.array([5, 20, 12, 9, 7]), ForgetRequest.whole_peer(2)
CONFIG = SimulationConfig.plain(
    rounds=6,
    trainer=ClientSampling(fraction=0.4),
    local=LocalSteps(steps=2, batch_size=None, momentum=0.5),
    dtype="float64",
    block_peers=2,
    evaluate_every=1,
)


def trained(**changes):
    return simulate(
        "server", blobs(SIZES.tolist()), "logistic", replace(CONFIG, **changes)
    )


@pytest.fixture(scope="module")
def run():
    return trained()


def test_the_server_averages_the_models_of_the_sampled_clients(run):
    theta = run.record.initial[0]
    velocity = [torch.zeros_like(theta) for _ in SIZES]
    for t in range(CONFIG.rounds):
        sampled, models = run.setup.participants(t), []
        for i in np.flatnonzero(sampled):
            x = theta.clone()
            for _ in range(2):
                loss = run.model.loss(x.requires_grad_(), run.data.local(int(i)))
                velocity[i] = 0.5 * velocity[i] + torch.autograd.grad(loss, x)[0]
                x = (x - 0.1 * velocity[i]).detach()
            models.append(x)
        assert len(models) == 2
        assert np.isnan(run.history.loss[t]).tolist() == (~sampled).tolist()
        theta = sum(models) / 2
    assert float((run.state.params - theta).abs().max()) < 1e-12


def discarding(work, idle):
    """Compute the idle peers and undo their steps, as version 0.2.0 did."""
    return replace(work, idle=np.flatnonzero(idle))


@pytest.mark.matrix
@pytest.mark.long
@pytest.mark.parametrize(
    "local",
    [
        LocalSteps(epochs=1, batch_size=3, momentum=0.5, weight_decay=0.1),
        LocalSteps(steps=2, batch_size=7, optimizer="adam"),
    ],
)
@pytest.mark.parametrize("kernel", ["stacked", "compiled", "loop", "vmap"])
def test_skipping_the_other_peers_changes_no_bit(kernel, local, monkeypatch):
    if kernel == "compiled" and not is_library_available("float32"):
        pytest.skip("needs a C compiler")
    dropout = [] if kernel == "stacked" else [nn.Dropout(0.3)]
    module = nn.Sequential(nn.Linear(6, 5), nn.ReLU(), *dropout, nn.Linear(5, 3))
    config = replace(CONFIG, kernel=kernel, local=local, dtype="float32", block_peers=3)
    config = replace(config, peer_weighting="updates")
    inputs = "ring", blobs(SIZES.tolist()), module, config
    skipped = simulate(*inputs)
    monkeypatch.setattr(ChunkExecutor, "without", discarding)
    computed = simulate(*inputs)
    assert skipped.state.params.equal(computed.state.params)
    for name, slot in computed.state.slots.items():
        assert skipped.state.slots[name].equal(slot)
    sampled = np.array([skipped.setup.participants(t) for t in range(config.rounds)])
    losses = np.where(sampled, computed.history.loss, np.nan)
    np.testing.assert_array_equal(skipped.history.loss, losses)
    norms = computed.record.gradient_norms * sampled
    np.testing.assert_array_equal(skipped.record.gradient_norms, norms)


@pytest.mark.parametrize("kernel", ["stacked", "loop"])
def test_only_sampled_peers_compute_gradients(kernel, monkeypatch):
    counts, squares = [], batched_linear_mlp._squared_norms
    gradient = ModuleGradient.__call__
    monkeypatch.setattr(
        batched_linear_mlp,
        "_squared_norms",
        lambda rows: counts.append(len(rows)) or squares(rows),
    )
    monkeypatch.setattr(
        ModuleGradient, "__call__", lambda *given: counts.append(1) or gradient(*given)
    )
    trained(kernel=kernel, block_peers=4)
    assert sum(counts) == CONFIG.rounds * 2 * CONFIG.local.steps


def test_a_chunk_without_a_sampled_peer_is_not_started(monkeypatch):
    started, steps = [], LocalTraining.round
    monkeypatch.setattr(
        LocalTraining, "round", lambda *given: started.append(1) or steps(*given)
    )
    trained(kernel="vmap", block_peers=1)
    assert len(started) == CONFIG.rounds * 2


@pytest.mark.long
@pytest.mark.parametrize("kernel", ["stacked", "loop"])
def test_a_gpu_samples_as_the_cpu_does(run, kernel, monkeypatch):
    with StandIn().as_gpu(monkeypatch):
        there = trained(device="cuda", kernel=kernel, chunk_peers=2)
    torch.testing.assert_close(there.state.params, run.state.params)
    np.testing.assert_allclose(there.history.loss, run.history.loss)


def test_sampling_everyone_is_d_sgd_to_the_bit():
    everyone = trained(trainer=ClientSampling(fraction=1.0))
    assert everyone.state.params.equal(trained(trainer=DSgd()).state.params)


def test_draws_are_uniform_and_keyed_by_seed_and_round():
    def draws(seed):
        return np.array(
            [CONFIG.trainer.participants(RngTree(seed), 5, t) for t in range(500)]
        )

    assert (draws(0) == draws(0)).all()
    assert (draws(0) != draws(1)).any()
    assert np.abs(draws(0).mean(0) - 0.4).max() < 0.09  # four standard errors
    assert ClientSampling(fraction=1e-3).participants(RngTree(0), 5, 0).sum() == 1


def test_only_sampled_clients_count_in_messages_and_gradients(run):
    def gradients(sizes, rounds):
        return sum(2 * sizes[run.setup.participants(t)].sum() for t in rounds)

    assert run.traffic().messages[-1] == 2 * 2 * 6
    assert run.info["sample_gradients"] == gradients(SIZES, range(6))
    kept = SIZES * (np.arange(5) != 2)
    for protocol, rounds in (("retrain", range(6)), (FineTune(rounds=3), range(6, 9))):
        cost = unlearn(run, GOES, protocol).cost
        assert cost.messages == 4 * len(rounds)
        assert cost.sample_gradients == gradients(kept, rounds)


@pytest.mark.parametrize("name", ["fed-eraser", "fed-recovery", "pdudt", "fed-osd"])
def test_baselines_that_read_updates_replay_the_sampled_ones(run, name):
    assert not unlearn(run, GOES, name).state.params.equal(run.state.params)


def test_retraining_stays_exact_and_a_bound_on_full_participation_is_refused(run):
    certificate = unlearn(run, GOES, "retrain").certificate
    assert certificate.status == "exact"
    with pytest.raises(UnsupportedRequestError, match="trainer client-sampling"):
        unlearn(run, GOES, FineTune(epsilon=1.0))


@pytest.mark.parametrize("fraction", [0, 1.5, float("nan")])
def test_a_fraction_outside_its_range_is_rejected(fraction):
    with pytest.raises(InvalidArgumentError, match="fraction"):
        ClientSampling(fraction=fraction)
