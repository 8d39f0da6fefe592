"""Each bound equals its formula in 40 digits, and is rounded to the safe side.

Arguments are random, so that no factor equals 1 and rounding errs in both directions.
"""

import math
import random
from fractions import Fraction
from itertools import product
from unittest import mock

import mpmath as mp
import numpy as np
import pytest
import torch
from capacity_formula import deletion_capacity
from oracles.discrete_gaussian import weight
from oracles.sampled_gaussian import exact_rdp
from scipy.sparse import csr_array

from dfl_unlearn.accounting import (
    gaussian,
    group_privacy,
    rdp,
    rdp_conversion,
    sampled_gaussian,
)
from dfl_unlearn.accounting.bounds import langevin, prv_crosscheck
from dfl_unlearn.accounting.bounds import rewind_sensitivity as rewind
from dfl_unlearn.accounting.bounds.pairwise_gossip_privacy import NoisyGossip
from dfl_unlearn.accounting.calibrate import noise_multiplier_for
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget, PrivacyLedger
from dfl_unlearn.accounting.mechanisms import SampledGaussianMechanism
from dfl_unlearn.accounting.noise import clip_and_add_noise, secure_noise
from experiments.r2d.rewind_fraction import rewind_fraction_for


@pytest.fixture(autouse=True)
def many_digits():
    with mp.workdps(40):
        yield


def cases(*ranges, count=40):
    """Yield exact copies of floats, each log-uniform in its range."""
    generator = random.Random(0)
    for _ in range(count):
        yield [mp.mpf(low * (high / low) ** generator.random()) for low, high in ranges]


def call(function, *args, **kwargs):
    """Call a function of the package with floats in place of the exact numbers."""

    def rounded(value):
        if isinstance(value, list):
            return list(map(rounded, value))
        return float(value) if isinstance(value, mp.mpf) else value

    return function(*map(rounded, args), **{k: rounded(x) for k, x in kwargs.items()})


def assert_above(value, exact, least=0, most=1e-12):
    """The relative excess must be between ``least`` and ``most``."""
    assert least <= mp.mpf(value) / exact - 1 <= most


def assert_near(value, exact, tolerance=1e-12):
    assert_above(value, exact, -tolerance, tolerance)


def exact_delta(mu, epsilon):
    tails = mp.ncdf(mu / 2 - epsilon / mu), mp.ncdf(-mu / 2 - epsilon / mu)
    return tails[0] - mp.exp(epsilon) * tails[1]


def test_a_gaussian_release_has_the_delta_of_d1():
    for mu, ratio in cases((1e-3, 20), (1e-3, 30), count=200):
        epsilon = mp.mpf(float(mu * ratio))
        delta = call(gaussian.gaussian_delta, mu, epsilon)
        assert_above(delta, exact_delta(mu, epsilon), most=1e-6)


def test_noise_and_epsilon_are_the_least_that_reach_delta():
    for epsilon, delta, shift in cases((0.05, 30), (1e-9, 0.01), (0.1, 9), count=15):
        std = call(gaussian.gaussian_noise_std, epsilon, delta, shift)
        assert_above(delta, exact_delta(shift / std, epsilon), most=1e-9)
        # The calibration leaves room for rounding in the ledger.
        assert (
            call(gaussian.gaussian_delta, shift / std * (1 + 9e-13), epsilon) <= delta
        )
        least = call(gaussian.gaussian_epsilon, shift, delta)
        assert_above(delta, exact_delta(shift, mp.mpf(least)), most=1e-9)


@pytest.mark.parametrize(("epsilon", "steps"), [(0.3, 7), (9.0, 3), (300.0, 2)])
def test_the_noise_of_many_steps_is_the_least_over_all_orders(epsilon, steps):
    orders = np.array(rdp.DEFAULT_ORDERS)
    room = epsilon - np.log1p(-1 / orders) + np.log(orders * 1e-4) / (orders - 1)
    least = math.sqrt(steps / (2 * room / orders).max())
    assert_above(noise_multiplier_for(epsilon, 1e-4, 1.0, steps), least, most=1.1e-10)


