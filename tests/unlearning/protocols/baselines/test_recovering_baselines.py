"""NoT, FedOSD, FedQUIT, PUF and PDUDT, against known values and loops over clients."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs
from torch import nn

from dfl_unlearn import (
    FedOsd,
    FedQuit,
    ForgetRequest,
    LocalSteps,
    NegatedUpdate,
    Negation,
    Pdudt,
    PeerData,
    SimulationConfig,
    TrainedRun,
    Trigger,
    backdoored,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import InvalidHyperparameterError, UnsupportedRequestError
from dfl_unlearn.topology.schedules import schedules
from dfl_unlearn.unlearning.protocols.baselines.fed_osd import (
    bounded_loss,
    orthogonal_step,
)
from dfl_unlearn.unlearning.protocols.baselines.fed_quit import teacher

SIZES, RATE = [5, 20, 12, 9, 7], 0.1
GOES, OTHERS = ForgetRequest.whole_peer(2), [0, 1, 3, 4]
CONFIG = SimulationConfig.plain(
    rounds=5,
    local=LocalSteps(batch_size=None, learning_rate=RATE),
    peer_weighting="updates",
    dtype="float64",
    evaluate_every=0,
)
networks = pytest.mark.parametrize("network", ["server", "ring"])


def trained(network="server", model="logistic", **changes):
    return simulate(network, blobs(SIZES), model, replace(CONFIG, **changes))


def slope(loss, theta):
    leaf = theta.clone().requires_grad_()
    return torch.autograd.grad(loss(leaf), leaf)[0]


def update(run, batch, theta):
    return -RATE * slope(lambda x: run.model.loss(x, batch), theta)


def assert_close(params, expected, tolerance=1e-12):
    assert float((params - expected).abs().max()) < tolerance


def vector(*values):
    return torch.tensor(values, dtype=torch.float64)


def test_negation_flips_the_first_weights_only_and_twice_is_the_identity():
    run, bare = trained("ring", "mlp"), Negation(recovery_rounds=0)
    once = unlearn(run, GOES, bare)
    old, new = run.model.named(run.state.params), run.model.named(once.state.params)
    first, *others = old
    assert new[first].equal(-old[first])
    assert all(new[name].equal(old[name]) for name in others)
    assert once.cost.messages == once.cost.gradient_evaluations == 0
    twice = unlearn(once.as_run(), ForgetRequest.class_(1), bare)
    assert twice.state.params.equal(run.state.params)
    with pytest.raises(InvalidHyperparameterError, match=f"layers: .*'fc9'.*{first}"):
        unlearn(run, GOES, Negation(layers=("fc9",)))


def test_a_negated_linear_classifier_predicts_its_least_likely_class():
    data = blobs(SIZES)
    module = nn.Linear(data.store.inputs.shape[1], data.num_classes, bias=False)
    run = simulate("server", data, module, CONFIG)
    after = unlearn(run, GOES, Negation(recovery_rounds=0)).state.params[0]
    before = run.model.predict(run.state.params[0], data.test.inputs)
    assert run.model.predict(after, data.test.inputs).argmax(1).equal(before.argmin(1))


def test_the_orthogonal_step_has_the_known_value_at_any_scale():
    own, expected = vector(1, 2, 2), vector(0, 2.121320, 2.121320)
    for scale in (1.0, 1e-9):
        others = scale * torch.stack(
            [vector(1, 0, 0), vector(2, 0, 0), vector(0, 0, 0)]
        )
        assert_close(orthogonal_step(own, others), expected, 1e-6)
    assert not orthogonal_step(own, 3 * own[None]).any()
    assert not orthogonal_step(0 * own, own[None]).any()
    assert_close(orthogonal_step(own, torch.zeros(1, 3)), own)


def test_the_bounded_loss_runs_from_zero_to_ln_2():
    logits, label = vector(0, 0, 0)[None], torch.tensor([0])
    found = [bounded_loss(logits + vector(z, 0, 0), label) for z in (-1e3, 0, 1e3)]
    assert found == pytest.approx([0, -math.log(5 / 6), math.log(2)])


@networks
def test_fed_osd_steps_orthogonally_to_the_other_peers(network):
    run = trained(network)
    mean, own = run.state.mean(), run.data.local(2)
    outcome = unlearn(
        run, GOES, FedOsd(rounds=1, learning_rate=RATE, recovery_rounds=0)
    )
    wanted = -RATE * slope(
        lambda x: bounded_loss(run.model.predict(x, own.inputs), own.labels), mean
    )
    others = torch.stack([update(run, run.data.local(i), mean) for i in OTHERS])
    rest = wanted - others.T @ torch.linalg.lstsq(others.T, wanted).solution
    assert_close(outcome.state.params, mean + rest * wanted.norm() / rest.norm(), 1e-9)
    assert outcome.cost.sample_gradients == sum(SIZES)
    # A ring adds an all-reduce (8), and two of its four updates travel two hops.
    vectors = sum(
        m.nbytes // mean.nbytes for m in outcome.messages if m.kind == "updates"
    )
    assert outcome.cost.messages == {"server": 10, "ring": 16}[network]
    assert vectors >= {"server": 5, "ring": 6}[network]


def test_fed_osd_recovers_without_moving_along_its_displacement():
    run = trained()
    start, end = (
        unlearn(run, GOES, FedOsd(rounds=2, recovery_rounds=k)).state.params[0]
        for k in (0, 1)
    )
    away = (start - run.state.mean())[None]
    steps = [
        SIZES[i] * orthogonal_step(update(run, run.data.local(i), start), away)
        for i in OTHERS
    ]
    assert_close(end, start + sum(steps) / (sum(SIZES) - SIZES[2]), 1e-9)
    assert abs(float(away[0] @ (end - start))) < 1e-12


def test_fed_osd_keeps_its_displacement_on_a_ring():
    run = trained("ring")
    start, end = (
        unlearn(run, GOES, FedOsd(rounds=2, recovery_rounds=k)).state.mean()
        for k in (0, 30)
    )
    away = start - run.state.mean()
    assert (end - start).norm() > 0.1 * away.norm() > 0
    assert abs(float(away @ (end - start))) < 1e-12


def test_fed_recovery_recovers_for_a_fifth_of_training():
    run = trained("ring")
    outcome = unlearn(run, GOES, "fed-recovery")
    assert outcome.cost.rounds == -(-run.config.rounds // 5) != 5


def test_the_teacher_has_the_known_probabilities():
    found = teacher(vector(3, 1, 0)[None], torch.tensor([0]))[0]
    assert_close(found, vector(0.211942, 0.576117, 0.211942), 1e-6)


@networks
def test_fed_quit_takes_adam_steps_towards_the_teacher(network):
    run = trained(network)
    mean, own = run.state.mean(), run.data.local(2)
    taught = teacher(run.model.predict(mean, own.inputs), own.labels)
    gradient = slope(
        lambda x: nn.functional.cross_entropy(run.model.predict(x, own.inputs), taught),
        mean,
    )
    outcome = unlearn(run, GOES, FedQuit(learning_rate=0.01, recovery_rounds=0))
    assert_close(outcome.state.params, mean - 0.01 * gradient / (gradient.abs() + 1e-8))
    assert outcome.cost.computing_peers == 1


@networks
@pytest.mark.parametrize("request_", [GOES, ForgetRequest.class_(1)])
def test_one_negated_step_is_gradient_ascent_on_the_forget_set(network, request_):
    run = trained(network)
    mean, gone = run.state.mean(), run.resolved(request_).mask(run.data)
    batch = run.data.store.inputs[gone], run.data.store.labels[gone]
    outcome = unlearn(run, request_, NegatedUpdate(factor=2, recovery_rounds=0))
    assert_close(outcome.state.params, mean - 2 * update(run, batch, mean))
    assert outcome.cost.sample_gradients == gone.sum()


@pytest.mark.parametrize(
    ("network", "schedule"),
    [("server", None), ("ring", None), ("ring", "random-matching")],
)
def test_pdudt_subtracts_the_weighted_mean_of_its_residuals(network, schedule):
    schedule = schedule and schedules.build(schedule)
    run = trained(network, schedule=schedule, peer_weighting="uniform")
    params, residuals, sizes = run.record.initial.expand(5, -1), [], []
    for t in range(CONFIG.rounds):
        weights = torch.from_numpy(run.schedule.at(t).weights.toarray())
        without = weights * (torch.arange(5) != 2)
        without /= without.sum(1, keepdim=True).clamp(min=1e-9)
        steps = torch.stack(
            [update(run, run.data.local(i), params[i]) for i in range(5)]
        )
        residuals.append((weights - without) @ steps)
        sizes.append((weights @ steps).square().sum(1, keepdim=True))
        params = weights @ (params + steps)
    expected = sum(w * r for w, r in zip(sizes, residuals, strict=True)) / sum(sizes)
    outcome = unlearn(run, GOES, Pdudt(recovery_rounds=0))
    moved = run.state.params - outcome.state.params
    assert_close(moved, expected)
    longest = torch.stack(residuals).norm(dim=2).amax(0)
    assert (moved.norm(dim=1) <= longest + 1e-12).all()
    assert outcome.cost.messages == (5 if network == "server" else 0)
    if network == "ring" and schedule is None:
        assert moved.any(dim=1).tolist() == [False, True, True, True, False]


def test_pdudt_names_alternatives_for_part_of_a_peer():
    with pytest.raises(UnsupportedRequestError, match="split by sample; use negation"):
        unlearn(trained(), ForgetRequest.class_(1), "pdudt")


@pytest.mark.parametrize("name", ["negation", "fed-osd", "fed-quit", "negated-update"])
def test_imported_models_need_no_record_and_the_requester_can_leave(name):
    run = trained("ring")
    run = TrainedRun.from_states(
        run.topology, run.data, run.model, run.state.params, CONFIG
    )
    first = unlearn(run, ForgetRequest.whole_peer(2, departure="leave"), name)
    second = unlearn(first.as_run(), ForgetRequest.class_(1), name)
    assert all(2 not in (m.source, m.target) for m in second.messages)
    assert len(second.recovery.rounds) == (4 if name == "negation" else 2)


# protocol, then (low, high) of attack success at once and after ten rounds, and the
# lowest accuracy after them; from an independent NumPy simulation of the same setting.
BANDS = [
    (Negation(), (0, 0.15), (0, 0.1), 0.45),
    (FedOsd(learning_rate=0.01), (0, 0.3), (0.2, 0.75), 0.88),
    (FedQuit(learning_rate=1e-4), (0.45, 1), (0.35, 0.95), 0.88),
    (FedQuit(learning_rate=1e-2), (0, 0.1), (0.03, 0.55), 0.88),
    (NegatedUpdate(factor=2), (0, 0.3), (0.03, 0.7), 0.88),
    (NegatedUpdate(factor=8), (0, 0.05), (0, 0.2), 0.85),
    (Pdudt(), (0.4, 1), (0.3, 0.95), 0.88),
]
# In that simulation, each peer of the ring projects against its own displacement. The
# common one lets less return; this band holds our own results for eight seeds.
FED_OSD_ON_A_RING = (0.1, 0.28)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@networks
def test_a_backdoor_returns_in_recovery_as_in_an_independent_simulation(network):
    data, _ = backdoored(
        PeerData.load("digits", peers=8),
        trigger=Trigger(size=2, corner="top-left"),
        target=0,
        fraction=0.8,
        peer=3,
    )
    local = LocalSteps(steps=8, learning_rate=0.1)
    config = SimulationConfig.plain(rounds=60, local=local, evaluate_every=0)
    run = simulate(network, data, "mlp", config)
    for protocol, at_once, later, accuracy in BANDS:
        if isinstance(protocol, FedOsd) and network == "ring":
            later = FED_OSD_ON_A_RING
        protocol = replace(protocol, recovery_rounds=10)
        curve = unlearn(run, ForgetRequest.whole_peer(3), protocol).recovery
        found = curve.attack_success[[0, -1]]
        low, high = np.transpose([at_once, later])
        assert ((low <= found) & (found <= high)).all(), protocol
        assert curve.test_accuracy[-1] >= accuracy, protocol
