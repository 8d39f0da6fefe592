import math

import numpy as np
import pytest
from noise_audit import (
    chance_correlation_threshold,
    degrees_of_freedom,
    largest_correlation,
    measured_std,
)

from dfl_unlearn.errors import InvalidArgumentError, NumericalError
from dfl_unlearn.evaluation.audits.result import ENOUGH, TOLERANCE


def draw(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape)


def test_the_measured_std_ignores_each_coordinates_mean():
    samples = np.array([[0.0, 5.0], [2.0, 9.0]])
    assert measured_std(samples) == pytest.approx(math.sqrt((2 + 8) / 2))
    moved = samples + np.array([100, -3])
    assert measured_std(moved) == pytest.approx(measured_std(samples))
    assert degrees_of_freedom(samples) == 2
    assert measured_std(draw(4, 3, 2)).shape == (3,)


@pytest.mark.statistical
def test_a_right_std_passes_and_a_factor_does_not():
    # 2000 checks with just enough numbers: 99.9 % pass, so fewer than 12 fail with
    # more than 99.99 % confidence; a std 10 % off fails in all.
    samples = draw(101, 2000, ENOUGH // 100)
    stds = measured_std(samples)
    assert (np.abs(stds - 1) > TOLERANCE).sum() < 12
    assert (np.abs(0.9 * stds - 1) > TOLERANCE).all()


@pytest.mark.statistical
def test_independent_sources_stay_below_the_limit_and_equal_ones_do_not():
    # 1000 draws of 5 sources: at 5 % between 24 and 80 alarms, 4 standard errors.
    limit = chance_correlation_threshold(degrees_of_freedom(draw(20, 5, 10)), 5, 0.05)
    alarms = [
        largest_correlation(draw(20, 5, 10, seed=seed)) > limit for seed in range(1000)
    ]
    assert 24 < sum(alarms) < 80
    repeated = draw(20, 5, 10)
    repeated[:, 3] = repeated[:, 1]
    assert largest_correlation(repeated) == pytest.approx(1)
    repeated[:, 3] *= -2
    assert largest_correlation(repeated) == pytest.approx(1)


def test_a_source_without_noise_is_alike():
    still = draw(20, 3, 10)
    still[:, 2] = 1.5
    assert largest_correlation(still) == 1


def test_what_cannot_be_measured_is_refused():
    with pytest.raises(InvalidArgumentError, match=r"two replicas.*\(1, 3\)"):
        measured_std(draw(1, 3))
    with pytest.raises(NumericalError, match="got 1 numbers"):
        measured_std([[0.0, math.nan], [1.0, 2.0]])
    with pytest.raises(InvalidArgumentError, match=r"two sources, got \(5, 1, 2\)"):
        largest_correlation(draw(5, 1, 2))
