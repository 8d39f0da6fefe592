"""The ranking of the peers by retraining without each one's data."""

import gc
import weakref
from dataclasses import replace
from itertools import pairwise

import networkx as nx
import numpy as np
import pytest
from dated_requests import DATA, EDGES, L2, NAMES, RATES, train, trained
from oracles.gossip import metropolis_hastings
from oracles.twin import gossip, probabilities

import dfl_unlearn as dfl
from dfl_unlearn import rank_peers
from dfl_unlearn.errors import (
    DataError,
    InvalidArgumentError,
    MissingInputError,
    UnsupportedRequestError,
)
from dfl_unlearn.reporting.plots.paper.layout import clipped_or_overlapping_labels
from dfl_unlearn.tracing import peer_ranking


def retrained_in_plain_loops(keep):
    models = trained().record.initial.numpy()
    store = DATA.store.inputs.numpy(), DATA.store.labels.numpy(), DATA.owner
    weights = metropolis_hastings(5, EDGES)
    for rate in RATES:
        models = gossip(
            models, *store, keep, weights=weights, rounds=1, rate=rate, l2=L2
        )
    return models


@pytest.mark.parametrize("given", [False, True])
def test_values_and_distances_agree_with_plain_loops(given):
    samples = DATA.local(2) if given else DATA.test
    inputs, labels = samples.inputs.numpy(), samples.labels.numpy()

    def loss(models):
        pairs = list(zip(inputs, labels, strict=True))
        return -np.mean(
            [np.log(probabilities(m, x)[y]) for m in models for x, y in pairs]
        )

    ranking = rank_peers(trained(), (inputs, labels) if given else "test")
    frame, now = ranking.to_frame(), retrained_in_plain_loops(DATA.owner >= 0)
    assert list(frame.columns) == ["value", "distance"]
    assert frame["value"].is_monotonic_decreasing
    assert list(ranking.peers) == frame.index.tolist()
    for peer, name in enumerate(NAMES):
        without = retrained_in_plain_loops(DATA.owner != peer)
        expected = (
            loss(without) - loss(now),
            np.linalg.norm(without - now, axis=1).mean(),
        )
        np.testing.assert_allclose(frame.loc[name], expected, rtol=1e-6)


@pytest.mark.long
def test_the_planter_of_a_backdoor_comes_first_on_triggered_inputs():
    data = dfl.PeerData.load("digits", 5, "dirichlet")
    trigger = dfl.Trigger(size=2, corner="bottom-right")
    data, _ = dfl.backdoored(data, peer=3, fraction=0.5, trigger=trigger, target=0)
    ranking = rank_peers(dfl.simulate("ring", data, "logistic", rounds=20), "triggered")
    assert ranking.peers[0] == 3
    assert ranking.value[0] > 5 * abs(ranking.value[1])
    assert ranking.samples == int((data.test.labels != 0).sum())
    second = dfl.Trigger(size=2, corner="top-left")
    data, _ = dfl.backdoored(data, peer=1, fraction=0.5, trigger=second, target=7)
    ranking = rank_peers(dfl.simulate("ring", data, "logistic", rounds=20), "triggered")
    assert set(ranking.peers[:2]) == {1, 3}
    assert ranking.value[1] > 3 * abs(ranking.value[2])


def test_each_chosen_peer_is_retrained_once_and_no_models_are_kept(monkeypatch):
    results, leave_out = [], peer_ranking.leave_out

    def watched(run, request, execution):
        gc.collect(0)
        assert not any(result() is not None for result in results)
        retrained = leave_out(run, request, execution=execution)
        results.append(weakref.ref(retrained.state.params))
        return retrained

    everyone = rank_peers(trained()).to_frame()
    monkeypatch.setattr(peer_ranking, "leave_out", watched)
    frame = rank_peers(trained(), peers=["ann", 0, "cat"]).to_frame()
    assert len(results) == 3
    assert frame.equals(everyone.drop(["dan", "bob"]))