def test_noise_that_rounding_left_too_small_is_raised_just_enough(monkeypatch):
    unit_std = gaussian.gaussian_noise_std(0.7, 1e-4, 1.0)
    tiny = math.ulp(0.0)
    for units in range(1, 9):
        std = gaussian.gaussian_noise_std(0.7, 1e-4, units * tiny)
        assert std == math.ceil(units * unit_std) * tiny
    short = unit_std * (1 - 1e-10)
    monkeypatch.setattr(gaussian, "_analytic_noise_multiplier", lambda *_: short)
    assert_near(gaussian.gaussian_noise_std(0.7, 1e-4, 3.0), 3 * unit_std, 3e-12)


def test_a_bisection_stops_at_its_relative_width():
    for unit in (2.0**-20, 2.0**20):
        is_enough = (1.3 * unit).__le__
        upper = gaussian._bisect(is_enough, unit, 2 * unit, width=0.01)
        assert upper == math.ceil(1.3 * 128) / 128 * unit


def test_zero_costs_and_limits_are_on_the_right_side(monkeypatch):
    assert gaussian.gaussian_delta(0.0, 0.3) == 0
    assert rdp.rdp_to_epsilon([2.0, 3.0], [0.0, 0.1], 0.0).epsilon == math.inf
    monkeypatch.setattr(group_privacy, "_HIGHEST", 16.0)
    steps = SampledGaussianMechanism(rate=0.1, noise_multiplier=2.0)
    costs = group_privacy._single_sample_rdp(steps, np.array([16.0, 17.0]))
    assert np.isfinite(costs).tolist() == [True, False]


def test_renyi_costs_convert_to_epsilon():
    ranges = (1.1, 200), (1e-3, 50), (1e-12, 1e-3)
    for order, cost, delta in cases(*ranges, count=200):
        exact = cost + mp.log(1 - 1 / order) - mp.log(order * delta) / (order - 1)
        epsilon = call(rdp.rdp_to_epsilon, [order], [cost], delta).epsilon
        assert_above(epsilon, exact)
        assert_above(call(rdp.rdp_gaussian, [order], cost)[0], order / (2 * cost**2))


def test_a_tiny_cost_is_bounded_by_the_total_variation():
    for (cost,) in cases((1e-9, 1e-3)):
        variation = mp.sqrt(1 - mp.exp(-cost))
        assert call(rdp.rdp_to_epsilon, [2.0], [cost], variation * 1.001).epsilon == 0
        assert call(rdp.rdp_to_epsilon, [2.0], [cost], variation * 0.999).epsilon > 0


@pytest.mark.parametrize(
    ("rate", "noise", "order"),
    [
        (0.3, 1.7, 1.3),
        (0.3, 1.7, 5),
        (0.2, 3e4, 3),  # exp(x) - 1 by its upper bound x exp(x)
        (1e-3, 2.0, 9.5),  # the integrand by its series
        (1e-3, 2.0, 1.5),
        (1e-4, 3.0, 150.5),
        (0.4, 0.13, 1.1),  # the integrand by its logarithm
        (1e-12, 0.17, 1.4),
        (0.02, 0.6, 7.7),
    ],
)
def test_subsampling_costs_the_moment_of_d2_and_a_margin(rate, noise, order):
    (cost,) = rdp.rdp_sampled_gaussian([order], rate, noise)
    exact = exact_rdp(rate, noise, order, digits=15)
    assert_above(cost, exact * (1 + 1e-8), -2e-11, 1e-9 if noise > 1e4 else 2e-11)


@pytest.mark.parametrize("order", [2.3, 4.6])
def test_an_integral_that_contradicts_the_whole_orders_gives_way_to_their_chord(order):
    def log_moment(n):
        return 0.3 * n * (n - 1)

    chord = np.interp(order, range(7), [log_moment(n) for n in range(7)])
    least = 0.3 * math.floor(order) * (order - 1)  # costs grow with the order
    for integral in (math.nan, 0.99 * least, 1.01 * least, 0.99 * chord, 1.01 * chord):
        name = "_log_moment_fractional"
        with mock.patch.object(sampled_gaussian, name, return_value=integral):
            moment = sampled_gaussian._log_moment_or_chord(order, log_moment, 0.2, 2.0)
        assert_near(moment, integral if least < integral < chord else chord)


