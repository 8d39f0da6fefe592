"""The token's models, bounds and noise equal NumPy versions of D5, D14 and D17."""

import math
from dataclasses import replace
from functools import cache
from itertools import product
from unittest import mock

import numpy as np
import pytest
import torch
from networks import blobs, full_batch
from noises import measured, noise_of
from numpy.linalg import norm
from uneven_network import (
    L2,
    OWNER,
    PRIVACY,
    SAMPLES,
    UNIT_STD,
    N,
    P,
    Removal,
    assert_close,
    every_removal,
)

from dfl_unlearn import ForgetRequest, LocalSteps, RrDu, simulate
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.rdp import (
    DEFAULT_ORDERS,
    rdp_curve_of,
    rdp_sampled_gaussian,
    rdp_to_epsilon,
)
from dfl_unlearn.topology.random_walks import draw_lap, walk_matrix
from dfl_unlearn.unlearning.protocols.rr_du import certificate as walk_certificate
from dfl_unlearn.unlearning.protocols.rr_du import step_rules
from dfl_unlearn.unlearning.protocols.rr_du.token_route import sample_laps
from dfl_unlearn.unlearning.protocols.rr_du.variants import NearInitialVariant
from dfl_unlearn.unlearning.protocols.rr_du.walk_hyperparameters import WalkSchedule
from dfl_unlearn.unlearning.protocols.rr_du.walk_planning import (
    plan_guarantee,
    plan_route,
)

REQUESTER, HOPS, BALL, CLIP = 2, 30, 0.4, 0.6
FITTED = RrDu(hops=HOPS, public_radius=BALL, **PRIVACY)
PLAIN = replace(FITTED, relearning="plain", learning_rate=0.05, clip_norm=CLIP)
# At the default restart probability of 1 / N, the requester's visit weight is 1.
LIGHT = replace(PLAIN, alignment="lightweight", restart_probability=0.23)
WALKS = {
    "fitted": FITTED,
    "exact": PLAIN,
    "corrected": replace(PLAIN, alignment="corrected"),
    "unclipped": replace(PLAIN, alignment="corrected", clip_norm=None),
    "lightweight": LIGHT,
    "relayed": replace(LIGHT, natural_visit="relay", restart_probability=0.15),
    "subsampled": replace(LIGHT, segment_subsampling=0.4, visit_noise_std=0.3),
    "trust region": replace(LIGHT, radius=0.2),
    "adam": replace(LIGHT, optimizer="adam"),
    "noised step": replace(LIGHT, optimizer="adam", noise_enters="step"),
}
MARGIN = 1 + 1e-9  # on the ball's diameter, and on calibrated noise


@pytest.fixture
def few_orders(monkeypatch):
    """Calibrate subsampled visits at whole orders, which need no integral."""
    orders = (8.0, 16.0, 20.0, 32.0)
    monkeypatch.setattr(walk_certificate, "DEFAULT_ORDERS", orders)
    return np.array(orders)


def clipped(vector, bound):
    return (
        vector
        if bound is None or norm(vector) <= bound
        else vector * bound / norm(vector)
    )


def visit_weights(run, walk):
    """1 / (N pi_v), where pi_v is the long-run fraction of hops with a step at v."""
    relays = walk.natural_visit == "relay"
    chain = walk_matrix(
        run.topology, "mh", avoid=None if relays else REQUESTER
    ).toarray()
    restart = walk.restart_probability or 1 / N
    law = home = np.eye(N)[REQUESTER]
    for _ in range(300):
        law = restart * home + (1 - restart) * law @ chain
    law[REQUESTER] = restart  # a relay takes no step
    return 1 / (N * law)


