"""Unchanged Flower apps of both styles train from peer to peer."""

import importlib.util
import itertools
import random
import sys

import networkx as nx
import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAdam, FedAvg, FedMedian, FedProx

from dfl_unlearn import AppView, errors, load_topology
from dfl_unlearn.flower import in_process_grid, peer_clients, run_app
from dfl_unlearn.flower.array_layout import ArrayLayout
from dfl_unlearn.topology.schedules import OnePeerExponential, schedules
from tests.support.flower_apps import (
    DIGITS,
    PATH_OF_FOUR,
    client,
    descends,
    draws,
    new_app,
    old_app,
    reply,
    server,
    started,
)

both_styles = pytest.mark.parametrize("app", [new_app, old_app])


@both_styles
@pytest.mark.parametrize("evaluated", [0.0, 1.0])
@pytest.mark.parametrize("rounds", [1, 2])
def test_a_path_of_four_has_the_numbers_found_by_hand(app, rounds, evaluated):
    network = run_app(app(rounds=rounds, evaluated=evaluated), "path", peers=4)
    expected = pytest.approx(PATH_OF_FOUR[rounds - 1], rel=1e-12)
    assert network.rows[:, 0] == expected
    assert [figures["x"] for figures in network.own().values()] == expected
    assert network.evaluated[-1] == (network.own() if evaluated else {})
    assert network.trained[0][3]["num-examples"] == 10


def test_an_integer_is_a_name_if_the_nodes_are_integers():
    plain = run_app(new_app(), "path", peers=4)
    named = run_app(new_app(), nx.path_graph([1, 2, 3, 4]))
    assert named.arrays(1).to_numpy_ndarrays() == plain.arrays(0).to_numpy_ndarrays()
    assert (named.without(4)[1].norms == plain.without(3)[1].norms).all()
    assert (named.again(absent=[2]).rows == plain.again(absent=[1]).rows).all()
    assert AppView.of(named).source_peer == 0
    assert AppView.of(named, forget_peer=2).focused(2, None).source_peer == 1


def test_an_old_server_may_ask_a_client_for_the_first_model():
    network = run_app(old_app(asks=True), "path", peers=4)
    assert network.again().rows[:, 0] == pytest.approx(PATH_OF_FOUR[1])


def test_a_server_may_send_one_by_one_each_peer_its_own_order():
    own = ServerApp()

    @own.main()
    def main(grid, context):
        x = np.zeros(1)
        for _ in range(2):
            answers = []
            for node in grid.get_node_ids():
                config = ConfigRecord({"add": node - 1})
                content = RecordDict({"arrays": ArrayRecord([x]), "config": config})
                answers += grid.send_and_receive([Message(content, node, "train")])
            x = np.mean([one.content["arrays"]["0"].numpy() for one in answers], axis=0)

    app = client(lambda x, peer, config: x + config["add"])
    network = run_app((app, own), "path", peers=4)
    assert network.again().rows[:, 0] == pytest.approx(PATH_OF_FOUR[1])


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize(
    ("topology", "unequal", "rounds", "dtype", "tolerance"),
    [
        ("complete", False, 5, np.float64, 1e-12),
        ("complete", False, 5, np.float32, 1e-6),
        pytest.param("server", True, 100, np.float64, 1e-12, marks=pytest.mark.long),
    ],
)
def test_all_with_all_is_flowers_fedavg(topology, unequal, rounds, dtype, tolerance):
    app, start = client(descends, unequal=unequal), [np.linspace(-1, 1, 5, dtype=dtype)]
    theirs = started(FedAvg(), app, range(4), rounds, start=start).arrays["0"].numpy()
    rows = run_app((app, server(rounds, start=start)), topology, peers=4).rows
    assert rows.dtype == dtype
    assert abs(rows - theirs).max() <= tolerance


@both_styles
def test_a_seed_gives_the_same_bits_with_the_server_and_without(app):
    first, same, other = (
        run_app(app(draws, 3, share=0.5), peers=6, seed=seed) for seed in (0, 0, 1)
    )
    assert [len(told) for told in first.trained] == [3, 3, 3]
    assert first.rows.tobytes() == same.rows.tobytes() == first.again().rows.tobytes()
    assert first.rows.tobytes() != other.rows.tobytes()
    assert first.info["repeatable"]


