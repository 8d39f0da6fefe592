"""No label is cut or overlaps another, at both widths, with long names and 30 peers.

The boxes are those of the texts that the renderer is really given.
"""

from dataclasses import replace
from itertools import combinations

import networkx as nx
import numpy as np
import pytest
from dated_requests import KINDS, trained
from generators import generator_outcome
from matplotlib.text import Text
from results.handmade import made_outcome, made_run, three_outcomes
from results.made_sweep import claimed, make_sweep, row

from dfl_unlearn import unlearn
from dfl_unlearn.reporting.plots import plot
from dfl_unlearn.reporting.plots.paper.figure import render
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.sweep_view import SweepView
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.recovery_curve import RecoveryCurve

pytestmark = pytest.mark.long

LONG = "at-peer.influence-unlearning.pinned learning_rate=0.003"
FAMILIES = ("ring", "torus", "barabasi-albert", "hospitals-of-northern-europe.graphml")
EPSILON = "unlearning.0.epsilon"
BUILT_IN = [n for n in plots.names() if plots.get(n).__module__.startswith("dfl_")]
NEED_TRAINING = ("pictures", "influence-course")
FIGURES = [
    *(("crowd", name, {}) for name in BUILT_IN if name not in NEED_TRAINING),
    ("generator", "pictures", {}),
    ("dated", "influence-course", {}),
    ("crowd", "topology", {"rounds": [3]}),
    ("crowd", "topology", {"positions": np.random.default_rng(0).normal(size=(30, 2))}),
    ("crowd", "comparison", {"font": "serif", "font_size": 10}),
    ("crowd", "topology", {"font": "STIXGeneral", "rounds": [3]}),  # lines far apart
    ("chain", "influence-hops", {}),
    ("chain", "influence-front", {}),
    ("sweep", "privacy-utility", {}),
    ("sweep", "privacy-utility", {"overlay": "topology"}),
    ("networks", "topology", {}),
    ("networks", "topology", {"rounds": [3]}),
    ("sweep", "front-against-gap", {}),
    ("sweep", "lines", {"axis": "epsilon"}),
    ("sweep", "lines", {"axis": "use", "where": {"epsilon": 1.0}}),
    ("sweep", "heat", {}),
    ("sweep", "comparison", {"where": {"epsilon": 1.0}}),
]


@pytest.fixture(scope="module")
def networks():
    return dict(zip(FAMILIES[1:], map(made_run, (6, 9, 12)), strict=True))


@pytest.fixture(scope="module")
def crowd():
    names = tuple(f"University Hospital of Wolverhampton {k}" for k in range(30))
    network = Topology.from_graph(nx.barabasi_albert_graph(30, 2, seed=0), labels=names)
    run = made_run(n=30).replaced(topology=network)
    losses = np.random.default_rng(0).uniform(0.1, 1, (5, 30))
    curve = RecoveryCurve(
        rounds=np.arange(5),
        test_accuracy=losses[:, 0],
        forget_accuracy=losses[:, 1],
        attack_success=losses[:, 2],
        test_samples=10,
        peers=16,
    )
    last = made_outcome(run, "rr-du", "certified_conditional")
    last = replace(last, trace={"peers_forget_loss": losses}, recovery=curve)
    view = ResultsView.of([*three_outcomes(run), last])
    vars(view)["labels"] = (*view.labels[:-1], LONG)
    return view


@pytest.fixture(scope="module")
def generator():
    view = ResultsView.of(generator_outcome())
    vars(view)["labels"] = (LONG,)
    return view


@pytest.fixture(scope="module")
def dated():
    names = ("retrain", "newton-fisher", "fine-tune")
    view = ResultsView.of([unlearn(trained(), KINDS["peer"], name) for name in names])
    vars(view)["labels"] = (*view.labels[:-1], LONG)
    return view


@pytest.fixture(scope="module")
def chain():
    network = Topology.from_graph(nx.path_graph(30))
    return made_run(n=30, record=False).replaced(topology=network)


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    claims = {"newton-fisher": "certified_conditional", LONG.split()[0]: "heuristic"}

    def rows(point, seed):
        gap = 0.01 * 3 ** FAMILIES.index(point["topology.use"])
        score = 0.6 + gap - 0.001 / point[EPSILON] + 0.02 * seed
        found = [
            row("test-accuracy", score - 0.01 * k, protocol=name)
            for k, name in enumerate(claims)
        ]
        network = {"spectral-gap": gap, "front-time": 1 / gap, "effective-spread": 9}
        same = {"world": "before", "protocol": "newton-fisher"}
        return found + [row(*pair, **same) for pair in network.items()]

    root = make_sweep(
        tmp_path_factory.mktemp("sweep") / "made",
        {"topology.use": list(FAMILIES), EPSILON: [0.0125, 0.015, 1.0, 10.0]},
        rows,
        seeds=(0, 1),
        attempts=lambda point, _: [
            ({"use": name}, claimed(point[EPSILON], status))
            for name, status in claims.items()
        ],
        config=lambda point, _: {"topology": {"use": point["topology.use"]}},
    )
    return SweepView.open(root)


def faults(figure):
    """Texts that are shortened, leave the figure, or overlap by more than a pixel."""
    boxes, draw = {}, Text.draw

    def watched(text, renderer):
        draw(text, renderer)
        if text.get_visible() and text.get_text().strip():
            boxes[text] = Text.get_window_extent(text, renderer).padded(-0.5)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Text, "draw", watched)
        render(figure)
    assert len(boxes) > 5
    inside = figure.bbox.count_contains
    cut = [t for t in boxes if "…" in t.get_text() or inside(boxes[t].corners()) < 4]
    return cut + [
        (a, b) for a, b in combinations(boxes, 2) if boxes[a].overlaps(boxes[b])
    ]


@pytest.mark.matrix
@pytest.mark.parametrize(("size", "inches"), [("column", 3.3), ("page", 6.9)])
@pytest.mark.parametrize(("source", "name", "options"), FIGURES)
def test_every_label_has_its_own_place(source, name, options, size, inches, request):
    figure = plot(request.getfixturevalue(source), name, size=size, **options)
    assert faults(figure) == []
    assert figure.get_figwidth() == inches
    # That figure has a row for each evaluation and no others; the crowd has three.
    assert len(figure.frame()) > (2 if name == "accuracy-bytes" else 3)


def test_a_height_without_room_is_found_and_told(crowd, tmp_path, caplog):
    plot(crowd, size="column").save(tmp_path / "free.pdf")
    assert not caplog.text
    figure = plot(crowd, size=(3.3, 1.5))
    assert faults(figure)
    figure.save(tmp_path / "low.pdf")
    assert "labels are clipped or overlap" in caplog.text
