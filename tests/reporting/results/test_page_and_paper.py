"""What plotly is given for a page is what matplotlib has drawn for paper."""

import base64
import json
import re
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from results.handmade import certificate, made_run, three_outcomes
from results.made_sweep import claimed, make_sweep, row
from results.sweep_samples import NEWTON, network_sweep, privacy_sweep, recovery_sweep

import dfl_unlearn as dfl
from dfl_unlearn.reporting.plots import draw, plot
from dfl_unlearn.reporting.plots.paper.figure import filled
from dfl_unlearn.reporting.plots.sweeps import axis_lines, privacy_utility
from dfl_unlearn.reporting.report import report_page
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.sweep_view import SweepView

EPSILON = "unlearning.0.epsilon"


def same(on_page, on_paper, rtol=1e-4):
    """A page keeps five digits, and null for NaN."""
    on_page, on_paper = (np.array(v, dtype=float) for v in (on_page, on_paper))
    assert on_page.size
    assert on_page.shape == on_paper.shape
    np.testing.assert_allclose(on_page, on_paper, rtol=rtol, atol=1e-12)


def given(page, name):
    """The JSON values that follow an id on a page."""
    return json.loads(re.search(rf'id="{name}".*?>(\{{".*?)</script>', page, re.S)[1])


def marked(axes):
    return [line for line in axes.lines if line.get_marker() not in ("None", "")]


def in_training(name, view):
    """A page shows the influence of the whole peer in training."""
    return plot(view.run, name, peer=view.source_peer)


def both(root, entry):
    sweep = SweepView.open(root)
    return report_page(sweep), filled(partial(entry, sweep))


@pytest.fixture(scope="module")
def view():
    *others, last = three_outcomes(made_run(n=6))
    losses, change = np.random.default_rng(0).uniform(0.1, 1, (2, 5, 6))
    change[0] = np.eye(6)[1]
    trace = {"peers_forget_loss": losses, "peers_change": change}
    return ResultsView.of([*others, replace(last, trace=trace)])


@pytest.fixture(scope="module")
def page(view):
    return report_page(view)


@pytest.mark.parametrize(
    ("chart", "name", "panel"),
    [
        ("consensus", "consensus", 0),
        ("influence-hops", "influence-hops", 0),
    ],
)
def test_curves_have_the_same_names_and_points(view, page, chart, name, panel):
    axes = (in_training if "influence" in name else draw)(name, view).axes[panel]
    traces = sorted(given(page, chart)["data"], key=lambda trace: trace["name"])
    lines = sorted(axes.lines, key=lambda line: line.get_label())
    for trace, line in zip(traces, lines, strict=True):
        assert trace["name"] == line.get_label()
        same(trace["y"], line.get_ydata())
        across = line.get_transform() is not axes.transData
        same(trace["x"], axes.get_xlim() if across else line.get_xdata())


def test_training_has_the_same_mean_and_band(view, page):
    left, _ = draw("accuracy", view).axes
    worst, best, mean, _ = given(page, "accuracy")["data"]
    same(mean["y"], view.run.history.accuracy.mean(axis=1))
    same([mean["x"], mean["y"]], left.lines[0].get_data())
    band = left.collections[0].get_paths()[0].vertices[:, 1]
    same(np.unique(worst["y"] + best["y"]), np.unique(band))


def test_influence_arrives_in_the_same_rounds(view, page):
    (axes,) = in_training("influence-front", view).axes
    drawn = [dots.get_offsets().T for dots in axes.collections]
    drawn.append(axes.lines[0].get_data())
    for trace, points in zip(
        given(page, "influence-front")["data"], drawn, strict=True
    ):
        same([trace["x"], trace["y"]], points)


def test_heat_maps_have_the_same_cells(view, page):
    (mesh,) = in_training("influence-heatmap", view).axes[0].collections
    chart = given(page, "influence-heatmap")
    same(chart["data"][0]["x"], mesh.get_coordinates()[0, :, 0])
    extra, drawn = chart["extra"], mesh.get_array().filled(0).ravel()
    levels = np.frombuffer(base64.b64decode(extra["cells"]), np.uint8)
    shares = extra["low"] ** (1 - (levels - 1.0) / extra["levels"]) * (levels > 0)
    same(shares, np.maximum(drawn, extra["low"]) * (drawn > 0), rtol=0.012)  # one byte


def test_methods_have_the_same_colours_and_only_certified_ones_are_full(view, page):
    markers = [trace["marker"] for trace in given(page, "consensus")["data"][1:]]
    colours = [marker["line"]["color"] for marker in markers]
    assert colours[0] == colours[1] != colours[2]  # two are variants of one protocol
    assert [m["color"] for m in markers] == [colours[0], *["var(--paper)"] * 2]
    for name in ("consensus", "accuracy"):
        marks = draw(name, view).axes[-1].lines[-3:]
        assert [m.get_color() for m in marks] == colours
        assert [m.get_mfc() for m in marks] == [colours[0], "#ffffff", "#ffffff"]


def test_recovery_curves_are_means_over_seeds_in_a_panel_per_setting(tmp_path):
    root = recovery_sweep(tmp_path / "made")
    chart, figure = given(report_page(root), "recovery"), plot(root, "recovery")
    assert chart["layout"]["panels"]["each"] == 3
    for k, (trace, axes) in enumerate(zip(chart["data"], figure.axes, strict=True)):
        assert trace["panel"] == k
        same([trace["x"], trace["y"]], axes.lines[0].get_data())
    # The seed that stopped keeps its last value.
    same(chart["data"][2]["y"], [0.05, 0.15, 0.2])
    same(chart["data"][5]["y"], [0.05, 0.25, 0.35])
    torus = {"where": {"topology": "torus"}, "metrics": ["attack-success"]}
    frame = plot(root, "recovery", **torus).frame()
    same(frame["mean"], [0.05, 0.25, 0.35])
    same(frame["spread"], [0.1 / 2**0.5] * 3)


