"""The names beside the nodes of a topology cannot be taken for one another."""

import networkx as nx
import numpy as np
import pytest
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.text import Text
from networks import blobs

import dfl_unlearn as dfl

pytestmark = pytest.mark.long


@pytest.mark.parametrize("first", range(0, 60, 12))
def test_no_line_to_a_node_runs_under_a_name(first):
    novel = nx.les_miserables_graph()
    reached = list(nx.bfs_tree(novel, list(novel)[first]))
    graph = nx.Graph([(a, b) for a, b in novel.edges if {a, b} <= {*reached[:12]}])
    run = dfl.simulate(graph, blobs([20] * 12), "logistic", rounds=8)
    figure = dfl.plot(run, "topology", peer=reached[0], size="page")
    FigureCanvasAgg(figure).draw()
    axes = figure.axes[0]
    names = [text for text in axes.texts if text.get_text() in graph]
    assert len(names) >= 10
    assert axes.lines
    for line in axes.lines:
        ends = axes.transData.transform(line.get_xydata())
        for name in names:
            inner = Text.get_window_extent(name).padded(-2)
            assert not inner.count_contains(np.linspace(*ends, 50)), name.get_text()


def test_the_caption_lists_the_peers_that_a_narrow_matrix_cannot_name():
    graph = nx.florentine_families_graph()
    run = dfl.simulate(graph, blobs([10] * 15), "logistic", rounds=2)
    figure = dfl.plot(dfl.influence(run), size="column")
    assert len(figure.axes[0].get_yticks()) < 15
    assert ", ".join(graph) in figure.caption
