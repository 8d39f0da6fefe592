"""Ray workers: the same bits as in one process, whatever dies; loopback only."""

import os
import signal
import socket
from dataclasses import replace

import numpy as np
import psutil
import pytest
import torch
from networks import blobs, needs_a_compiler
from ray_jobs import After

import dfl_unlearn as dfl
from dfl_unlearn.engine.config import ExecutionConfig, LocalSteps, SimulationConfig
from dfl_unlearn.engine.ray import auto_backend
from dfl_unlearn.engine.ray.block_assignment import assign_blocks_to_workers
from dfl_unlearn.engine.ray.runtime import (
    check_loopback,
    check_ray_supports_token_auth,
    listening_sockets,
    ray_sockets,
)
from dfl_unlearn.engine.ray.worker import StateKey, Worker
from dfl_unlearn.engine.rounds import evaluation_and_run_digest
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.engine.trainers.gradient_tracking import GradientTracking
from dfl_unlearn.errors import (
    InsecureRayError,
    InvalidArgumentError,
    NumericalError,
    RayVersionError,
    ResourceError,
    StaleStateError,
)
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.topology.load_and_save import load_topology
from dfl_unlearn.topology.schedules import TopologySequence

DATA = blobs([int(s) for s in np.random.default_rng(1).integers(5, 70, 64)])
TOPOLOGY = load_topology("random-regular", n=64, degree=4, seed=0)
MOMENTUM = SimulationConfig.plain(
    rounds=10,
    local=LocalSteps(epochs=1.0, batch_size=16, momentum=0.8, learning_rate=0.05),
    evaluate_every=4,
)


def on_ray(config, workers, model="logistic", **fields):
    execution = ExecutionConfig(engine="ray", workers=workers, **fields)
    return simulate(TOPOLOGY, DATA, model, config, execution=execution)


@pytest.mark.ray
@pytest.mark.parametrize(
    ("model", "kernel"),
    [
        ("logistic", "auto"),
        ("mlp", "auto"),
        pytest.param("mlp", "compiled", marks=needs_a_compiler),
    ],
)
def test_one_digest_for_inline_and_any_number_of_workers(shared_ray, model, kernel):
    config = replace(MOMENTUM, kernel=kernel)
    here = simulate(TOPOLOGY, DATA, model, config)
    for workers in (1, 2, 3):
        there = on_ray(config, workers, model)
        assert there.digest == here.digest
        np.testing.assert_array_equal(
            there.record.gradient_norms, here.record.gradient_norms
        )
        assert there.record.checkpoints.keys() == here.record.checkpoints.keys()
        for t, state in here.record.checkpoints.items():
            assert torch.equal(there.record.checkpoints[t], state)
        owned = [w["blocks"] for w in there.info["execution"]["workers"]]
        assert sorted(block for blocks in owned for block in blocks) == [0, 1, 2, 3]
        assert len(owned) == workers
        assert all(owned)
        pids = {w["pid"] for w in there.info["execution"]["workers"]}
        assert len(pids - {os.getpid()}) == workers


@pytest.mark.ray
def test_a_random_loss_and_a_retraining_with_new_batches_repeat_on_workers(shared_ray):
    def noisy(logits, labels):
        noise = torch.randn_like(logits)
        return torch.nn.functional.cross_entropy(logits + noise, labels)

    width = DATA.store.inputs[0].numel()
    module = torch.nn.Sequential(
        torch.nn.Flatten(), torch.nn.Linear(width, DATA.num_classes)
    )
    model = dfl.FlatModel.from_module(module, noisy, saw="no_data")
    churn = dfl.MarkovChurn(p_leave=0.2, p_return=0.7)
    config = replace(MOMENTUM, rounds=2, faults=dfl.FaultPlan(models=(churn,)))
    here = simulate(TOPOLOGY, DATA, model, config)
    assert on_ray(config, 2, model).digest == here.digest
    request = dfl.ForgetRequest.whole_peer(5)
    protocol = dfl.Retrain(coupled=False, seed_offset=1)
    inline, on_workers = (
        dfl.unlearn(here, request, protocol, execution=execution).state.params
        for execution in (None, ExecutionConfig(engine="ray", workers=2))
    )
    assert inline.equal(on_workers)


