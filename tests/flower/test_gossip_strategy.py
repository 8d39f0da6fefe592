"""``Gossip`` in the place of ``FedAvg``."""

import types

import numpy as np
import psutil
import pytest
from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from dfl_unlearn import errors, load_topology
from dfl_unlearn.engine.ray.health_and_shutdown import ignore_leak_warnings
from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.flower import Gossip, _compat
from tests.support.flower_apps import DIGITS, PATH_OF_FOUR, client, descends, started


def test_peers_are_numbered_by_partition_and_every_start_is_a_new_one(caplog):
    gossip = Gossip("path", peers=4)
    for rounds, expected in enumerate(PATH_OF_FOUR, 1):
        result = started(gossip, client(), [2, 0, 3, 1], rounds)
        assert gossip.rows[:, 0] == pytest.approx(expected, rel=1e-12)
        assert gossip.evaluated[-1][3]["x"] == gossip.arrays(3)["0"].numpy()[0]
    assert result.arrays["0"].numpy() == pytest.approx(3)
    assert dict(result.evaluate_metrics_clientapp[2]) == pytest.approx({"x": 3})
    assert "node id" not in caplog.text


def test_the_peers_evaluate_only_when_it_is_due():
    gossip = Gossip(load_topology("path", n=4), evaluate_every=2)
    started(gossip, client(), range(4), 2)
    assert gossip.rows[:, 0] == pytest.approx(PATH_OF_FOUR[1])
    assert list(map(len, gossip.evaluated)) == [0, 4]


@pytest.mark.parametrize(("key", "equal"), [("num-examples", True), (None, False)])
def test_weighted_changes_are_fedavg_on_unequal_data(key, equal):
    app = client(descends, unequal=True)
    gossip = Gossip("complete", peers=4, weighted_by_key=key)
    started(gossip, app, range(4), 5)
    theirs = started(FedAvg(), app, range(4), 5).arrays["0"].numpy()
    assert (abs(gossip.rows - theirs).max() <= 1e-12) == equal


def test_a_silent_node_ends_the_run_or_passes_models_on(caplog):
    with pytest.raises(errors.AppError, match="peer 3 in round 1, got no reply"):
        started(Gossip("path", peers=4), client(), range(4), 1, silent=[3])
    gossip = Gossip("path", peers=4, strict=False)
    started(gossip, client(), range(4), 1, silent=[3])
    assert gossip.rows[:, 0] == pytest.approx([1 / 3, 1, 1, 2 / 3])
    assert "numbered by node id" in caplog.text


@pytest.mark.parametrize(("peers", "found"), [(None, 4), (5, 5)])
def test_nodes_that_join_one_by_one_are_waited_for(peers, found, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda _: None)
    there = map(range, [0, 0, 3, 4, 4, 5])
    grid = types.SimpleNamespace(get_node_ids=lambda: next(there))
    gossip, start = Gossip("random-regular", peers=peers, degree=2), [np.zeros(1)]
    with _compat.as_server_task():
        sent = gossip.configure_train(1, ArrayRecord(start), ConfigRecord(), grid)
    assert len(sent) == found


def test_what_does_not_fit_is_said():
    with pytest.raises(errors.MissingInputError, match="call start"):
        Gossip().arrays(0)
    with pytest.raises(errors.InvalidArgumentError, match="must have 4 peers, got 3"):
        started(Gossip(peers=3), client(), range(4), 1)
    with pytest.raises(errors.InvalidArgumentError, match="must report 'size'"):
        started(Gossip(peers=3, weighted_by_key="size"), client(), range(3), 1)


@pytest.mark.slow
@pytest.mark.ray
def test_flowers_own_engine_gives_the_numbers_found_by_hand(monkeypatch):
    from flwr.simulation import run_simulation

    monkeypatch.setenv("PYTHONPATH", str(DIGITS.parents[1]))
    monkeypatch.setattr("flwr.supercore.telemetry.FLWR_TELEMETRY_ENABLED", "0")
    gossip, server = Gossip("path"), ServerApp()
    server.main()(lambda grid, _: gossip.start(grid, ArrayRecord([np.zeros(1)]), 2))
    one = {"client_resources": {"num_cpus": 1, "num_gpus": 0}}
    before = set(psutil.Process().children())
    # Flower shuts Ray down itself, and Ray drops its processes without waiting.
    with ray_session(1), _compat.as_server_task(), ignore_leak_warnings():
        started_by_ray = set(psutil.Process().children()) - before
        run_simulation(server, client(), 4, backend_config=one)
    assert started_by_ray
    assert psutil.wait_procs(started_by_ray, timeout=60)[1] == []
    assert gossip.rows[:, 0] == pytest.approx(PATH_OF_FOUR[1], rel=1e-12)