def test_the_logarithm_of_a_moment_keeps_its_last_digits():
    for s in (-40.0, 2.0, 29.9, 30.1, 800.0):
        assert_near(sampled_gaussian._log1p_exp(s), mp.log1p(mp.exp(s)), 5e-16)


def test_little_noise_gets_a_finer_grid_until_it_would_be_too_large():
    for noise in (0.02, 0.005):
        # The shifted part of the mixture dominates.
        exact = 1.5 * math.log(0.3) + 1.5 * 0.5 / (2 * noise**2)
        with mock.patch.object(np, "linspace", wraps=np.linspace) as grid:
            assert_near(sampled_gaussian._log_moment_fractional(1.5, 0.3, noise), exact)
        low, high, points = grid.call_args.args
        assert_above(noise**2 / 2, (high - low) / (points - 1), -1e-12, 1e-3)
    assert math.isnan(sampled_gaussian._log_moment_fractional(1.5, 0.3, 0.003))


@pytest.mark.parametrize("size", [2, 3, 5])
def test_a_group_costs_the_smaller_bound_of_d3(size):
    def halving(members, order, rate, noise):
        if members == 1:
            order = mp.ceil(order) if order > 11 else order
            return 7 * mp.mpf(call(rdp.rdp_sampled_gaussian, [order], rate, noise)[0])
        larger = halving(math.ceil(members / 2), 2 * order, rate, noise)
        smaller = halving(math.floor(members / 2), 2 * order, rate, noise)
        return (order - 0.5) / (order - 1) * larger + smaller

    for rate, noise, order in cases((1e-3, 0.3), (1.5, 9), (1.2, 9), count=8):
        steps = call(
            SampledGaussianMechanism, rate=rate, noise_multiplier=noise, steps=7
        )
        anyone = 1 - (1 - rate) ** size
        joint = 7 * call(rdp.rdp_sampled_gaussian, [order], anyone, noise / size)[0]
        halved = halving(size, order, rate, noise)
        orders = np.array([float(order)])
        assert_above(
            group_privacy._halving_bound(steps, size, orders)[0], halved, 1e-14
        )
        curve = group_privacy.group_curve(steps, size, tuple(orders))
        assert_near(curve.values[0], min(joint, halved), 1e-10)
        name = "rdp_sampled_gaussian"
        with mock.patch.object(group_privacy, name, return_value=0.3) as one_step:
            total = group_privacy._joint_sampling_bound(steps, size, orders)
        assert_above(total, 7 * mp.mpf(0.3), 1e-15)
        assert_above(one_step.call_args.args[1], anyone)
        assert_above(noise / size, one_step.call_args.args[2])


def test_a_ledger_composes_exactly_across_a_crash(tmp_path):
    def charge(ledger, noise, steps):
        mechanism = SampledGaussianMechanism(
            rate=1.0, noise_multiplier=noise, steps=steps
        )
        ledger.charge("r0", "*", ("public",), mechanism)

    # The second release follows a crash in the middle of a line.
    empty = PrivacyLedger(PrivacyBudget(epsilon_max=9.0, delta_max=1e-4))
    path = tmp_path / "ledger.jsonl"
    charge(empty.fork(path), 7.0, 3)
    path.write_bytes(path.read_bytes() + b'{"v":')
    resumed = empty.again(path)
    charge(resumed, 7.0, 3)
    charge(resumed, 5.0, 2)
    ledger = PrivacyLedger.load(path, empty.budget)
    mu = mp.sqrt(3 / 49 + 2 / 25)
    epsilon = ledger.public_epsilon("public", 1e-4)
    assert_near(exact_delta(mu, epsilon), 1e-4, 1e-9)
    assert_near(ledger.remaining("*", "public"), 9 - epsilon)
    assert_near(ledger.table()[0].remaining, 9 - epsilon)


