"""The influence matrix names the right owners once a peer has left."""

import networkx as nx
import numpy as np
from networks import blobs
from oracles.gossip import influence_matrix, metropolis_hastings

import dfl_unlearn as dfl

NAMES = ["dora", "abe", "eve", "carl", "bea"]
ROUNDS = 3


def test_each_remaining_owner_has_its_own_row_of_the_powers_of_w():
    graph = nx.cycle_graph(NAMES)
    graph.add_edge("dora", "carl")
    config = dfl.SimulationConfig.plain(rounds=ROUNDS)
    run = dfl.simulate(graph, blobs([14, 9, 21, 12, 17]), "logistic", config)
    leaving = dfl.ForgetRequest.whole_peer("abe", departure="leave")
    run = dfl.unlearn(run, leaving, "retrain").as_run()
    frame = dfl.influence(run, mode="mixing_power").to_frame()

    graph.remove_node("abe")
    names = list(graph)
    edges = [tuple(map(names.index, edge)) for edge in graph.edges]
    expected = influence_matrix(metropolis_hastings(len(names), edges), ROUNDS)
    table = frame.pivot(index="peer", columns="owner", values="influence")
    assert {*table.index} == {*table.columns} == {*names}
    np.testing.assert_allclose(table.loc[names, names], expected, atol=1e-12)
