import itertools
from dataclasses import replace
from typing import get_args

import networkx as nx
import numpy as np
import pytest
from results.handmade import made_outcome, made_run, three_outcomes

import dfl_unlearn as dfl
from dfl_unlearn import Topology
from dfl_unlearn._core.stats import format_bytes, format_count
from dfl_unlearn.accounting.certificate import Status
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import (
    InvalidArgumentError,
    MissingInputError,
    StoreWriteError,
    UnknownNameError,
)
from dfl_unlearn.reporting.figure_data.training import peer_ranges
from dfl_unlearn.reporting.plots import draw, plot, save_figures
from dfl_unlearn.reporting.plots._style import escape_label, separate_labels
from dfl_unlearn.reporting.plots.method_marks import method_bar
from dfl_unlearn.reporting.plots.paper.figure import render
from dfl_unlearn.reporting.plots.paper.text_wrapping import wrap_to_width
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.plots.topology import select_snapshot_rows
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.scales.colours import CURVES, INFLUENCE
from dfl_unlearn.reporting.scales.layouts import node_positions
from dfl_unlearn.tracing.influence_trace import mixing_power


@pytest.fixture(scope="module")
def view():
    return ResultsView.of(three_outcomes(made_run(n=6)))


def texts(figure):
    return [t.get_text() for t in figure.findobj(lambda a: hasattr(a, "get_text"))]


@pytest.mark.long
def test_figures_are_saved_under_their_names_in_every_format(view, tmp_path):
    formats = ("png", "svg", "pdf")
    paths = save_figures(view, tmp_path / "figures", ["accuracy", "topology"], formats)
    assert [p.name for p in paths] == [
        f"{name}.{format}" for name in ("accuracy", "topology") for format in formats
    ]
    assert paths[0].read_bytes().startswith(b"\x89PNG")
    assert b"<svg" in paths[1].read_bytes()
    assert paths[2].read_bytes().startswith(b"%PDF")
    assert sorted(p.name for p in (tmp_path / "figures").iterdir()) == sorted(
        p.name for p in paths
    )


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("format", ["png", "svg", "pdf"])
def test_equal_figures_give_equal_bytes(view, format):
    one, two = (render(draw("methods", view), format) for _ in range(2))
    assert one == two
    assert one != render(draw("consensus", view), format)


def test_a_pdf_holds_its_fonts_as_truetype_and_no_date(view):
    pdf = render(draw("methods", view), "pdf")
    assert b"/Subtype /Type0" in pdf or b"/FontFile2" in pdf
    assert b"/Type3" not in pdf
    for stamp in (b"CreationDate", b"ModDate", b"matplotlib"):
        assert stamp not in pdf


@pytest.mark.long
def test_all_leaves_out_what_has_no_input_and_a_named_plot_says_why(tmp_path):
    alone = ResultsView.of(made_run(history=False))
    names = [p.stem for p in save_figures(alone, tmp_path)]
    assert "topology" in names
    assert not {"accuracy", "consensus", "methods"} & set(names)
    with pytest.raises(MissingInputError, match="methods: needs at least one outcome"):
        save_figures(alone, tmp_path, ["methods"])
    with pytest.raises(MissingInputError, match="accuracy: needs the run's training"):
        save_figures(alone, tmp_path, ["accuracy"])


def test_a_wrong_name_or_format_or_place_is_refused(view, tmp_path):
    with pytest.raises(UnknownNameError, match="did you mean 'topology'"):
        save_figures(view, tmp_path, ["topologie"])
    with pytest.raises(InvalidArgumentError, match=r"give \['topology'\]"):
        save_figures(view, tmp_path, "topology")
    with pytest.raises(InvalidArgumentError, match="format: must be one of png, svg"):
        save_figures(view, tmp_path, ["topology"], ("gif",))
    (tmp_path / "file").write_text("x")
    with pytest.raises(StoreWriteError, match="must be writable"):
        save_figures(view, tmp_path / "file", ["topology"])


def test_names_cannot_become_formulas_or_hide_letters():
    assert escape_label("cost $x$ \x1b[31m\u202e") == r"cost \$x\$ [31m"
    assert len(escape_label("x" * 99)) == 40


