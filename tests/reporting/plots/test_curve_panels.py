"""``lines`` and ``privacy-utility`` can be printed as they are."""

import numpy as np
import pytest
from matplotlib.collections import LineCollection, PolyCollection
from matplotlib.text import Text
from results.handmade import certificate
from results.made_sweep import claimed, make_sweep, row

import dfl_unlearn as dfl
from dfl_unlearn import SweepView, plot
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.reporting.results.method_styles import method_styles

EPSILON, BYTES = "unlearning.0.epsilon", "cost-payload-bytes"
LEVELS = {"ring": 0.8, "star": 0.7}
RING = {"topology": "ring"}
PLOTS = [("lines", {"axis": "epsilon"}), ("privacy-utility", {})]
STYLES = method_styles(["rr-du", "retrain"])


def sweep_of(root, retrain_shift=0.0):
    def rows(point, seed):
        level = LEVELS[point["topology.use"]] + 0.02 * seed
        scores = {
            "rr-du": level - 0.1 / point[EPSILON],
            "retrain": level + retrain_shift,
        }
        found = []
        for k, (name, score) in enumerate(scores.items()):
            found += [
                row("test-accuracy", score, protocol=name),
                row("test-accuracy", level, protocol=name, world="reference"),
                row(BYTES, 2e6 + 3e6 * k, protocol=name, unit="bytes"),
            ]
        return found

    def attempts(point, seed):
        walk = {"use": "rr-du"}, claimed(point[EPSILON])
        return [walk, ({"use": "retrain"}, certificate("exact"))]

    axes = {"topology.use": [*LEVELS], EPSILON: [0.5, 2.0, 8.0]}
    return SweepView.open(make_sweep(root, axes, rows, (0, 1), attempts=attempts))


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    return sweep_of(tmp_path_factory.mktemp("curves") / "made")


def legend(figure):
    return [text.get_text() for text in figure.legends[0].texts]


def markers(axes):
    """Every marker's position in pixels, and its line."""
    for line in axes.lines:
        if line.get_marker() not in ("None", "", None):
            points = line.get_transform().transform(line.get_xydata())
            for point in points[line.get_markevery() or slice(None)]:
                yield point, line


@pytest.mark.parametrize(("name", "options"), PLOTS)
def test_every_error_bar_is_centred_on_a_marker(sweep, name, options):
    (axes,) = plot(sweep, name, overlay="topology", **options).axes
    centres = [
        bars.get_transform().transform(ends).mean(axis=0)
        for bars in axes.findobj(LineCollection)
        for ends in bars.get_segments()
    ]
    points = [point for point, _ in markers(axes)]
    assert len(centres) == len(points) == 8
    for centre in centres:
        assert np.linalg.norm(points - centre, axis=1).min() < 0.01


@pytest.mark.parametrize(("name", "options"), PLOTS)
def test_bands_replace_the_error_bars(sweep, name, options):
    (axes,) = plot(sweep, name, bands=True, where=RING, **options).axes
    (band,) = axes.findobj(PolyCollection)
    heights = band.get_paths()[0].vertices[:, 1]
    spread = 0.02 / 2**0.5
    assert heights.min() == pytest.approx(0.81 - 0.1 / 0.5 - spread)
    assert heights.max() == pytest.approx(0.81 - 0.1 / 8 + spread)
    assert not axes.findobj(LineCollection)


@pytest.mark.parametrize(("name", "options"), PLOTS)
def test_the_reference_is_drawn_only_if_retrain_differs(sweep, name, options, tmp_path):
    assert "retrained" not in legend(plot(sweep, name, **options))
    other = sweep_of(tmp_path / "made", retrain_shift=0.03)
    assert {"retrained", "retrain (exact)"} <= {*legend(plot(other, name, **options))}


def test_an_overlay_of_epsilon_has_one_retraining(sweep):
    figure = plot(sweep, "lines", overlay="epsilon")
    colours = [line.get_mec() for _, line in markers(figure.axes[0])]
    assert colours == [STYLES["rr-du"].colour] * 6 + [STYLES["retrain"].colour] * 2
    assert legend(figure)[:3] == ["epsilon = 0.5", "epsilon = 2", "epsilon = 8"]


