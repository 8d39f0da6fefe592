"""Every built-in plot can be read, also with long names, 30 peers and equal curves.

The checks read what the renderer is really given, and the pixels that it draws.
"""

import re
from dataclasses import replace
from itertools import combinations

import networkx as nx
import numpy as np
import pytest
from dated_requests import KINDS, trained
from generators import generator_outcome
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.colors import to_rgb
from matplotlib.figure import Figure
from matplotlib.text import Text
from networks import blobs
from results.handmade import made_outcome, made_run, three_outcomes
from results.made_sweep import claimed, make_sweep, row

from dfl_unlearn import (
    DpGossip,
    ForgetRequest,
    benchmark,
    compare,
    rank_peers,
    simulate,
    unlearn,
)
from dfl_unlearn.reporting.plots import plot
from dfl_unlearn.reporting.plots.paper.hidden_lines import reveal_hidden_lines
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.sweep_view import SweepView
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.recovery_curve import RecoveryCurve

LONG = "at-peer.influence-unlearning.pinned learning_rate=0.003"
FAMILIES = ("ring", "torus", "barabasi-albert", "hospitals-of-northern-europe.graphml")
EPSILON = "unlearning.0.epsilon"
BUILT_IN = [n for n in plots.names() if plots.get(n).__module__.startswith("dfl_")]
NEED_TRAINING = ("pictures", "influence-course")
NEED_TWIN = ("topology", "influence-hops")
OF_PEER = {"peer": 1}  # made-up outcomes have no twin
ESTIMATED = {"influence-matrix": {"mode": "mixing_power"}}  # nor a training to replay
EVERY_PLOT = [
    *(
        ("crowd", name, OF_PEER if name in NEED_TWIN else ESTIMATED.get(name, {}))
        for name in BUILT_IN
        if name not in NEED_TRAINING
    ),
    ("generator", "pictures", {}),
    ("dated", "influence-course", {}),
    ("sweep", "privacy-utility", {}),
    ("sweep", "front-against-gap", {}),
    ("sweep", "lines", {"axis": "epsilon"}),
    ("sweep", "heat", {}),
    ("sweep", "comparison", {"where": {"epsilon": 1.0}}),
    ("study", "lines", {"axis": "spectral-gap"}),
    ("study", "recovery", {}),
    ("study", "gap-cost", {}),
    ("stream", "requests", {}),
    ("ranking", "ranking", {}),
]
VARIANTS = [
    ("dated", "topology", {}),
    ("dated", "influence-hops", {"metric": "remaining-influence"}),
    ("twins", "accuracy", {}),
    ("twins", "accuracy-bytes", {}),
    ("twins", "epsilon", {}),
    ("crowd", "topology", OF_PEER | {"rounds": [3]}),
    (
        "crowd",
        "topology",
        OF_PEER | {"positions": np.random.default_rng(0).normal(size=(30, 2))},
    ),
    ("crowd", "comparison", {"font": "serif", "font_size": 10}),
    (
        "crowd",
        "topology",
        OF_PEER | {"font": "STIXGeneral", "rounds": [3]},
    ),  # lines far apart
    ("chain", "influence-hops", {}),
    ("chain", "influence-front", {}),
    ("sweep", "privacy-utility", {"overlay": "topology"}),
    ("networks", "topology", {}),
    ("networks", "topology", {"rounds": [3]}),
    ("sweep", "lines", {"axis": "use", "where": {"epsilon": 1.0}}),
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
def twins():
    trainer = DpGossip(noise_multiplier=1.5)
    run = simulate("path", blobs([9, 14, 20]), "logistic", trainer=trainer, rounds=30)
    return dict.fromkeys(("one", "the same", "the same again"), run)


@pytest.fixture(scope="module")
def ranking():
    return rank_peers(simulate("path", blobs([9, 14, 20, 7]), "logistic", rounds=4))


@pytest.fixture(scope="module")
def study():
    return benchmark(
        ["ring", "path"],
        peers=4,
        rounds=4,
        request=ForgetRequest.whole_peer(1),
        protocols=["fine-tune", "retrain"],
        seeds=[0],
    )


@pytest.fixture(scope="module")
def stream(ranking):
    requests = [ForgetRequest.samples(peer, [0, 1]) for peer in (2, 0, 1)]
    return compare(ranking.run, requests, ["fine-tune", "retrain"])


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


def drawn_boxes(figure):
    """Draw the figure, and return the box of each text."""
    boxes, draw = {}, Text.draw

    def watched(text, renderer):
        draw(text, renderer)
        if text.get_visible() and text.get_text().strip():
            boxes[text] = Text.get_window_extent(text, renderer).padded(-0.5)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Text, "draw", watched)
        figure.canvas.draw()
    return boxes


