"""Messages on their way outlast checkpoints, but no request; refusals come first."""

from dataclasses import replace

import networkx as nx
import pytest
import torch

from dfl_unlearn import (
    ExecutionConfig,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    continue_training,
    resume,
    simulate,
)
from dfl_unlearn.engine.failures.plan import Delay, FaultPlan, MarkovChurn, MessageLoss
from dfl_unlearn.engine.trainers.asynchronous.gossip import AsyncGossip
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.tracing.exact_influence import leave_out
from tests.engine.events.event_cases import TRAINERS, named, trained

FAULTS = FaultPlan(
    models=(
        MessageLoss(p=0.1),
        Delay(probabilities=(0.7, 0.3)),
        MarkovChurn(p_leave=0.1, p_return=0.6),
    ),
    token_timeout=2,
)


class Crash:
    def on_round(self, info):
        if info.round == 8:
            raise RuntimeError("the power fails")


@pytest.fixture(scope="module")
def data():
    return PeerData.load("gaussian-classes", peers=6, seed=0)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("trainer", TRAINERS, ids=named)
def test_a_run_goes_on_from_a_checkpoint_to_the_same_bits(
    trainer, data, tmp_path, caplog
):
    local = LocalSteps(batch_size=8, optimizer="adam")
    config = SimulationConfig.plain(
        rounds=10, trainer=trainer, local=local, faults=FAULTS
    )
    with pytest.raises(RuntimeError, match="power"):
        simulate(
            "ring",
            data,
            "logistic",
            config,
            execution=ExecutionConfig(checkpoint_every=3),
            callbacks=[Crash()],
            folder=tmp_path / "run",
        )
    resume(tmp_path / "run", engine="ray", workers=2)
    assert "no Ray worker is used" in caplog.text
    run = resume(tmp_path / "run", rounds=14)
    whole = simulate("ring", data, "logistic", replace(config, rounds=14))
    assert run.digest == whole.digest
    for key in ("faults", "sample_gradients"):
        assert run.info[key] == whole.info[key]


@pytest.mark.parametrize("trainer", TRAINERS, ids=named)
def test_rounds_one_at_a_time_give_the_same_also_after_a_peer_left(trainer):
    leaving = ForgetRequest.whole_peer(0, departure="leave")
    run = leave_out(trained(trainer, local={"batch_size": 3}), leaving)
    together, gradients = continue_training(run, run.data, run.state, 5)
    state, counted = run.state, 0
    for _ in range(5):
        state, more = continue_training(run, run.data, state, 1)
        counted += more
    assert torch.equal(state.params, together.params)
    assert counted == gradients > 0


@pytest.mark.parametrize("trainer", [TRAINERS[0], *TRAINERS[2:]], ids=named)
def test_no_model_from_before_a_request_arrives_after_it(trainer):
    run = trained(trainer)
    slots = {**run.state.slots, "events.carried": run.state.slots["events.carried"] + 1}
    states = run.state, replace(run.state, slots=slots)
    kept = run.data.without(run.resolved(ForgetRequest.samples(1, [0])))
    for rows_kept, same in ((run.data, False), (kept, True)):
        ends = [continue_training(run, rows_kept, s, 4)[0].params for s in states]
        assert torch.equal(*ends) == same


@pytest.mark.long
@pytest.mark.parametrize("by_age", [False, True])
def test_dropout_is_drawn_by_key(data, by_age):
    model = torch.nn.Sequential(torch.nn.Dropout(0.5), torch.nn.Linear(10, 3))
    config = SimulationConfig.plain(rounds=3, trainer=AsyncGossip(rate_by_age=by_age))
    one, two, plain = (
        simulate("ring", data, m, config).state.params for m in (model, model, model[1])
    )
    assert torch.equal(one, two)
    assert not torch.allclose(one, plain, atol=1e-3)


@pytest.mark.parametrize(
    ("topology", "settings", "words"),
    [
        ("server", {}, "got a server"),
        ("ring", {"local_layers": ("1.bias",)}, "local_layers: must be empty"),
        ("ring", {"peer_weighting": "updates"}, "got 'updates'"),
        ("ring", {"trainer": AsyncGossip(parts=34)}, "33 parameters, got 34"),
    ],
)
def test_what_would_not_be_followed_is_refused_before_a_folder_is_made(
    data, tmp_path, topology, settings, words
):
    config = SimulationConfig.plain(**{"trainer": AsyncGossip()} | settings)
    with pytest.raises(InvalidArgumentError, match=words):
        simulate(topology, data, "logistic", config, folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_pushes_may_be_lost_on_a_directed_network(data):
    faults = replace(FAULTS, weight_policy="self")
    config = SimulationConfig.plain(rounds=10, trainer=AsyncGossip(), faults=faults)
    run = simulate(nx.cycle_graph(6, nx.DiGraph), data, "logistic", config)
    assert {(m.target - m.source) % 6 for m in run.messages()} == {1}
    assert run.info["faults"]["totals"]["lost"] > 0


def test_fields_that_contradict_each_other_are_refused():
    with pytest.raises(InvalidArgumentError, match="at most capacity=4, got 10"):
        AsyncGossip(account="generalized", capacity=4)
    with pytest.raises(InvalidArgumentError, match=r"momentum=0\.9"):
        trained(AsyncGossip(rate_by_age=True), local={"momentum": 0.9})