def test_an_overlay_changes_the_panels_but_not_the_data(sweep):
    apart, together = (
        plot(sweep, "lines", axis="epsilon", overlay=axis)
        for axis in (None, "topology")
    )
    assert (len(apart.axes), len(together.axes)) == (2, 1)
    assert together.frame().equals(apart.frame())


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("lines", {"axis": "topology", "bands": True}, "^bands: must be False along"),
        ("lines", {"axis": "epsilon", "overlay": "epsilon"}, "^overlay: .* besides"),
        ("lines", {"overlay": "colour"}, "^overlay: .* got 'colour'"),
        ("heat", {"axes": ["epsilon", "epsilon"]}, "^axes: must be two different"),
        ("heat", {"overlay": "topology"}, "^heat: .*'overlay'"),
    ],
)
def test_an_option_that_cannot_be_used_is_refused(sweep, name, options, message):
    with pytest.raises(InvalidArgumentError, match=message):
        plot(sweep, name, **options)


@pytest.mark.parametrize("name", ["lines", "heat"])
def test_bytes_have_a_unit(sweep, name):
    figure = plot(sweep, name, metric=BYTES)
    figure.draw_without_rendering()
    texts = {text.get_text() for text in figure.findobj(Text)}
    assert "2 MB" in texts
    assert not any("1e6" in text for text in texts)


def test_a_heat_map_names_each_guarantee(sweep):
    figure = plot(sweep, "heat")
    titles = [axes.get_title(loc="left") for axes in figure.axes[:2]]
    assert titles == ["rr-du (certified)", "retrain (exact)"]
    assert set(figure.frame()["claim"]) == {"certified", "exact"}


@pytest.mark.long
def test_the_data_of_private_training_hold_the_plotted_epsilon():
    data = dfl.PeerData.load("gaussian-classes", peers=4)
    trainers = [dfl.DpGossip(epsilon=epsilon) for epsilon in (2, 5)]
    configs = [dfl.SimulationConfig.plain(trainer=one, rounds=3) for one in trainers]
    figure = plot(dfl.benchmark("path", data, config=configs), "privacy-utility")
    frame = figure.frame()
    assert frame["epsilon"].tolist() == pytest.approx([2, 5], rel=1e-3)
    drawn = figure.axes[0].lines[-1].get_xydata()
    np.testing.assert_array_equal(frame[["drawn_at", "mean"]], drawn)


@pytest.mark.long
def test_protocols_share_one_heat_map_and_have_the_names_of_the_table():
    study = {"data": "gaussian-classes", "peers": 4, "rounds": 3, "progress": False}
    request, protocols = dfl.ForgetRequest.whole_peer(1), ["retrain", "salun"]
    result = dfl.benchmark(
        ["ring", "star"], request=request, protocols=protocols, **study
    )
    figure = result.plot(None, "heat", metric="test-accuracy")
    panel, _ = figure.axes
    labels = [" ".join(label.get_text().split()) for label in panel.get_yticklabels()]
    assert labels == ["retrain (exact)", "salun (no certificate)"]
    drawn = sorted(panel.images[0].get_array().ravel())
    assert drawn == sorted(figure.frame()["mean"].dropna())
    assert "salun (no certificate)" in legend(result.plot(None, "gap-cost"))


@pytest.mark.long
def test_the_reference_lies_at_its_own_value_of_a_result():
    result = dfl.benchmark(
        ["ring", "complete"],
        peers=4,
        rounds=10,
        trainer=dfl.DpGossip(epsilon=4),
        request=dfl.ForgetRequest.samples(1, range(20)),
        protocols=[dfl.FineTune(rounds=2)],
        progress=False,
    )

    def places(axis):
        frame = plot(result, "lines", axis=axis, metric="test-accuracy").frame()
        return {name: sorted(own[axis]) for name, own in frame.groupby("series")}

    own = result.to_frame().groupby("method")["retain-accuracy"].agg(sorted)
    assert own["fine-tune"] != own["retrained"]
    assert places("retain-accuracy") == own.drop("before").to_dict()
    assert list(places(BYTES)) == list(places("retained-epsilon")) == ["fine-tune"]
    assert places("requester-degree") == {"fine-tune": [2, 3], "retrained": [2, 3]}