def direction(removal, walk, theta, peer, hop, streams):
    rng = removal.run.rng
    stored = peer == OWNER
    scale = N * removal.after[stored].sum()
    if peer == REQUESTER and walk.alignment == "lightweight":
        coin = rng.numpy("method", who=peer, request="r0", round=hop, draw=1).random()
        if coin >= (walk.segment_subsampling or 1):
            return np.zeros(P)
        forgotten = [SAMPLES.gradient(theta, z) for z in np.flatnonzero(~removal.keep)]
        return -scale * sum(clipped(g, CLIP) for g in forgotten) / stored.sum()
    rows = np.flatnonzero(stored & removal.keep)
    fraction = len(rows) / stored.sum() if walk.alignment == "corrected" else 1
    size = removal.run.config.local.batch_size * walk.local_batches
    if walk is FITTED and size < len(rows):
        batch = streams[peer].choice(rows, size, replace=False, shuffle=False)
    else:
        draws = rng.numpy("method", who=peer, request="r0", round=hop)
        batch = draws.permutation(rows)[:size]
    mean = np.mean([SAMPLES.gradient(theta, row) for row in batch], axis=0)
    return clipped(scale * (fraction * mean + L2 * theta), walk.clip_norm)


def adam_step(directions, rate):
    """The last step, from the weighted means of all directions so far."""
    ages = np.arange(len(directions))[::-1]
    mean = np.average(directions, axis=0, weights=0.9**ages)
    square = np.average(np.square(directions), axis=0, weights=0.999**ages)
    return rate * mean / (np.sqrt(square) + 1e-8)


def dowg_step(directions, models, origin):
    distances = np.maximum.accumulate(norm(np.array(models) - origin, axis=1))
    reach = np.maximum(distances, 0.01 * (1 + norm(origin)))
    return reach[-1] ** 2 / norm(reach[:, None] * directions) * directions[-1]


@pytest.mark.usefixtures("few_orders")
@pytest.mark.parametrize("name", WALKS)
def test_every_hop_is_that_of_the_loop(name):
    walk = WALKS[name]
    removal = Removal(batch_size=2)
    run = replace(removal.run, ledger=removal.run.ledger.fork())
    path = {}
    outcome = walk.unlearn(
        run,
        removal.request,
        run.rng,
        watch=lambda hop, x: path.update({hop: x.clone()}),
    )
    holders = outcome.trace["holder"].astype(int)
    assert set(holders[1:]) == set(range(N))
    coins = run.rng.numpy("walk", who=REQUESTER, request="r0").random((HOPS - 1, 2))
    start_std, visit_std = (outcome.info[f"{x}_noise_std"] for x in ("start", "visit"))
    noises = (noise_of(outcome, at=at).numpy() for at in range(2 * HOPS))
    origin = NearInitialVariant(walk, run).initial.numpy() * (walk is FITTED)
    released = clipped(removal.theta - origin, BALL) + start_std * next(noises)
    if walk is FITTED:
        assert origin.any()
        start = origin + released * BALL**2 / (BALL**2 + P * start_std**2)
    else:
        start = clipped(released, BALL)
    assert_close(path[0], start)
    weights = visit_weights(run, walk)
    models = [start]
    directions = []
    streams = [run.rng.numpy("method", who=peer, request="r0") for peer in range(N)]
    for hop, peer in enumerate(holders[1:].tolist(), 1):
        if peer == REQUESTER and coins[hop - 1, 0] >= (
            walk.restart_probability or 1 / N
        ):
            continue
        theta = models[-1]
        directions.append(
            weights[peer] * direction(removal, walk, theta, peer, hop, streams)
        )
        if peer == REQUESTER and walk.noise_enters == "step":
            next(noises)  # the ledger's entry for the direction, which has no noise
            theta = theta - walk.learning_rate * visit_std * next(noises)
        elif peer == REQUESTER and visit_std:
            directions[-1] += visit_std * next(noises)
        if walk is FITTED:
            factor = min(20 * hop / HOPS, 1 - hop / HOPS)
            theta = theta - factor * dowg_step(directions, models, origin)
        elif walk.optimizer == "adam":
            theta = theta - adam_step(directions, walk.learning_rate)
        else:
            theta = theta - walk.learning_rate * directions[-1]
        if peer == REQUESTER:
            theta = start + clipped(theta - start, walk.radius)
        assert_close(path[hop], theta)
        models.append(theta)
    assert len(path) == len(models)
    vectors = 3 if walk.optimizer == "adam" else 1  # Adam's moments travel too
    sizes = {message.kind: message.nbytes for message in outcome.messages}
    assert sizes["token"] - sizes["final model"] == 8 * P * (vectors - 1)
    assert_close(outcome.state.params, np.tile(theta, (N, 1)))


