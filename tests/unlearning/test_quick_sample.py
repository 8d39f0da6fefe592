"""All quick scores of a request come from the peers and samples of one sampler."""

import re

import networkx as nx
import numpy as np
import pytest

import dfl_unlearn as dfl
from dfl_unlearn.data.subsampled_test_set import subsample_test_set
from dfl_unlearn.unlearning import quick_sample
from dfl_unlearn.unlearning.quick_sample import QuickSample

NAMES = [
    1 + 3 * position for position in range(12)
]  # some names are the positions of others
GONE, OWNER = 2, 7  # positions
REQUEST = dfl.ForgetRequest.whole_peer(NAMES[OWNER], departure="leave")
REMAINING = [peer for peer in range(12) if peer not in (GONE, OWNER)]


@pytest.fixture(scope="module")
def run():
    """Unequal, named peers, one of which has left."""
    graph = nx.relabel_nodes(nx.circulant_graph(12, [1, 2]), dict(enumerate(NAMES)))
    data = dfl.PeerData.load("digits", 12, "dirichlet", alpha=0.5)
    run = dfl.simulate(graph, data, "logistic", dfl.SimulationConfig.plain(rounds=6))
    leaving = dfl.ForgetRequest.whole_peer(NAMES[GONE], departure="leave")
    return dfl.unlearn(run, leaving, dfl.FineTune(rounds=1)).as_run()


def accuracies(outcome, batch):
    logits = outcome.run.model.predict_all(outcome.state.params, batch.inputs)
    return (logits.argmax(2) == batch.labels).double().mean(1).numpy()


def printed(outcome, heading):
    return float(re.search(rf"^{heading} +([\d.]+),", str(outcome), re.M)[1])


def sample_of(outcome):
    return QuickSample(outcome.run, outcome.request, outcome.members)


def test_all_scores_of_a_small_network_cover_the_remaining_peers(run):
    result = dfl.compare(run, REQUEST, [dfl.FineTune(rounds=2)])
    (outcome,), row = result.values(), result.to_frame().loc[next(iter(result))]
    sets = {"test": run.data.test, "forget": sample_of(outcome).forget(10**6)}
    assert len(sets["forget"]) == run.data.sizes[OWNER]
    for name, batch in sets.items():
        expected = accuracies(outcome, batch)[REMAINING].mean()
        assert row[f"{name}-accuracy"] == pytest.approx(expected)
        assert printed(outcome, f"{name} accuracy") == pytest.approx(expected, abs=6e-5)
    assert outcome.recovery.test_accuracy[-1] == pytest.approx(row["test-accuracy"])
    assert not result.displayed.sampled_peers


def test_a_summary_and_a_printed_table_score_the_same_sample(run, monkeypatch):
    monkeypatch.setattr(quick_sample, "MOST_UNSAMPLED", 8)
    monkeypatch.setattr(quick_sample, "_TABLE_PEERS", 3)
    monkeypatch.setattr(quick_sample, "MOST_WORK", 5 * 400 * run.model.size)
    result = dfl.compare(run, REQUEST, [dfl.FineTune(rounds=2)])
    (outcome,), peers = result.values(), list(result.displayed.sampled_peers)
    assert len(peers) == 3
    assert set(peers) < set(REMAINING)
    sets = {"test": run.data.test, "forget": sample_of(outcome).forget(10**6)}
    for name, batch in sets.items():
        scores = accuracies(outcome, batch)
        score = printed(outcome, f"{name} accuracy")
        assert score == pytest.approx(scores[peers].mean(), abs=6e-5)
        assert score != pytest.approx(scores[REMAINING].mean(), abs=2e-4)


def test_a_curve_a_loss_note_and_a_summary_score_the_same_sample(run, monkeypatch):
    monkeypatch.setattr(quick_sample, "CURVE_PEERS", 4)
    monkeypatch.setattr(quick_sample, "SMALL_TEST_SET", 0)
    monkeypatch.setattr(quick_sample, "CHECK_SIZES", (256,))
    monkeypatch.setattr(quick_sample, "MOST_WORK", 4 * 256 * run.model.size)
    outcome = dfl.unlearn(run, REQUEST, dfl.FineTune(rounds=1, learning_rate=30.0))
    peers = np.array(REMAINING)[[0, 2, 5, 7]]
    test = subsample_test_set(run.data.test, 12, 256)
    expected = accuracies(outcome, test)[peers].mean()
    assert outcome.recovery.test_accuracy[-1] == pytest.approx(expected)
    assert printed(outcome, "test accuracy") == pytest.approx(expected, abs=6e-5)
    (note,) = (x for x in outcome.notes if getattr(x, "kind", "") == "lost-accuracy")
    assert f"to {100 * expected:.1f} % on 256 of" in note


def test_no_choice_includes_a_peer_that_has_left(run, monkeypatch):
    monkeypatch.setattr(quick_sample, "CURVE_PEERS", 3)
    sample = QuickSample.before_unlearning(run, run.resolved(REQUEST))
    assert sample.members.tolist() == REMAINING
    assert sample.largest_owners == []
    assert sample.peers_from_requester.tolist() == [8, 10, 1, 4]
    whole_class = run.resolved(dfl.ForgetRequest.class_(3))
    sample = QuickSample.before_unlearning(run, whole_class)
    labels, owners = run.data.store.labels.numpy(), run.data.owner
    counts = np.bincount(owners[(labels == 3) & (owners != GONE)], minlength=12)
    assert counts[sample.largest_owners].tolist() == sorted(counts)[:-4:-1]
    assert 3 not in sample.test(100).labels