def test_noisy_descent_has_the_sensitivity_of_d24():
    for contraction, push in cases((0.5, 0.999), (0.1, 5)):
        distance = variance = 0
        for t in range(7 + 4):
            distance = contraction * distance + push * (t < 7)
            variance = contraction**2 * variance + 1
        rounds = {"contraction": contraction, "push": push, "trained": 7, "further": 4}
        bound = call(langevin.last_iterate_sensitivity, **rounds)
        assert_above(bound, distance / mp.sqrt(variance), most=2e-12)


def test_the_capacity_is_that_of_d18():
    unit_noise = gaussian.gaussian_noise_std(0.7, 1e-4, 1.0) * mp.sqrt(11)
    ranges = (1.2, 3), (0.1, 0.4), (2, 5), (0.01, 0.1)
    for slope, l2, size, loss in cases(*ranges):
        common = {
            "peers": 3,
            "samples": 9000,
            "gradient_bound": slope,
            "tolerance": loss,
        }
        noised = {
            "strong_convexity": l2,
            "parameters": 11,
            "epsilon": 0.7,
            "delta": 1e-4,
        }
        # At the capacity m, the excess loss just reaches the tolerance.
        m = call(deletion_capacity, **common, **noised, hessian_lipschitz=size)
        shift = size * (m * slope / 27000) ** 2 / (2 * l2**3)
        assert_above(loss, slope * shift * unit_noise)


@pytest.mark.parametrize(
    "regime", ["nonconvex", "convex", "strongly_convex", "weakly_convex"]
)
def test_rewinding_follows_the_recursion_of_d19(regime):
    ranges = (0.2, 0.66), (0.2, 2.5), (0.3, 4), (0.01, 1)
    lengths = [(9, 0), (9, 4), (9, 8), (9, 9), (150, 2), (150, 147)]
    for case, (steps, rewound) in product(cases(*ranges, count=12), lengths):
        rate, curvature, slope, error = case
        contraction = {
            "nonconvex": 1 + rate * 3,
            "convex": 1,
            "strongly_convex": max(abs(1 - rate * curvature), abs(1 - rate * 3)),
            "weakly_convex": 1 + rate * curvature,
        }[regime]
        step = {"learning_rate": rate, "smoothness": 3.0, "regime": regime}
        step |= {"strong_convexity": curvature, "weak_convexity": curvature}
        distance = 0
        for _ in range(steps - rewound):
            distance = contraction * distance + 2 * rate * 3 * slope / 17
        bound = call(
            rewind.trajectory_sensitivity,
            **step,
            steps=steps,
            rewind_steps=rewound,
            gradient_bound=slope,
            forget=3,
            samples=17,
            start_error=error,
        )
        assert_above(bound, (distance + error) * contraction**rewound, 1e-14, 1e-11)


@pytest.mark.parametrize("rewound", [0, 2675])
def test_rewinding_is_bounded_up_to_the_largest_floats(rewound):
    for (rate,) in cases((0.1, 0.1001), count=8):
        bound = call(
            rewind.trajectory_sensitivity,
            learning_rate=rate,
            smoothness=3.0,
            steps=2680,
            rewind_steps=rewound,
            gradient_bound=0.5,
            forget=3,
            samples=17,
        )
        exact = ((1 + 3 * rate) ** 2680 - (1 + 3 * rate) ** rewound) / 17
        assert_above(bound, exact, most=1e-11)


def test_rewinding_is_rounded_up_among_the_smallest_floats():
    step = {"learning_rate": 0.25, "smoothness": 3.0, "strong_convexity": 2.0}
    bound = rewind.trajectory_sensitivity(
        **step,
        regime="strongly_convex",
        steps=1070,
        rewind_steps=1070,
        gradient_bound=0.5,
        forget=3,
        samples=17,
        start_error=3.0,
    )
    assert bound == 3 * 0.5**1070 + 8 * math.ulp(0.0)