def test_adam_takes_the_same_steps_in_float32():
    sizes = [1.0, 1e-4, 1e-8, 1e-9]  # the last two are near Adam's epsilon
    directions = np.random.default_rng(0).normal(1, 1, (70, 4)) * sizes
    adam = step_rules.Adam(0.03)
    for count, each in enumerate(torch.from_numpy(directions).float(), 1):
        assert_close(adam.step(each, each), adam_step(directions[:count], 0.03), 1e-5)


def test_adam_drops_negligible_momentum_every_64_steps():
    adam = step_rules.Adam(0.03)
    tiny = torch.tensor([1e-31])
    assert [k for k in range(1, 140) if adam.step(tiny, tiny) == 0] == [64, 128]


def visit_sensitivity(removal):
    scale = N * removal.after[OWNER == REQUESTER].sum()
    return 3 / 9 * CLIP * scale * visit_weights(removal.run, LIGHT)[REQUESTER]


def assert_curves(claim, certificate, expected):
    """The certificate and the check of the budget must both have this Rényi cost."""
    orders = certificate.rdp_orders or DEFAULT_ORDERS
    checked = sum(
        rdp_curve_of(each, orders).values for each in claim._equivalent_mechanisms()
    )
    np.testing.assert_allclose(checked, expected, rtol=1e-7)
    if certificate.accountant == "rdp":
        np.testing.assert_allclose(certificate.rdp, expected, rtol=1e-7)


@pytest.mark.parametrize("mode", ["simulated", "secure"])
@pytest.mark.parametrize(
    ("settings", "start_share"),
    [
        ({}, 1 / 2),
        ({"max_visits": 2}, 1 / 2),
        ({"max_visits": 1}, 1),
        ({"alignment": "exact"}, 1),
        ({"certify": "transcript"}, 0),
    ],
)
def test_the_start_and_the_visits_share_the_budget_of_d14(settings, start_share, mode):
    removal = Removal()
    walk = replace(LIGHT, noise_mode=mode, **settings)
    claim = plan_guarantee(walk, removal.run, removal.request)
    visits = np.sum(walk.route(removal.run, removal.request).holders[1:] == REQUESTER)
    assert visits == walk.max_visits - 1 if walk.max_visits else visits > 2
    method = "rdp" if mode == "secure" else "analytic"
    unit_std = gaussian_noise_std(**PRIVACY, sensitivity=MARGIN, method=method)
    shifts = []
    for release, shift, share in (
        (claim.start, 2 * BALL * MARGIN, start_share),
        (claim.visit, visit_sensitivity(removal), (1 - start_share) / max(visits, 1)),
    ):
        if not share:
            assert release.noise_std == 0
            continue
        multiplier = unit_std / np.sqrt(share)
        grid = 2 ** np.floor(np.log2(shift * multiplier / 1024)) * (mode == "secure")
        shifts.append(shift + grid * np.sqrt(P))
        assert_close(release.noise_std, shifts[-1] * multiplier, 1e-10)
    certificate = claim.certificate(removal.run, removal.request)
    assert certificate.status == ("certified" if start_share else "heuristic")
    assert certificate.noise_mode == mode
    assert (certificate.epsilon or certificate.nominal_epsilon) == PRIVACY["epsilon"]
    assert_close(certificate.sensitivity, shifts[0])
    assert_close(certificate.noise_std, shifts[0] * unit_std)
    assert_curves(claim, certificate, np.array(DEFAULT_ORDERS) / (2 * unit_std**2))


@pytest.mark.parametrize("factor", [0.9, 1.1])
def test_given_noise_gets_its_own_epsilon(factor):
    walk = replace(PLAIN, release_noise_std=factor * 2 * BALL * UNIT_STD)
    epsilon = Removal().unlearn(walk).certificate.epsilon
    noise = gaussian_noise_std(epsilon, PRIVACY["delta"], MARGIN)
    assert_close(noise, factor * UNIT_STD)


