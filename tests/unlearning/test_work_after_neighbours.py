"""All work of a peer that has heard its neighbours counts for the simulated time."""

from dataclasses import dataclass

import networkx as nx
import pytest
from networks import blobs

import dfl_unlearn as dfl

NAMES = ["dora", "abe", "eve", "carl", "bea"]
LATENCY, BANDWIDTH, SPEED = 0.03, 7000.0, 40.0
MESSAGE = 21 * 4 + 96  # the parameters in float32, and a header


@dataclass(frozen=True)
class HearAndWork:
    """The ends of a path hear their neighbours, and then compute in several parts."""

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        for name, parts in {"dora": (11, 5, 3), "bea": (14,)}.items():
            peers.neighbours(name)
            for gradients in parts:
                peers.compute({run.topology.labels.index(name): gradients})
        return peers.outcome()


def test_the_parts_of_a_peers_work_add_up_within_one_round(temporary_names):
    clock = dfl.NetworkClock(
        latency_s=LATENCY, bandwidth_bytes_per_s=BANDWIDTH, samples_per_s=SPEED
    )
    config = dfl.SimulationConfig.plain(rounds=2, clock=clock)
    data = blobs([14, 9, 21, 12, 17])
    run = dfl.simulate(nx.path_graph(NAMES), data, "logistic", config)
    cost = dfl.unlearn(run, dfl.ForgetRequest.samples("eve", [0]), HearAndWork()).cost
    assert (cost.rounds, cost.messages, cost.sample_gradients) == (1, 2, 33)
    expected = LATENCY + MESSAGE / BANDWIDTH + (11 + 5 + 3) / SPEED
    assert cost.simulated_seconds == pytest.approx(expected, rel=1e-12)
