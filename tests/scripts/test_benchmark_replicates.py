"""The benchmark whose seeds draw their own partitions and requests."""

import importlib
import math
from pathlib import Path

import pandas as pd
import pytest

from dfl_unlearn import compare, simulate

SETTING = {"model": "logistic", "topology": "random-regular", "request": "backdoor"}


@pytest.fixture
def replicates(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    return importlib.import_module("experiments.studies.protocols.benchmark_replicates")


@pytest.fixture
def scenario(replicates):
    return replicates.Scenario(data="digits", peers=7, rounds=20, **SETTING)


def test_a_seed_draws_the_partition_and_the_requester(scenario):
    first, again, other = map(scenario.draw, (1, 1, 2))
    assert first["data"].fingerprint() == again["data"].fingerprint()
    assert list(first["data"].sizes) != list(other["data"].sizes)
    assert first["request"].peers != other["request"].peers


@pytest.mark.parametrize(("floor", "best"), [(0.0, ["best"]), (0.6, ["best", "close"])])
def test_gaps_tie_within_the_margin_or_the_noise_floor(replicates, floor, best):
    gaps = {
        "best": [0.9, 1.0, 1.1],
        "close": [1.4, 1.5, 1.6],
        "noisy": [0.5, 3.0, 6.0],
        "worse": [2.9, 3.0, 3.1],
        "failed once": [0.1, math.nan, 0.1],
    }
    assert replicates.best_or_tied(gaps, [floor] * 3) == best


@pytest.mark.long
def test_the_means_are_those_of_compare_and_are_computed_once(scenario, monkeypatch):
    script = importlib.import_module(
        "experiments.studies.protocols.unlearning_benchmark"
    )
    arguments = ["--preset", "quick", "peers=7", "rounds=20", "seeds=[1,2]", "trials=1"]
    arguments += ['topologies=["random-regular"]']
    arguments += ['protocols=["retrain","fine-tune","manif-smc"]']
    script.main(arguments)
    path = Path("runs/unlearning_benchmark/means.csv")
    means = pd.read_csv(path).set_index(["budget", "method"])
    gaps = []
    for seed in (1, 2):
        setting = scenario.draw(seed)
        request = setting.pop("request")
        run = simulate(**setting)
        result = compare(run, request, "fine-tune", metrics="gap")
        gaps.append(result.to_frame()["gap"]["fine-tune"])
    row = means.loc["defaults", "fine-tune"]
    assert row["gap"] == pytest.approx(sum(gaps) / 2, rel=1e-5)
    assert means["matches-retraining"]["defaults", "retrain"] == "yes"
    assert row["cost"] == means["cost"]["50", "fine-tune"]
    assert row["cost"] == pytest.approx(7 / 20, abs=1e-5)  # counts are rounded
    assert "must have features" in means["reason"]["defaults", "manif-smc"]
    written = path.read_bytes()
    monkeypatch.setattr(script, "replicate", None)
    script.main(arguments)
    assert path.read_bytes() == written


@pytest.mark.long
def test_training_is_tuned_before_the_protocols(replicates, scenario):
    tuned = replicates.with_tuned_training(scenario, [1e-4, 1.5, 1e-3], seed=1)
    usual = simulate(
        "ring", scenario.draw(2)["data"], "logistic", rounds=20
    ).config.local
    assert tuned.draw(2)["config"].local.learning_rate == 1.5 * usual.learning_rate


@pytest.fixture
def committed(replicates):
    expected = Path(replicates.__file__).with_name("expected")
    return pd.read_csv(expected / "unlearning_benchmark_mnist_seeds.csv")


def test_an_update_replaces_only_the_measured_protocols(replicates, committed):
    is_mlp = committed.model == "mlp"
    is_outdated = is_mlp & (committed.method == "r2d")
    is_tuned = committed.budget != "defaults"
    is_reference = is_mlp & (committed.method == "retrain")
    measured = committed[is_reference | (is_outdated & ~is_tuned)].assign(cost=7.0)
    expected = committed.assign(cost=committed.cost.mask(is_outdated, 7.0))
    expected = expected[~(is_outdated & is_tuned)].reset_index(drop=True)
    pd.testing.assert_frame_equal(replicates.updated(committed, measured), expected)
    with pytest.raises(SystemExit, match="regenerate all rows"):
        replicates.updated(committed, measured.assign(gap=0.001))


@pytest.mark.parametrize(("claim", "verdict"), [("exact", "yes"), ("none", "no")])
def test_an_exact_row_is_judged_by_its_accuracy(replicates, committed, claim, verdict):
    rows = committed.query("model == 'logistic' and request == 'backdoor'").copy()
    rows.loc[rows.method == "fast-retrain", ["attack-success", "claim"]] = 0.2, claim
    means = replicates.averaged(rows).query("method == 'fast-retrain'")
    assert set(means["matches-retraining"]) == {verdict}
