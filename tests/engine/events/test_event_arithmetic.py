"""Models and influence of event-driven training, against oracles and theory."""

import math

import numpy as np
import pytest
from networks import blobs, needs_a_compiler

from dfl_unlearn import ForgetRequest, LocalSteps, simulate
from dfl_unlearn.engine.events.influence_through_merges import mixing_weights_of_sources
from dfl_unlearn.engine.events.local_steps import TurnExecutor
from dfl_unlearn.engine.events.round_operations import LocalTurn
from dfl_unlearn.engine.failures.plan import Delay, MessageLoss, ScheduledChurn
from dfl_unlearn.engine.messages.compute_and_link_speeds import NetworkClock
from dfl_unlearn.engine.trainers.asynchronous.ad_psgd import AdPsgd
from dfl_unlearn.engine.trainers.asynchronous.gossip import AsyncGossip
from dfl_unlearn.engine.trainers.asynchronous.pairwise import PairwiseGossip
from dfl_unlearn.engine.trainers.asynchronous.random_walk import RandomWalk
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.errors import NumericalError
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.tracing.exact_influence import (
    leave_out,
    track_influence,
    who_influenced,
)
from tests.engine.events.event_cases import (
    L2,
    RATE,
    SIZE,
    TOKENS,
    TRAINERS,
    named,
    rows,
    trained,
)
from tests.oracles import asynchronous as oracle

CASES = [
    AsyncGossip(),
    AsyncGossip(exchange="pull", merge="size", update="both", waking="poisson"),
    AsyncGossip(merge="replace", rate_by_age=True, period_spread=0.5),
    AsyncGossip(
        merge="age",
        update="received",
        parts=3,
        rate_by_age=True,
        train_first=True,
        jitter=0.1,  # a list of messages does not tell the order within one moment
        **TOKENS,
    ),
    *TRAINERS[:3],
    RandomWalk(hop="uniform"),
]
LOSSY = MessageLoss(p=0.15), Delay(probabilities=(0.8, 0.1, 0.1))
STILL = {"learning_rate": 1e-300}


def by_oracle(run, weights=None):
    local, trainer = run.config.local, run.config.trainer
    learn = oracle.Learner(
        rows(),
        rate=RATE,
        l2=L2,
        steps=local.steps,
        momentum=local.momentum,
        decay=local.weight_decay,
        weights=weights,
    )
    given = run.record.initial.numpy(), run.messages(), learn
    if isinstance(trainer, AsyncGossip):
        end = run.history.simulated_seconds[-1]
        return oracle.gossip_learning(*given, end=end, settings=trainer)
    others = {PairwiseGossip: oracle.pairwise, AdPsgd: oracle.ad_psgd}
    return others.get(type(trainer), oracle.walk)(*given)


@pytest.mark.matrix(every=5)
@pytest.mark.parametrize("faults", [(), pytest.param(LOSSY, marks=pytest.mark.long)])
@pytest.mark.parametrize("trainer", CASES, ids=named)
def test_models_and_influence_are_those_of_one_event_after_the_other(trainer, faults):
    momentum = 0 if getattr(trainer, "rate_by_age", False) else 0.5
    local = {"steps": 2, "momentum": momentum, "weight_decay": 0.02}
    clock = NetworkClock(speed_spread=0.3, link_spread=0.3)
    run = trained(trainer, *faults, local=local, clock=clock, chunk_peers=2)
    np.testing.assert_allclose(run.state.params, by_oracle(run), rtol=0, atol=1e-13)

    steps = 1e-5 * np.eye(6)
    slopes = np.array([by_oracle(run, 1 + h) - by_oracle(run, 1 - h) for h in steps])
    slopes /= 2e-5
    source = run.messages()[0].source
    assert np.abs(slopes[source]).max() > 1e-3
    trace = track_influence(run, source, vectors=True)
    np.testing.assert_allclose(trace.vectors[-1], slopes[source], atol=1e-8)
    back = who_influenced(run, source)
    np.testing.assert_allclose(
        back.values, slopes[:, source] @ back.direction, atol=1e-8
    )
    np.testing.assert_array_equal(
        mixing_weights_of_sources(run.setup, [source], 12)[..., 0] > 0, trace.norms > 0
    )


@pytest.mark.matrix(every=5)
@pytest.mark.long
@pytest.mark.parametrize("restart", ["neighbours", "checkpoint"])
@pytest.mark.parametrize("trainer", TRAINERS, ids=named)
def test_influence_follows_batches_and_crashes(trainer, restart):
    crash = ScheduledChurn(
        events=((7, 1, "crash"),), restart=restart, checkpoint_every=3
    )
    local = {"epochs": 1, "batch_size": 4, "momentum": 0.5}

    def weighed(weight):
        peers = rows()
        peers[1] = tuple(math.sqrt(weight) * each for each in peers[1])
        return trained(trainer, crash, peers=peers, local=local, peer_weighting="size")

    slope = (weighed(1 + 1e-5).state.params - weighed(1 - 1e-5).state.params) / 2e-5
    run, slope = weighed(1), slope.numpy()
    assert np.abs(slope).max() > 1e-3
    found = track_influence(run, 1, vectors=True).vectors[-1]
    np.testing.assert_allclose(found, slope, atol=1e-8)
    back = who_influenced(run, 2)
    assert back.values[1] == pytest.approx(slope[2] @ back.direction, abs=1e-8)