@pytest.mark.long
def test_a_hostile_name_is_drawn_as_it_is_written(drawn_texts):
    graph = nx.cycle_graph([f"$\\frac{{${k}" for k in range(3)])
    run = replace(made_run(n=3), topology=Topology.from_graph(graph, name="$\\frac{$"))
    outcome = made_outcome(run, "fine-tune", None)
    # These need a generator, or a run that can be trained again.
    others = {"pictures", "influence-course", "influence-matrix"}
    for name in sorted({*plots.names()} - others):
        draw(name, ResultsView.of(outcome)).canvas.draw()
    plot(run, "influence-matrix", mode="mixing_power").canvas.draw()
    named = [text for text in drawn_texts if "frac{" in text]
    assert named
    assert all("$\\frac{$" in text for text in named)


def test_a_heuristic_result_never_looks_like_a_certified_one():
    bars = {
        status: method_bar("#0072b2", GuaranteeStatement.of_status(status))
        for status in get_args(Status)
    }
    assert bars["heuristic"]["hatch"]
    assert not bars["certified"]["hatch"]
    assert [s for s in bars if bars[s]["facecolor"] == "#0072b2"] == [
        "exact",
        "certified",
    ]
    assert bars["heuristic"]["facecolor"] == "#ffffff"
    assert bars["certified_conditional"]["facecolor"] != "#ffffff"


def test_the_heuristic_bar_is_hatched_and_named(view):
    figure = draw("comparison", view)
    hatched = [p for axes in figure.axes for p in axes.patches if p.get_hatch()]
    assert {p.get_hatch() for p in hatched} == {"////////"}
    keys = set(texts(draw("methods", view)))
    assert {"certified", "heuristic or no certificate"} <= keys


def test_the_influence_scale_darkens_steadily():
    colours = INFLUENCE(np.linspace(0, 1, 64))[:, :3]
    linear = np.where(
        colours <= 0.04045, colours / 12.92, ((colours + 0.055) / 1.055) ** 2.4
    )
    luminance = linear @ [0.2126, 0.7152, 0.0722]
    assert (np.diff(luminance) < 0).all()


def test_neighbouring_curves_differ_in_colour():
    assert len(set(CURVES)) == len(CURVES)


def test_the_first_round_of_influence_and_the_last_round_are_shown():
    run = made_run(n=12)
    trace = mixing_power(run.topology, 3, 200)
    rows = select_snapshot_rows(trace, 5)
    assert rows[0] == 0
    assert rows[-1] == 199
    assert len(rows) == 5
    assert rows == sorted(rows)
    assert select_snapshot_rows(mixing_power(run.topology, 3, 1), 5) == [0]
    assert select_snapshot_rows(mixing_power(run.topology, 3, 3), 5) == [0, 1, 2]


def test_a_ring_is_a_circle_with_the_requester_on_top():
    places = node_positions(made_run(n=8).topology, top=3)
    np.testing.assert_allclose(places[3], [0, 1], atol=1e-12)
    np.testing.assert_allclose(np.hypot(*places.T), 1.0, rtol=1e-12)


def test_the_layout_is_the_same_every_time():
    network = made_run(n=20, kind="hubs").topology
    np.testing.assert_array_equal(
        node_positions(network, 0), node_positions(network, 0)
    )


@pytest.mark.parametrize("seed", range(5))
def test_labels_move_apart_and_keep_their_order(seed):
    values = np.random.default_rng(seed).uniform(0, 1, 7)
    placed = separate_labels(values, 0.1, 0.0, 1.0)
    order = np.argsort(values)
    assert (np.diff(placed[order]) >= 0.1 - 1e-12).all()
    assert placed.min() >= -1e-12
    assert placed.max() <= 1 + 1e-12


@pytest.mark.parametrize("at", [0.0, 0.5, 1.0])
def test_a_crowd_of_labels_stays_between_the_ends(at):
    placed = separate_labels(np.array([0.2, *[at] * 18, 0.9]), 0.05, 0.0, 0.96)
    assert placed.min() >= -1e-12
    assert placed.max() <= 0.96 + 1e-12
    assert (np.diff(np.sort(placed)) >= 0.05 - 1e-12).all()


def test_counts_are_shortened():
    assert [format_count(x) for x in (7, 1234, 5.6e6, 2e9)] == [
        "7",
        "1.23 k",
        "5.6 M",
        "2 G",
    ]


