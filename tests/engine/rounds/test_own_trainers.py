"""What a trainer may add to the contract, and its bits on workers and after a stop."""

from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from quadratics import MODEL, N, P, W, trained
from ray_jobs import JOB, RING, ROUGH, ROWS, After, clean, hooked
from stand_in_device import StandIn

from dfl_unlearn import ExecutionConfig, LocalSteps, resume, simulate
from dfl_unlearn.engine.failures.faults_per_shard import TrainingFaults
from dfl_unlearn.engine.failures.plan import (
    FaultPlan,
    LabelFlip,
    LittleIsEnough,
    NoisyMessages,
    SignFlip,
    Straggler,
)
from dfl_unlearn.engine.failures.plan_realization import FaultRealization
from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.engine.trainers.choco_sgd import ChocoSgd
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.interface import message_bytes
from dfl_unlearn.engine.trainers.robust_gossip import RobustGossip
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.rng import RngTree

FLIPS = (SignFlip(peers=(4,)), LabelFlip(peers=(9,)))
LIES = (*FLIPS, NoisyMessages(peers=(7,)), LittleIsEnough(peers=(0, 10)))


def job(trainer, *faults):
    local = LocalSteps(epochs=1, batch_size=16, momentum=0.5)  # unequal steps
    plan = FaultPlan(models=faults)
    return replace(JOB, rounds=8, trainer=trainer, local=local, faults=plan)


JOBS = {
    "qsgd": job(ChocoSgd(compression="qsgd"), Straggler(share=0.3, slowdown=2), *FLIPS),
    "random-k": job(ChocoSgd(compression="random-k")),
    "clipped": job(RobustGossip(rule="clipped"), *ROUGH.faults.models, *LIES),
    "multi-krum": job(RobustGossip(rule="multi-krum"), *LIES),
    "d-sgd": job(DSgd(form="cta"), *ROUGH.faults.models, *LIES),
}


class Counting(DSgd):
    slots = numbers = ("number", "drawn")
    mixed = ("params", "number")

    def start(self, rows, work, t):
        rows["number"][:, 0] = torch.from_numpy(work.peers)
        rows["drawn"][:, 0] = torch.tensor([rng.random() for rng in work.draws(t)])


def test_numbers_are_mixed_and_draws_go_by_the_peer_and_the_seed():
    run = trained(Counting(), block_peers=3, chunk_peers=2)
    number, drawn = (run.state.slots[name] for name in Counting.slots)
    expected = np.linalg.matrix_power(W, 8) @ np.arange(N)[:, None]
    np.testing.assert_allclose(number, expected, rtol=1e-12)
    assert torch.equal(drawn, trained(Counting()).state.slots["drawn"])
    other = trained(Counting(), seed=1).state.slots["drawn"]
    assert len(torch.cat([drawn, other]).unique()) == 2 * N
    assert message_bytes(run.config, P) == 8 * (P + 1)


def test_a_field_named_like_an_optional_method_is_only_a_field():
    @dataclass(frozen=True)
    class Named(DSgd):
        network: str = "home"
        combine: bool = True

    assert torch.equal(trained(Named()).state.params, trained(DSgd()).state.params)


@pytest.mark.parametrize("whole", [False, True])
def test_a_step_may_subtract_in_place_and_return_the_result_of_gradient(whole):
    class Subtracts(DSgd):
        def before(self, rows, work, t):
            result = work.gradient(t, rows["params"])
            rows["params"] -= work.rate(t) * result[0]
            return result if whole else result[1]

    own, ours = (
        trained(x, block_peers=3, chunk_peers=2) for x in (Subtracts(), DSgd())
    )
    torch.testing.assert_close(own.state.params, ours.state.params)
    np.testing.assert_allclose(own.history.loss, ours.history.loss)


def test_a_step_that_replaces_its_rows_or_returns_them_is_refused():
    class Replaces(DSgd):
        def before(self, rows, work, t):
            rows["params"] = 2 * rows["params"]

    class Returns(DSgd):
        def before(self, rows, work, t):
            return rows["params"]

    with pytest.raises(InvalidArgumentError, match=r"rows\['params'\].copy_"):
        trained(Replaces())
    with pytest.raises(InvalidArgumentError, match="got Tensor; return the result"):
        trained(Returns())


def test_a_combination_of_another_shape_is_refused():
    class Wrong(DSgd):
        def combine(self, heard, t):
            return heard.rows

    with pytest.raises(InvalidArgumentError, match=r"combine: .* shape \(1, 10\)"):
        trained(Wrong())


def test_a_model_with_its_own_average_is_not_combined_another_way(monkeypatch):
    monkeypatch.setattr(MODEL, "mix_block", lambda rows, weights: weights @ rows)
    with pytest.raises(InvalidArgumentError, match="got trainer=RobustGossip"):
        trained(RobustGossip())
    with pytest.raises(InvalidArgumentError, match="got Byzantine peers"):
        trained(DSgd(), SignFlip(peers=(0,)))


def test_faults_follow_when_the_workers_become_fewer():
    faults = TrainingFaults(FaultRealization(ROUGH.faults, RING, RngTree(0)), 0)
    halves = faults.cut(0, np.split(np.arange(12), 2))
    (whole,) = faults.cut(0, [np.arange(12)])
    joined = np.concatenate([half.entries[0][1] for half in halves])
    np.testing.assert_array_equal(whole.entries[0][1], joined)


@pytest.mark.matrix(every=2)
@pytest.mark.long
@pytest.mark.parametrize("name", JOBS)
def test_a_stopped_run_goes_on_to_the_same_bits(name, tmp_path):
    with pytest.raises(ZeroDivisionError):
        simulate(
            RING,
            ROWS,
            "logistic",
            JOBS[name],
            execution=ExecutionConfig(checkpoint_every=3),
            callbacks=[After(5, lambda: 1 / 0)],
            folder=tmp_path / "run",
        )
    assert resume(tmp_path / "run", data=ROWS).digest == clean(JOBS[name]).digest


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize(
    "trainer",
    [
        *(ChocoSgd(compression=c) for c in ("top-k", "random-k", "qsgd", "sign")),
        *(RobustGossip(rule=r) for r in ("median", "multi-krum", "clipped", "balance")),
    ],
)
def test_a_device_gives_what_the_cpu_does(trainer, monkeypatch):
    expected = trained(trainer, rounds=2)
    with StandIn().as_gpu(monkeypatch):
        found = trained(trainer, rounds=2, device="cuda")
    torch.testing.assert_close(found.state.params, expected.state.params)


@pytest.mark.slow
@pytest.mark.ray
def test_workers_give_the_same_bits_also_when_one_is_killed(monkeypatch):
    with ray_session(2):
        for name, config in JOBS.items():
            kills = ["worker:5:after-compute:1"] * (name in ("qsgd", "clipped"))
            run = hooked(
                monkeypatch, *kills, config=config, workers=2, checkpoint_every=3
            )
            assert run.info["execution"]["rebuilt"] == len(kills)
            assert run.digest == clean(config).digest, name
