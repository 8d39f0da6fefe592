"""Deletions under a budget: the predicted number, and sequences that end there."""

import importlib
import sys
from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest

from dfl_unlearn.accounting.gaussian import gaussian_epsilon, gaussian_noise_std

EXPERIMENTS = Path(__file__).parents[2] / "experiments"


@pytest.fixture(scope="module")
def script():
    sys.path.insert(0, str(EXPERIMENTS))
    try:
        yield importlib.import_module("deletion_sequences")
    finally:
        sys.path.remove(str(EXPERIMENTS))


@pytest.fixture(scope="module")
def steps(script):
    return pd.concat(script.of_seed(script.QUICK, 0), ignore_index=True)


@pytest.mark.parametrize(
    ("release", "budget", "number"),
    # (7.0318266756 / 3.7306316348)^2 = 3.55 and (7.0318266756 / 1.9938124456)^2 = 12.4
    [(0.5, 1.0, 3), (0.5, 2.0, 12), (0.5, 0.5, 1), (1.0, 0.5, 0)],
)
def test_the_predicted_number_is_that_of_exact_composition(
    script, release, budget, number
):
    assert script.predicted(release, budget, 1e-5) == number


@pytest.mark.parametrize("protocol", ["newton-fisher", "fine-tune"])
def test_rows_that_are_gone_do_not_pay_again(steps, protocol):
    rows = steps[steps.protocol == protocol]
    assert list(rows["epsilon-spent"]) == pytest.approx([0.5] * 4)
    assert set(rows.refusal) == {""}


def test_a_sequence_from_kept_state_ends_where_the_prediction_says(steps):
    rows = steps[steps.protocol == "newton-fisher, kept state"]
    assert list(rows.step) == [1, 2, 3]
    assert set(rows.refusal) == {"PrivacyBudgetExceededError"}
    scale = gaussian_noise_std(0.5, 1e-5, 1.0)
    expected = [gaussian_epsilon(k**0.5 / scale, 1e-5) for k in (1, 2, 3)]
    assert list(rows["epsilon-spent"]) == pytest.approx(expected, rel=1e-6)


def test_the_summary_shows_measured_beside_predicted(script, steps):
    table = script.summary(steps, 1e-5).set_index("protocol")
    kept = table.loc["newton-fisher, kept state"]
    assert kept[["predicted", "least", "most"]].tolist() == [3] * 3
    assert pd.isna(table.loc["fine-tune", "predicted"])


def test_one_step_capacity_is_below_one_row_and_grows_with_l2(script):
    settings = (replace(script.QUICK, l2=l2) for l2 in (0.01, 0.3))
    low, high = map(script.one_step_capacity, settings)
    assert high < 1
    assert high / low == pytest.approx(30**1.5)


def test_the_committed_table_is_of_the_full_preset_and_agrees_with_the_formula(script):
    table = pd.read_csv(EXPERIMENTS / "expected" / "deletion_sequences.csv")
    pairs = {(r, b) for r in script.FULL.releases for b in script.FULL.budgets}
    newton = table[table.protocol == "newton-fisher, kept state"]
    assert set(zip(newton.release, newton.budget, strict=True)) == pairs
    for row in newton.itertuples():
        number = script.predicted(row.release, row.budget, script.FULL.delta)
        assert row.predicted == row.least == row.most == number
    spent = table.dropna(subset="budget")
    assert (spent.epsilon <= spent.budget).all()