@pytest.mark.parametrize("n", [65, pytest.param(1000, marks=pytest.mark.slow)], ids=str)
def test_a_large_network_is_drawn_as_dots(n):
    run = made_run(n=n, kind="hubs", record=False, history=False)
    figure = draw("topology", ResultsView.of(run))
    names = set(texts(figure))
    assert 1 <= sum(map(str.isdecimal, names)) <= 1 + 3 * 6  # the most affected
    assert "round 30" in names


def test_peers_of_a_small_network_are_numbered():
    run = made_run(n=30, kind="hubs", record=False, history=False)
    names = texts(draw("topology", ResultsView.of(run)))
    panels = sum(name.startswith("round ") for name in names)
    assert names.count("17") == names.count("29") == panels == 6


def test_only_what_no_message_can_reach_is_white_in_the_heat_map():
    view = ResultsView.of(made_run(n=12, record=False))
    (mesh,) = draw("influence-heatmap", view).axes[0].collections
    trace = view.influence()
    order = np.argsort(trace.hops, kind="stable")
    shown = np.ma.getmaskarray(mesh.get_array())
    columns = [round(x) - 1 for x in mesh.get_coordinates()[0, :-1, 0]]
    outside = trace.rounds[columns][None, :] < trace.hops[order][:, None]
    np.testing.assert_array_equal(shown, outside)


def test_bytes_have_one_form_of_unit():
    shown = [format_bytes(count) for count in (0, 7, 999, 1200, 773_000, 2.5e6, 3e9)]
    assert shown == ["0 B", "7 B", "999 B", "1.2 kB", "773 kB", "2.5 MB", "3 GB"]


def test_a_long_name_keeps_what_tells_it_apart():
    name = "at-peer.influence-unlearning"
    assert wrap_to_width(f"{name} r0", 1.85, 9) == f"{name}\nr0"
    assert (
        wrap_to_width(f"{name}.delta", 1.2, 9) == "at-peer.influence-\nunlearning.delta"
    )
    assert wrap_to_width(escape_label("$$$"), 0.1, 9).split() == [r"\$"] * 3


def many_trials():
    run = made_run(n=6)
    requests = [
        ForgetRequest.samples(peer=p, indices=[1], request_id=f"r{p}") for p in range(6)
    ]
    return ResultsView.of([o for r in requests for o in three_outcomes(run, request=r)])


def test_the_legend_of_many_trials_stays_inside_the_figure():
    figure = draw("consensus", many_trials())
    figure.canvas.draw()
    (legend,) = figure.legends
    assert len(legend.get_texts()) == 19
    assert legend.get_window_extent().y0 >= 0


@pytest.mark.long
@pytest.mark.parametrize("name", ["accuracy", "methods"])
def test_names_of_many_trials_do_not_overlap(name):
    view = many_trials()
    figure = draw(name, view)
    figure.canvas.draw()
    axes = max(figure.axes, key=lambda a: len(a.get_yticklabels()))
    boxes = [t.get_window_extent() for t in axes.get_yticklabels() if t.get_text()]
    assert len(boxes) >= len(view.outcomes)
    boxes.sort(key=lambda box: box.y0)
    assert all(a.y1 <= b.y0 for a, b in itertools.pairwise(boxes))


def test_figures_name_peers_with_letters_that_their_font_has():
    from dfl_unlearn.reporting.plots._style import peer_label

    labels = ("bob", "José", "東京", "한", "4")
    assert [peer_label(labels, peer) for peer in range(5)] == [
        "bob",
        "José",
        "2",
        "3",
        "4",
    ]


@pytest.mark.long
def test_every_request_has_a_retrained_network_of_its_own():
    data = dfl.PeerData.load("digits", peers=4, partition="dirichlet")
    run = dfl.simulate("path", data, "logistic", rounds=3)
    requests = [ForgetRequest.whole_peer(k, request_id=f"r{k}") for k in (1, 2)]
    outcomes = [dfl.unlearn(run, x, "fine-tune", reference=True) for x in requests]
    shown = peer_ranges(ResultsView.of(outcomes), "test-accuracy")
    means = {one.name: one.mean for one in shown}
    assert len(means) == 6
    for name, outcome in zip(("r1", "r2"), outcomes, strict=True):
        expected = outcome.reference.history.accuracy[-1].mean()
        assert means[f"retrained {name}"] == pytest.approx(expected)
    assert means["retrained r1"] != means["retrained r2"]
