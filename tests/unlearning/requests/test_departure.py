"""A peer that is forgotten and leaves the network."""

import shutil
from dataclasses import replace
from functools import cache

import networkx as nx
import numpy as np
import pytest
import torch
from networks import blobs, full_batch, path4, r4_data, ridge, ring_and_star
from safetensors.torch import load_file
from sweep_base import forgetting

from dfl_unlearn import (
    AtPeer,
    FineTune,
    ForgetRequest,
    NewtonFisher,
    PeerData,
    RrDu,
    Topology,
    evaluate,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.cli.commands.unlearn import parse_requests
from dfl_unlearn.engine.failures.plan import FaultPlan, MessageLoss
from dfl_unlearn.engine.trainers.gradient_tracking import GradientTracking
from dfl_unlearn.errors import (
    DataError,
    DisconnectedGraphError,
    InvalidArgumentError,
    InvalidForgetSetError,
    TopologyError,
    UnknownPeerError,
    UnsupportedRequestError,
)
from dfl_unlearn.evaluation.audits.audit import audit_epsilon
from dfl_unlearn.experiment import read_experiment, run_experiment
from dfl_unlearn.simulation.folder.config_and_request_json import request_to_dict
from dfl_unlearn.topology.peer_departure import without_peer
from dfl_unlearn.tracing.exact_influence import leave_out
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome, load_outcomes
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests

DATA = blobs([12] * 6)
LEAVE = ForgetRequest.whole_peer(2, departure="leave")
LATER = ForgetRequest.samples(3, indices=[0])
STAY = [0, 1, 3, 4, 5]
R4_WITHOUT_PEER_2 = [-0.1325204395, -0.0791834861]
PROTOCOLS = {
    "retrain": "retrain",
    "fine-tune": "fine-tune",
    "descent": FineTune(epsilon=50.0, residual_cap=500.0),
    "newton": "newton-fisher",
    "own-models": "own-models",
    "token": RrDu(hops=20),
    "at-peer": AtPeer(method="gradient-ascent", gossip_rounds=2),
}


@cache
def trained():
    return simulate("ring", DATA, "logistic", full_batch(rounds=12))


@cache
def departed():
    return unlearn(trained(), LEAVE, "fine-tune", reference=True)


def test_metropolis_hastings_weights_are_those_of_the_smaller_graph():
    graph = nx.barabasi_albert_graph(12, 3, seed=1)
    closed = without_peer(Topology.from_graph(graph), 4)
    graph.remove_node(4)
    smaller = Topology.from_graph(graph)
    assert closed.of_members().fingerprint() == smaller.fingerprint()
    assert (closed.slem, closed.diameter) == (smaller.slem, smaller.diameter)
    assert closed.mixing_rounds() == smaller.mixing_rounds()
    assert closed.hops(0)[4] == -1


def test_with_other_weights_neighbours_keep_what_they_took_from_the_peer():
    ring = Topology.from_graph(nx.cycle_graph(4), "laplacian", step=0.1)
    expected = [[1, 0, 0, 0], [0, 0.9, 0.1, 0], [0, 0.1, 0.8, 0.1], [0, 0, 0.1, 0.9]]
    np.testing.assert_allclose(without_peer(ring, 0).weights.toarray(), expected)


def test_networks_that_cannot_lose_the_peer_say_why():
    directed = Topology.from_graph(nx.cycle_graph(4, nx.DiGraph), "uniform")
    with pytest.raises(TopologyError, match="undirected with symmetric weights"):
        without_peer(directed, 0)
    with pytest.raises(TopologyError, match=r"2 peers must stay .* got 1"):
        without_peer(Topology.from_graph(nx.path_graph(2)), 0)
    with pytest.raises(UnknownPeerError, match="peer 0, which has left"):
        without_peer(without_peer(path4(), 0), 0)
    with pytest.raises(TopologyError, match=r"left: .* got \(1,\)"):
        replace(path4(), left=(1,))


def test_the_parts_are_named_before_anything_is_written(tmp_path):
    run = simulate(path4(), r4_data(), ridge(), full_batch(), folder=tmp_path / "a")
    with pytest.raises(DisconnectedGraphError, match=r"sizes 2, 1: \{0, 1\}, \{3\}"):
        unlearn(run, LEAVE, "newton-fisher", folder=run.folder)
    assert not list(run.folder.glob("outcomes/*"))


@pytest.mark.parametrize(
    "changes",
    [
        {"faults": FaultPlan(models=(MessageLoss(p=0.1),))},
        {"schedule": ring_and_star(6)},
    ],
)
def test_a_network_that_changes_by_itself_is_refused(changes):
    run = simulate("ring", DATA, "logistic", full_batch(rounds=2, **changes))
    with pytest.raises(UnsupportedRequestError, match=next(iter(changes))):
        unlearn(run, LEAVE, "retrain")


def test_what_does_not_go_with_leaving_is_refused():
    run, relay = trained(), ForgetRequest.whole_peer(2)
    with pytest.raises(InvalidArgumentError, match="'vanish'"):
        ForgetRequest.whole_peer(2, departure="vanish")
    with pytest.raises(InvalidArgumentError, match="left out for kind 'samples'"):
        replace(LATER, departure="leave")
    with pytest.raises(InvalidForgetSetError, match="departure='leave'"):
        unlearn(run, [LEAVE, LATER], "retrain", coalesce=True)
    with pytest.raises(InvalidArgumentError, match=r"without the peers \[2\]"):
        unlearn(run, LEAVE, "fine-tune", reference=leave_out(run, relay))
    with pytest.raises(UnsupportedRequestError, match="no peer leaves"):
        audit_epsilon(run, LEAVE, "newton-fisher")
    with pytest.raises(DataError, match="no samples of peer 2"):
        simulate(departed().topology, DATA, "logistic", run.config)


def test_retraining_equals_a_network_that_never_had_the_peer():
    graph, store = nx.cycle_graph(6), DATA.store
    graph.remove_node(2)
    parts = [(store.inputs[DATA.rows(i)], store.labels[DATA.rows(i)]) for i in STAY]
    data = PeerData.from_tensors(parts, test=(DATA.test.inputs, DATA.test.labels))
    never = simulate(graph, data, "logistic", trained().config)
    outcome = unlearn(trained(), LEAVE, "retrain")
    assert outcome.certificate.status == "exact"
    assert outcome.cost.messages == 12 * 2 * 4
    for run in (outcome.reference, departed().reference, leave_out(trained(), LEAVE)):
        assert torch.equal(run.state.params, outcome.state.params)
    np.testing.assert_allclose(run.state.params[STAY], never.state.params, rtol=1e-12)
    np.testing.assert_allclose(run.history.consensus, never.history.consensus)
    np.testing.assert_allclose(run.history.loss.mean(1), never.history.loss.mean(1))


@pytest.mark.parametrize(
    "protocol",
    [FineTune(rounds=400), NewtonFisher(residual_cap=1e-9, recovery_rounds=0)],
)
def test_those_who_stay_reach_their_own_minimizer(protocol):
    config = replace(full_batch(rounds=5), trainer=GradientTracking())
    outcome = unlearn(simulate("ring", r4_data(), ridge(), config), LEAVE, protocol)
    np.testing.assert_allclose(outcome.state.params, [R4_WITHOUT_PEER_2] * 4, atol=1e-7)


@pytest.mark.matrix(every=3)
@pytest.mark.usefixtures("short_walks")
@pytest.mark.long
@pytest.mark.parametrize("protocol", PROTOCOLS.values(), ids=PROTOCOLS)
def test_protocols_serve_the_request_and_later_ones_without_the_peer(protocol):
    first = unlearn(trained(), LEAVE, protocol)
    later = unlearn(departed().as_run(), LATER, protocol)
    assert later.messages.view(3)
    assert not later.messages.view(2)
    for outcome in (first, later):
        params = outcome.state.params
        assert outcome.as_run().topology.left == (2,)
        assert torch.equal(params[2], params[STAY].mean(0))
    if first.certificate is not None:
        assert first.certificate.status in ("exact", "certified")
        assert "peer 2 leaves with" in first.certificate.exposure[-1]
        assert "peer 2 left" in " ".join(later.certificate.exposure)


def test_leaving_and_relaying_share_no_noise_and_relaying_is_stored_as_ever():
    relay = ForgetRequest.whole_peer(2)
    assert unlearn(trained(), relay, "fine-tune").attempt != departed().attempt
    assert "departure" not in request_to_dict(relay)


def test_the_peer_counts_in_no_mean_and_is_not_exported(tmp_path):
    outcome, names = departed(), ["test-accuracy", "consensus-distance"]
    params = outcome.state.params.clone()
    params[2] = torch.arange(params.shape[1])
    spoilt = replace(outcome, state=replace(outcome.state, params=params))
    rows = evaluate(outcome, names).rows
    assert evaluate(spoilt, names).rows == rows
    assert {row["peer"] for row in rows} == {-1, *STAY}
    written = load_file(outcome.export(tmp_path / "models.safetensors"))
    assert {name.split("/")[0] for name in written} == {f"peer{i}" for i in STAY}


@pytest.mark.long
def test_a_folder_goes_on_without_those_that_left(tmp_path):
    path = tmp_path / "a"
    run = simulate("ring", DATA, "logistic", full_batch(rounds=6), folder=path)
    unlearn(run, LEAVE, FineTune(rounds=2), folder=path, reference=True)
    (outcome,) = load_outcomes(load_run(path, data=DATA))
    assert outcome.reference.topology.left == (2,)
    assert commit_outcome(outcome).topology.left == (2,)
    run = resume(path, data=DATA, rounds=12)
    at_once = unlearn(outcome.run, LEAVE, FineTune(rounds=6))
    assert torch.equal(run.state.params, at_once.state.params)
    with pytest.raises(DisconnectedGraphError, match=r"\{0, 1, 5\}, \{3\}"):
        unlearn(run, replace(LEAVE, peers=(4,)), "retrain")
    second = replace(LEAVE, peers=(3,))
    commit_outcome(unlearn(run, second, RrDu(hops=20), folder=path))
    run = resume(path, data=DATA, rounds=16)
    assert "4 peers, 3 edges, after peer 2, peer 3 left" in str(run)
    run.save(tmp_path / "b")
    assert load_run(tmp_path / "b", data=DATA).topology.left == (2, 3)
    shutil.rmtree(path / "ckpt", ignore_errors=True)
    (path / "state/final.safetensors").write_bytes(b"\0" * 60)
    assert resume_and_replay_requests(path, data=DATA).digest == run.digest


@pytest.mark.long
def test_files_and_options_ask_for_it(tmp_path):
    assert parse_requests(2, None, None, False, None, None, leave=True) == [LEAVE]
    table = forgetting(
        forget=[{"kind": "peer", "peer": 2, "departure": "leave"}],
        report={"html": False, "figures": []},
    )
    line = {**table, "topology": {"use": "path", "n": 4}}
    with pytest.raises(DisconnectedGraphError):
        run_experiment(read_experiment(line), tmp_path)
    assert not list(tmp_path.iterdir())
    _, outcomes, _ = run_experiment(read_experiment(table), tmp_path)
    assert [outcome.reference.topology.left for outcome in outcomes] == [(2,), (2,)]