def test_every_setting_has_the_same_curves_over_epsilon(tmp_path):
    root = privacy_sweep(tmp_path / "made", seeds=(0, 1), status="heuristic")
    page, figure = both(root, privacy_utility)
    variants = given(page, "privacy-utility")["extra"]["variants"]
    for variant, axes in zip(variants, figure.axes, strict=True):
        assert variant["name"] == axes.get_title(loc="left")
        retrained, before, newton, walk, tune = variant["data"]
        *curves, level = marked(axes)
        drawn = [*curves, *axes.lines[-2:]]
        for trace, line in zip((newton, walk, retrained, before), drawn, strict=True):
            same([trace["x"], trace["y"]], line.get_data())
        same(tune["y"] * 2, level.get_ydata())
        assert walk["name"] in [text.get_text() for text in figure.legends[0].texts]


@pytest.fixture(scope="module")
def regression(tmp_path_factory):
    """Nothing is retrained; Newton is heuristic at epsilon 4, the other one exact."""

    def rows(point, seed):
        newton = row("test-mse", 1 / point[EPSILON], protocol="newton-fisher")
        return [newton, row("test-mse", 0.1, protocol="retrain")]

    def attempts(point, seed):
        status = "heuristic" if point[EPSILON] == 4 else "certified"
        exact = ({"use": "retrain"}, certificate("exact"))
        return [(NEWTON, claimed(point[EPSILON], status)), exact]

    root = tmp_path_factory.mktemp("regression") / "made"
    return make_sweep(root, {EPSILON: [1.0, 2.0, 4.0]}, rows, (0,), attempts=attempts)


def test_no_stroke_joins_a_guarantee_with_a_heuristic_result(regression):
    page, figure = both(regression, privacy_utility)
    traces, (axes,) = given(page, "privacy-utility")["data"], figure.axes
    assert [trace["y"] for trace in traces] == [[1, 0.5], [0.25], [0.1]]
    assert [list(m.get_ydata()) for m in marked(axes)] == [[1, 0.5], [0.25], [0.1, 0.1]]
    at_four = [line for line in axes.lines if 4 in line.get_xdata()]
    assert [m.get_mfc() for m in at_four if m in marked(axes)] == ["#ffffff"]
    assert {len(line.get_xdata()) for line in at_four} == {1}


def test_lines_along_an_axis_are_the_explorers_points(regression):
    page, figure = both(
        regression, partial(axis_lines, metric="test-mse", axis=EPSILON)
    )
    extra = given(page, "explorer")["extra"]
    places, values = extra["across"][1]["points"], extra["metrics"][0]["worlds"]["0"]
    points = [(places[int(k)][0], mean) for k, (mean, *_) in values["values"].items()]
    *curve, level = marked(figure.axes[0])
    drawn = [tuple(xy) for line in curve for xy in line.get_xydata()]
    drawn += [(epsilon, level.get_ydata()[0]) for epsilon in (1, 2, 4)]
    same(sorted(points), sorted(drawn))
    assert [text.get_text() for text in figure.legends[0].texts][:2] == [
        "newton-fisher (certified)",
        "newton-fisher (heuristic, nominal ε)",
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    ("fronts", "rank"), [((5, 20, 10, 40), "0.80"), ((None, 20, 10, 5), "?")]
)
def test_a_rank_correlation_needs_four_networks(tmp_path, fronts, rank):
    figure = dfl.plot(network_sweep(tmp_path / "m", fronts=fronts), "front-against-gap")
    words = r"Front time and spectral gap have a rank \w+ of (\S+)"
    said = re.search(words, figure.caption)
    assert (said[1] if said else "?") == rank


def test_gaps_that_differ_by_rounding_errors_are_not_ranked(tmp_path):
    def rows(point, seed):
        n = point["topology.n"]
        return [row("spectral-gap", 1 - n * 1e-15), row("effective-spread", n)]

    root = make_sweep(tmp_path / "made", {"topology.n": [4, 5, 6, 7]}, rows, (0,))
    assert "correlation" not in dfl.plot(root, "front-against-gap").caption


def test_markers_at_one_place_keep_the_size_that_gives_their_number_of_peers(tmp_path):
    def rows(point, seed):
        return [row("spectral-gap", 1.0), row("front-time", 2.0, unit="rounds")]

    root = make_sweep(tmp_path / "made", {"topology.n": [4, 9, 16]}, rows, (0,))
    figure = dfl.plot(root, "front-against-gap")
    keys = {key.get_label(): key for key in figure.legends[0].legend_handles}
    from_below = sorted(marked(figure.axes[0]), key=lambda line: line.get_zorder())
    sizes = [keys[f"N = {n}"].get_markersize() for n in (16, 9, 4)]
    assert [line.get_markersize() for line in from_below] == sizes


def test_the_noisy_retraining_of_a_private_baseline_is_no_yardstick(tmp_path):
    def rows(point, seed):
        after = row("test-accuracy", 0.5, protocol="dp-gossip")
        return [after, after | {"world": "reference"}]

    def attempts(point, seed):
        return [({"use": "dp-gossip"}, claimed(point[EPSILON]))]

    root = make_sweep(tmp_path / "m", {EPSILON: [1.0, 2.0]}, rows, attempts=attempts)
    page, figure = both(root, privacy_utility)
    assert [t["name"] for t in given(page, "privacy-utility")["data"]] == ["dp-gossip"]
    assert [t.get_text() for t in figure.legends[0].texts] == [
        "dp-gossip (certified)",
        "mean ± SD, 3 seeds",
    ]
