"""The topology ``server``: federated averaging, its messages and its time."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from message_events import received_by_peer
from networks import blobs
from worlds import REQUEST, trained

from dfl_unlearn import (
    ForgetRequest,
    SimulationConfig,
    load_run,
    load_topology,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.failures.fault_models import MessageLoss
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.engine.messages.log import SERVER
from dfl_unlearn.engine.messages.transport import HEADER_BYTES, Transport
from dfl_unlearn.errors import InvalidArgumentError, StaleModelError, TopologyError
from dfl_unlearn.models.zoo import mlp
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes


@pytest.fixture
def run():
    return trained("usual", network="server")


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize(
    ("sizes", "weighting", "equal"),
    [
        ([9] * 3, "uniform", True),
        ([4, 30, 11], "updates", True),
        ([4, 30, 11], "size", False),
    ],
)
def test_models_are_those_of_flowers_fedavg(sizes, weighting, equal):
    from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
    from flwr.serverapp.strategy import FedAvg

    from dfl_unlearn.flower._compat import (
        as_server_task,
        server_message,
        silence_flower_log,
    )

    data, local = blobs(sizes), LocalSteps(steps=3, batch_size=None, learning_rate=0.1)
    model = mlp(tuple(data.store.inputs.shape[1:]), data.num_classes, hidden=(5,))
    config = SimulationConfig.plain(
        rounds=100 if weighting == "updates" else 5,
        local=local,
        dtype="float64",
        peer_weighting=weighting,
        evaluate_every=0,
    )
    run = simulate("server", data, model, config)

    def reply(peer, theta):
        for _ in range(3):
            leaf = theta.requires_grad_()
            loss = model.sample_losses(leaf, data.local(peer)).mean()
            slope = torch.autograd.grad(loss, leaf)[0] + model.l2 * leaf
            theta = (leaf - 0.1 * slope).detach()
        content = {
            "arrays": ArrayRecord([theta.numpy()]),
            "metrics": MetricRecord({"num-examples": sizes[peer]}),
        }
        return Message(RecordDict(content), reply_to=server_message(RecordDict(), peer))

    theta = run.record.initial[0]
    with as_server_task(), silence_flower_log():
        for t in range(config.rounds):
            replies = [reply(peer, theta.clone()) for peer in range(data.n)]
            arrays, _ = FedAvg().aggregate_train(t + 1, replies)
            theta = torch.tensor(arrays.to_numpy_ndarrays()[0])
    apart = float((run.state.params - theta).abs().max())
    assert apart < 1e-12 if equal else apart > 1e-4


@pytest.mark.parametrize(
    ("send", "count"),
    [
        (lambda t: t.exchange("x", 8), 12),
        (lambda t: t.all_reduce("x", 8, 2), 12),
        (lambda t: t.broadcast(2, "x", 8, "flood"), 6),
        (lambda t: t.from_server("x", 8), 6),
        (lambda t: t.send(2, 4, "x", 8), 2),
    ],
)
def test_every_message_goes_to_the_server_or_comes_from_it(send, count):
    transport = Transport(load_topology("server", n=6))
    send(transport)
    assert len(transport.log.view(SERVER)) == len(transport.log) == count
    assert received_by_peer(transport.log, 6).max() == 1


def test_the_server_is_not_taken_for_the_last_peer():
    transport = Transport(load_topology("server", n=3))
    transport.correct([0])
    transport.send(0, 1, "x", 8)
    with pytest.raises(StaleModelError, match="peer 2"):
        transport.send(2, 1, "x", 8)


def test_a_round_is_the_work_and_the_way_up_and_down(run):
    run = simulate(
        "server", run.data, run.model, replace(run.config, evaluate_every=40)
    )
    cost, clock = unlearn(run, REQUEST, "retrain").cost, run.config.clock
    nbytes = 8 * run.model.size + HEADER_BYTES
    way = clock.latency_s + nbytes / clock.bandwidth_bytes_per_s
    assert cost.messages == run.traffic().messages[-1] == 40 * 2 * 4
    np.testing.assert_allclose(
        [cost.simulated_seconds, run.history.simulated_seconds[-1]],
        40 * (8 / clock.samples_per_s + 2 * way),
    )


def test_a_peer_that_left_sends_nothing(run):
    outcome = unlearn(run, ForgetRequest.whole_peer(3, departure="leave"), "fine-tune")
    assert outcome.topology.server
    assert (outcome.cost.messages, outcome.messages.view(3)) == (4 * 2 * 3, [])


def test_a_folder_keeps_the_server_and_no_claim_is_made_against_it(run, tmp_path):
    outcome = unlearn(run.save(tmp_path), REQUEST, "newton-fisher", folder=tmp_path)
    read = load_run(tmp_path, data=run.data)
    assert read.topology.server
    assert read.topology.fingerprint() != load_topology("complete", n=4).fingerprint()
    assert list(load_outcomes(read)[0].messages) == list(outcome.messages)
    assert "does not hold against it" in outcome.certificate.to_text()


def test_other_weights_and_faults_of_links_between_peers_are_refused(run):
    with pytest.raises(TopologyError, match="1/4 where a server averages"):
        load_topology("server", n=4, mixing="lazy")
    config = replace(run.config, faults=FaultPlan(models=(MessageLoss(p=0.2),)))
    with pytest.raises(InvalidArgumentError, match="complete"):
        simulate("server", run.data, run.model, config)
