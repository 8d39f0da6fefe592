import numpy as np
import pytest
from networks import blobs

from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.errors import DisconnectedGraphError, InvalidTypeError, TopologyError
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.topology.load_and_save import load_topology
from dfl_unlearn.topology.schedules import (
    Constant,
    OnePeerExponential,
    TopologySequence,
    schedules,
)


def test_a_constant_schedule_gives_the_same_network_every_round():
    ring = load_topology("ring", n=6)
    schedule = schedules.build("constant", topology=ring)
    assert isinstance(schedule, Constant)
    assert all(schedule.at(t) is ring for t in (0, 1, 1000))
    assert (schedule.n, schedule.stochastic) == (6, "doubly")


def test_a_network_is_its_own_schedule():
    ring = load_topology("ring", n=6)
    assert ring.at(7) is ring


def test_a_schedule_needs_a_network():
    with pytest.raises(InvalidTypeError, match="topology: must be a Topology, got str"):
        Constant(topology="ring")


def test_networks_take_turns():
    networks = tuple(load_topology(name, n=6) for name in ("ring", "star", "path"))
    schedule = schedules.build("sequence", topologies=networks)
    assert [schedule.at(t) for t in range(7)] == [*networks, *networks, networks[0]]
    assert (schedule.n, schedule.stochastic) == (6, "doubly")


@pytest.mark.parametrize(("n", "rounds"), [(2, 1), (4, 2), (5, 3), (6, 3), (16, 4)])
def test_one_peer_a_round_averages_exactly_with_a_power_of_two(n, rounds):
    schedule = OnePeerExponential(n=n)
    product = np.eye(n)
    for t in range(rounds):
        weights = schedule.at(t).weights.toarray()
        assert (np.count_nonzero(weights, axis=1) == 2).all()
        assert weights[0, 2**t] == 0.5  # peer 0 takes from the one 2^t places on
        product = weights @ product
    exact = n & (n - 1) == 0
    assert (np.abs(product - 1 / n).max() == 0) == exact
    assert schedule.at(rounds) is schedule.at(0)


def test_networks_that_do_not_belong_together_are_refused():
    ring, other = load_topology("ring", n=6), load_topology("ring", n=5)
    with pytest.raises(TopologyError, match=r"number of peers, got sizes \[5, 6\]"):
        TopologySequence(topologies=(ring, other))
    with pytest.raises(TopologyError, match="at least one topology"):
        TopologySequence(topologies=())
    jump_by_two = OnePeerExponential(n=6).at(1)
    with pytest.raises(DisconnectedGraphError, match="never reach each other"):
        TopologySequence(topologies=(jump_by_two,))


def test_peers_train_to_consensus_with_one_partner_a_round():
    data = blobs([6] * 8, dtype=np.float64)
    config = SimulationConfig.plain(
        rounds=3,
        schedule=OnePeerExponential(n=8),
        local=LocalSteps(learning_rate=1e-12),
        common_init=False,
        dtype="float64",
    )
    run = simulate("ring", data, "mlp", config)
    assert run.record.initial.std(dim=0).max() > 0.01
    assert run.state.params.std(dim=0).max() < 1e-10
