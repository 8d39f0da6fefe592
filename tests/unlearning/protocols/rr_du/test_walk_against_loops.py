"""The token's models and noise equal a NumPy version of D14."""

import math
from dataclasses import replace
from functools import cache
from itertools import product

import numpy as np
import pytest
import torch
from networks import blobs, full_batch
from noises import noise_of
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
)

from dfl_unlearn import ForgetRequest, LocalSteps, RrDu, simulate
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.topology.random_walks import draw_lap, walk_matrix
from dfl_unlearn.unlearning.protocols.rr_du import step_rules
from dfl_unlearn.unlearning.protocols.rr_du.token_route import sample_laps
from dfl_unlearn.unlearning.protocols.rr_du.walk_hyperparameters import (
    WalkSchedule,
    initial_parameters,
)
from dfl_unlearn.unlearning.protocols.rr_du.walk_planning import plan_route

REQUESTER, HOPS, BALL = 2, 30, 0.4
FITTED = RrDu(hops=HOPS, public_radius=BALL, **PRIVACY)
PLAIN = replace(FITTED, relearning="plain", learning_rate=0.05)
WALKS = {
    "fitted": FITTED,
    "plain": PLAIN,
    # At the default restart probability of 1 / N, the requester's visit weight is 1.
    "restarts": replace(PLAIN, restart_probability=0.23),
    "adam": replace(PLAIN, optimizer="adam"),
}
MARGIN = 1 + 1e-9  # on the ball's diameter, and on calibrated noise


def clipped(vector, bound):
    return (
        vector
        if bound is None or norm(vector) <= bound
        else vector * bound / norm(vector)
    )


def visit_weights(run, walk):
    """1 / (N pi_v), where pi_v is the long-run fraction of hops with a step at v."""
    chain = walk_matrix(run.topology, "mh", avoid=REQUESTER).toarray()
    restart = walk.restart_probability or 1 / N
    law = home = np.eye(N)[REQUESTER]
    for _ in range(300):
        law = restart * home + (1 - restart) * law @ chain
    return 1 / (N * law)


def direction(removal, walk, theta, peer, hop, streams):
    rng = removal.run.rng
    stored = peer == OWNER
    scale = N * removal.after[stored].sum()
    rows = np.flatnonzero(stored & removal.keep)
    size = removal.run.config.local.batch_size * walk.local_batches
    if walk is FITTED and size < len(rows):
        batch = streams[peer].choice(rows, size, replace=False, shuffle=False)
    else:
        draws = rng.numpy("method", who=peer, request="r0", round=hop)
        batch = draws.permutation(rows)[:size]
    mean = np.mean([SAMPLES.gradient(theta, row) for row in batch], axis=0)
    return scale * (mean + L2 * theta)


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
    start_std = 2 * BALL * UNIT_STD * MARGIN**2
    assert_close(outcome.certificate.noise_std, start_std)
    origin = initial_parameters(run).numpy() * (walk is FITTED)
    noise = start_std * noise_of(outcome).numpy()
    released = clipped(removal.theta - origin, BALL) + noise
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
        theta = models[-1]
        directions.append(
            weights[peer] * direction(removal, walk, theta, peer, hop, streams)
        )
        if walk is FITTED:
            factor = min(20 * hop / HOPS, 1 - hop / HOPS)
            theta = theta - factor * dowg_step(directions, models, origin)
        elif walk.optimizer == "adam":
            theta = theta - adam_step(directions, walk.learning_rate)
        else:
            theta = theta - walk.learning_rate * directions[-1]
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


@pytest.mark.parametrize("mode", ["simulated", "secure"])
def test_the_start_gets_the_noise_of_d14(mode):
    certificate = Removal().unlearn(replace(PLAIN, noise_mode=mode)).certificate
    method = "rdp" if mode == "secure" else "analytic"
    unit_std = gaussian_noise_std(**PRIVACY, sensitivity=MARGIN, method=method)
    diameter = 2 * BALL * MARGIN
    grid = 2 ** np.floor(np.log2(diameter * unit_std / 1024)) * (mode == "secure")
    assert (certificate.status, certificate.noise_mode) == ("certified", mode)
    assert_close(certificate.sensitivity, diameter + grid * np.sqrt(P))
    assert_close(certificate.noise_std, certificate.sensitivity * unit_std)
    if mode == "secure":
        orders = np.array(certificate.rdp_orders)
        np.testing.assert_allclose(certificate.rdp, orders / (2 * unit_std**2), 1e-7)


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