def test_every_call_has_its_own_draws_and_the_users_generators_stay():
    seen = []

    def step(x, peer, config):
        seen.extend([random.random(), torch.rand(1).item(), np.random.rand()])  # noqa: NPY002
        return x

    def states():
        numpy = np.random.get_state()  # noqa: NPY002
        return random.getstate(), torch.get_rng_state().tolist(), *numpy[1], numpy[2]

    before = states()
    run_app(new_app(step), peers=3)
    assert len(set(seen)) == 3 * 3 * 2
    assert states() == before


@pytest.mark.matrix(every=3)
@both_styles
@pytest.mark.parametrize(("keep", "memory"), [(False, 0), (True, 10**6), (True, 300)])
def test_influence_moves_one_hop_a_round(app, keep, memory, monkeypatch):
    monkeypatch.setattr(peer_clients, "available_memory", lambda: memory)
    network = run_app(app(draws, 3), peers=6, keep_rounds=keep)
    moved = network.without(2)[1].norms
    assert ((moved > 0) == (network.topology.hops(2) <= np.c_[1:4])).all()
    never = run_app(app(draws, 3), peers=6, absent=[2])
    assert moved[-1] == pytest.approx(abs(network.rows - never.rows)[:, 0], rel=1e-12)
    assert 2 not in never.own()


@pytest.mark.parametrize(
    "topology", ["path", OnePeerExponential(n=4), schedules.get("random-matching")()]
)
def test_a_constant_step_spreads_as_the_mixing_weights_say(topology):
    network = run_app(new_app(rounds=3), topology, peers=4)
    assert network.topology.n == 4
    expected = network.influence(1).norms * np.c_[1:4]
    np.testing.assert_allclose(network.without(1)[1].norms, expected, atol=1e-12)


def test_what_one_client_does_to_its_records_reaches_no_other():
    def step(x, peer, config):
        config["lr"] /= 2
        return x + config["lr"]

    network = run_app(new_app(step), peers=3)
    assert network.rows == pytest.approx(1)
    assert network.again().rows == pytest.approx(1)


def test_arrays_come_back_as_flower_writes_them_whatever_their_order():
    square = np.arange(4.0).reshape(2, 2)
    sent = ArrayRecord([square, np.array(1, "f4"), np.ones((0, 2)), np.array([True])])
    layout = ArrayLayout.of(sent)
    other = ArrayRecord(dict(reversed(list(sent.items()))))
    other["0"] = Array(np.asfortranarray(square))
    for arrays in (sent, other):
        back = layout.record(*layout.read(arrays, "peer 1"))
        assert list(back.items()) == list(sent.items())
    del other["1"]
    with pytest.raises(errors.InvalidArgumentError, match="no '1' from peer 1"):
        layout.read(other, "peer 1")


def test_integers_stay_at_their_peer_and_halves_stay_halves():
    start = [np.full(2, 0.1, np.float16), np.array(0)]
    network = run_app((client(), server(3, start=start)), peers=7)
    x, count = network.arrays(2).to_numpy_ndarrays()
    assert (x.dtype, count.dtype, count.tolist()) == (np.float16, np.int64, 6)


@pytest.mark.parametrize("strategy", [FedAdam, FedMedian])
def test_a_server_that_does_more_than_average_is_refused(strategy):
    with pytest.raises(errors.UnsupportedRequestError, match=r"\d off their average"):
        run_app((client(descends), server(2, strategy)), peers=4)


def test_a_server_may_weigh_by_any_metric_and_its_settings_arrive():
    app = client(
        lambda x, peer, config: x + peer * config["proximal-mu"], evaluates=False
    )
    weighing = server(2, FedProx, proximal_mu=0.5, weighted_by_key="partition-id")
    assert run_app((app, weighing), peers=4).rows.mean() == pytest.approx(1.5)


@both_styles
def test_waiting_for_more_nodes_ends(app, monkeypatch):
    monkeypatch.setattr(in_process_grid, "_PAUSE", 0)
    monkeypatch.setattr("flwr.serverapp.strategy.strategy_utils.sleep", lambda _: None)
    with pytest.raises(errors.InvalidArgumentError, match="work with 4 clients"):
        run_app(app(nodes=5), peers=4)