@pytest.mark.ray
def test_workers_have_the_priority_of_their_program(shared_ray):
    (worker,) = on_ray(MOMENTUM, 1).info["execution"]["workers"]
    assert psutil.Process(worker["pid"]).nice() == os.nice(0)


def test_one_bit_of_one_parameter_changes_the_digest():
    run = simulate(TOPOLOGY, DATA, "logistic", MOMENTUM)
    arithmetic = run.info["arithmetic"]
    assert run.digest == evaluation_and_run_digest.run_digest(
        run.state.params, run.history, arithmetic
    )
    flipped = run.state.params.clone()
    flipped.view(torch.int32)[17, 3] ^= 1
    assert float((flipped - run.state.params).abs().max()) < 1e-6
    assert run.digest != evaluation_and_run_digest.run_digest(
        flipped, run.history, arithmetic
    )


@pytest.mark.ray
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("form", ["atc", "cta"])
def test_private_rounds_give_the_same_bits_and_charge_alike(shared_ray, form, workers):
    trainer = DpGossip(rate=0.3, form=form)
    config = SimulationConfig.plain(rounds=6, trainer=trainer, evaluate_every=0)
    here = simulate(TOPOLOGY, DATA, "mlp", config)
    there = on_ray(config, workers, "mlp")
    assert there.digest == here.digest
    assert there.ledger.entries == here.ledger.entries


@pytest.mark.ray
@pytest.mark.parametrize("trainer", [DSgd(form="cta"), GradientTracking()])
def test_other_trainers_give_the_same_bits_too(shared_ray, trainer):
    config = SimulationConfig.plain(
        rounds=6, trainer=trainer, local=LocalSteps(batch_size=8), evaluate_every=0
    )
    here, there = simulate(TOPOLOGY, DATA, "logistic", config), on_ray(config, 2)
    assert there.digest == here.digest
    assert there.state.slots.keys() == here.state.slots.keys()
    for name, rows in here.state.slots.items():
        assert torch.equal(there.state.slots[name], rows)


@pytest.mark.ray
@pytest.mark.parametrize("every", [1, 2, 3])
def test_a_changing_network_is_followed_whenever_the_state_is_looked_at(
    shared_ray, every
):
    """A look between rounds once hid from the workers that the network had changed."""
    both = TopologySequence(topologies=(load_topology("ring", n=64), TOPOLOGY))
    config = replace(MOMENTUM, schedule=both, evaluate_every=every)
    here = simulate(TOPOLOGY, DATA, "logistic", config)
    assert on_ray(config, 2).digest == here.digest


@pytest.mark.ray
def test_a_killed_worker_changes_no_bit(shared_ray):
    here = simulate(TOPOLOGY, DATA, "logistic", MOMENTUM)
    # The next run takes over the workers of this one.
    victim = on_ray(MOMENTUM, 2).info["execution"]["workers"][1]["pid"]
    there = simulate(
        TOPOLOGY,
        DATA,
        "logistic",
        MOMENTUM,
        execution=ExecutionConfig(engine="ray", workers=2, checkpoint_every=2),
        callbacks=(After(3, lambda: os.kill(victim, signal.SIGKILL)),),
    )
    assert there.info["execution"]["rebuilt"] == 1
    assert there.digest == here.digest


@pytest.mark.ray
def test_every_socket_is_on_loopback(shared_ray):
    sockets = ray_sockets(shared_ray)
    assert len(sockets) >= 4
    check_loopback(sockets)


@pytest.mark.ray
def test_errors_of_training_come_through_as_they_are(shared_ray):
    config = replace(MOMENTUM, local=LocalSteps(learning_rate=1e30, momentum=0.9))
    with pytest.raises(NumericalError, match="became non-finite in round"):
        on_ray(config, 2)


@pytest.mark.ray
def test_a_session_says_how_many_workers_fit(shared_ray):
    with pytest.raises(ResourceError, match="workers: must be <= 3"):
        on_ray(MOMENTUM, 4)


