"""Headlines, bars and labels claim no more than the runs show."""

import math
from dataclasses import replace

import pytest
from networks import blobs, full_batch

import dfl_unlearn as dfl
from dfl_unlearn.evaluation.stream_results import Capacity
from dfl_unlearn.reporting.html.sweeps.summary_text import describe_range
from dfl_unlearn.reporting.results.merged_trials import merge_trials
from dfl_unlearn.reporting.results.trial import StreamSteps, Trial
from dfl_unlearn.reporting.scales.ticks import spread_ends

pytestmark = pytest.mark.filterwarnings("ignore")

DATA = blobs([14, 9, 21])


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        ({}, "test accuracy after unlearning is 80.0 %"),
        ({"test-accuracy-gone": math.nan}, "test accuracy after unlearning is 80.0 %"),
        ({"test-accuracy-gone": 0.4}, "class accuracy after unlearning is 30.0 %"),
    ],
)
def test_a_headline_uses_a_column_that_every_run_has(second, expected):
    runs = (
        {"test-accuracy": 0.7, "test-accuracy-gone": 0.2},
        {"test-accuracy": 0.9} | second,
    )
    trials = [
        Trial(method="ours", seed=seed, request_id="r0", scores={"after": scores})
        for seed, scores in enumerate(runs)
    ]
    assert expected in describe_range([("", merge_trials(trials))])


@pytest.mark.parametrize(
    ("bound", "expected"),
    [
        (0, "is 0 (ended) or at least 0 (open)."),
        (2, "ranges from 0 (ended) to at least 2 (open)."),
    ],
)
def test_a_capacity_and_an_equal_lower_bound_are_no_range(bound, expected):
    capacities = {"ended": Capacity(0, "refused"), "open": Capacity(bound, "")}
    trials = [
        Trial(
            method=name,
            seed=0,
            request_id="stream",
            scores={"after": {"capacity": capacity.requests}},
            stream=StreamSteps((), (), capacity, 2),
        )
        for name, capacity in capacities.items()
    ]
    assert describe_range([("", merge_trials(trials))]).endswith(expected)


@pytest.mark.parametrize(
    ("mean", "unit", "expected"),
    [
        (0.5, "fraction", [0, 1]),
        (-0.5, "fraction", [-5.5, 1]),
        (3.5, "requests", [0, 7]),
        (3.5, "bytes", [0, 8.5]),
        (3.5, "", [-1.5, 8.5]),
    ],
)
def test_a_bar_stays_within_the_range_of_its_unit(mean, unit, expected):
    assert spread_ends(mean, 5, unit, requests=7).tolist() == expected


@pytest.mark.long
def test_a_figure_calls_an_unset_epsilon_none():
    protocols = [dfl.FineTune(rounds=1), *(dfl.NewtonFisher(epsilon=x) for x in (1, 2))]
    request = dfl.ForgetRequest.samples(1, [0])
    result = dfl.benchmark("path", DATA, request=request, protocols=protocols, rounds=2)
    series = dfl.plot(result, "lines", axis="epsilon").frame()["series"]
    assert "fine-tune, no epsilon" in set(series)


@pytest.mark.long
@pytest.mark.parametrize("has_variant", [False, True])
def test_an_unset_epsilon_has_a_panel_only_beside_a_stated_one(has_variant):
    plain = dfl.FineTune(rounds=1, residual_cap=1e6)
    protocols = [plain, *(dfl.NewtonFisher(epsilon=x) for x in (1, 2))]
    protocols += [replace(plain, epsilon=1)] * has_variant
    request = dfl.ForgetRequest.samples(1, [0])
    config = full_batch(rounds=2, rate=0.01)
    result = dfl.benchmark(
        ["path", "ring"], DATA, request=request, protocols=protocols, config=config
    )
    assert not any(result.to_frame()["reason"])
    figure = dfl.plot(result, "lines", axis="topology")
    titles = {axes.get_title(loc="left") for axes in figure.axes}
    assert titles - {"epsilon = 1", "epsilon = 2"} == (
        {"epsilon = default"} if has_variant else set()
    )
    series = figure.frame()["series"]
    assert series.str.startswith("fine-tune").sum() == 4


@pytest.mark.long
def test_the_figure_comparison_has_no_empty_row():
    run = dfl.simulate("path", DATA, "logistic", rounds=2)
    metrics = ["remaining-influence"]
    request = dfl.ForgetRequest.whole_peer(0)
    result = dfl.compare(run, request, dfl.FineTune(rounds=1), metrics=metrics)
    texts = {text.get_text() for text in result.plot(metrics=metrics).axes[0].texts}
    assert texts & {"before", "retrained"} == {"before"}