def text_faults(figure, boxes):
    """Texts that are shortened, leave the figure, or overlap by more than a pixel."""
    inside = figure.bbox.count_contains
    cut = [t for t in boxes if "…" in t.get_text() or inside(boxes[t].corners()) < 4]
    return cut + [
        (a, b) for a, b in combinations(boxes, 2) if boxes[a].overlaps(boxes[b])
    ]


def tick_faults(figure, boxes):
    """Axes with equal labels, a single number, or a share outside its range."""
    for axis in (a for axes in figure.axes for a in (axes.xaxis, axes.yaxis)):
        ticks = (t for tick in axis.majorTicks for t in (tick.label1, tick.label2))
        labels = [text.get_text() for text in ticks if text in boxes]
        numbers = [x for x in labels if re.match(r"(uniform:\s)?\N{MINUS SIGN}?\d", x)]
        if len(set(labels)) < len(labels) or len(numbers) == 1:
            yield labels
        if "remain" in axis.get_label_text() or "relative" in axis.get_label_text():
            continue  # a ratio may pass 100 %
        shares = [x.removesuffix(" %").split()[-1] for x in numbers if "%" in x]
        if not all(x[0].isdigit() and float(x) <= 100 for x in shares):
            yield labels


def hidden_lines(figure):
    """Lines of whose colour too few pixels lie along them; a marker does not count."""
    pixels = np.asarray(figure.canvas.buffer_rgba())[::-1, :, :3] / 255
    for axes in (axes for axes in figure.axes if axes.axison):
        for line in axes.lines:
            if line.get_linestyle() == "None" or line.get_linewidth() < 0.85:
                continue  # markers, or a thin guide
            ends = line.get_transform().transform(line.get_path().vertices)
            steps = np.linspace(ends[:-1], ends[1:], 200).reshape(-1, 2)
            steps = steps[[axes.bbox.contains(*point) for point in steps]]
            x, y = np.unique(steps.astype(int), axis=0).T
            own = 1 - np.array(to_rgb(line.get_color()))
            if len(x) < 60 or line.get_alpha() or not own.any():
                continue
            # A line may be moved by a pixel, and is blended with the white below it.
            seen = 1 - pixels[[y - 1, y, y + 1], x]
            strength = seen @ own / (own @ own)
            error = np.abs(seen - strength[..., None] * own).max(axis=2)
            is_own = (error < 0.06) & (strength > 0.5) & (strength < 1.1)
            if is_own.any(axis=0).mean() < 0.08:
                yield axes.get_ylabel(), line.get_label(), line.get_color()


def faults(figure):
    boxes = drawn_boxes(figure)
    assert len(boxes) > 5
    return [
        *text_faults(figure, boxes),
        *tick_faults(figure, boxes),
        *hidden_lines(figure),
    ]


@pytest.mark.long
@pytest.mark.parametrize(("source", "name", "options"), EVERY_PLOT + VARIANTS)
def test_every_plot_is_legible_in_a_column(source, name, options, request):
    figure = plot(request.getfixturevalue(source), name, size="column", **options)
    assert faults(figure) == []
    assert figure.get_figwidth() == 3.3
    assert len(figure.frame()) > 2


@pytest.mark.long
@pytest.mark.matrix(every=6)
@pytest.mark.parametrize("size", ["page", None])
@pytest.mark.parametrize(("source", "name", "options"), EVERY_PLOT + VARIANTS)
def test_every_plot_is_legible_when_wide(source, name, options, size, request):
    figure = plot(request.getfixturevalue(source), name, size=size, **options)
    assert faults(figure) == []
    assert size is None or figure.get_figwidth() == 6.9


