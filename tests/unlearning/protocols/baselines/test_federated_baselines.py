"""FedEraser, FedRecovery and projected ascent, against loops over the clients."""

from dataclasses import replace

import pytest
import torch
from networks import blobs

from dfl_unlearn import ForgetRequest, SimulationConfig, simulate, unlearn
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.gradient_tracking import GradientTracking
from dfl_unlearn.errors import ReplayDivergedError, UnsupportedRequestError
from dfl_unlearn.unlearning.protocols.baselines.fed_eraser import FedEraser
from dfl_unlearn.unlearning.protocols.baselines.fed_recovery import FedRecovery
from dfl_unlearn.unlearning.protocols.baselines.projected_ascent import ProjectedAscent

SIZES, ALL, OTHERS = [5, 20, 12, 9], [0, 1, 2, 3], [0, 1, 3]
GOES = ForgetRequest.whole_peer(2)
FEDAVG = SimulationConfig.plain(
    rounds=5,
    local=LocalSteps(steps=4, batch_size=None, learning_rate=0.1),
    peer_weighting="updates",
    dtype="float64",
    evaluate_every=0,
)
by_history = pytest.mark.parametrize("name", ["fed-eraser", "fed-recovery"])


def trained(network="server", **changes):
    return simulate(network, blobs(SIZES), "logistic", replace(FEDAVG, **changes))


def update(run, peer, start, steps=4, rate=0.1):
    theta = start.clone()
    for _ in range(steps):
        loss = run.model.sample_losses(theta.requires_grad_(), run.data.local(peer))
        slope = torch.autograd.grad(loss.mean(), theta)[0] + run.model.l2 * theta
        theta = (theta - rate * slope).detach()
    return theta - start


def mean(updates, peers):
    return sum(SIZES[i] * updates[i] for i in peers) / sum(SIZES[i] for i in peers)


def history(run):
    theta = run.record.initial[0]
    for _ in range(5):
        yield (updates := [update(run, i, theta) for i in ALL])
        theta = theta + mean(updates, ALL)


def assert_all_hold(outcome, theta):
    assert float((outcome.state.params - theta).abs().max()) < 1e-12


@pytest.mark.parametrize(("departure", "senders"), [("relay", 4), ("leave", 3)])
def test_fed_eraser_stretches_short_updates_to_the_stored_lengths(departure, senders):
    run = trained()
    first, *later = list(history(run))[::2]
    theta = run.record.initial[0] + mean(first, OTHERS)
    for stored in later:
        new = {i: update(run, i, theta, steps=2) for i in OTHERS}
        for i in OTHERS:
            for name, array in run.model.named(new[i]).items():
                array *= run.model.named(stored[i])[name].norm() / array.norm()
        theta = theta + mean(new, OTHERS)
    outcome = unlearn(run, ForgetRequest.whole_peer(2, departure=departure), FedEraser)
    assert_all_hold(outcome, theta)
    assert outcome.cost.sample_gradients == 2 * 2 * (5 + 20 + 9)
    assert outcome.cost.messages == 3 * 2 * senders


def test_fed_recovery_subtracts_the_residuals_of_the_servers_means():
    run = trained()
    residual = sum(mean(each, ALL) - mean(each, OTHERS) for each in history(run))
    outcome = unlearn(run, GOES, FedRecovery(recovery_rounds=0))
    assert_all_hold(outcome, run.state.params - residual)
    assert (outcome.cost.messages, outcome.cost.sample_gradients) == (4, 0)


@pytest.mark.parametrize("form", ["atc", "cta"])
@pytest.mark.parametrize(
    "protocol", [FedEraser(every=1), FedRecovery(recovery_rounds=0)]
)
def test_with_tiny_steps_both_are_retraining_on_a_ring(protocol, form):
    local = replace(FEDAVG.local, learning_rate=1e-6)  # gradients hardly change
    run = trained("ring", local=local, trainer=DSgd(form=form))
    outcome = unlearn(run, GOES, protocol, reference=True)
    goal = outcome.reference.state.params
    assert (outcome.state.params - goal).norm() < 1e-3 * (
        run.state.params - goal
    ).norm()
    assert outcome.cost.messages == 5 * 8


@pytest.mark.long
@by_history
@pytest.mark.parametrize(
    "local",
    [LocalSteps(epochs=2, batch_size=4, momentum=0.9), LocalSteps(optimizer="adam")],
)
def test_the_history_must_end_in_the_runs_own_bits(name, local):
    run = trained("ring", local=local, dtype="float32", peer_weighting="uniform")
    assert unlearn(run, GOES, name).certificate is None
    moved = replace(run, state=replace(run.state, params=run.state.params + 1e-6))
    with pytest.raises(ReplayDivergedError):
        unlearn(moved, GOES, name)


@by_history
def test_a_training_of_another_kind_is_refused(name):
    run = trained(trainer=GradientTracking(), local=LocalSteps(), peer_weighting="size")
    with pytest.raises(UnsupportedRequestError, match="gradient-tracking"):
        unlearn(run, GOES, name)


@pytest.mark.parametrize("protocol", [FedEraser, FedRecovery, ProjectedAscent])
def test_recovery_goes_through_the_decay_of_the_rate_again(protocol):
    run = trained(rounds=4, local=replace(FEDAVG.local, lr_schedule="cosine"))
    start = unlearn(run, GOES, protocol(recovery_rounds=0)).state.params[0]
    for rate in 0.1, 0.05:
        start = start + mean(
            {i: update(run, i, start, rate=rate) for i in OTHERS}, OTHERS
        )
    assert_all_hold(unlearn(run, GOES, protocol(recovery_rounds=2)), start)


def test_the_ascent_stays_in_a_ball_around_the_others_mean():
    run = trained()
    last = run.state.params[0]
    centre = last + mean({i: update(run, i, last) for i in OTHERS}, OTHERS)
    outcome = unlearn(run, GOES, ProjectedAscent(learning_rate=1e3, recovery_rounds=0))
    away = (outcome.state.params - centre).norm(dim=1)
    assert away.tolist() == pytest.approx([outcome.info["radius"]] * 4, rel=1e-9)


@pytest.mark.parametrize(("distance", "stops"), [(0.7, True), (5.0, False)])
def test_the_ascent_is_clipped_sgd_with_momentum_up_to_a_distance(distance, stops):
    data = blobs(SIZES)
    data = replace(data, store=replace(data.store, inputs=8 * data.store.inputs))
    run = simulate("server", data, "logistic", FEDAVG)
    last = run.state.params[0]
    centre = last + mean({i: update(run, i, last) for i in OTHERS}, OTHERS)
    outcome = unlearn(run, GOES, ProjectedAscent(distance=distance, recovery_rounds=0))
    radius = outcome.info["radius"]
    theta, norms = centre.clone().requires_grad_(), []
    optimizer = torch.optim.SGD([theta], lr=0.01, momentum=0.9, maximize=True)
    for _ in range(200):
        optimizer.zero_grad()
        run.model.sample_losses(theta, run.data.local(2)).mean().backward()
        norms.append(torch.nn.utils.clip_grad_norm_([theta], 5))
        optimizer.step()
        theta.data = centre + (theta.data - centre)[None].renorm(2, 0, radius)[0]
        if (theta - last).norm() > distance * radius:
            break
    assert min(norms) < 5 < max(norms)
    assert (len(norms) < 200) == stops
    assert len(outcome.trace["forget_loss"]) == len(norms)
    torch.testing.assert_close(outcome.state.params[0], theta, atol=1e-5, rtol=0)