@pytest.mark.parametrize("certify", ["retrain", "transcript"])
def test_subsampled_visits_get_the_least_noise_within_the_budget(certify, few_orders):
    removal = Removal()
    walk = replace(LIGHT, segment_subsampling=0.4, certify=certify, max_visits=4)
    claim = plan_guarantee(walk, removal.run, removal.request)
    orders = few_orders
    multiplier = claim.visit.noise_std / visit_sensitivity(removal)
    cost = 3 * rdp_sampled_gaussian(orders, 0.4, multiplier)
    if certify == "retrain":
        cost += orders / (4 * (UNIT_STD * MARGIN) ** 2)
    epsilon = rdp_to_epsilon(orders, cost, PRIVACY["delta"]).epsilon
    assert 1 - 2e-7 < epsilon / PRIVACY["epsilon"] < 1 + 1e-10
    certificate = claim.certificate(removal.run, removal.request)
    assert certificate.noise_std == claim.start.noise_std
    assert_curves(claim, certificate, cost)
    tiny = replace(walk, clip_norm=CLIP / 2**20)
    tiny_std = plan_guarantee(tiny, removal.run, removal.request).visit.noise_std
    assert_close(tiny_std * 2**20, claim.visit.noise_std)


def test_the_published_noise_follows_its_formula():
    walk = replace(
        LIGHT, calibration="lamri_view", noise_constant=1.5, restart_probability=None
    )
    expected = 1.5 * CLIP / 0.7 * np.sqrt(HOPS * np.log(1e4) * np.log(N)) / N
    assert_close(Removal().unlearn(walk).info["visit_noise_std"], expected)


@every_removal
def test_the_owners_bound_the_start_by_d5(kind, weighting):
    removal = Removal(kind, weighting)
    owners = removal.request.peers
    outcome = removal.unlearn(replace(PLAIN, public_radius=None, hops=2))
    if len(owners) == 1:
        removed = norm(removal.part(REQUESTER) + removal.decay)
    else:
        largest = max(norm(removal.part(o)) / removal.share(o) for o in owners)
        removed = largest * sum(map(removal.share, owners)) + norm(removal.decay)
    distance = (removal.kappa * removal.tau + removed) / L2
    assert_close(measured(outcome, "distance of the start"), distance)
    assert norm(removal.theta - removal.minimizer()) <= distance
    cap = removal.worst_case(SAMPLES.radius(removal.keep)) / L2
    assert_close(outcome.certificate.noise_std, cap * UNIT_STD * MARGIN)


