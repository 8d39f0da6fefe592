"""A protocol looks the same under any name, unless the user chooses its style."""

import colorsys

import pytest
from matplotlib.colors import to_hex, to_rgb
from reporting.shown_results import GRAPH, REQUESTS, data, trained

import dfl_unlearn as dfl
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.reporting.results.method_styles import method_styles

# One name is that of another protocol.
NAMED = {"newton-fisher": dfl.FineTune(rounds=2), "Gold": "retrain"}
CRIMSON, USUAL = to_hex("crimson"), method_styles(["fine-tune", "newton-fisher"])
PLOTS = [
    *(("compared", name) for name in ("comparison", "recovery", "roc", "methods")),
    *(("swept", name) for name in ("comparison", "recovery", "lines", "gap-cost")),
    ("stream", "requests"),
]


@pytest.fixture(scope="module")
def results():
    request = REQUESTS["samples"]
    return {
        "compared": dfl.compare(trained(), request, NAMED),
        "stream": dfl.compare(trained(), [request], NAMED),
        "swept": dfl.benchmark(
            GRAPH, data(), request=request, protocols=NAMED, rounds=[2, 3]
        ),
    }


def colours(figure):
    found = [x.get_edgecolor() for axes in figure.axes for x in axes.patches]
    found += [x.get_color() for axes in figure.axes for x in axes.lines]
    return set(map(to_hex, found))


@pytest.mark.long
@pytest.mark.parametrize(("source", "name"), PLOTS)
def test_a_style_follows_the_protocol_or_the_user_for_one_figure(results, source, name):
    chosen = dfl.plot(results[source], name, styles={"newton-fisher": "crimson"})
    assert CRIMSON in colours(chosen)
    lines = [
        line
        for axes in chosen.axes
        for line in axes.lines
        if line.get_marker() != "None"
    ]
    assert CRIMSON not in {to_hex(line.get_markerfacecolor()) for line in lines}
    usual = colours(dfl.plot(results[source], name))
    assert USUAL["fine-tune"].colour in usual - colours(chosen)
    assert usual.isdisjoint({CRIMSON, USUAL["newton-fisher"].colour})


@pytest.mark.long
def test_a_renamed_retraining_is_shown_once(results):
    for result in results.values():
        assert "(retrained)" not in str(result)
    assert "retrained" not in set(dfl.plot(results["stream"]).frame().iloc[:, 1])


@pytest.mark.long
def test_a_marker_can_be_chosen_and_mistakes_are_named(results):
    def corners(**options):
        line = dfl.plot(results["compared"], "roc", **options).axes[0].lines[1]
        return len(line.get_marker().vertices) - 1

    assert (corners(), corners(styles={"fine-tune": ("k", "star")})) == (4, 10)
    for style in ("crimsom", ("red", "*"), 3):
        with pytest.raises(InvalidArgumentError, match=r"^styles: must be"):
            corners(styles={"Gold": style})
    with pytest.warns(UserWarning, match=r"^styles: .*'Ours'"):
        corners(styles={"Ours": "red"})


def test_a_users_protocols_get_strong_colours():
    for names in (["hop-repair"], ["shrink"], ["mine", "ours", "a", "b"]):
        for style in method_styles(names).values():
            _, lightness, saturation = colorsys.rgb_to_hls(*to_rgb(style.colour))
            assert lightness < 0.62
            assert saturation > 0.48


@pytest.mark.long
@pytest.mark.parametrize(
    ("varied", "values"),
    [("data", ["digits", "breast-cancer"]), ("model", ["logistic", "mlp"])],
)
def test_a_line_joins_no_two_datasets_or_models(varied, values):
    result = dfl.benchmark(
        ["path", "complete"],
        peers=4,
        request=dfl.ForgetRequest.whole_peer(1),
        protocols=[dfl.FineTune(rounds=1)],
        rounds=2,
        **{varied: values},
    )
    points = dfl.plot(result, "lines", axis="bytes").frame()
    lines = points.query("series.str.startswith('fine-tune')").groupby("panel")
    assert lines[varied].nunique().tolist() == [1, 1]
    assert lines.size().tolist() == [2, 2]


@pytest.mark.long
def test_a_protocol_that_serves_no_request_keeps_its_colour_and_claims_nothing():
    named = {"Ours": "fed-eraser", "other": dfl.FineTune(rounds=1)}  # refuses samples
    figure = dfl.plot(dfl.compare(trained(), [REQUESTS["samples"]], named), "requests")
    keys = figure.legends[0].legend_handles
    [key] = (key for key in keys if key.get_label().startswith("Ours"))
    assert to_hex(key.get_color()) == method_styles(["fed-eraser"])["fed-eraser"].colour
    assert key.get_markerfacecolor() == "none"


@pytest.mark.long
def test_a_protocol_that_a_sweep_refuses_keeps_its_style_and_takes_no_other():
    named = {"retrain": "fed-eraser", "Gold": "retrain"}  # refuses samples
    result = dfl.benchmark(
        GRAPH, data(), request=REQUESTS["samples"], protocols=named, rounds=2
    )
    usual = method_styles(["fed-eraser", "retrain"])
    assert result.styles["retrain"] == usual["fed-eraser"]
    assert result.styles["Gold"] == usual["retrain"]
