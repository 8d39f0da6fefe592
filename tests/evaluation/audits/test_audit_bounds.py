import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfl_unlearn.accounting.gaussian import gaussian_epsilon
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidPrivacyParameterError,
    NumericalError,
)
from dfl_unlearn.evaluation.audits.epsilon_bounds import (
    best_threshold_rule,
    epsilon_lower_bound,
    max_auditable_epsilon,
    per_sample_guarantee,
)


@pytest.mark.parametrize(
    ("counts", "delta", "gamma", "expected"),
    [
        ((0, 1000, 0, 1000), 1e-5, 0.05, 5.60057749),
        ((10, 1000, 400, 1000), 1e-5, 0.05, 3.43602474),
        ((3, 500, 250, 500), 1e-5, 0.05, 3.26249927),
        ((50, 100, 50, 100), 0, 0.05, 0),
        ((0, 200, 150, 200), 1e-5, 0.01, 1.90362516),
        ((25, 2000, 1200, 2000), 1e-6, 0.05, 3.02383931),
        ((500, 500, 0, 500), 1e-5, 0.05, 0),
        ((400, 1000, 100, 1000), 1e-5, 0.05, 1.55376087),
        # Shift over noise 3, what a missing correction looks like: roots of the
        # binomial tails in 60-digit arithmetic (the text's 4.6928408394 is 4e-7 off).
        ((3, 2000, 1000, 2000), 1e-5, 0.05, 4.6928404194),
    ],
)
def test_audit_oracles(counts, delta, gamma, expected):
    assert epsilon_lower_bound(*counts, delta, gamma) == pytest.approx(
        expected, abs=1e-7
    )


@pytest.mark.parametrize(
    ("n", "expected"),
    [
        (50, 2.5696),
        (100, 3.2813),
        (200, 3.9837),
        (500, 4.9056),
        (1000, 5.6006),
        (2000, 6.2946),
        (5000, 7.2115),
        (10000, 7.9048),
    ],
)
def test_audit_ceilings_are_the_oracles(n, expected):
    assert max_auditable_epsilon(n, n, 1e-5, 0.05) == pytest.approx(expected, abs=5e-5)


def test_a_claim_about_the_set_says_less_about_one_record():
    assert per_sample_guarantee(1, 1e-5) == pytest.approx(
        (2, 3.7182818285e-5), rel=1e-10
    )
    assert per_sample_guarantee(0.5, 1e-6) == pytest.approx(
        (1, 2.6487212707e-6), rel=1e-10
    )
    assert per_sample_guarantee(3, 0) == (6, 0)
    assert per_sample_guarantee(1e4, 1e-5) == (2e4, 1)
    assert per_sample_guarantee(1, 1e-5)[1] >= (1 + math.e) * 1e-5