@pytest.mark.parametrize("alike", [1, 4])
def test_hidden_state_is_found_at_once_or_when_influence_is_measured(alike, caplog):
    calls = itertools.count()
    network = run_app(new_app(lambda x, *_: x + next(calls) // alike), peers=3)
    assert network.info["repeatable"] == (alike > 1)
    network.without(0)
    assert not network.info["repeatable"]
    assert caplog.text.count("two different replies") == 1


@both_styles
def test_an_app_that_raises_is_named(app):
    failing = app(lambda x, peer, config: x + 1 / (peer - 2))
    words = r"peer 2 in round 1, got ZeroDivisionError.*test_whole_apps.py, line \d+"
    with pytest.raises(errors.AppError, match=words):
        run_app(failing, peers=4)


def test_a_client_needs_no_evaluation():
    network = run_app((client(evaluates=False), server()), peers=3)
    assert (network.rounds, network.own()) == (2, {})


@pytest.mark.parametrize(
    ("app", "options", "words"),
    [
        (new_app(lambda x, *_: x + np.nan), {}, "must be finite.*in round 1"),
        (old_app(lambda x, *_: np.ones(2)), {}, r"shape \(1,\), got \(2,\) from peer"),
        (new_app(lambda *_: sys.exit(1)), {}, "got SystemExit"),
        (new_app(rounds=0), {}, "ended before any did"),
        ((client(), server(no=1)), {}, "server must run to the end, got TypeError"),
        ((client(), server(start=[np.arange(2)])), {}, "must hold floating-point"),
        (new_app(), {"absent": range(8)}, "got all 8"),
        (new_app(), {"peers": 2}, "peers of 'ring': must be an integer >= 3"),
        (new_app(), {"absent": 3}, "absent: must be a list"),
        (new_app(), {"peers": 4, "topology": load_topology("ring")}, "4 peers, got 8"),
        (new_app(), {"sizes": [1]}, "sizes: must be a number"),
        (client(), {}, "a folder or a pair"),
    ],
)
def test_what_cannot_work_is_said(app, options, words):
    with pytest.raises(errors.DflUnlearnError, match=words):
        run_app(app, **options)


def test_a_flower_of_another_make_is_named(monkeypatch):
    monkeypatch.delattr("flwr.supercore.task_identity.TaskIdentity")
    spec = importlib.util.find_spec("dfl_unlearn.flower._compat")
    with pytest.raises(errors.DependencyError, match=r"TaskIdentity.*pip install"):
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


@pytest.mark.long
def test_the_replay_of_a_folders_app_gives_the_same_models(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    network = run_app(DIGITS, peers=4, num_server_rounds=2)
    assert network.again().rows.tobytes() == network.rows.tobytes()


@pytest.mark.usefixtures("fresh_secrets")
@pytest.mark.parametrize("seed", [None, 0])
def test_the_noise_of_a_local_dp_mod_is_secret_without_a_seed(seed):
    private = ClientApp(mods=[LocalDpMod(1.0, 1.0, 1.0, 1e-5)])

    @private.train()
    def train(message, context):
        return reply(message, [message.content["arrays"]["0"].numpy() + 1])

    def trained(app):
        return run_app((app, server(fraction_evaluate=0.0)), "path", peers=4, seed=seed)

    network = trained(private)
    assert np.array_equal(network.again().rows, network.rows)
    assert np.array_equal(trained(private).rows, network.rows) == (seed is not None)


@pytest.mark.usefixtures("fresh_secrets")
@pytest.mark.parametrize("seed", [None, 0])
def test_noise_that_a_client_draws_itself_is_secret_without_a_seed(seed):
    noisy = ClientApp()

    @noisy.train()
    def train(message, context):
        model = message.content["arrays"]["0"].numpy()
        noise = torch.randn(()).item(), np.random.normal(), random.gauss()  # noqa: NPY002
        return reply(message, [model + noise])

    app = noisy, server(start=[np.zeros(3)], fraction_evaluate=0.0)
    one, other = (run_app(app, "path", peers=4, seed=seed) for _ in range(2))
    assert np.array_equal(one.again().rows, one.rows)
    is_equal = one.rows == other.rows
    assert (is_equal == (seed is not None)).all()
