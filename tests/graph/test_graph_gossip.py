"""A peer forgets parts of its graph, and the network of peers goes on averaging."""

import numpy as np
import pytest
import torch
from dfl_unlearn.graph.forget_at_peer import forget_at_peer

from dfl_unlearn import SimulationConfig, simulate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidForgetSetError,
    UnsupportedRequestError,
)
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.networks.models import Gcn
from dfl_unlearn.graph.partition import partition_graph, peers_of
from dfl_unlearn.graph.verify import Verifier
from dfl_unlearn.unlearning.requests.correction_dilution import dilution_weights

PARTS = partition_graph(load_graph("karate"), 3)
MINE = np.flatnonzero(PARTS.owner == 1)


@pytest.fixture(scope="module")
def run():
    data, model = peers_of(PARTS, Gcn(hidden=6, dropout=0))
    local = LocalSteps(batch_size=None, learning_rate=0.3)
    return simulate("path", data, model, SimulationConfig(rounds=30, local=local))


def test_a_step_of_one_peer_ends_as_one_that_everybody_takes_a_share_of(run):
    request = ForgetRequest.graph(1, nodes=MINE[:2])
    alone, shared = (
        forget_at_peer(run, PARTS, request, spread=spread)
        for spread in ("gossip", "broadcast")
    )
    before = run.state.params
    moved = (alone.params - before).abs().sum(dim=1) > 0
    assert moved.tolist() == [False, True, False]
    torch.testing.assert_close(alone.params.mean(0), shared.params.mean(0))
    steps = shared.params - before
    torch.testing.assert_close(steps[0], steps[2], atol=1e-6, rtol=0)
    assert not alone.own.after.graph.alive[MINE[:2]].any()


@pytest.mark.long
def test_every_peer_is_asked_after_every_round_and_compared_with_its_own_kind(run):
    request = ForgetRequest.graph(1, nodes=MINE[:2])
    done = forget_at_peer(run, PARTS, request)
    references = done.retrained(3)
    assert not torch.equal(references[0].state.params, references[1].state.params)
    left = references[0].model.graph
    assert not left.alive[MINE[:2]].any()
    assert left.train.sum() == (PARTS.graph.train & left.alive).sum()
    found = list(done.verify(Verifier(references=3), (0, 2), references))
    assert [(each.peer, each.rounds) for each in found] == [
        (peer, rounds) for rounds in (0, 2) for peer in range(3)
    ]
    assert [each.hop for each in found[:3]] == [1, 0, 1]
    heat = found[0].report.measures["heat-shift"]
    assert heat.before == heat.after  # nothing reached this peer yet
    assert found[3].report.measures["heat-shift"].before != heat.before
    assert dilution_weights(run.topology, 1, 2)[2, 0] > 0


@pytest.mark.parametrize(
    ("request_", "method", "error", "words"),
    [
        (
            ForgetRequest.graph(0, nodes=MINE[:1]),
            "gif",
            InvalidForgetSetError,
            "peer 0",
        ),
        (
            ForgetRequest.graph(1, nodes=MINE[:1]),
            "retrain",
            UnsupportedRequestError,
            "call unlearn",
        ),
        (
            ForgetRequest.graph(1, nodes=MINE[:1]),
            "gnn-delete",
            UnsupportedRequestError,
            "peers share",
        ),
    ],
)
def test_what_no_peer_could_take_over_is_refused(run, request_, method, error, words):
    with pytest.raises(error, match=words):
        forget_at_peer(run, PARTS, request_, method)


def test_a_run_on_another_graph_is_refused(run):
    other = partition_graph(load_graph("karate"), 3, "random")
    with pytest.raises(InvalidArgumentError, match="another graph"):
        forget_at_peer(run, other, ForgetRequest.graph(1, nodes=[0]))
