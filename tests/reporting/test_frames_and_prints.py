"""A frame has what varied, a plot takes any of its columns, and prints are short."""

import math
import re

import pytest
import torch
from reporting.shown_results import GRAPH, data, trained

import dfl_unlearn as dfl
from dfl_unlearn.errors import InvalidArgumentError

SIZES = [1, 4, 16]


@pytest.fixture(scope="module")
def study():
    requests = [dfl.ForgetRequest.samples(13, range(size)) for size in SIZES]
    protocols = ["newton-fisher", "fine-tune"]
    return dfl.benchmark(GRAPH, data(), request=requests, protocols=protocols, rounds=4)


def test_a_study_has_the_columns_of_a_comparison(study, tmp_path):
    request = dfl.ForgetRequest.samples(13, range(SIZES[0]))
    result = dfl.compare(trained(), request, ["newton-fisher"])
    frame = result.to_frame()
    assert set(frame) - set(study.to_frame()) == {"cost-wall-seconds"}
    outcome, row = result["newton-fisher"], frame.loc["newton-fisher"]
    assert row["noise-std"] == outcome.certificate.noise_std > 0
    assert row["cost-messages"] == outcome.cost.messages
    head = result.to_csv(tmp_path / "table.csv").read_text().splitlines()[0]
    assert head.split(",") == list(frame)
    account = outcome.ledger.to_frame().iloc[0]
    assert (account["peer"], account["claim"]) == (13, "certified")
    assert account["epsilon"] == outcome.ledger.table()[0].epsilon
    later = dfl.ForgetRequest.samples(13, fraction=0.1)
    ledger = dfl.unlearn(outcome.as_run(), later, "newton-fisher").ledger
    assert ledger.to_frame()["unprotected-releases"].unique().tolist() == [0, 1]


@pytest.mark.parametrize("metric", ["epsilon", "noise-std", "cost-messages", "peers"])
def test_any_number_of_the_frame_is_a_metric_and_an_axis(study, metric):
    rows = study.to_frame().query("method == 'newton-fisher'")
    assert rows["forget-size"].tolist() == SIZES
    drawn = study.plot(name="lines", axis="forget-size", metric=metric).frame()
    drawn = drawn[drawn["series"] == "newton-fisher"]
    assert drawn["forget-size"].tolist() == SIZES
    assert drawn["mean"].tolist() == rows[metric].tolist()
    along = study.plot(name="lines", axis=metric, overlay="forget-size").frame()
    along = along[along["series"] == "newton-fisher"]
    assert along[metric].tolist() == rows[metric].tolist()
    assert along["mean"].tolist() == rows["test-accuracy"].tolist()


@pytest.mark.parametrize("overlay", ["claim", "method", "protocol"])
def test_a_column_of_words_is_an_overlay(study, overlay):
    figure = study.plot(name="lines", axis="forget-size", overlay=overlay)
    assert len(figure.axes) == 1
    assert figure.frame()["panel"].nunique() == 2


@pytest.mark.parametrize(
    "options",
    [{"axis": "x"}, {"axis": "request", "overlay": "x"}, {"where": {"x": 1}}],
)
def test_an_error_names_no_dotted_path(study, options):
    with pytest.raises(InvalidArgumentError, match="protocol") as caught:
        study.plot(name="lines", **options)
    assert not re.search(r"\w\.\w", str(caught.value))


def test_a_frame_has_the_settings_that_follow_from_an_axis():
    rounds = [200, 1000]
    steps = [dfl.converging(data(), "logistic", rounds=r).local.steps for r in rounds]
    assert steps[0] != steps[1]
    frame = dfl.benchmark(GRAPH, data(), rounds=rounds).to_frame()
    assert frame["steps"].tolist() == steps


def test_the_full_batch_has_the_name_of_its_row():
    result = dfl.benchmark(GRAPH, data(), rounds=1, batch_size=[10, None])
    figure = result.plot(name="lines", axis="batch-size")
    assert [text.get_text() for text in figure.axes[0].get_xticklabels()] == [
        "10",
        "full",
    ]


def test_the_noise_is_an_overlay_if_the_rounds_change_epsilon():
    trainers = [dfl.DpGossip(noise_multiplier=s) for s in (1, 2)]
    result = dfl.benchmark(GRAPH, data(), rounds=[2, 4], trainer=trainers)
    drawn = result.plot(name="privacy-utility", overlay="noise-multiplier").frame()
    drawn = drawn.dropna(subset="noise-multiplier")
    assert drawn.groupby("panel")["drawn_at"].nunique().tolist() == [2, 2]


def test_a_study_prints_one_table_of_scores_and_one_of_costs(study):
    printed = str(study)
    assert printed.count("gradients") == printed.count("MIA AUC  ") == 1
    assert "held-out test set" in study.legend
    assert "held-out test set" not in printed
    assert study.legend in study.to_text()


@pytest.mark.long
def test_six_protocols_take_30_lines_and_six_graphs_60():
    run = dfl.simulate(
        "ring", dfl.PeerData.load("digits", peers=8), "logistic", rounds=100, seed=0
    )
    request = dfl.ForgetRequest.whole_peer(3)
    six = ["newton-fisher", "rr-du", "fine-tune", "negation", "fast-retrain", "retrain"]
    assert len(str(dfl.compare(run, request, six)).splitlines()) <= 30
    graphs = ["ring", "torus", "star", "complete", "path", "small-world"]
    result = dfl.benchmark(
        graphs, peers=9, request=request, protocols=six[:3:2], seeds=[0, 1], rounds=30
    )
    assert len(str(result).splitlines()) <= 60


def test_a_printed_certificate_has_its_noise_and_its_open_conditions():
    request = dfl.ForgetRequest.samples(13, [0], adaptive=True)
    certificate = dfl.unlearn(
        trained(), request, dfl.NewtonFisher(epsilon=20)
    ).certificate
    printed = str(certificate)
    assert len(printed.splitlines()) <= 6 < len(certificate.to_text().splitlines())
    assert certificate.reasons
    for part in (*certificate.reasons, certificate.audience, certificate.noise_source):
        assert part in printed
    assert "weak: ε > 10" in printed


def test_a_regression_is_ranked_by_its_test_mse():
    x = torch.randn(120, 3, generator=torch.Generator().manual_seed(0))
    y = x @ torch.tensor([1.0, -2.0, 0.5])
    y[:30] += 3.0
    pairs = [(x[k : k + 30], y[k : k + 30]) for k in (0, 30, 60)]
    peers = dfl.PeerData.from_tensors(pairs, test=(x[90:], y[90:]))
    run = dfl.simulate("path", peers, "linear", rounds=5)
    outcome = dfl.unlearn(run, dfl.ForgetRequest.whole_peer(0), "retrain")
    errors = dfl.evaluate(outcome, "test-mse").to_frame().set_index("world")["test-mse"]
    value = dfl.rank_peers(run).to_frame()["value"][0]
    assert math.isclose(value, errors["after"] - errors["before"], rel_tol=1e-4)


def test_completion_offers_only_public_names():
    assert dir(dfl) == sorted(dfl.__all__)
