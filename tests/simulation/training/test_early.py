"""Early stopping gives the run that the best number of rounds would have given."""

import numpy as np
import pytest

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    SimulationConfig,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.simulation.simulator import retrain
from dfl_unlearn.unlearning.protocols.retrain import Retrain

DATA = PeerData.load("digits", peers=4, partition="dirichlet", seed=0)
STOPPING = {"evaluate_every": 2, "local": LocalSteps(learning_rate=0.5, steps=4)}


@pytest.fixture(scope="module")
def stopped():
    config = SimulationConfig.plain(rounds=400, patience=3, **STOPPING)
    return simulate("ring", DATA, "logistic", config)


def test_the_run_is_that_of_its_best_round(stopped):
    rounds = stopped.state.round
    assert 2 < rounds < 300
    kernel = stopped.info["arithmetic"]["kernel"]  # chosen by the planned rounds
    config = SimulationConfig.plain(rounds=rounds, kernel=kernel, **STOPPING)
    assert stopped.digest == simulate("ring", DATA, "logistic", config).digest
    longer = SimulationConfig.plain(rounds=rounds + 6, **STOPPING)
    scores = simulate("ring", DATA, "logistic", longer).history.accuracy.mean(axis=1)
    assert np.argmax(scores) == len(scores) - 4


def test_a_folder_keeps_the_best_state_and_goes_on_from_it(stopped, tmp_path):
    config = SimulationConfig.plain(rounds=400, patience=3, **STOPPING)
    kept = simulate("ring", DATA, "logistic", config, folder=tmp_path)
    assert kept.digest == stopped.digest == load_run(tmp_path).digest
    assert resume(tmp_path, rounds=stopped.state.round + 2).state.round == (
        stopped.state.round + 2
    )


@pytest.mark.parametrize("schedule", ["constant", "cosine"])
def test_the_best_state_stays_through_retraining_and_resuming(schedule, tmp_path):
    local = LocalSteps(learning_rate=0.5, steps=4, lr_schedule=schedule, warmup=2)
    config = SimulationConfig.plain(
        rounds=90, patience=1, evaluate_every=2, local=local
    )
    run = simulate("ring", DATA, "logistic", config, folder=tmp_path)
    assert 2 < run.state.round < 80
    rates = [local.rate(t, 90) for t in range(run.state.round)]
    np.testing.assert_array_equal(run.record.step_sizes, rates)
    assert retrain(run, DATA).state.params.equal(run.state.params)
    assert resume(tmp_path, config=config).digest == run.digest


def test_a_claim_names_the_number_of_rounds_that_the_rows_helped_to_choose(stopped):
    request = ForgetRequest.samples(1, indices=(0,))
    certificate = unlearn(stopped, request, Retrain()).certificate
    assert certificate.status == "certified_conditional"
    (chosen,) = (a for a in certificate.assumptions if a.name == "number of rounds")
    assert chosen.state == "unknown"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"evaluate_every": 0}, "evaluate_every=0"),
        ({"trainer": DpGossip()}, "spent in advance"),
        ({"patience": 0}, "patience"),
    ],
)
def test_what_does_not_go_with_it_is_refused(options, words):
    with pytest.raises(InvalidArgumentError, match=words):
        SimulationConfig.plain(**{"patience": 2, **options})
