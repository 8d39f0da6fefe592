"""Requests and protocols as people give them, and runs and outcomes in a few lines."""

import networkx as nx
import numpy as np
import pytest

from dfl_unlearn import (
    ForgetRequest,
    NewtonFisher,
    PeerData,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidTypeError,
    UnknownNameError,
    UnknownPeerError,
)
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.contracts import protocols

BOB = ForgetRequest.whole_peer(1)


def trained(labels):
    data = PeerData.load("gaussian-classes", peers=len(labels), seed=0)
    ring = Topology.from_graph(nx.cycle_graph(len(labels)), name="few", labels=labels)
    return simulate(ring, data, "logistic", SimulationConfig.plain(rounds=5))


@pytest.fixture(scope="module")
def run():
    return trained(("alice", "bob", "carol", "dave"))


@pytest.fixture(scope="module")
def outcome(run):
    return unlearn(run, ForgetRequest.whole_peer("bob"), NewtonFisher)


def test_a_name_stands_for_the_peers_number(run, outcome):
    assert outcome.request.stated() == ForgetRequest.whole_peer("bob", request_id="r0")
    by_number = unlearn(run, BOB, "newton-fisher")
    assert by_number.state.params.equal(outcome.state.params)


def test_a_class_without_brackets_has_its_defaults(outcome):
    assert outcome.protocol == NewtonFisher()


def test_requests_of_a_list_may_be_named(run):
    first, second = (ForgetRequest.samples(name, [0]) for name in ("bob", "dave"))
    both = unlearn(run, [first, second], "retrain", coalesce=True)
    assert both.request.peers == (1, 3)


def test_an_unknown_name_is_refused_before_anything_runs(run):
    with pytest.raises(UnknownPeerError, match="did you mean 'carol'"):
        unlearn(run, ForgetRequest.whole_peer("carrol"), "retrain")


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (3, r"got 3; .*ForgetRequest\.whole_peer\(3\).*ForgetRequest\.class_\(3\)"),
        (np.int64(3), r"ForgetRequest\.whole_peer\(3\)"),
        ("bob", r"ForgetRequest\.whole_peer\('bob'\)"),
        ([0, 4], r"ForgetRequest\.samples\(peer, indices=\[0, 4\]\)"),
        ([BOB, 2], r"got 2; "),
        (None, r"got None; e\.g\. ForgetRequest"),
        ({"peer": 1}, r"e\.g\. ForgetRequest"),
        (NewtonFisher(), r"unlearn\(run, request, protocol\)"),
    ],
)
def test_what_is_no_request_is_answered_with_the_call_that_was_meant(
    run, request_, message
):
    with pytest.raises(InvalidTypeError, match=message):
        unlearn(run, request_, "retrain")


def test_swapped_arguments_are_said_to_be_swapped(run, outcome):
    order = r"unlearn\(run, request, protocol\)"
    for given in ((run, "retrain", BOB), (run, NewtonFisher(), BOB), (BOB, run, "x")):
        with pytest.raises(InvalidTypeError, match=order):
            unlearn(*given)
    with pytest.raises(InvalidTypeError, match=r"outcome\.as_run\(\)"):
        unlearn(outcome, BOB, "retrain")


def test_what_is_no_protocol_is_refused_with_the_remedy(run, monkeypatch):
    with pytest.raises(InvalidTypeError, match=r"got None; e\.g\. NewtonFisher\(\)"):
        unlearn(run, BOB, None)
    with pytest.raises(UnknownNameError, match="is not registered"):
        unlearn(run, BOB, dict)

    class Needy:
        def __init__(self, strength):
            self.strength = strength

    protocols.names()
    monkeypatch.setattr(protocols, "_entries", {**protocols._entries, "needy": Needy})
    monkeypatch.setattr(protocols, "_names", {})
    with pytest.raises(InvalidArgumentError, match=r"give Needy\(strength=\.\.\.\)"):
        unlearn(run, BOB, Needy)


def test_a_run_prints_in_a_few_lines(run):
    lines = str(run).splitlines()
    assert [line.split()[0] for line in lines] == [
        "network",
        "data",
        "model",
        "training",
    ]
    assert "few, 4 peers, 4 edges" in lines[0]
    assert "logistic, 33 parameters" in lines[2]
    assert "random initial weights" in lines[2]
    assert f"test accuracy {run.history.accuracy[-1].mean():.4f}, worst" in lines[3]
    assert len(repr([run])) < 500
    assert "tensor" not in repr(run) + repr(run.history)


def test_a_run_says_that_it_started_from_given_weights(run, monkeypatch):
    monkeypatch.setattr(run.model, "start", object(), raising=False)
    assert "user-supplied initial weights" in str(run)


def test_an_outcome_prints_in_a_few_lines(outcome):
    text = str(outcome)
    assert "all data of peer bob" in text
    assert "certified: ε = 1, δ = 1e-05 (covers the final models)" in text
    assert f"{outcome.cost.messages:,} messages" in text
    assert len(text.splitlines()) <= 7
    assert "tensor" not in text + repr(outcome)
    assert len(repr(outcome)) < 200


def test_the_printed_accuracy_is_the_evaluated_one(outcome):
    from dfl_unlearn import evaluate

    found = evaluate(outcome, "test-accuracy", worlds="after").rows[0]["value"]
    assert f"test accuracy    {found:.4f}, before" in str(outcome)


def test_names_of_users_cannot_write_to_the_terminal_or_the_page(run):
    bad = run.replaced(
        topology=Topology.from_graph(nx.cycle_graph(4), name="<b>\x1b[2J")
    )
    assert "\x1b" not in str(bad) + repr(bad) + bad._repr_html_()
    assert "&lt;b&gt;" in bad._repr_html_()


def test_a_state_without_training_prints_too(run):
    from dfl_unlearn.simulation.trained_run import TrainedRun

    given = TrainedRun.from_states(
        run.topology,
        run.data,
        run.model,
        run.state.params,
        config=SimulationConfig.plain(),
    )
    assert "0 rounds, seed 0" in str(given)
    assert "started from" not in str(given)