def test_a_private_ranking_keeps_the_noise_and_finds_the_wrong_labels():
    digits = dfl.PeerData.load("digits", peers=1)
    x, y = digits.store.inputs, digits.store.labels
    cuts = np.cumsum([0, 30, 400, 120, 250, 60])
    pairs = [(x[a:b], y[a:b]) for a, b in pairwise(cuts)]
    pairs[3] = pairs[3][0], (pairs[3][1] + 1) % 10
    data = dfl.PeerData.from_tensors(pairs, test=(x[-300:], y[-300:]))
    trainer = dfl.DpGossip(epsilon=1)
    run = dfl.simulate("ring", data, "logistic", trainer=trainer, rounds=30, seed=0)
    assert rank_peers(run).peers[-1] == 3
    # Gradients that are clipped to nothing leave the noise alone, which must cancel.
    noise_only = dfl.DpGossip(clip_norm=1e-9, noise_multiplier=1e9)
    run = dfl.simulate("ring", data, "logistic", trainer=noise_only, rounds=3, seed=0)
    assert run.state.params.std() > 1e-3 > 100 * rank_peers(run).distance.max()


def test_a_private_run_is_not_charged():
    run = train(trainer=dfl.DpGossip(), local=dfl.LocalSteps())
    entries = run.ledger.entries
    assert "not private" in " ".join(str(rank_peers(run, peers=[1])).split())
    assert run.ledger.entries == entries


@pytest.mark.ray
@pytest.mark.usefixtures("shared_ray")
def test_a_run_on_ray_is_ranked_on_ray_with_the_same_values(monkeypatch):
    engines, leave_out, inline = [], peer_ranking.leave_out, train(block_peers=3)

    def watched(*arguments, **options):
        retrained = leave_out(*arguments, **options)
        engines.append(retrained.info["execution"]["engine"])
        return retrained

    parts = inline.topology, inline.data, inline.model, inline.config
    run = dfl.simulate(*parts, execution=dfl.ExecutionConfig(engine="ray", workers=2))
    expected = rank_peers(inline, peers=[3]).to_frame()
    monkeypatch.setattr(peer_ranking, "leave_out", watched)
    assert rank_peers(run, peers=[3]).to_frame().equals(expected)
    assert engines == ["ray"]


def test_what_cannot_be_ranked_is_refused():
    run = trained()
    parts = run.topology, run.data, run.model, run.state.params
    alone = dfl.PeerData.from_tensors([DATA.local(0)], test=DATA.test)
    for other, got in (
        (dfl.TrainedRun.from_states(*parts), "imported models"),
        (dfl.unlearn(run, dfl.ForgetRequest.whole_peer(1), "retrain").as_run(), "appl"),
        (dfl.simulate("single", alone, "logistic", rounds=1), "got 1"),
    ):
        with pytest.raises(UnsupportedRequestError, match=got):
            rank_peers(other)
    for on in ("triggered", (np.zeros((0, 3)), np.zeros(0, dtype=int))):
        with pytest.raises(MissingInputError, match="on: must"):
            rank_peers(run, on)
    with pytest.raises(DataError, match=r"on: .* shape"):
        rank_peers(run, (np.zeros((2, 4)), [0, 1]))
    for options in (
        {"on": "train"},
        {"peers": []},
        {"peers": [3, "bob"]},
        {"peers": 3},
    ):
        with pytest.raises(InvalidArgumentError, match=f"{next(iter(options))}: must"):
            rank_peers(run, **options)


def test_the_figure_has_a_sorted_bar_for_each_named_peer():
    ranking = rank_peers(trained())
    figure = dfl.plot(ranking, size="column")
    graph, bars = figure.axes
    assert [bar.get_width() for bar in bars.patches] == ranking.value.tolist()
    names = [text.get_text() for text in bars.get_yticklabels()]
    assert names == list(ranking.peers)
    assert set(NAMES) <= {text.get_text() for text in graph.texts}
    frame = figure.frame().set_index("name")[["value", "distance"]]
    assert frame.equals(ranking.to_frame())
    assert ranking.meaning in figure.caption
    figure.draw_without_rendering()
    assert not clipped_or_overlapping_labels(figure)


def test_a_long_ranking_shows_both_ends():
    data = dfl.PeerData.load("gaussian-classes", peers=20)
    ranking = rank_peers(
        dfl.simulate(nx.path_graph(20), data, "logistic", rounds=1), peers=[0]
    )
    values = np.arange(20.0)[::-1]
    ranking = replace(
        ranking, positions=tuple(range(20)), value=values, distance=values
    )
    assert "peer 4 " in str(ranking)
    assert "... 10 more" in str(ranking)
    widths = [bar.get_width() for bar in dfl.plot(ranking).axes[1].patches]
    np.testing.assert_array_equal(widths, [*values[:8], np.nan, *values[-8:]])
