import json

import networkx as nx
import numpy as np
import pytest
from message_events import events, received_by_peer
from networks import path4

from dfl_unlearn.engine.messages.transport import HEADER_BYTES, Transport
from dfl_unlearn.errors import StaleModelError, TopologyError
from dfl_unlearn.topology.graph import Topology

GRAPHS = {
    "path4": (nx.path_graph(4), 3),
    "ring6": (nx.cycle_graph(6), 7),
    "ring10": (nx.cycle_graph(10), 11),
    "star5": (nx.star_graph(4), 4),
    "K5": (nx.complete_graph(5), 16),
    "Petersen": (nx.petersen_graph(), 21),
    "torus": (
        nx.convert_node_labels_to_integers(nx.grid_2d_graph(4, 4, periodic=True)),
        49,
    ),
    "karate": (nx.karate_club_graph(), 123),
}


def stored_rows(log):
    return [json.loads(line) for line in log.to_jsonl().splitlines()]


def topology_of(graph):
    return Topology.from_graph(nx.Graph(graph.edges))


@pytest.mark.parametrize("name", GRAPHS)
@pytest.mark.parametrize("source", [0, 3])
def test_a_flood_sends_two_messages_an_edge_less_a_tree(name, source):
    graph, expected = GRAPHS[name]
    transport = Transport(topology_of(graph))
    steps = transport.broadcast(source, "model", 100, "flood")
    assert len(transport.log) == expected
    assert steps == nx.eccentricity(graph, source)
    received = received_by_peer(transport.log, len(graph))
    assert (np.delete(received, source) >= 1).all()


@pytest.mark.parametrize("name", GRAPHS)
def test_a_tree_reaches_everyone_once(name):
    graph, _ = GRAPHS[name]
    transport = Transport(topology_of(graph))
    transport.broadcast(0, "model", 100, "tree")
    received = received_by_peer(transport.log, len(graph))
    assert received[0] == 0
    assert (received[1:] == 1).all()
    assert transport.log.nbytes == (len(graph) - 1) * (100 + HEADER_BYTES)


def test_an_all_reduce_goes_up_and_down_the_tree():
    transport = Transport(path4())
    transport.all_reduce("gradient", 8, root=1)
    assert len(transport.log) == 2 * 3
    assert transport.log.steps == 2 * 2


def test_every_message_runs_along_an_edge():
    topology = topology_of(nx.petersen_graph())
    transport = Transport(topology)
    transport.all_reduce("gradient", 8)
    transport.broadcast(3, "model", 8, "flood")
    transport.exchange("recovery", 8)
    edges = {tuple(sorted(e)) for e in topology.edges.tolist()}
    assert {tuple(sorted((m.source, m.target))) for m in transport.log} == edges


def test_a_message_to_a_stranger_is_refused():
    with pytest.raises(TopologyError, match="0 -> 3 must be an edge"):
        Transport(path4()).send(0, 3, "model", 8)


def test_a_view_holds_what_a_peer_sent_or_received():
    transport = Transport(path4())
    transport.send(0, 1, "a", 1)
    transport.send(2, 3, "b", 1)
    assert [m.kind for m in transport.log.view(1)] == ["a"]
    assert [m.kind for m in transport.log.view(2)] == ["b"]


def test_one_gossip_round_uses_both_directions_of_every_edge():
    transport = Transport(path4())
    transport.exchange("recovery", 10)
    transport.exchange("recovery", 10)
    assert len(transport.log) == 2 * 2 * 3
    assert transport.log.max_edge_bytes() == 2 * (10 + HEADER_BYTES)


# --- averaging and rumours -------------------------------------------------------


def test_after_a_correction_no_older_model_is_sent():
    transport = Transport(path4(), requests=2)
    transport.exchange("model", 8)  # all are alike before the correction
    transport.correct([0, 1, 3])
    sent = len(transport.log)
    message = r"'model' from peer 2: must come .* reflects 3 forget requests, got .* 2;"
    with pytest.raises(StaleModelError, match=message):
        transport.exchange("model", 8)
    with pytest.raises(StaleModelError, match="from peer 2"):
        transport.send(2, 1, "model", 8)
    assert len(transport.log) == sent  # nothing of the refused step was sent
    transport.send(1, 2, "noised model", 8)  # the straggler may receive
    transport.correct([2])
    transport.exchange("model", 8)
    assert len(transport.log) == sent + 1 + 6


def test_a_peer_that_returns_with_its_old_model_is_refused():
    transport = Transport(path4())
    transport.correct()
    transport.carried[3] = 0
    with pytest.raises(StaleModelError, match="from peer 3"):
        transport.all_reduce("gradient", 8)
    transport.correct([3])
    transport.all_reduce("gradient", 8)


def test_a_sum_is_one_row_of_the_log_and_still_tells_every_message():
    transport = Transport(topology_of(nx.path_graph(3)))
    transport.all_reduce("gradient", 8, root=0)
    transport.all_reduce("product", 16, root=0)
    log = transport.log
    assert [row.kind for row in log.transfers] == ["gradient", "product"]
    way = [(2, 1), (1, 0), (0, 1), (1, 2)]
    assert [(m.step, (m.source, m.target)) for m in log] == list(enumerate(2 * way))
    assert [(*s, *t) for s, t, _ in events(log)] == 2 * way
    assert [row["step"] for row in stored_rows(log)] == list(range(log.steps))
    assert log.max_edge_bytes() == 24 + 2 * HEADER_BYTES
    assert received_by_peer(log, 3).tolist() == [2, 4, 2]


def test_a_second_sum_along_one_tree_still_refuses_an_old_model():
    transport = Transport(topology_of(nx.path_graph(3)))
    transport.all_reduce("gradient", 8)
    transport.correct([0, 2])
    with pytest.raises(StaleModelError, match="from peer 1"):
        transport.all_reduce("gradient", 8)
    assert len(transport.log.transfers) == 1


def test_steps_that_come_again_keep_their_own_kind_size_and_number():
    transport = Transport(topology_of(nx.path_graph(3)))
    odd = 'a "step": null'
    for kind, size in ("token", 1), (odd, 1), ("token", 2), ("token", 1):
        transport.send(0, 1, kind, size)
        transport.send(1, 2, kind, size)
        transport.exchange(kind, size)
        transport.broadcast(1, kind, size, "tree")
    rows = stored_rows(transport.log)
    assert [row["targets"] for row in rows] == [[1], [2], [1, 0, 2, 1], [0, 2]] * 4
    assert [(row["step"], row["kind"]) for row in rows] == list(
        dict.fromkeys((m.step, m.kind) for m in transport.log)
    )
    assert [row["nbytes"] - HEADER_BYTES for row in rows[::4]] == [1, 1, 2, 1]
    assert transport.log.max_edge_bytes() == 3 * (5 + 4 * HEADER_BYTES)
    assert transport.log.to_jsonl().splitlines() == [
        json.dumps(row, sort_keys=True) for row in rows
    ]


def test_a_link_that_was_used_refuses_a_sender_that_has_become_stale():
    transport = Transport(topology_of(nx.path_graph(3)))
    transport.send(0, 1, "token", 1)
    transport.correct([1, 2])
    with pytest.raises(StaleModelError, match="from peer 0"):
        transport.send(0, 1, "token", 1)
