"""Tables judge forgetting and accuracy apart, and tuning does not trade one away."""

import math
import statistics
from dataclasses import replace

import pytest
from scipy import stats

import dfl_unlearn as dfl
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.nonmembers import matched_nonmembers
from dfl_unlearn.experiment.sweeps.tune_trials import TuningTrial
from dfl_unlearn.reporting.results.matching_retraining import Interval, Match

CLASS = dfl.ForgetRequest.class_(3)
CLEAN = dfl.ForgetRequest.samples(1, fraction=0.1)


@pytest.mark.parametrize(
    ("left", "accuracy", "verdict"),
    [
        ((0.1, 0.9), (-0.6, 0.2), "yes"),
        ((-0.1, 0.1), (2.4, 0.3), "yes"),
        ((0.6, 0.2), (-1.4, 0.5), "unclear"),
        ((5.5, 5.3), (0, 0.2), "unclear"),
        ((0, 0), (math.nan, math.nan), "unclear"),
        ((6.4, 1.6), (0, 0), "no"),
        ((-6.4, 1.6), (0, 0), "no"),
        ((0, 0), (-1.6, 0.5), "no"),
    ],
)
def test_the_verdict_follows_the_margins(left, accuracy, verdict):
    intervals = [
        Interval(mean / 100, radius / 100) for mean, radius in (left, accuracy)
    ]
    assert Match(*intervals).verdict == verdict
    assert Match(*intervals, complete=False).verdict != "yes"


@pytest.mark.long
def test_a_benchmark_has_paired_intervals_and_no_verdict_on_clean_samples():
    result = dfl.benchmark(
        request=[CLASS, CLEAN],
        protocols=[dfl.FineTune(rounds=1), "retrain"],
        seeds=[0, 1, 2],
        rounds=30,
        peers=4,
    )
    frame = result.to_frame()
    assert frame["matches-retraining"].tolist() == ["no", "no", "yes", "", "", ""]
    scores = [t.scores for t in result.blocks[0].trials if t.method == "fine-tune"]
    for column, part in (("signal-left", "gone"), ("accuracy-change", "kept")):
        metric = f"test-accuracy-{part}"
        paired = [one["after"][metric] - one["reference"][metric] for one in scores]
        radius = stats.t.ppf(0.95, df=2) * statistics.stdev(paired) / 3**0.5
        assert frame[column][1] == pytest.approx(statistics.mean(paired))
        assert frame[f"{column}-interval"][1] == pytest.approx(radius)
    assert radius > 0
    assert "**yes**" in result.to_markdown()
    assert "**no**" not in result.to_markdown()


@pytest.mark.long
def test_the_attack_fits_the_request_and_has_its_range():
    data = dfl.PeerData.load("digits", 4, "dirichlet", alpha=1.0)
    trigger = dfl.Trigger(size=2)
    data, backdoor = dfl.backdoored(
        data, peer=3, fraction=0.3, trigger=trigger, target=0
    )
    run = dfl.simulate("path", data, "logistic", rounds=10)
    for request in (backdoor, CLASS, dfl.ForgetRequest.whole_peer(0), CLEAN):
        result = dfl.compare(run, request, "retrain")
        text = result.to_markdown()
        assert ("| MIA AUC (ref.) |" in text) == (request is CLEAN)
        assert ("| MIA AUC |" in text) == (request is not CLEAN)
    samples = matched_nonmembers(EvaluationView.of(result["retrain"]))
    k, m = len(samples.members), len(samples.others)
    margin = 1.96 * math.sqrt((k + m + 1) / (12 * k * m))
    assert f"{0.5 - margin:.3f} to {0.5 + margin:.3f}" in text
    figure = dfl.plot(result, "unlearning", metric="mia-reference-auc")
    assert f"{0.5 + margin:.3f}" in figure.caption


@pytest.fixture(scope="module")
def tuned():
    return dfl.tune(
        request=CLASS,
        protocols=["short-retrain", "fast-retrain"],
        max_cost={"gradients": 10, "time": 0.25},
        trials=2,
        rounds=12,
        peers=4,
    )


@pytest.mark.long
def test_a_budget_limits_each_named_cost(tuned):
    frame = tuned.to_frame()
    assert frame["cost-relative-bytes"][:2].tolist() == pytest.approx([1 / 3, 1 / 4])
    assert (
        frame["eligible"].tolist()
        == (frame["cost-relative-time"] <= 0.2500001).tolist()
    )
    assert not frame["eligible"][0]
    assert replace(tuned, max_cost=10).to_frame()["eligible"][0]
    assert f"{100 * frame['validation-accuracy'][0]:.1f}" in str(tuned)
    for wrong in ({}, {"cpu": 0.5}, {"bytes": 0}):
        with pytest.raises(DflUnlearnError, match="max_cost"):
            dfl.tune(request=CLASS, max_cost=wrong)


@pytest.mark.long
@pytest.mark.parametrize(
    ("gap", "accuracy", "left", "cost", "wins", "noted"),
    [
        (0.01, 0.5, 0.02, 0.1, False, False),  # damage
        (0.01, 0.5, 0.0, 0.1, True, True),  # it forgets clearly more
        (0.097, 0.9, 0.03, 0.6, False, False),  # hardly better, and costlier
        (0.103, 0.9, 0.03, 0.4, True, False),
        (0.09, 0.895, 0.03, 0.6, True, False),
    ],
)
def test_the_choice_weighs_accuracy_and_cost(
    tuned, gap, accuracy, left, cost, wins, noted
):
    first = TuningTrial(
        protocol=dfl.FineTune(),
        values={},
        reason="",
        settings=frozenset({()}),
        guarantee=GuaranteeStatement(status="none"),
        objective=0.1,
        accuracy=0.9,
        left=0.03,
        cost=0.5,
    )
    second = replace(first, objective=gap, accuracy=accuracy, left=left, cost=cost)
    search = replace(tuned.searches[0], trials=(first, second))
    result = replace(tuned, searches=(search,), max_cost=None)
    assert result.to_frame()["chosen"][1] == wins
    assert any("accuracy" in note for note in result.notes) == noted
    assert replace(result, spares_accuracy=False).to_frame()["chosen"][1] == (gap < 0.1)