@pytest.mark.ray
def test_auto_moves_to_ray_in_the_middle_without_changing_a_bit(
    shared_ray, monkeypatch
):
    monkeypatch.setattr(auto_backend, "START_SECONDS", -1.0)
    monkeypatch.setattr(auto_backend, "default_worker_count", lambda: 2)
    moved = simulate(
        TOPOLOGY, DATA, "logistic", MOMENTUM, execution=ExecutionConfig(engine="auto")
    )
    assert moved.info["execution"]["engine"] == "ray"
    assert len(moved.info["execution"]["workers"]) == 2
    here = simulate(TOPOLOGY, DATA, "logistic", MOMENTUM)
    assert moved.digest == here.digest
    np.testing.assert_array_equal(
        moved.record.gradient_norms, here.record.gradient_norms
    )
    assert torch.equal(moved.record.initial, here.record.initial)


def test_auto_stays_inline_for_a_short_run():
    run = simulate(
        TOPOLOGY, DATA, "logistic", MOMENTUM, execution=ExecutionConfig(engine="auto")
    )
    assert run.info["execution"] == {"engine": "inline"}


def test_a_worker_without_the_asked_rows_refuses():
    worker = Worker(1)
    with pytest.raises(StaleStateError, match=r"holds None, asked for \('a', 2, 7"):
        worker.begin(StateKey("a", 2, 7), None)


@pytest.mark.parametrize("workers", [1, 2, 3, 5, 9])
def test_every_worker_gets_blocks_and_about_equal_work(workers):
    config = SimulationConfig.plain(local=LocalSteps(epochs=1.0), block_peers=8)
    cut = assign_blocks_to_workers(np.full(64, 9), config, workers)
    np.testing.assert_array_equal(np.concatenate(cut), np.arange(8))
    assert len(cut) == min(workers, 8)
    assert min(map(len, cut)) >= 1


@pytest.mark.parametrize("workers", [1, 2, 3, 9])
def test_blocks_of_unequal_peers_stay_in_pairs(workers):
    config = SimulationConfig.plain(local=LocalSteps(epochs=1.0), block_peers=8)
    skewed = np.array([1000, *[1] * 63])
    cut = assign_blocks_to_workers(skewed, config, workers)
    np.testing.assert_array_equal(np.concatenate(cut), np.arange(8))
    assert len(cut) == min(workers, 4)
    assert all(len(blocks) % 2 == 0 for blocks in cut)
    assert len(cut[0]) == (8 if workers == 1 else 2)


@pytest.mark.parametrize("version", ["2.51.9", "1.13.0"])
def test_an_old_ray_is_refused(version):
    with pytest.raises(RayVersionError, match=f"2.52 or later, got {version}"):
        check_ray_supports_token_auth(version)
    check_ray_supports_token_auth("2.52.0")
    check_ray_supports_token_auth("3.0.0.dev0")


def test_a_socket_beyond_loopback_is_named():
    check_loopback({("127.0.0.1", 1), ("::1", 2), ("::ffff:127.0.0.9", 3)})
    for host in ("0.0.0.0", "10.1.2.3", "::", "::ffff:10.1.2.3"):
        with pytest.raises(InsecureRayError, match=f"listens on {host}:33279"):
            check_loopback({("127.0.0.1", 1), (host, 33279)})


def test_sockets_of_this_process_are_seen():
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        server.listen()
        assert server.getsockname() in listening_sockets(psutil.Process())
        assert server.getsockname() not in ray_sockets({server.getsockname()})


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"engine": "spark"}, "engine: must be one of inline, ray, auto"),
        ({"workers": 2}, "workers: must be 1 with engine='inline', got 2"),
        ({"engine": "ray", "workers": 0}, "workers: must be .* got 0"),
        ({"checkpoint_every": 0}, "checkpoint_every: must be .* got 0"),
        ({"max_block_retries": -1}, "max_block_retries: must be .* got -1"),
        ({"block_timeout_s": 0}, "block_timeout_s: must be .* got 0"),
    ],
)
def test_execution_settings_are_checked(fields, message):
    with pytest.raises(InvalidArgumentError, match=message):
        ExecutionConfig(**fields)