@pytest.mark.parametrize(
    "spoil",
    [
        lambda axes: axes.plot([0, 1], color="#e69f00"),
        lambda axes: axes.set_yticks([0.5]),
        lambda axes: axes.set_yticks([0.2, 0.8], ["93 %", "93 %"]),
        lambda axes: axes.set_yticks([0.2, 0.8], ["100 %", "102 %"]),
        lambda axes: [axes.text(0.5, 0.2, word) for word in ("one", "two")],
    ],
)
def test_the_checks_find_each_kind_of_fault(spoil):
    figure = FigureCanvasAgg(Figure()).figure
    axes = figure.subplots()
    axes.plot([0, 1], color="#0072b2")
    assert faults(figure) == []
    spoil(axes)
    assert len(faults(figure)) == 1


@pytest.mark.long
def test_equal_runs_are_hidden_without_stripes(twins):
    figure = plot(twins, "accuracy")
    for stripes in list(figure.axes[0].patches):
        stripes.remove()
    assert [label for _, label, _ in faults(figure)] == ["one", "the same"]


def test_a_marker_shows_around_one_that_hides_it():
    axes = Figure().subplots()
    lines = [axes.plot(x, 1, "o", markersize=5)[0] for x in (1, 1, 1, 2)]
    reveal_hidden_lines(axes, lines)
    lowest, middle, top, apart = (line.get_markersize() for line in lines)
    assert lowest - 3 > middle > top + 3
    assert top == apart == 5


def test_a_marker_shows_inside_another_shape_of_its_colour():
    axes = Figure().subplots()
    marks = [(1, "bo"), (1, "b^"), (2, "bo"), (2, "r^")]
    lines = [axes.plot(x, 1, style)[0] for x, style in marks]
    reveal_hidden_lines(axes, lines)
    assert [line.get_markeredgecolor() for line in lines] == ["b", "white", "b", "r"]


@pytest.mark.parametrize("fill", ["white", "none"])
def test_a_hollow_marker_keeps_its_outline_on_another_hollow_one(fill):
    axes = Figure().subplots()
    lines = [axes.plot(1, 1, style, mfc=fill)[0] for style in ("bo", "r^")]
    reveal_hidden_lines(axes, lines)
    assert [line.get_markeredgecolor() for line in lines] == ["b", "r"]


@pytest.mark.long
@pytest.mark.parametrize(("name", "which"), [("recovery", "y"), ("gap-cost", "y")])
def test_a_metric_has_one_scale_in_all_settings(study, name, which):
    limits = [getattr(axes, f"get_{which}lim")() for axes in plot(study, name).axes]
    half = len(limits) // 2
    assert limits[:half] == limits[half:] != []


@pytest.mark.long
def test_the_bars_of_a_cost_have_one_scale_in_all_settings(study):
    figure = plot(study, "comparison", metrics=["cost-payload-bytes"])
    widths = np.array([bar.get_width() for bar in figure.axes[0].patches])
    means = figure.frame()["mean"]
    assert figure.frame()["setting"].nunique() > 1
    np.testing.assert_allclose(widths / widths.max(), means / means.max())


@pytest.mark.long
def test_a_plot_over_the_spectral_gap_names_its_graphs(study):
    figure = plot(study, "lines", axis="spectral-gap")
    boxes, (axes,) = drawn_boxes(figure), figure.axes
    frame = study.to_frame()
    gaps = dict(zip(frame["topology"], frame["spectral-gap"], strict=True))
    named = {text.get_text(): boxes[text].intervalx.mean() for text in axes.texts}
    places = {name: axes.transData.transform((x, 0))[0] for name, x in gaps.items()}
    assert named == pytest.approx(places, abs=3)


@pytest.mark.long
def test_a_height_without_room_is_found_and_told(crowd, tmp_path, caplog):
    plot(crowd, size="column").save(tmp_path / "free.pdf")
    assert not caplog.text
    figure = plot(crowd, size=(3.3, 1.5))
    assert faults(figure)
    figure.save(tmp_path / "low.pdf")
    assert "labels are clipped or overlap" in caplog.text