@given(
    n=st.tuples(st.integers(1, 200), st.integers(1, 200)),
    data=st.data(),
    delta=st.floats(0, 0.5),
    gamma=st.floats(1e-6, 0.5),
)
def test_no_bound_is_above_the_ceiling_and_more_errors_prove_less(
    n, data, delta, gamma
):
    wrong = data.draw(st.integers(0, n[0]))
    missed = data.draw(st.integers(0, n[1] // 2))
    bound = epsilon_lower_bound(wrong, n[0], missed, n[1], delta, gamma)
    assert 0 <= bound <= max_auditable_epsilon(*n, delta, gamma)
    # The other direction of the same guesser, worlds and answers exchanged.
    mirrored = epsilon_lower_bound(missed, n[1], wrong, n[0], delta, gamma)
    assert mirrored == pytest.approx(bound, abs=1e-12)
    assert bound >= epsilon_lower_bound(wrong, n[0], missed, n[1], delta, gamma / 2)


def brute_force_threshold(reference, unlearned, delta, gamma):
    best = -1.0
    for value in sorted({*reference, *unlearned}):
        for above in (True, False):
            wrong = sum((x > value) == above for x in reference)
            missed = sum((x > value) != above for x in unlearned)
            bound = epsilon_lower_bound(
                wrong, len(reference), missed, len(unlearned), delta, gamma
            )
            best = max(best, bound)
    return best


@given(
    reference=st.lists(st.integers(0, 9), min_size=1, max_size=30),
    unlearned=st.lists(st.integers(0, 9), min_size=1, max_size=30),
)
def test_best_threshold_is_the_best_of_all(reference, unlearned):
    rule = best_threshold_rule(reference, unlearned, 1e-5, 0.3)
    wrong, missed = rule.errors(reference, unlearned)
    bound = epsilon_lower_bound(
        wrong, len(reference), missed, len(unlearned), 1e-5, 0.3
    )
    assert bound == pytest.approx(
        brute_force_threshold(reference, unlearned, 1e-5, 0.3), abs=1e-12
    )


def test_the_direction_of_the_score_is_found():
    rng = np.random.default_rng(0)
    low, high = rng.normal(size=50), rng.normal(size=60) + 9
    up = best_threshold_rule(low, high, 1e-5, 0.05)
    down = best_threshold_rule(high, low, 1e-5, 0.05)
    assert (up.above, down.above) == (True, False)
    assert up.errors(low, high) == down.errors(high, low) == (0, 0)
    assert low.max() < up.value < high.min()


def test_without_any_evidence_the_threshold_still_separates_best():
    # Ten replicas prove nothing at this level, but the rule must not be arbitrary.
    rule = best_threshold_rule([0.0] * 5, [1.0] * 4 + [0.0], 1e-5, 1e-6)
    assert rule.errors([0.0] * 5, [1.0] * 4 + [0.0]) == (0, 1)


def test_infinite_scores_have_a_place():
    rule = best_threshold_rule([-math.inf, 0.0], [math.inf, math.inf], 1e-5, 0.05)
    assert rule.errors([-math.inf, 0.0], [math.inf, math.inf]) == (0, 0)


def test_what_cannot_be_a_count_or_a_level_is_refused():
    with pytest.raises(InvalidArgumentError, match=r"k: must be .* <= 5, got 6"):
        epsilon_lower_bound(6, 5, 0, 5, 1e-5, 0.05)
    with pytest.raises(InvalidPrivacyParameterError, match=r"delta: .* got 1"):
        epsilon_lower_bound(0, 5, 0, 5, 1, 0.05)
    with pytest.raises(InvalidArgumentError, match=r"gamma: .* got 0"):
        max_auditable_epsilon(5, 5, 0, 0)
    with pytest.raises(InvalidPrivacyParameterError, match=r"epsilon: .* got -1"):
        per_sample_guarantee(-1, 0)
    with pytest.raises(NumericalError, match=r"scores_unlearned: .* got 1 NaN"):
        best_threshold_rule([0.0], [math.nan], 0, 0.05)
    with pytest.raises(InvalidArgumentError, match=r"scores_reference: .* \(0,\)"):
        best_threshold_rule([], [1.0], 0, 0.05)


@pytest.mark.statistical
@pytest.mark.parametrize(("half", "expected"), [(250, 0.81), (1000, 1.40)])
def test_audit_coverage(half, expected):
    # A known Gaussian, mu = 1: 300 audits, whose mean has a standard error of about
    # 0.03; the bound may be above the truth in 5 % and is not in 1 %.
    rng = np.random.default_rng(5)
    truth = gaussian_epsilon(1.0, 1e-5)
    bounds = []
    for _ in range(300):
        reference, unlearned = rng.normal([[0], [1]], size=(2, 2 * half))
        rule = best_threshold_rule(reference[:half], unlearned[:half], 1e-5, 0.05)
        wrong, missed = rule.errors(reference[half:], unlearned[half:])
        bounds.append(epsilon_lower_bound(wrong, half, missed, half, 1e-5, 0.05))
    assert truth == pytest.approx(4.3771780958)
    assert np.mean(bounds) == pytest.approx(expected, abs=0.1)
    assert np.mean(np.array(bounds) > truth) <= 0.01


@pytest.mark.statistical
def test_choosing_and_counting_on_the_same_scores_overstates():
    # Why the halves are apart. Equal worlds, 40 replicas each, level 1/2: fixed rules
    # err in at most half of all audits, the best rule on the same scores in most.
    rng = np.random.default_rng(6)
    same, apart = [], []
    for _ in range(400):
        reference, unlearned = rng.normal(size=(2, 80))
        rule = best_threshold_rule(reference[:40], unlearned[:40], 0, 0.5)
        for found, rows in ((same, slice(40)), (apart, slice(40, None))):
            wrong, missed = rule.errors(reference[rows], unlearned[rows])
            found.append(epsilon_lower_bound(wrong, 40, missed, 40, 0, 0.5) > 0)
    assert np.mean(apart) < 0.5 < np.mean(same)
