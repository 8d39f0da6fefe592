"""What every trainer, variant and schedule must do: repeat, resume, count, survive."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest
from ray_faults import inject
from trainings import (
    CASES,
    DATA,
    FAULTS,
    MIXED,
    OWNER,
    ROUNDS,
    TRAINERS,
    every_case,
    main_cases,
    same_state,
    train,
    trained,
    under,
)

from dfl_unlearn import ExecutionConfig, ForgetRequest, load_run, resume, unlearn
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import continue_training, retrain
from dfl_unlearn.tracing.independent_trainings import retrain_replicas_from_scratch
from dfl_unlearn.unlearning.protocols.retrain import Retrain

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def killed(tmp_path_factory, request):
    """The folder of a killed run for each case that this session selected."""
    cases = [
        item.callspec.params["case"]
        for item in request.session.items
        if item.path == request.path and "killed" in item.fixturenames
    ]
    root = tmp_path_factory.mktemp("killed")
    modules = sorted({type(config.trainer).__module__ for config in TRAINERS.values()})
    code = (  # a plugin's trainer has to be registered in that process too
        f"import runpy, sys; sys.path[:] = {sys.path!r}; import {', '.join(modules)}; "
        "runpy.run_module('trainings', run_name='__main__')"
    )
    subprocess.run([sys.executable, "-c", code, root, *cases], check=True, timeout=900)
    return root


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@main_cases
def test_a_killed_run_resumes_to_the_same_bits(case, killed):
    whole, run = trained(case), resume(killed / case / "run", data=DATA)
    assert run.digest == whole.digest
    assert same_state(load_run(killed / case / "run", data=DATA).state, whole.state)


@main_cases
def test_a_replica_is_the_run_of_its_seed(case):
    run = trained(case)
    same, other = retrain_replicas_from_scratch(run, [RngTree(0), RngTree(1)]).params
    slack = 1e-14 if run.config.private else 0  # private batches are padded
    assert (same - run.state.params).abs().max() <= slack
    assert (other - retrain(run, DATA, seed_offset=1).state.params).abs().max() <= slack
    assert not same.allclose(other)


def retrained(run):
    protocol = (
        Retrain(coupled=False, seed_offset=1) if run.config.private else Retrain()
    )
    return unlearn(run, ForgetRequest.samples(peer=OWNER, indices=[0, 1]), protocol)


@pytest.mark.matrix(every=2)
@every_case
def test_training_again_costs_the_messages_and_the_time_of_training(case):
    run = trained(case)
    outcome, sent = retrained(run), run.traffic()
    assert outcome.cost.messages == sent.messages[-1] > 0
    assert outcome.cost.payload_bytes == sent.bytes[-1]
    graphs = [run.schedule.at(t).graph for t in range(ROUNDS)]
    for message in outcome.messages:
        assert any(g.has_edge(message.source, message.target) for g in graphs)
    if not run.config.private:  # whose batches shrink with the rows
        assert outcome.cost.sample_gradients == run.info["sample_gradients"]
    if run.config.trainer.form != "cta" and not run.config.private:
        # In training, cta sends while it computes; a request's log does not overlap.
        took = run.history.simulated_seconds[-1]
        assert outcome.cost.simulated_seconds == pytest.approx(took, rel=1e-9)


@pytest.mark.matrix(every=2)
@pytest.mark.parametrize("case", TRAINERS | MIXED)
def test_lost_messages_are_paid_for_and_logged_as_lost(case):
    config = under(case, FAULTS["message-loss"])
    if config is None:
        pytest.skip("it refuses lost messages")
    run = train(case, config=config)
    sent = [m for m in retrained(run).messages if m.kind == "training"]
    assert sum(m.nbytes for m in sent) == run.traffic().bytes[-1]
    assert any(m.arrived == -1 for m in sent)


# For every change: each fault under d-sgd, which refuses none, and each trainer under
# lost messages and under churn.
@pytest.mark.matrix(every=2)
@pytest.mark.parametrize(
    ("case", "fault"),
    [
        pytest.param(
            case,
            fault,
            id=f"{fault}-{case}",
            marks=()
            if case == "d-sgd" or fault in ("message-loss", "markov-churn")
            else pytest.mark.slow,
        )
        for fault in FAULTS
        for case in TRAINERS
    ],
)
def test_a_fault_is_refused_or_met_alike_by_a_run_in_two_parts(case, fault):
    config = under(case, FAULTS[fault])
    if config is None:
        assert case != "d-sgd"
        return
    run, half = (train(case, config=replace(config, rounds=t)) for t in (ROUNDS, 3))
    rest, _ = continue_training(half, DATA, half.state, ROUNDS - 3)
    assert same_state(rest, run.state)
    if fault == "message-loss":
        assert not run.state.params.equal(trained(case).state.params)


def on_ray(case, workers):
    execution = ExecutionConfig(engine="ray", workers=workers, checkpoint_every=2)
    run, whole = train(case, execution=execution), trained(case)
    assert run.digest == whole.digest
    assert same_state(run.state, whole.state)
    return run.info["execution"]


@pytest.mark.ray
@pytest.mark.parametrize(
    "case",
    [pytest.param(c, marks=() if c in TRAINERS else pytest.mark.slow) for c in CASES],
)
def test_workers_change_no_bit(case, shared_ray):
    for workers in (2, 3) if case in TRAINERS else (3,):
        on_ray(case, workers)


# A new worker takes seconds to start, and slots are what a trainer can lose with one.
KILLED = [
    pytest.param(case, marks=() if config.trainer.slots else pytest.mark.slow)
    for case, config in TRAINERS.items()
]


@pytest.mark.matrix(cover=())
@pytest.mark.ray
@pytest.mark.parametrize("case", KILLED)
def test_a_killed_worker_changes_no_bit(case, shared_ray, monkeypatch):
    inject(monkeypatch, "worker:4:after-compute:0")
    done = on_ray(case, 2)
    assert CASES[case].trainer.form == "events" or done["rebuilt"]
