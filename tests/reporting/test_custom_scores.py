"""Sign, unit and wording of scores other than the accuracy on class labels."""

import numpy as np
import pytest
import torch
from torch import nn

from dfl_unlearn import (
    FineTune,
    FlatModel,
    ForgetRequest,
    PeerData,
    SimulationConfig,
    benchmark,
    compare,
    plot,
    simulate,
)
from dfl_unlearn.reporting.figure_data.training import score_curves_on_test_set
from dfl_unlearn.reporting.report import report_page
from dfl_unlearn.unlearning.summary.forgetting_note import forgetting_note

PEER = ForgetRequest.whole_peer(1)
CONFIG = SimulationConfig.plain(rounds=30, evaluate_every=1)

pytestmark = pytest.mark.long


def closeness(outputs, targets):
    return 7 - (outputs - targets).abs().mean()


def task(score):
    inputs = torch.randn(160, 4, generator=torch.Generator().manual_seed(0))
    targets = inputs[:, :3].softmax(1) if score == "accuracy" else 2 * inputs[:, :3]
    if score == "loss":  # a class for each pixel
        inputs = inputs.view(-1, 1, 2, 2)
        targets = (inputs[:, 0] + 1).clamp(0, 2).long()
    *parts, test = zip(inputs.split(40), targets.split(40), strict=True)
    loss = nn.SmoothL1Loss() if score == "metric" else nn.CrossEntropyLoss()
    metric = closeness if score == "metric" else None
    module = nn.Conv2d(1, 3, 1) if score == "loss" else nn.Linear(4, 3)
    model = FlatModel.from_module(module, loss, metric=metric, start="fresh")
    return PeerData.from_tensors(parts, test=test), model


@pytest.fixture(scope="module", params=["metric", "loss", "accuracy"])
def result(request):
    run = simulate("ring", *task(request.param), config=CONFIG)
    assert run.score == request.param
    return compare(run, PEER, ["fine-tune", "retrain"])


@pytest.mark.matrix(cover=())
def test_final_scores_have_the_sign_and_unit_of_the_training_curve(result):
    curves, percent = score_curves_on_test_set(result), result.run.score == "accuracy"
    retrained = result["retrain"].reference.history.accuracy[-1].mean()
    final = plot(result, "accuracy").frame().set_index("name")["mean"]
    assert final["retrain"] == pytest.approx(retrained, rel=1e-4)
    assert curves.fraction == percent
    axis = plot(result.run, "accuracy-bytes").axes[0].yaxis
    assert ("%" in axis.get_major_formatter()(0.5, 0)) == percent
    assert "nats" not in {row["unit"] for row in result.table.rows}
    assert "error above" not in report_page(result)


def test_the_worst_peer_has_the_worst_score(result):
    metric, table = f"test-{result.run.score}", result.tables[0]
    rows = table.filter(metric=metric, world="after").rows
    worst = max if result.run.score == "loss" else min
    (line,) = (line for line in table.summary() if line.metric == metric)
    assert line.worst == worst(row["value"] for row in rows if row["peer"] >= 0)


@pytest.mark.matrix(cover=())
def test_a_benchmark_shows_the_score_and_its_mean(result):
    score = result.run.score
    table = benchmark(
        "ring",
        *task(score),
        request=PEER,
        protocols=["fine-tune", "retrain"],
        seeds=[0, 1],
        config=CONFIG,
        progress=False,
    )
    title = f"| test {score}{' (%)' * (score == 'accuracy')} |"
    assert title in table.to_markdown()
    assert table.to_markdown().splitlines()[2] == result.to_markdown().splitlines()[2]
    chosen = f"metric == 'test-{score}' and world == 'after' and protocol == 'retrain'"
    seeds = table.view.frame.query(f"{chosen} and peer.isna()")["value"]
    (line,) = table.view.summary().query(chosen).to_dict("records")
    assert line["mean"] == pytest.approx(seeds.mean())
    assert line["spread"] == pytest.approx(np.std(seeds, ddof=1))
    assert f"test {score} after unlearning" in report_page(table.view)


def test_a_better_own_metric_than_retraining_means_short_training():
    run = simulate("ring", *task("metric"), rounds=1)
    notes = compare(run, PEER, FineTune(rounds=20, learning_rate=0.1)).notes
    assert "fine-tune does better on the test set than retraining" in " ".join(notes)


@pytest.mark.parametrize(
    ("metric", "before", "retrained", "noted"),
    [
        ("forget-metric", 30, 20, True),
        ("forget-metric", -2, -3, True),
        ("forget-metric", 20, 30, False),
        ("forget-loss", -2, -0.5, True),
        ("forget-loss", -2, -2.5, False),
    ],
)
def test_forgetting_is_judged_in_the_direction_of_the_score(
    metric, before, retrained, noted
):
    scores = {metric: before}
    note = forgetting_note(
        "it", "none", before=scores, after=scores, retrained={metric: retrained}
    )
    assert ("forgot almost nothing" in note) == noted
