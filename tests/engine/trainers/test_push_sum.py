"""Push-sum against the papers' iteration, its limits and finite differences."""

import re
from dataclasses import replace

import networkx as nx
import numpy as np
import pytest
import torch
from networks import blobs, full_batch, path4, r4_data, ridge
from oracles.gradient_push import gradient_push
from oracles.networks import r4

from dfl_unlearn import (
    LocalSteps,
    PeerData,
    SimulationConfig,
    load_topology,
    resume,
    simulate,
)
from dfl_unlearn.engine.failures.plan import (
    Delay,
    FaultPlan,
    MarkovChurn,
    MessageLoss,
    ScheduledChurn,
    Straggler,
)
from dfl_unlearn.engine.trainers.push_sum import PushSum
from dfl_unlearn.errors import DisconnectedGraphError, InvalidArgumentError
from dfl_unlearn.topology.time_varying.epidemic import EpidemicLocal
from dfl_unlearn.tracing.exact_influence import track_influence, who_influenced

ARCS = nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2), (0, 3), (1, 3)])
X, Y = r4()
FAULTS = FaultPlan(
    models=(
        MessageLoss(p=0.2),
        MarkovChurn(p_leave=0.1, p_return=0.7),
        Straggler(share=0.25, slowdown=2, policy="last"),
    ),
    weight_policy="push_sum",
)
CASES = {
    "plain": {},
    "momentum": {
        "local": LocalSteps(batch_size=None, learning_rate=0.05, momentum=0.5)
    },
    "faults": {"faults": FAULTS},
    "least mass": {"trainer": PushSum(least_mass=0.8)},
    "changing": {"schedule": EpidemicLocal(degree=1)},
    "changing, faults": {"schedule": EpidemicLocal(degree=2), "faults": FAULTS},
}


def pushed(network=ARCS, rounds=12, rate=0.05, folder=None, **changes):
    config = full_batch(rounds=rounds, rate=rate, evaluate_every=0, common_init=False)
    config = replace(config, **{"trainer": PushSum(), **changes})
    return simulate(network, r4_data(), ridge(), config, folder=folder)


def by_the_oracle(run, weight=1.0):
    """The same training, with a weight on the data of peer 1."""

    def gradient(i, z):
        return (weight if i == 1 else 1) * X[i].T @ (X[i] @ z - Y[i]) / 3 + 0.1 * z

    config = run.config
    return gradient_push(
        run.record.initial.numpy(),
        gradient,
        lambda t, i: run.schedule.at(t).graph[i],
        rounds=config.rounds,
        rate=config.local.learning_rate,
        momentum=config.local.momentum,
        least=config.trainer.least_mass,
        faults=run.faults().at if config.faults else None,
    )


@pytest.mark.parametrize("case", CASES)
def test_it_is_the_iteration_of_the_papers(case):
    run = pushed(**CASES[case])
    models, mass = by_the_oracle(run)
    np.testing.assert_allclose(run.state.params, models, atol=1e-13, rtol=0)
    np.testing.assert_allclose(run.state.slots["mass"][:, 0], mass, rtol=1e-12)


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_influence_is_the_finite_difference_forwards_and_backwards(case):
    run, h = pushed(**CASES[case]), 1e-5
    slope = (by_the_oracle(run, 1 + h)[0] - by_the_oracle(run, 1 - h)[0]) / (2 * h)
    assert np.abs(slope).min() > 1e-5
    found = track_influence(run, 1, vectors=True).vectors[-1]
    np.testing.assert_allclose(found, slope, atol=1e-9, rtol=0)
    back = who_influenced(run, 3, torch.tensor([0.6, 0.8], dtype=torch.float64))
    assert back.values[1] == pytest.approx(slope[3] @ [0.6, 0.8], abs=1e-9)


@pytest.mark.parametrize("case", ["plain", "faults"])
def test_without_learning_all_reach_the_plain_mean(case):
    run = pushed(rounds=120, rate=1e-30, **CASES[case])
    start = run.record.initial
    assert start.std(dim=0).min() > 0.01
    assert (run.state.params - start.mean(dim=0)).abs().max() < 1e-12


