"""The single step, its bound and its noise equal plain NumPy versions of D27."""

from dataclasses import replace
from itertools import combinations
from unittest import mock

import numpy as np
import pytest
import torch
from noises import measured, noise_of
from numpy.linalg import norm, solve
from scipy.special import log_softmax
from uneven_network import (
    DATA,
    L2,
    OWNER,
    RATE,
    REQUESTS,
    SAMPLES,
    UNIT_STD,
    P,
    Removal,
    assert_close,
    every_removal,
)

from dfl_unlearn import ForgetRequest, OneShotNewton, ProtocolContext, unlearn
from dfl_unlearn.simulation.training import curvature_statistics
from dfl_unlearn.unlearning.certificates.retain_objective import network_objective
from dfl_unlearn.unlearning.protocols.one_shot import noisy_variants, retain_loss_check

ONE_STEP = OneShotNewton(residual_cap=1e4)
DISTANCE = "distance to the exact minimizer"


def before_noise(outcome):
    noise = outcome.certificate.noise_std * noise_of(outcome)
    return (outcome.state.params[1] - noise).numpy()


def spy(name):
    return mock.patch.object(noisy_variants, name, wraps=getattr(noisy_variants, name))


def stored_point(outcome):
    """The model at which the sums were taken, near the minimizer on all samples."""
    statistics = curvature_statistics.Statistics.find_for_run(outcome.as_run())
    return statistics.shared["point"].numpy()


def step_and_bound(theta, weights):
    hessian = SAMPLES.hessian_sum(theta, weights)
    gradient = SAMPLES.gradient_sum(theta, weights) + L2 * theta
    move = -solve(hessian + L2 * np.eye(P), gradient)
    rows = np.column_stack([move[:-3].reshape(3, -1), move[-3:]])
    rho = SAMPLES.radius() * max(norm(a - b) for a, b in combinations(rows, 2))
    phi = (np.exp(rho) - 1 - rho) / rho
    q = np.exp(rho) * phi**2 * (move @ hessian @ move) / (4 * L2)
    return theta + move, max(np.roots([1, -q * np.sqrt(2) * SAMPLES.radius(), -q]))


@every_removal
def test_the_step_and_its_bound_are_those_of_d27(kind, weighting):
    removal = Removal(kind, weighting)
    outcome = removal.unlearn(ONE_STEP)
    theta, bound = step_and_bound(stored_point(outcome), removal.after)
    assert_close(before_noise(outcome), theta)
    assert_close(measured(outcome, DISTANCE), bound, 1e-7)
    assert norm(theta - removal.minimizer()) <= bound < measured(outcome, DISTANCE)
    assert_close(outcome.certificate.noise_std, 1.01 * 1e4 * UNIT_STD)


@pytest.mark.parametrize(
    ("weighting", "own_bytes"), [("uniform", 10**6), ("uniform", 0), ("size", 0)]
)
def test_each_later_request_steps_from_the_reduced_sums(
    weighting, own_bytes, monkeypatch
):
    monkeypatch.setattr(curvature_statistics, "_MOST_OWN_BYTES", own_bytes)
    removal = Removal("samples", weighting)
    run = removal.run
    old = removal.before
    rounding = unit_rounding = 8 * (len(OWNER) + P + 8) * 2.0**-53
    again = ForgetRequest.samples(2, [1, 2])
    for request in (REQUESTS["samples"], REQUESTS["two peers"], again):
        outcome = unlearn(run, request, ONE_STEP)
        run = outcome.as_run()
        new = SAMPLES.weights(run.data.keep, weighting)
        assert_close(
            before_noise(outcome), step_and_bound(stored_point(outcome), new)[0]
        )
        # Old errors grow with the total weight by which stored sums are multiplied.
        kappa = new[-1] / old[-1]
        reweighting = abs(new[OWNER == 2].max() - kappa * old[OWNER == 2].max())
        growth = kappa + reweighting * DATA.sizes[2]
        rounding = growth * (rounding + 2 * unit_rounding)
        statistics = curvature_statistics.Statistics.find_for_run(run)
        assert_close(statistics.shared["rounding"], rounding)
        old = new


def test_above_the_default_cap_the_solver_continues_from_the_step():
    removal = Removal("two peers")
    with spy("correct_mean_model") as solver:
        outcome = removal.unlearn(OneShotNewton())
    cap = 6e-4 / np.sqrt(L2)
    step, _ = step_and_bound(stored_point(outcome), removal.after)
    assert_close(solver.call_args.args[3], step)
    assert_close(solver.call_args.kwargs["target"], cap * L2)
    theta = before_noise(outcome)
    assert_close(measured(outcome, DISTANCE), norm(removal.gradient(theta)) / L2)
    assert_close(outcome.certificate.noise_std, 1.01 * cap * UNIT_STD)
    assert_close(outcome.info["correction_norm"], norm(theta - stored_point(outcome)))


def test_a_kronecker_step_uses_the_retained_factors_and_all_rates_of_training():
    removal = Removal(l2=0.0, rounds=4, steps=3, lr_schedule="inverse_sqrt")
    with spy("kfac_step_and_cost") as step, spy("kronecker_factor_sums") as sums:
        removal.unlearn(OneShotNewton())
    forget, point, uniforms = sums.call_args.args
    retain = replace(forget, weights=removal.before * removal.keep)
    factors = noisy_variants.kronecker_factor_sums(retain, point, uniforms)
    assert_close(step.call_args.args[2].sums, factors.sums.numpy(), 1e-6)
    assert_close(step.call_args.kwargs["retained_weight"], removal.keep.mean())
    rates = [RATE / np.sqrt(t) for t in (1, 2, 3, 4) for _ in range(3)]
    assert_close(step.call_args.kwargs["step_sizes"], sum(rates))


@pytest.mark.parametrize("limit", [44, 30])
def test_the_checked_loss_is_a_mean_over_retained_samples(limit, monkeypatch):
    monkeypatch.setattr(retain_loss_check, "_PROBE_SAMPLES", limit)
    removal = Removal("fixed", "uniform")
    peers = ProtocolContext(ONE_STEP, removal.run, removal.request)
    objective = network_objective(removal.run, peers.retain)
    weights = retain_loss_check._probe_weights(peers, objective)
    assert_close(weights[removal.keep].sum(), 1)
    is_full = np.allclose(weights, removal.after / removal.after.sum())
    assert is_full == (limit == removal.keep.sum())
    losses = [
        -log_softmax(SAMPLES.jacobian(row) @ removal.theta)[label]
        for row, label in enumerate(SAMPLES.labels)
    ]
    theta = torch.from_numpy(removal.theta)
    loss = retain_loss_check._negative_log_likelihood(objective, weights, theta)
    assert_close(loss, weights @ losses)
