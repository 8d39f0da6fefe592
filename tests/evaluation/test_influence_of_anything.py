"""``influence`` of any forget set, of all peers, and of an outcome."""

from dataclasses import dataclass
from functools import cache

import networkx as nx
import numpy as np
import pytest
import torch
from matplotlib.collections import PathCollection, QuadMesh
from networks import blobs
from PIL import Image
from torch import nn
from torch.func import functional_call
from torch.nn import functional as F

import dfl_unlearn as dfl
from dfl_unlearn.errors import (
    InvalidArgumentError,
    MissingInputError,
    UnsupportedRequestError,
)
from dfl_unlearn.evaluation.twin import protocol_rounds
from dfl_unlearn.tracing import asked_influence, influence_matrix

Request = dfl.ForgetRequest
NAMES = [40, 7, 23, 2, 11, 5]
TEAMS = dict(zip(NAMES, "bacabb", strict=True))
pytestmark = pytest.mark.usefixtures("temporary_names")

ROUNDS, RATE = 5, 0.3
LEFT = "remaining-influence"


def train(model="logistic", **settings):
    graph = nx.path_graph(NAMES)
    graph.add_edge(40, 23)
    nx.set_node_attributes(graph, TEAMS, "team")
    local = dfl.LocalSteps(batch_size=None, learning_rate=RATE)
    defaults = {"rounds": ROUNDS, "local": local, "dtype": "float64"}
    config = dfl.SimulationConfig.plain(**defaults | settings)
    return dfl.simulate(graph, blobs([5, 9, 4, 7, 6, 8]), model, config)


trained = cache(train)


def by_name(frame, column="influence"):
    return frame.set_index("peer")[column].loc[NAMES].to_numpy()


def plain_training(run, module, weights):
    """The models after each round, with a weight for each sample."""
    data, mixing = run.data, torch.tensor(run.topology.weights.toarray())
    x, rounds = run.record.initial.clone(), []
    shapes = {name: p.shape for name, p in module.named_parameters()}
    for _ in range(ROUNDS):
        for peer in range(data.n):
            own = torch.from_numpy(data.owner == peer)
            row = x[peer].clone().requires_grad_()
            parts = row.split([shape.numel() for shape in shapes.values()])
            named = {k: p.view(shapes[k]) for k, p in zip(shapes, parts, strict=True)}
            logits = functional_call(module, named, data.store.inputs[own].double())
            losses = F.cross_entropy(logits, data.store.labels[own], reduction="none")
            loss = losses @ weights[own] / own.sum()
            loss = loss + run.model.l2 / 2 * row @ row
            x[peer] -= RATE * torch.autograd.grad(loss, row)[0]
        x = mixing @ x
        rounds.append(x.clone())
    return torch.stack(rounds)


@pytest.mark.parametrize(
    "asked", [Request.class_(1), [7, 5], Request.samples(23, [2])], ids=repr
)
def test_a_trace_equals_finite_differences_in_plain_pytorch(asked):
    data = trained().data
    torch.manual_seed(0)
    layers = nn.Linear(data.store.inputs.shape[1], 4), nn.Linear(4, data.num_classes)
    module = nn.Sequential(layers[0], nn.Tanh(), layers[1])
    run, is_group = train(module), isinstance(asked, list)
    request = Request.whole_peers(asked) if is_group else asked
    chosen = torch.from_numpy(run.resolved(request).mask(run.data)).double()
    without = 1 - chosen  # the weights without the samples; a peer's still average 1
    for peer in range(run.data.n):
        own = torch.from_numpy(run.data.owner == peer)
        without[own] /= without[own].mean() or 1
    more, less = (
        plain_training(run, module, 1 + step * (1 - without)) for step in (1e-5, -1e-5)
    )
    expected = ((more - less) / 2e-5).norm(dim=2)
    assert expected[-1].min() > 1e-5
    norms = dfl.influence(run, asked).norms
    np.testing.assert_allclose(norms, expected, rtol=1e-6, atol=1e-10)


