"""Work, memory and displayed scores of requests in a network of many peers."""

import json
import shutil
from dataclasses import replace

import networkx as nx
import numpy as np
import pytest
import torch

import dfl_unlearn as dfl
from dfl_unlearn.engine.run_events import RunEvent
from dfl_unlearn.errors import ResourceError
from dfl_unlearn.reporting.report import report_page
from dfl_unlearn.simulation.run_facts import RunFacts
from dfl_unlearn.simulation.training import memory_estimate
from dfl_unlearn.unlearning import quick_sample
from dfl_unlearn.unlearning.batch_gradients import BatchGradients

PEERS, LEAVING = 150, dfl.ForgetRequest.whole_peer(7, departure="leave")


def trained(peers, model="logistic", **options):
    data = dfl.PeerData.load("digits", peers, "dirichlet", alpha=5.0)
    config = dfl.SimulationConfig.plain(rounds=30, evaluate_every=0, **options)
    return dfl.simulate("random-regular", data, model, config)


@pytest.fixture(scope="module")
def run():
    return trained(PEERS)


@pytest.fixture
def result(run, monkeypatch):
    monkeypatch.setattr(quick_sample, "MOST_WORK", 1)
    return dfl.compare(run, LEAVING, ["fine-tune", "retrain"])


def by_peer(table, metric):
    rows = table.filter(metric=metric, world="after").rows
    return {row["peer"]: row["value"] for row in rows}


def test_only_displayed_scores_of_utility_come_from_a_sample(result):
    names = "test-accuracy", "forget-accuracy", "mia-loss-auc"
    full = dfl.evaluate(result["fine-tune"], names)
    shown, peers = result.displayed.measured(names)[0], result.displayed.sampled_peers
    assert len(set(peers) - {7}) == 32
    sampled, exact = (by_peer(table, names[0]) for table in (shown, full))
    assert sampled.pop(-1) == pytest.approx(exact[-1], abs=0.005)
    assert sampled == pytest.approx({peer: exact[peer] for peer in peers})
    assert all(by_peer(shown, name) == by_peer(full, name) for name in names[1:])
    assert "from 32 of 150 peers" in str(result)
    assert result.to_frame().loc["fine-tune", names[0]] == exact[-1]
    named = replace(result, shown_metrics=names[:1]).displayed
    assert by_peer(named.measured(names)[0], names[0]) == exact


def test_the_losses_of_many_peers_are_those_of_each(result):
    view = dfl.EvaluationView.of(result["fine-tune"])
    alone = view.only(11).losses(view.holdout)
    torch.testing.assert_close(
        view.losses(view.holdout)[[11]], alone, atol=1e-5, rtol=0
    )


def test_a_report_names_its_sample_and_lays_out_the_graph_once(result, monkeypatch):
    calls = []

    def layout(graph, **options):
        calls.append(graph)
        return nx.random_layout(graph, seed=0)

    monkeypatch.setattr(nx, "spring_layout", layout)
    assert "from 32 of 150 peers" in report_page(result)
    assert len(calls) == 1


def test_a_request_is_not_expanded_once_per_owner(monkeypatch):
    mask, calls = dfl.ForgetRequest.mask, []

    def counted(request, data):
        calls.append(data.n)
        return mask(request, data)

    monkeypatch.setattr(dfl.ForgetRequest, "mask", counted)
    for peers in (6, 18):
        dfl.unlearn(trained(peers), dfl.ForgetRequest.class_(1), "gradient-ascent")
    assert 0 < calls.count(18) < calls.count(6) + 6


def test_a_protocol_that_cannot_fit_is_refused_before_it_starts(run, monkeypatch):
    room = 3 * run.state.params.nbytes
    monkeypatch.setattr(memory_estimate, "available_memory", lambda: room)
    with pytest.raises(ResourceError, match=r"newton-fisher need about 1\.\d+ Mi?B"):
        dfl.unlearn(run, LEAVING, "newton-fisher")
    anyway = dfl.ExecutionConfig(allow_large=True)
    outcome = dfl.unlearn(run, LEAVING, "newton-fisher", execution=anyway)
    assert outcome.status == "complete"


def test_the_mean_in_parts_has_the_bits_of_the_whole(run):
    state = replace(run.state, params=torch.randn(PEERS, 650, dtype=torch.float64))
    mean = dfl.NewtonFisher()._variant.starting_mean(replace(run, state=state))
    assert mean.equal(state.params.mean(0))


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_summed_gradients_do_not_depend_on_the_threads():
    run, rows = trained(6, "mlp", kernel="compiled"), np.arange(5, 1_200, 2)
    model, gradients = run.state.params[2], []
    for threads in (1, 2, 3):
        threaded = replace(run, config=replace(run.config, threads=threads))
        local = BatchGradients(threaded, exact=False)
        assert local.compiled
        gradients.append(local.mean_in_parts(model, rows))
    assert all(map(gradients[0].equal, gradients))
    torch.testing.assert_close(gradients[0], local.mean(model, rows))


def test_a_request_does_not_parse_the_earlier_events_again(monkeypatch):
    data, trainer = (
        dfl.PeerData.load("digits", peers=4),
        dfl.DpGossip(noise_multiplier=4),
    )
    run = dfl.simulate("ring", data, "logistic", rounds=2, trainer=trainer)
    parsed, parse = [], RunEvent.from_json
    monkeypatch.setattr(RunEvent, "from_json", lambda x: parsed.append(x) or parse(x))
    for peer in range(3):
        request = dfl.ForgetRequest.samples(peer, [0])
        run = dfl.unlearn(run, request, "dp-gossip").as_run().train(1)
    assert not parsed
    stored = replace(run, facts=RunFacts.from_json(json.loads(json.dumps(run.info))))
    assert stored.events == run.events
    assert len(run.events) == 7 <= len(parsed)