@pytest.mark.parametrize("trainer", TRAINERS, ids=named)
def test_forgetting_moves_no_event_and_no_model_outside_the_causal_cone(trainer):
    run = trained(trainer, n=24, rounds=6, local={"optimizer": "adam"})
    source = run.messages()[0].source
    other = leave_out(run, ForgetRequest.samples(source, [0, 1]))
    assert other.messages() == run.messages()
    moved = (other.state.params != run.state.params).any(dim=1).numpy()
    assert 0 < moved.sum() < 24
    np.testing.assert_array_equal(
        mixing_weights_of_sources(run.setup, [source], 6)[..., 0][-1] > 0, moved
    )


def test_averaging_in_pairs_keeps_every_turn_of_the_source():
    run = trained(PairwiseGossip())
    turns = sum(m.source == 2 for m in run.messages())
    assert mixing_weights_of_sources(run.setup, [2], 12)[..., 0][
        -1
    ].sum() == pytest.approx(turns)


@pytest.mark.parametrize(
    ("trainer", "n", "rounds"),
    [
        (AsyncGossip(update="waking", waking="together", period_s=1), 2, 12),
        (PairwiseGossip(), 2, None),
        (AdPsgd(), 1, 11),
        (RandomWalk(), 1, 12),
    ],
)
def test_the_limiting_case_is_d_sgd(trainer, n, rounds):
    network = {"topology": "path" if n > 1 else Topology.single(), "n": n}
    run = trained(trainer, **network)
    plain = trained(DSgd(), rounds=rounds or len(run.messages()) // 2, **network)
    np.testing.assert_allclose(run.state.params, plain.state.params, atol=1e-14)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("trainer", [AsyncGossip(), *TRAINERS[1:3]], ids=named)
def test_constants_come_to_agree_and_pairs_keep_their_mean(trainer):
    run = trained(trainer, *LOSSY, topology="complete", rounds=150, local=STILL)
    assert run.state.consensus_distance() < 1e-14
    drift = float((run.state.mean() - run.record.initial.mean(0)).norm())
    assert drift > 1e-3 if isinstance(trainer, AsyncGossip) else drift < 1e-14


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("trainer", [AsyncGossip(), *TRAINERS[1:]], ids=named)
def test_the_squared_error_on_a_quadratic_falls_as_one_over_the_rounds(trainer):
    peers = rows()
    curvature = np.mean([x.T @ x / len(y) for x, y in peers], 0) + L2 * np.eye(SIZE)
    best = np.linalg.solve(curvature, np.mean([x.T @ y / len(y) for x, y in peers], 0))
    falling = {"lr_steps": tuple((t, 20 / (20 + t)) for t in range(1, 580))}
    even = NetworkClock(samples_per_s=1e9)

    def error(rounds, seed):
        run = trained(
            trainer,
            topology="complete",
            rounds=rounds,
            seed=seed,
            local=falling,
            clock=even,
        )
        return float(((run.state.params.numpy() - best) ** 2).mean())

    late = np.mean([error(580, seed) for seed in range(2)])
    early = np.mean([error(30, seed) for seed in range(4)])
    # The rate has fallen 12 times; its square root is 3.5, and a bias would give 1.
    assert early / late > 6


def test_a_peer_takes_each_row_once_in_an_epoch_whoever_works_beside_it():
    run = trained(AdPsgd(), rounds=1, local={"batch_size": 4})

    def taken(turns, *beside):
        work, found = TurnExecutor(run.setup), []
        for turn in turns:
            (chunk,) = work.cut([LocalTurn(3, 3, turn, ()), *beside])
            (batch,) = work.batches(chunk)
            found += batch.index[0][batch.weights[0] > 0].tolist()
        return found

    first, second = taken([0, 1, 2]), taken([3, 4, 5])
    assert sorted(first) == sorted(second) == list(range(27, 38))
    assert first != second == taken([3, 4, 5], LocalTurn(0, 0, 17, ()))


def test_divergence_is_named():
    with pytest.raises(NumericalError, match=r"peer \d became non-finite"):
        trained(AsyncGossip(), local={"learning_rate": 1e200})


@needs_a_compiler
@pytest.mark.parametrize("amount", [{"steps": 5}, {"epochs": 2}])
def test_merged_chunks_give_the_bits_of_small_ones(amount, monkeypatch):
    data = blobs([5, 9, 17, 3, 8, 30, 12, 7])
    local = LocalSteps(batch_size=4, momentum=0.5, **amount)
    settings = {"trainer": "async-gossip", "kernel": "compiled", "chunk_peers": 2}

    def digest():
        run = simulate("ring", data, "logistic", rounds=4, local=local, **settings)
        return run.digest

    merged = digest()
    monkeypatch.setattr(TurnExecutor, "_is_independent_of_chunks", False)
    assert digest() == merged