def test_a_run_does_not_confuse_the_traces_that_it_remembers():
    asked = [7, [7, 5], Request.samples(7, [0]), Request.samples(7, [1])]
    asked.append(Request.samples(7, [1], normalization="fixed"))
    assert len({dfl.influence(trained(), x).norms.sum() for x in asked}) == len(asked)
    whole = dfl.influence(trained(), Request.whole_peer(7))
    np.testing.assert_array_equal(whole.norms, dfl.influence(trained(), [7]).norms)


def test_every_frame_by_peer_counts_hops_from_the_nearest_owner():
    request = Request.whole_peers([7, 5])
    result = dfl.compare(trained(), request, "retrain", metrics="test-accuracy")
    outcome = result["retrain"]
    for frame in (
        dfl.influence(trained(), request).to_frame(),
        dfl.influence(outcome).to_frame(),
        result.to_frame(peers=True),
        outcome.to_frame(peers=True),
        dfl.evaluate(outcome, "test-accuracy").to_frame(peers=True),
    ):
        hops = by_name(frame.drop_duplicates("peer"), "hop")
        assert hops.tolist() == [1, 0, 1, 2, 1, 0]


def test_the_topology_circles_all_owners():
    figure = dfl.plot(dfl.influence(trained(), [7, 5, 2]), "topology", rounds=[2])
    _, rings = (x for x in figure.axes[0].collections if isinstance(x, PathCollection))
    owners = figure.frame().query("hops == 0")
    assert set(owners["name"]) == {"7", "5", "2"}
    np.testing.assert_allclose(rings.get_offsets(), owners[["x", "y"]])


def test_a_round_is_refused_with_the_call_that_honours_it():
    request = Request.whole_peer(7, round=2)
    with pytest.raises(UnsupportedRequestError, match=r"FineTune\(rounds=0\)"):
        dfl.influence(trained(), request)
    outcome = dfl.unlearn(trained(), request, dfl.FineTune(rounds=0))
    assert dfl.influence(outcome).rounds.tolist() == [2, 3, 4, 5]
    assert dfl.influence(trained(), Request.whole_peer(7, round=ROUNDS)).norms.any()


MOMENTUM = dfl.LocalSteps(batch_size=3, steps=2, learning_rate=0.1, momentum=0.5)


@pytest.mark.parametrize(
    ("settings", "mode"),
    [
        ({}, None),
        ({"model": "mlp", "local": MOMENTUM, "dtype": "float32"}, None),
        ({"trainer": dfl.DSgd(form="cta")}, None),
        ({"trainer": dfl.GradientTracking()}, None),
        ({}, "leave_out"),
        ({}, "norm_bound"),
        ({}, "mixing_power"),
    ],
)
def test_the_matrix_equals_the_traces_of_its_peers(settings, mode, monkeypatch):
    run = train(**settings)
    monkeypatch.setattr(influence_matrix, "_AT_PEER", 4 * run.model.size)  # two replays
    frame = dfl.influence(run, mode=mode, rounds=3, group="team").to_frame()
    assert frame["team"].equals(frame["peer"].map(TEAMS))
    assert frame["owner-team"].equals(frame["owner"].map(TEAMS))
    for owner in NAMES:
        trace = dfl.influence(run, owner, mode=mode).to_frame().query("round == 3")
        row = frame[frame["owner"] == owner]
        assert set(row["influence-mode"]) == {mode or "exact"}
        rtol = 1e-5 if "dtype" in settings else 1e-10
        np.testing.assert_allclose(by_name(row), by_name(trace), rtol=rtol)


def test_a_matrix_leaves_the_peers_white_that_are_not_reached():
    cells, bar = dfl.plot(dfl.influence(trained(), rounds=1)).axes
    assert cells.collections[0].get_array().count() == 6 + 2 * 6  # peers and edges
    assert "not reached" in bar.get_ylabel()


