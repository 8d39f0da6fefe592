"""Several topologies in one figure, and the layout of a grid."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest
from matplotlib.colors import LogNorm, to_hex
from results.made_sweep import claimed, make_sweep, row

from dfl_unlearn import Topology, load_topology, plot
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.reporting.results.method_styles import method_styles
from dfl_unlearn.reporting.scales.colours import INFLUENCE
from dfl_unlearn.reporting.scales.layouts import edge_segments, node_positions
from dfl_unlearn.tracing.influence_trace import mixing_power

EPSILON = "unlearning.0.epsilon"


def trace(name, n=12, source=5, rounds=20):
    network = load_topology(name, n=n)
    return replace(mixing_power(network, source, rounds), topology=network)


def texts(figure):
    found = figure.findobj(lambda artist: hasattr(artist, "get_text"))
    return [artist.get_text().replace("\n", " ") for artist in found]


@pytest.mark.parametrize("shape", [(3, 3), (3, 4), (6, 3), (2, 5)])
@pytest.mark.parametrize("periodic", [False, True])
def test_a_grid_is_drawn_row_by_row_without_hidden_edges(shape, periodic):
    network = Topology.from_graph(nx.grid_2d_graph(*shape, periodic=periodic))
    places = node_positions(network, 0)
    step = 2 / (max(shape) - 1)
    cells = (places - places[0]) / step * (1, -1)
    np.testing.assert_allclose(cells[:, ::-1], [*np.ndindex(shape)], atol=1e-12)
    lengths = np.linalg.norm(np.diff(edge_segments(network, places), axis=1), axis=2)
    inner = nx.grid_2d_graph(*shape).number_of_edges()
    stubs = 2 * (len(network.edges) - inner)
    np.testing.assert_allclose(lengths[:, 0] / step, [1] * inner + [0.6] * stubs)


@pytest.mark.parametrize("name", ["ring", "path", "complete"])
def test_other_graphs_are_no_grid_and_keep_their_edges(name):
    network = load_topology(name, n=12)
    places = node_positions(network, 0)
    assert len(np.unique(places[:, 0].round(6))) > 6
    np.testing.assert_array_equal(edge_segments(network, places), places[network.edges])


def two_communities(seed):
    graph = nx.planted_partition_graph(2, 10, 0.9, 0.05, seed=seed)
    return nx.compose(graph, nx.path_graph([0, 10])), 10


@pytest.mark.parametrize(
    ("graph", "size"),
    [
        (nx.barbell_graph(6, 1), 6),
        (nx.barbell_graph(4, 0), 4),
        (nx.barbell_graph(55, 0), 55),
        *map(two_communities, range(3)),
    ],
)
def test_communities_are_drawn_apart_whatever_their_numbers(graph, size):
    order = np.random.default_rng(0).permutation(len(graph))
    shuffled = nx.empty_graph(len(graph))
    shuffled.add_edges_from(order[np.array(graph.edges)].tolist())
    places = node_positions(Topology.from_graph(shuffled), 0)[order]
    one, other = places[:size], places[-size:]
    across = other.mean(axis=0) - one.mean(axis=0)
    assert (one @ across).max() < (other @ across).min()


@pytest.mark.parametrize("name", ["ring", "complete", "exponential"])
def test_a_graph_that_looks_the_same_from_every_peer_is_a_circle(name):
    places = node_positions(load_topology(name, n=11), 0)
    np.testing.assert_allclose(np.hypot(*places.T), 1)


@pytest.mark.long
def test_topologies_share_their_rounds_and_colour_scale():
    traces = {"ring": trace("ring", n=16), "torus": trace("torus", n=9, rounds=10)}
    figure = plot([*traces.values()], "topology")
    frame = figure.frame()
    rounds = frame.groupby("topology")["round"].unique()
    assert list(rounds["ring"]) == list(rounds["torus"])
    assert (len(rounds["ring"]), rounds["ring"][-1]) == (4, 10)
    panels = iter(figure.axes)
    for one in traces.values():
        for t in rounds["ring"]:
            shares = np.sort(one.shares()[one.rounds == t][0])
            visible = shares > 0.02 / 16
            colours = next(panels).collections[1].get_facecolor()[visible]
            expected = INFLUENCE(LogNorm(0.02 / 16, 1)(shares[visible]))
            np.testing.assert_allclose(colours, expected)
    assert {"ring", "torus"} <= set(texts(figure))
    assert not any("uniform" in text for text in texts(figure))


@pytest.mark.long
def test_headings_show_what_differs_between_the_topologies():
    estimate = trace("ring")
    exact = replace(trace("star", source=2), mode="exact")
    words = texts(plot({"$a$": estimate, "b": exact}, "topology", rounds=[2]))
    assert r"\$a\$: peer 5 (estimated from the mixing weights)" in words
    assert "b: peer 2" in words
    words = texts(plot([estimate, estimate], "topology", rounds=[2]))
    assert {"ring", "ring (2)", "uniform: 8.33 %"} <= set(words)


def test_a_round_that_one_topology_lacks_is_rejected():
    with pytest.raises(InvalidArgumentError, match=r"^rounds: .* to 5, got 9"):
        plot([trace("ring"), trace("torus", rounds=5)], "topology", rounds=[9])


def sweep(root, losses, sizes=(9,)):
    def rows(point, seed):
        level = 0.9 - losses[point["topology.use"]] - point["topology.n"] / 1000
        after = row("test-accuracy", level - 0.1 / point[EPSILON], protocol="rr-du")
        return [after, row("test-accuracy", level, protocol="rr-du", world="reference")]

    def attempts(point, seed):
        status = "heuristic" if point["topology.use"] == "star" else "certified"
        return [({"use": "rr-du"}, claimed(point[EPSILON], status))]

    axes = {"topology.use": [*losses], "topology.n": [*sizes], EPSILON: [1.0, 2.0]}
    return make_sweep(root / "made", axes, rows, (0,), attempts=attempts)


@pytest.mark.long
@pytest.mark.parametrize("loss", [0.0, 0.2])
def test_an_overlay_keeps_the_colour_and_the_status_of_a_protocol(loss, tmp_path):
    root = sweep(tmp_path, {"ring": 0.0, "star": loss}, sizes=(10, 20))
    figure = plot(root, "privacy-utility", overlay="topology")
    titles = [axes.get_title(loc="left") for axes in figure.axes]
    assert titles == ["peers = 10", "peers = 20"]
    lines = figure.axes[0].lines
    ring, star = (line for line in lines if line.get_linestyle() == "None")
    np.testing.assert_allclose(ring.get_ydata(), [0.79, 0.84])
    np.testing.assert_allclose(star.get_ydata(), [0.79 - loss, 0.84 - loss])
    colour = method_styles(["rr-du"])["rr-du"].colour
    assert ring.get_mec() == star.get_mec() == colour
    assert ring.get_marker() != star.get_marker()
    assert [to_hex(ring.get_mfc()), star.get_mfc()] == [colour, "#ffffff"]
    retrained = {x.get_linestyle(): x.get_ydata()[0] for x in lines if x.zorder == 1}
    assert retrained == pytest.approx({"-": 0.89, "--": 0.89 - loss})
    legend = [text.get_text() for text in figure.legends[0].texts]
    assert legend[:3] == ["ring", "star", "rr-du (certified)"]


@pytest.mark.long
def test_an_overlay_needs_an_axis_with_few_values(tmp_path):
    root = sweep(tmp_path, {"ring": 0.0}, sizes=range(3, 10))
    with pytest.raises(InvalidArgumentError, match=r"^overlay: .* has topology, peers"):
        plot(root, "privacy-utility", overlay="graph")
    with pytest.raises(InvalidArgumentError, match="at most 6 values, got 7"):
        plot(root, "privacy-utility", overlay="n")
