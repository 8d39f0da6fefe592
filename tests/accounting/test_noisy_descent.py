"""Bounds for whoever sees the end of noisy descent, against values found otherwise."""

import numpy as np
import pytest
from scipy.optimize import lsq_linear
from scipy.stats import norm

from dfl_unlearn.accounting.bounds.langevin import last_iterate_sensitivity
from dfl_unlearn.accounting.gaussian import gaussian_delta, gaussian_epsilon
from dfl_unlearn.errors import InvalidArgumentError

DIGITS = 6e-9  # the values have eight decimals


def clipped_mu(start, rate, clip, l2, steps, noise):
    """The ratio of shift to noise after clipped steps, by derivation D16."""
    distance, variance = start, 0.0
    for _ in range(steps):
        distance = (1 - rate * l2) * distance + 2 * rate * clip
        variance = (1 - rate * l2) ** 2 * variance + noise**2
    return distance / variance**0.5


@pytest.mark.parametrize(
    ("setting", "mu", "epsilon"),
    [
        ((2, 0.1, 1, 0, 20, 1), 1.34164079, 6.17449066),
        ((2, 0.1, 1, 0, 10, 1), 1.26491106, 5.75948147),
        ((2, 0.05, 1, 0.5, 40, 0.5), 1.56143940, 7.39897389),
        ((1, 0.1, 0, 0.2, 30, 0.2), 0.64757956, 2.66449030),
    ],
)
def test_clipped_steps_cost_the_known_values(setting, mu, epsilon):
    found = clipped_mu(*setting)
    assert found == pytest.approx(mu, abs=DIGITS)
    assert gaussian_epsilon(found, 1e-5) == pytest.approx(epsilon, abs=2 * DIGITS)


def test_ten_noised_projections_cost_the_known_delta():
    assert gaussian_delta(1.5, 1.0) ** 10 == pytest.approx(1.1397654e-5, rel=1e-7)


@pytest.mark.parametrize(
    ("c", "trained", "further", "noise", "epsilon"),
    [
        (0.98, 200, 0, 0.05, 9.72294885),
        (0.98, 200, 50, 0.05, 2.96613250),
        (0.98, 200, 150, 0.05, 0.32000803),
        (1.0, 200, 50, 0.05, 13.40636434),
        (0.9, 100, 20, 0.02, 0.98735777),
        (0.99, 200, 0, 1.0, 0.42790176),
    ],
)
def test_langevin_rounds_cost_the_known_values(c, trained, further, noise, epsilon):
    shift = last_iterate_sensitivity(
        contraction=c, push=0.01, trained=trained, further=further
    )
    assert gaussian_epsilon(shift / noise, 1e-5) == pytest.approx(
        epsilon, abs=2 * DIGITS
    )


@pytest.mark.parametrize("c", [0.7, 0.99, 1.0])
def test_the_shift_is_that_of_the_best_distances_that_are_not_negative(c):
    steps = c * np.eye(20, 19, -1) - np.eye(20, 19)
    best = lsq_linear(steps, -1.0 * (np.arange(20) < 12), (0, np.inf), method="bvls")
    found = last_iterate_sensitivity(contraction=c, push=1.0, trained=12, further=8)
    assert 1 <= found / np.sqrt(2 * best.cost) < 1 + 1e-10


def test_rounds_that_expand_are_refused():
    with pytest.raises(InvalidArgumentError, match=r"1\.01.*expansive"):
        last_iterate_sensitivity(contraction=1.01, push=1.0, trained=5, further=5)


def integrated_delta(worlds, noise, epsilon):
    """Delta between the ends of two (start, maps) in one dimension, on a grid."""
    x, ends = np.linspace(-11, 11, 1100), []
    for start, maps in worlds:
        law = norm.pdf(x, maps[0](start), noise)
        kernels = {step: norm.pdf(x[:, None], step(x), noise) for step in set(maps)}
        for step in maps[1:]:
            law = kernels[step] @ law
        ends.append(law / law.sum())
    return max((p - np.exp(epsilon) * q).clip(0).sum() for p, q in (ends, ends[::-1]))


@pytest.mark.parametrize(
    ("start", "steps", "noise", "epsilon", "exact", "bound"),
    [
        (4, 10, 0.3, 4, 0.92984, 0.95090),
        (1, 5, 0.4, 1, 0.28089, 0.39001),
        (1, 20, 0.4, 1, 0.06963, 0.39001),
    ],
)
def test_a_map_that_drives_worlds_apart_stays_below_the_bound(
    start, steps, noise, epsilon, exact, bound
):
    maps = [lambda x: x + 0.05 * np.tanh(x / 0.02)] * steps
    found = integrated_delta([(start / 2, maps), (-start / 2, maps)], noise, epsilon)
    proven = gaussian_delta(clipped_mu(start, 0.05, 1, 0, steps, noise), epsilon)
    assert (found, proven) == pytest.approx((exact, bound), abs=1e-4)


@pytest.mark.parametrize("seed", range(3))
def test_a_convex_loss_and_a_push_that_jumps_stay_just_below_the_bound(seed):
    c, bend, edge = np.random.default_rng(seed).uniform([0.8, 0, -1], [1, 0.05, -0.5])

    def kept(x):
        return c * x - bend * np.tanh(x)

    def pushed(x):
        return kept(x) + 0.2 * np.sign(x - edge)

    found = integrated_delta([(0, [pushed] * 8 + [kept] * 3), (0, [kept] * 11)], 0.3, 1)
    mu = last_iterate_sensitivity(contraction=c, push=0.2, trained=8, further=3) / 0.3
    assert gaussian_delta(mu / 2, 1.0) < found <= gaussian_delta(mu, 1.0)