def test_a_matrix_that_takes_too_long_is_estimated_only_on_request(monkeypatch):
    monkeypatch.setattr(asked_influence, "_MOST_TRACES", 0)
    with pytest.raises(MissingInputError, match=r"pass mode='exact'.*'mixing_power'"):
        dfl.influence(trained())
    figure = dfl.plot(trained(), "influence-matrix", mode="mixing_power")
    assert "estimated" in figure.get_suptitle()


def test_a_matrix_after_an_exact_request_is_not_replaced_by_an_estimate():
    run = dfl.unlearn(trained(), Request.whole_peer(7), "retrain").as_run()
    with pytest.raises(MissingInputError, match="cannot be replayed"):
        dfl.influence(run)


def test_a_group_orders_the_heat_map():
    figure = dfl.plot(trained(), "influence-matrix", group="team")
    axes = figure.axes[0]
    (mesh,) = (x for x in axes.collections if isinstance(x, QuadMesh))
    table = figure.frame().pivot(index="owner", columns="peer", values="influence")
    order = [
        x
        for team in "abc"
        for x in map(int, trained().topology.labels)
        if TEAMS[x] == team
    ]
    np.testing.assert_allclose(mesh.get_array(), table.loc[order, order])
    ticks = {x.get_text(): x.get_position()[1] for x in axes.get_yticklabels()}
    assert ticks == {"a": 1, "b": 3.5, "c": 5.5}
    with pytest.raises(InvalidArgumentError, match=r"group: .*got 'taem'.*'team'"):
        dfl.influence(trained(), group="taem")


@dataclass(frozen=True, kw_only=True)
class Repair:
    rounds: int = 3

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        for _ in range(self.rounds):
            peers.train(1, 0.2, among=peers.within(1))
        return peers.outcome()


@dataclass(frozen=True, kw_only=True)
class Average:
    rounds: int = 3

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        for _ in range(self.rounds):
            models = peers.models
            for peer, heard in peers.exchange(dict(enumerate(models))).items():
                models[peer] = torch.stack([models[peer], *heard.values()]).mean(0)
            peers.adopt(models)
        return peers.outcome()


def remaining(outcome, world="after"):
    frame = dfl.evaluate(outcome, LEFT).to_frame(peers=True)
    return frame[frame["world"] == world].set_index("peer")[LEFT].to_dict()


@pytest.mark.parametrize(
    ("asked", "protocol"),
    [
        (Request.class_(1), dfl.FineTune(rounds=3)),
        (Request.whole_peer(7, departure="leave"), dfl.FineTune(rounds=2)),
        (Request.samples(23, [2], round=2), dfl.FineTune(rounds=2)),
        (Request.whole_peer(7), "negation"),
    ],
    ids=repr,
)
def test_the_last_step_is_the_remaining_influence(asked, protocol):
    outcome = dfl.unlearn(trained(), asked, protocol)
    frame = dfl.influence(outcome).to_frame()
    last = frame[frame["round"] == frame["round"].max()].set_index("peer")
    assert last["influence"].min() > 0
    assert last["influence"].to_dict() == pytest.approx(remaining(outcome), rel=1e-12)
    assert last["before"].to_dict() == pytest.approx(remaining(outcome, "before"))


def test_an_exact_protocol_has_one_step_and_leaves_nothing():
    outcome = dfl.unlearn(trained(), Request.class_(1), "retrain")
    assert dfl.influence(outcome).norms.tolist() == [[0] * len(NAMES)]
    assert dfl.plot(outcome, "topology", rounds=[1]).frame()[LEFT].max() == 0


@pytest.mark.parametrize("protocol", [Repair, Average])
def test_a_round_has_what_a_protocol_that_stops_there_leaves(protocol):
    request = Request.whole_peer(5)
    frame = dfl.influence(dfl.unlearn(trained(), request, protocol())).to_frame()
    assert frame["round"].unique().tolist() == [1, 2, 3]
    for t, rows in frame.groupby("round"):
        expected = remaining(dfl.unlearn(trained(), request, protocol(rounds=t)))
        assert rows.set_index("peer")["influence"].to_dict() == pytest.approx(expected)