def test_a_weakly_convex_step_just_above_its_limit_stretches_by_the_smoothness():
    for (rate,) in cases((0.80001, 0.80007)):
        excess = call(
            rewind._contraction_minus_one, rate, 3.0, "weakly_convex", 0.0, 0.5
        )
        assert_above(excess, 3 * rate - 2, 1e-14)
    assert not rewind.weakly_convex_step_fits(0.8001, 3.0, 0.5)


def test_the_fraction_to_rewind_divides_the_noise():
    for (slope,) in cases((0.3, 4)):
        fraction = call(rewind_fraction_for, 3.0, slope)
        assert_near(mp.expm1(slope), 3 * (mp.exp(slope) - mp.exp(slope * fraction)))
    assert_near(rewind_fraction_for(3.0, 0.0), 2 / 3)


MIXING = np.array([[6, 4, 0, 0], [2, 5, 3, 0], [0, 1, 7, 2], [0, 0, 5, 5]]) / 10


@pytest.mark.parametrize("iterations", [0, 3, 24, 600, 2000])
@pytest.mark.parametrize("lipschitz", [0.9, 1.2])
@pytest.mark.parametrize("steady", [False, True])
def test_pairwise_privacy_descends_on_the_cost_of_d29(steady, lipschitz, iterations):
    stds, shifts = np.array([0.7, 1.3, 0.9, 2.0]), np.array([0.5, 0.2, 0, 0])
    heard = np.array([False, False, False, True])
    spread = lipschitz * np.diag(1 / stds) @ MIXING @ np.diag(stds)
    # One vector holds all rounds; ``carry`` takes a round's distances to the next.
    active = [1] if steady else [1] * 6 + [0] * 3
    carry = np.kron(np.eye(len(active), k=0 if steady else -1), spread)
    push = np.kron(active, shifts / stds)
    hidden = np.tile(~heard, len(active))
    absolute = np.eye(4) + spread
    rates = hidden / np.tile((absolute.T @ absolute).sum(axis=1), len(active))

    def cost(z, push=push):
        absorbed = np.maximum((carry @ z + push) * (1 + 1e-9) - z, 0)
        return absorbed @ absorbed * (1 + 1e-9)

    z = np.zeros(len(push))
    if not steady and iterations < 1000:
        kept = np.diag(hidden / max(lipschitz, 1))
        z = np.linalg.solve(np.eye(len(z)) - kept @ carry, kept @ push)
    ahead = z
    streak = 0
    for _ in range(min(iterations, 600)):
        absorbed = np.maximum(carry @ ahead + push - ahead, 0)
        new = np.maximum(ahead - rates * (carry.T @ absorbed - absorbed), 0)
        streak = 0 if (ahead - new) @ (new - z) > 0 else streak + 1
        ahead = new + streak / (streak + 3) * (new - z)
        z = new
    square = 6 * cost(z) + 3 * cost(z, 0) if steady else min(cost(z), cost(0 * z))
    gossip = NoisyGossip(
        weights=csr_array(MIXING),
        lipschitz=lipschitz,
        noise_std=stds,
        sensitivity=shifts,
        rounds=6,
        further=3,
    )
    mu = gossip.mu(heard, iterations=iterations, steady=steady)
    assert_near(mu**2, square, 1e-12 if iterations < 25 else 1e-6)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_clipped_vectors_are_inside_their_ball_in_exact_arithmetic(dtype):
    eps = torch.finfo(dtype).eps
    for radius, *entries in cases((0.2, 0.9), *[(1, 9)] * 5):
        vector = call(torch.tensor, entries, dtype=dtype)
        clipped = vector * float(radius * (1 - 2 * eps) / float(vector.norm()))
        if dtype == torch.float64:
            # A computed norm errs by up to P + 8 roundoffs, and twice that is spared.
            for outside in (vector.clone(), clipped):
                call(clip_and_add_noise.project_ball_, outside, radius)
                assert_above(radius, mp.norm(outside.tolist()), 10 * eps, 16 * eps)
        else:
            diameter = call(clip_and_add_noise.project_ball_, clipped, radius, vector)
            reach = mp.norm(vector.tolist()) + radius
            assert_near(diameter, 2 * (radius + eps * reach))
            assert (clipped.double() - vector.double()).norm() <= diameter / 2


