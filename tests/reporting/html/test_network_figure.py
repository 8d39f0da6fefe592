import base64

import networkx as nx
import numpy as np
import pytest
from networks import blobs
from results.handmade import made_outcome, made_run

from dfl_unlearn import SimulationConfig, load_topology, simulate
from dfl_unlearn.reporting.figure_data.influence import (
    influence_scale_floor,
    log_spaced_trace_rows,
)
from dfl_unlearn.reporting.html.runs import interactive_topology
from dfl_unlearn.reporting.html.runs.interactive_topology import (
    topology_influence_chart,
)
from dfl_unlearn.reporting.report import report_page
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.topology.graph import Topology


def unpacked(text, shape, low, levels):
    raw = np.frombuffer(base64.b64decode(text), dtype=np.uint8).astype(float)
    shares = np.exp(np.log(low) * (1 - (raw - 1) / levels))
    return np.where(raw > 0, shares, 0.0).reshape(shape)


@pytest.fixture(scope="module")
def view():
    return ResultsView.of(made_outcome(made_run(n=7)))


def test_a_byte_keeps_a_share_within_a_few_percent_and_nothing_as_nothing(view):
    extra, trace = topology_influence_chart(view, None).extra, view.influence()
    rows = np.searchsorted(trace.rounds, extra["rounds"])
    shares = trace.shares()[rows]
    low = influence_scale_floor(7)
    found = unpacked(extra["own"], shares.shape, extra["low"], extra["levels"])
    np.testing.assert_array_equal(found == 0, shares == 0)
    above = shares >= low
    np.testing.assert_allclose(found[above], shares[above], rtol=0.02)
    assert np.allclose(found[(shares > 0) & ~above], low)


def test_all_rounds_of_a_long_run_are_at_most_120_frames_first_and_last_among_them(
    view,
):
    trace = view.influence()
    assert log_spaced_trace_rows(trace, 120).tolist() == list(range(30))
    rows = log_spaced_trace_rows(trace, 10)
    assert len(rows) <= 10
    assert (rows[0], rows[-1]) == (0, 29)
    assert (np.diff(rows) > 0).all()


def test_many_peers_keep_one_source_and_say_so(monkeypatch):
    monkeypatch.setattr(interactive_topology, "MOST_SOURCES", 6)
    page = report_page(made_run(n=7))
    assert '"pairs":' not in page
    assert "stores the influence of only one" in page
    assert '<select id="peer"' not in page


def test_the_finding_is_told_in_numbers_of_the_trace(view):
    trace = view.influence()
    words = topology_influence_chart(view, None).alt
    assert "7 peers and 7 edges" in words
    assert f"over {trace.effective_spread()[-1]:.1f} after round 30" in words
    assert f"in round {trace.front(0.1).max():.0f}." in words


def test_arrival_rounds_are_those_of_all_rounds_not_of_the_frames(view, monkeypatch):
    monkeypatch.setattr(interactive_topology, "MOST_FRAMES", 2)
    extra = topology_influence_chart(view, None).extra
    assert extra["rounds"] == [1, 30]
    assert extra["ownArrival"] == [1, 1, 1, 2, 3, 3, 2]


def test_peers_stand_where_their_graph_has_them():
    graph = nx.path_graph(3)
    nx.set_node_attributes(graph, {0: (0, 0), 1: (1, 1), 2: (4, 0)}, "pos")
    run = made_run(n=3).replaced(topology=Topology.from_graph(graph))
    peers = topology_influence_chart(ResultsView.of(run), None).data[-2]
    assert (peers["x"], peers["y"]) == ([-1, -0.5, 1], [-0.25, 0.25, -0.25])


@pytest.mark.long
def test_the_page_of_64_peers_and_200_rounds_stays_below_3_megabytes():
    config = SimulationConfig.plain(rounds=200)
    run = simulate(load_topology("torus", n=64), blobs([4] * 64), "logistic", config)
    view = ResultsView.of(run)
    page = report_page(view)
    assert 50 < len(interactive_topology.slider_trace_rows(view.influence())) <= 120
    assert '"pairs":' in page
    assert len(page.encode()) < 3e6


def test_the_smallest_share_never_has_the_colour_of_nothing():
    for n in range(2, 100):
        stops = interactive_topology.influence_colours()
        empty = max(at for at, colour in stops if colour == "var(--unreached)")
        places = 1 - interactive_topology.log_colour_levels(
            np.array([0, 1e-30]), n
        ) / interactive_topology.colour_scale_floor(n)
        assert places[0] < empty < places[1]