def test_a_repair_changes_nothing_outside_its_neighbourhood():
    outcome = dfl.unlearn(trained(), Request.whole_peer(5), Repair())
    frame = dfl.influence(outcome).to_frame()
    assert (frame["influence"] == frame["before"]).equals(frame["hop"] > 1)


def test_large_models_keep_fewer_rounds_with_the_same_values(monkeypatch):
    def trace():
        return dfl.influence(
            dfl.unlearn(trained(), Request.class_(1), Repair(rounds=9))
        )

    whole = trace()
    monkeypatch.setattr(
        protocol_rounds, "_KEPT_BYTES", 3 * trained().state.params.nbytes
    )
    some = trace()
    assert some.rounds.tolist() == [4, 8, 9]
    np.testing.assert_array_equal(some.norms, whole.norms[some.rounds - 1])


@pytest.mark.long
def test_figures_and_films_of_outcomes_follow_the_protocols_rounds(tmp_path):
    request = Request.whole_peer(7, departure="leave")
    result = dfl.compare(trained(), request, [dfl.FineTune(rounds=3), "retrain"])
    trace = dfl.influence(result["fine-tune"])
    means = [1, *trace.to_frame().groupby("round")["influence"].mean()]
    drawn = dfl.plot(result, "topology", rounds=[0, 1, 2, 3]).frame()
    drawn = drawn.groupby(["method", "round"])[LEFT].mean()
    assert drawn["fine-tune"].tolist() == pytest.approx(means)
    assert drawn["retrain"].tolist() == pytest.approx([1, 0, 0, 0])
    course = dfl.plot(result, "influence-course").frame().query("series == 'fine-tune'")
    assert course["round"].tolist() == [5, 6, 7, 8]
    assert course["share"].tolist() == pytest.approx(means)
    hops = dfl.plot(trace, "influence-hops").frame()
    assert hops["hops"].min() == 1  # the owner has left
    with Image.open(dfl.animate(result["fine-tune"], tmp_path / "a.gif")) as film:
        assert film.n_frames == 4
    assert "in training" in dfl.plot(result, "influence-heatmap").caption
    assert LEFT in dfl.plot(result, "influence-heatmap", protocols="retrain").frame()
    with pytest.raises(UnsupportedRequestError, match="one of training"):
        dfl.plot(trace, "influence-front")
    with pytest.raises(InvalidArgumentError, match="got both"):
        dfl.plot([trace, dfl.influence(trained(), 7)], "topology")


@pytest.mark.long
def test_a_sweep_draws_the_mean_and_deviation_over_seeds_by_hop(tmp_path):
    sweep = dfl.benchmark(
        "path",
        "gaussian-classes",
        peers=6,
        rounds=4,
        request=Request.whole_peers([0, 4]),
        protocols=[dfl.FineTune(rounds=1)],
        metrics=[LEFT, "influence-share"],
        seeds=[0, 1],
        jobs=1,
        folder=tmp_path,
    )
    peers = sweep.to_frame(peers=True, seeds=True)
    assert peers["hop"][:6].tolist() == [0, 1, 2, 1, 0, 1]
    for metric in LEFT, "influence-share":
        seeds = peers.groupby(["method", "hop", "seed"])[metric].mean().dropna()
        expected = seeds.groupby(["method", "hop"]).agg(["mean", "std"])
        drawn = dfl.plot(sweep, "influence-hops", metric=metric).frame()
        drawn = drawn.sort_values(["method", "hop"])
        np.testing.assert_allclose(drawn[["mean", "spread"]], expected)
    with pytest.raises(MissingInputError, match=r"metrics=\['remaining-effect'\]"):
        dfl.plot(sweep, "influence-hops", metric="remaining-effect")