def test_a_release_records_its_ratio_of_noise_to_shift():
    release = clip_and_add_noise.GaussianRelease
    for shift, ratio in cases((0.01, 50), (0.3, 30)):
        secure = call(
            release.on_grid, sensitivity=shift, noise_multiplier=ratio, coordinates=7
        )
        assert 1024 <= shift * ratio / secure.grid < 2048
        assert_above(secure.shift(7), shift + secure.grid * mp.sqrt(7))
        assert_above(secure.noise_std, secure.shift(7) * ratio)
        assert_near(secure.mechanism(7).rho, 1 / (2 * ratio**2))
        steps = call(
            SampledGaussianMechanism, rate=1.0, noise_multiplier=ratio, steps=9
        )
        assert_above(steps.mu, 3 / ratio)


@pytest.mark.statistical
@pytest.mark.parametrize("std", [0.375, 1.375, 2.875])
def test_secure_noise_has_the_distribution_of_its_definition(std):
    """By the DKW inequality, a right sampler is 0.01 off with probability 1e-5."""
    draws = secure_noise.discrete_gaussian_grid_noise(
        (60_000,), std, 0.5, random_bytes=random.Random(0).randbytes
    )
    steps = range(-60, 61)
    observed = np.searchsorted(np.sort(draws), steps, side="right") / len(draws)

    def distance(std):
        cumulative = np.cumsum([weight(n, (std / 0.5) ** 2) for n in steps])
        return np.abs(observed - cumulative / cumulative[-1]).max()

    assert distance(std) < 0.01 < distance(1.1 * std)


@pytest.mark.parametrize(("epsilon", "error"), [(0.2, 0.01), (47.0, 0.12)])
def test_the_second_opinion_has_a_grid_of_at_most_a_million_points(epsilon, error):
    steps = SampledGaussianMechanism(rate=0.1, noise_multiplier=2.0, steps=20_000)
    with mock.patch.object(prv_crosscheck, "load_opacus") as opacus:
        accountant = opacus().accountants.PRVAccountant()
        accountant.get_epsilon.return_value = 0.4
        assert prv_crosscheck._opacus_prv_epsilon([steps] * 2, 1e-4, epsilon) == 0.4
    assert accountant.history == [(2.0, 0.1, 40_000)]
    assert_near(accountant.get_epsilon.call_args.kwargs["eps_error"], error)


def test_a_tie_of_the_secure_sampler_is_decided_by_further_digits():
    chance = Fraction(3, 11)
    _, second, third = (math.floor(chance * 2 ** (62 * k)) % 2**62 for k in (1, 2, 3))
    for digits in (
        [second - 1],
        [second + 1],
        [second, third - 1],
        [second, third + 1],
    ):
        words = mock.Mock(take=mock.Mock(side_effect=[[digit] for digit in digits]))
        assert secure_noise._resolve_tie(words, chance) == (digits < [second, third])


# Margins for rounding are worst cases, which no input attains. The next tests enlarge
# the unit roundoff, to see that every term's magnitude has its part in the margin.
COARSE = 1e-6


def test_the_margin_of_a_gaussian_delta_covers_both_logarithms(monkeypatch):
    monkeypatch.setattr(gaussian, "_ULP", COARSE)
    tails = mp.ncdf(0.3 - 1.5), mp.ncdf(-0.3 - 1.5)
    error = mp.exp(COARSE * (1 + 0.9 + sum(abs(mp.log(tail)) for tail in tails)))
    worst = tails[0] * error - mp.exp(0.9) * tails[1]
    assert_near(gaussian.gaussian_delta(0.6, 0.9), worst)


def test_the_margin_of_a_conversion_covers_each_summand(monkeypatch):
    monkeypatch.setattr(rdp_conversion, "_ULP", COARSE)
    terms = np.array([0.8, np.log(3 / 4), -np.log(4) / 3, -np.log(1e-3) / 3])
    worst = np.sum(terms + COARSE * np.abs(terms))
    assert_near(rdp.rdp_to_epsilon([4.0], [0.8], 1e-3).epsilon, worst)