def test_on_doubly_stochastic_weights_it_is_d_sgd():
    plain = pushed(path4(), trainer=SimulationConfig.plain().trainer)
    assert (pushed(path4()).state.params - plain.state.params).abs().max() < 1e-14


@pytest.mark.long
def test_the_distance_to_the_minimizer_is_of_the_order_of_the_step():
    x, y = np.concatenate(X), np.concatenate(Y)
    best = np.linalg.solve(x.T @ x / 12 + 0.1 * np.eye(2), x.T @ y / 12)
    long, short = (
        np.abs(
            pushed(rounds=int(25 / rate), rate=rate).state.params.numpy() - best
        ).max()
        for rate in (0.04, 0.02)
    )
    assert long / short == pytest.approx(2, rel=0.1)


def test_a_resumed_run_has_the_bits_of_a_whole_one(tmp_path):
    pushed(rounds=5, faults=FAULTS, folder=tmp_path)
    run = resume(tmp_path, rounds=12, data=r4_data())
    assert run.digest == pushed(faults=FAULTS).digest
    assert run.topology.stochastic == "column"


@pytest.mark.long
def test_a_peer_that_hears_nobody_is_named_and_the_remedy_holds(caplog):
    gone = replace(FAULTS, models=(ScheduledChurn(events=((0, 3, "down"),)),))
    pushed(rounds=8, faults=gone)
    assert "peer 0 sends more than it receives" in caplog.text
    safe = PushSum(least_mass=0.1)
    run = pushed(rounds=200, faults=gone, trainer=safe, dtype="float32")
    alone = np.linalg.solve(X[0].T @ X[0] / 3 + 0.1 * np.eye(2), X[0].T @ Y[0] / 3)
    np.testing.assert_allclose(run.state.params[0], alone, atol=1e-4)


def test_a_directed_graph_gets_push_sum_unless_another_trainer_is_asked_for(caplog):
    data = blobs([20] * 4)
    assert isinstance(
        simulate(ARCS, data, "logistic", rounds=2).config.trainer, PushSum
    )
    assert "PushSum" not in caplog.text
    simulate(
        ARCS, data, "logistic", SimulationConfig.plain(rounds=2)
    )  # as in version 0.1.0
    assert re.search(r"got d-sgd.*PushSum", caplog.text)
    with pytest.raises(DisconnectedGraphError):
        pushed(nx.path_graph(4, nx.DiGraph))


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"faults": FaultPlan(models=(MessageLoss(p=0.1),))}, "got 'symmetric_drop'"),
        (
            {"faults": FaultPlan(models=(Delay(probabilities=(0.5, 0.5)),))},
            "got a delay",
        ),
        ({"local_layers": ("bias",)}, "local_layers: must be empty"),
    ],
)
def test_what_would_lose_mass_is_refused(changes, words):
    with pytest.raises(InvalidArgumentError, match=words):
        SimulationConfig.plain(trainer=PushSum(), **changes)


@pytest.mark.parametrize(
    ("n", "extra", "arcs"), [(2, 2, 2), (9, 0, 9), (9, 2, 27), (5, 9, 20)]
)
def test_a_random_digraph_has_its_ring_and_so_many_other_arcs(n, extra, arcs):
    topology = load_topology("random-digraph", n=n, extra=extra)
    assert len(topology.edges) == arcs
    assert all(topology.graph.has_edge(i, (i + 1) % n) for i in range(n))


@pytest.mark.long
def test_the_default_limits_the_steps_only_if_a_mass_becomes_small(caplog):
    def trained(n):  # the mass halves along the chain, as every peer also sends back
        arcs = nx.DiGraph([(k, j) for k in range(n) for j in {0, (k + 1) % n} - {k}])
        data = PeerData.load("digits", peers=n, partition="dirichlet", seed=0)
        return simulate(arcs, data, "logistic")

    assert trained(5).config.trainer == PushSum()
    run = trained(16)
    assert run.config.trainer == PushSum(least_mass=0.1)
    assert run.history.accuracy[-1].min() > 0.85
    assert "sends more" not in caplog.text