@cache
def briefly_trained(peers, model="logistic", topology="ring"):
    data = blobs([24, 48] * (peers // 2), features=3)
    run = simulate(topology, data, model, full_batch(rounds=1, evaluate_every=0))
    return run, run.resolved(ForgetRequest.samples(1, [0, 1, 2]))


@pytest.mark.parametrize(
    ("peers", "model"),
    [(6, "logistic"), (30, "mlp"), (100, "logistic"), (120, "mlp"), (600, "logistic")],
)
def test_a_fitted_walk_spends_its_share_of_retraining(peers, model):
    run, request = briefly_trained(peers, model)
    samples = 36 * peers
    for rounds, batch in product([1, 7, 20, 90, 700, 5000], [None, 3, 12]):
        local = LocalSteps(batch_size=batch, epochs=1)
        run = replace(run, config=replace(run.config, rounds=rounds, local=local))
        retraining = rounds * samples

        def aim(share, retraining=retraining):
            return int(max(share * retraining, min(3 * samples, retraining / 3)))

        def hops_for(gradients, enough, batch=batch):
            batches = gradients // batch if batch else 0
            return np.clip(enough, batches // 4, batches)

        def rows_for(gradients, hops, batch=batch, retraining=retraining):
            wanted = np.clip(gradients // hops, batch, 4 * batch) if batch else math.inf
            return min(wanted, max(4, retraining // (3 * hops)))

        walk = WalkSchedule.of(RrDu(), run, request)
        hops = min(max(500, 60 * peers, hops_for(aim(0.1), 2500)), 10**6)
        assert (walk.hops, walk.rows) == (hops, rows_for(aim(0.1), hops))
        assert walk.over_budget == (hops > max(6000, hops_for(aim(0.1), 0)))
        share, enough = (0.1, 6000 if walk.over_budget else 2500)
        if model == "logistic":
            share, enough = (0.05, 0)
        steps = min(max(hops_for(aim(share), enough), 1000), hops)
        hops = 1 + peers * max(3, math.ceil(steps / peers))
        laps = walk.for_laps(run, request)
        assert (laps.hops, laps.rows) == (hops, rows_for(aim(share), hops))


@pytest.mark.parametrize("rate", [0.5, 1e-4])
def test_a_network_relearns_at_a_rate_that_fits_its_weights_and_its_training(rate):
    run, request = briefly_trained(30, "mlp")
    run = replace(run, config=full_batch(rounds=1, rate=rate))
    schedule = WalkSchedule.of(RrDu(), run, request)
    sizes = sorted(abs(weight) for weight in schedule.origin.tolist() if weight)
    ones = torch.ones(1, dtype=torch.float64)
    step = schedule.rule(RrDu(), run).step(ones, ones)
    assert_close(step, min(0.15 * sizes[(len(sizes) - 1) // 2], 5 * rate), 1e-7)


def test_only_an_incomplete_graph_needs_visit_weights():
    walk = RrDu(hops=5, restart_probability=0.4)
    for topology in ("complete", "ring"):
        route = plan_route(walk, *briefly_trained(6, topology=topology))
        assert_close(route.weights, 1 / (6 * route.law) if topology == "ring" else 1)


def test_laps_replace_a_walk_whose_visit_weights_would_be_cut_off():
    choices = []
    for peers in (44, 50, 60):
        run, request = briefly_trained(peers)
        run = replace(
            run, config=replace(run.config, rounds=8000, local=LocalSteps(batch_size=3))
        )
        hops = WalkSchedule.of(RrDu(), run, request).hops
        walk = plan_route(RrDu(hops=hops), run, request)
        is_cut_off = (1 / (peers * walk.law)).max() > 10
        misses = len(set(walk.holders)) < peers
        assert plan_route(RrDu(), run, request).laps == (is_cut_off or misses)
        choices.append((is_cut_off, misses))
    assert {(True, False), (False, False)} <= set(choices)


def test_few_laps_are_split_into_twenty_circuits_in_all():
    run, _ = briefly_trained(30)
    route = sample_laps(run, 1, hops=1 + 7 * 30, request_id="r0", clock=0)
    generator = run.rng.numpy("walk", who=1, request="r0", draw=2)
    laps = [draw_lap(run.topology, 1, generator, circuits=3) for _ in range(7)]
    assert route.holders.tolist() == [1, *np.concatenate(laps)]
    assert np.flatnonzero(route.restarted).tolist() == list(range(0, 211, 30))
    assert_close(route.law, 1 / 30)


def test_the_bound_on_the_start_covers_rounding_and_may_reach_the_cap():
    removal = Removal()

    def distance(cap):
        claim = plan_guarantee(
            replace(PLAIN, residual_cap=cap), removal.run, removal.request
        )
        return next(a.value for a in claim.assumptions if a.source == "measured")

    fine = distance(50.0)
    assert distance(fine) == fine
    with mock.patch.object(torch, "finfo", return_value=torch.finfo(torch.float16)):
        assert_close(distance(50.0) - fine, 4 * 2.0**-10 * norm(removal.theta))


def test_limits_that_are_just_met_change_no_bit_of_the_walk():
    removal = Removal(batch_size=2)
    unlimited = replace(
        PLAIN, release_noise_std=0.0, residual_cap=50.0, local_batches=7
    )
    outcome = removal.unlearn(unlimited)
    limited = replace(unlimited, local_batches=6, max_visits=outcome.info["visits"])
    assert removal.unlearn(limited).state.params.equal(outcome.state.params)
