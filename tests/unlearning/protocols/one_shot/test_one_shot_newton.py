"""``one-shot-newton``: what it reads and sends, what it gives, and what it stores."""

from dataclasses import replace
from functools import cache

import networkx as nx
import numpy as np
import pytest
import torch
from noises import share_noise
from torch import nn

from dfl_unlearn import (
    FlatModel,
    ForgetRequest,
    LeastSquares,
    OneShotNewton,
    PeerData,
    RecordPlan,
    SimulationConfig,
    TrainedRun,
    Trigger,
    backdoored,
    compare,
    converging,
    load_run,
    resume,
    simulate,
    unlearn,
    zoo,
)
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.errors import (
    ResidualExceedsCapError,
    UnsupportedModelError,
    UnsupportedRequestError,
)
from dfl_unlearn.models.curvature.stored.kfac_step import kronecker_factor_sums
from dfl_unlearn.simulation.run_facts import RunFacts
from dfl_unlearn.simulation.training import curvature_statistics, pausable_stopwatch
from dfl_unlearn.simulation.training.curvature_statistics import (
    Statistics,
    label_sampling_uniforms,
)
from dfl_unlearn.unlearning.certificates.retain_objective import network_objective
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    observers_without_prior_view,
)
from dfl_unlearn.unlearning.protocols.one_shot import retain_loss_check
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome, load_outcomes
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests
from experiments.shared.minimizer import exact_minimizer

N, NAME = 5, "one-shot-newton"
MODELS = ("ridge-head", "logistic", "mlp")
LOOSE = OneShotNewton(residual_cap=0.5)  # the one step always meets it here
STORED = RecordPlan.for_protocols(OneShotNewton)
SAMPLES = ForgetRequest.samples(peer=1, indices=[0, 3, 4])
REQUESTS = {
    "samples": SAMPLES,
    "fixed divisor": replace(SAMPLES, normalization="fixed"),
    "class": ForgetRequest.class_(2),
    "peer": ForgetRequest.whole_peer(2),
    "peer that leaves": ForgetRequest.whole_peer(0, departure="leave"),
}
SEQUENCE = (
    SAMPLES,
    ForgetRequest.samples(peer=1, indices=[7]),
    ForgetRequest.whole_peer(0, departure="leave"),
    ForgetRequest.class_(1),
    ForgetRequest.whole_peer(3),
    replace(ForgetRequest.samples(peer=4, fraction=0.1), normalization="fixed"),
)
every_model = pytest.mark.parametrize("model", MODELS)
every_request = pytest.mark.parametrize("kind", REQUESTS)


@cache
def peers(classes=3):
    """Peers of unequal sizes with samples of norm at most 1."""
    draws = np.random.default_rng(0)

    def part(size):
        x = draws.normal(size=(size, 6))
        x /= np.maximum(1, np.linalg.norm(x, axis=1, keepdims=True))
        if not classes:
            return x, 300 * x[:, 0] + draws.normal(size=size)
        return x, (x[:, :classes] + 0.3 * draws.normal(size=(size, classes))).argmax(1)

    parts = [part(size) for size in (40, 60, 30, 50, 70)]
    return PeerData.from_tensors(
        parts, test=part(50), num_classes=classes, norm_bound=1.0
    )


def settings(model, classes=3, **changes):
    fields = {"l2": 1.0} if model in ("logistic", "linear") else {}
    built = zoo.build(model, input_shape=(6,), num_classes=classes, **fields)
    rounds = None if model == "ridge-head" else 30
    config = converging(peers(classes), built, rounds=rounds)
    return peers(classes), built, replace(config, **{"record": STORED, **changes})


@cache
def trained(model, classes=3, topology="ring", **changes):
    return simulate(topology, *settings(model, classes, **changes))


def retrained(run, request):
    return unlearn(run, request, "retrain").state.params


def check_messages(model):
    """The broadcast and the all-reduce that check a heuristic step."""
    return 3 * (N - 1) if model == "mlp" else 0


def bound_of(outcome):
    return float(outcome.evidence.notes[0].rsplit(" ", 1)[1])


def error_of(outcome):
    """The distance to the exact minimizer before the noise, from its own solver."""
    run = outcome.run
    target = exact_minimizer(run, run.data.without(outcome.request)).theta
    return float((outcome.state.params[1].double() - target).norm())


@pytest.fixture
def no_noise(monkeypatch):
    monkeypatch.setattr(
        "dfl_unlearn.rng.RngTree.normal",
        lambda self, shape, purpose, **key: torch.zeros(shape, dtype=torch.float64),
    )


@pytest.fixture
def step_passes(monkeypatch):
    """Accept every heuristic step, so that the reduced factors are kept."""
    for limit in ("_HARMLESS", "_HARMLESS_IF_MEMORIZED"):
        monkeypatch.setattr(retain_loss_check, limit, np.inf)


# What the request reads and sends.


@pytest.mark.parametrize("model", ["ridge-head", "logistic"])
@pytest.mark.parametrize("kind", ["samples", "peer"])
def test_the_request_reads_no_retained_sample_and_sends_n_minus_1_messages(model, kind):
    run, request = trained(model), REQUESTS[kind]
    retained = torch.from_numpy(run.data.without(request).keep)
    inputs, labels = run.data.store.inputs.clone(), run.data.store.labels.clone()
    blind = run.replaced(data=replace(run.data, store=TensorBatch(inputs, labels)))
    inputs[retained], labels[retained] = torch.nan, -7  # after the data's own checks
    outcome = unlearn(blind, request, LOOSE)
    assert outcome.state.params.equal(unlearn(run, request, LOOSE).state.params)
    assert not outcome.state.params.equal(run.state.params)
    assert outcome.cost.computing_peers == 1
    assert len(outcome.messages) == outcome.cost.messages == N - 1
    others = set(range(N)) - {outcome.request.requester}
    assert {message.target for message in outcome.messages} == others
    assert outcome.cost.payload_bytes == (N - 1) * (run.state.params[0].nbytes + 96)


@every_model
def test_missing_statistics_are_computed_as_training_would_have(model, monkeypatch):
    share_noise(monkeypatch)
    run = trained(model)
    bare = run.replaced(personal={}, facts=RunFacts())
    stored, late = unlearn(run, SAMPLES, LOOSE), unlearn(bare, SAMPLES, LOOSE)
    assert late.state.params.equal(stored.state.params)
    for part in ("cost", "preparation"):
        one, other = (
            replace(getattr(outcome, part), wall_seconds=0)
            for outcome in (stored, late)
        )
        assert one == other
    assert late.preparation.computing_peers == N
    assert late.preparation.payload_bytes > 2 * late.cost.payload_bytes
    assert "preparation" in str(late)


def test_preparation_is_no_part_of_the_requests_time(monkeypatch):
    real = curvature_statistics._hessian_statistics

    def slow(*arguments):
        pausable_stopwatch.add_cached_work_seconds(1e6)
        return real(*arguments)

    monkeypatch.setattr(curvature_statistics, "_hessian_statistics", slow)
    outcome = unlearn(trained("logistic").replaced(personal={}), SAMPLES, LOOSE)
    assert outcome.cost.wall_seconds < 1e6 <= outcome.preparation.wall_seconds


@every_model
def test_other_owners_parts_are_sent_and_counted(model):
    outcome = unlearn(trained(model), REQUESTS["class"], LOOSE)
    inbound = [m for m in outcome.messages if "forgotten" in m.kind]
    assert {m.source for m in inbound} == set(range(1, N))
    assert outcome.cost.messages == 2 * (N - 1) + check_messages(model)
    assert "other owners" in outcome.certificate.to_text()


@every_model
@pytest.mark.usefixtures("step_passes")
def test_another_requester_fetches_the_reduced_statistics(model):
    first = unlearn(trained(model), SAMPLES, LOOSE)
    again = unlearn(first.as_run(), ForgetRequest.samples(peer=1, indices=[9]), LOOSE)
    other = unlearn(first.as_run(), ForgetRequest.samples(peer=3, indices=[9]), LOOSE)
    assert again.cost.messages == N - 1 + check_messages(model)
    assert other.cost.messages == again.cost.messages + 2
    assert again.preparation is other.preparation is None
    assert Statistics.find_for_run(other.as_run()).holder == 3


@every_model
def test_the_certificate_lists_the_statistics_as_exposure(model):
    certificate = unlearn(trained(model), SAMPLES, NAME).certificate
    expected = {"ridge-head": "exact", "logistic": "certified", "mlp": "heuristic"}
    assert certificate.status == expected[model]
    assert any("they depend on the forget set" in line for line in certificate.exposure)


# The exact variant.


@pytest.mark.matrix(every=3)
@every_request
@pytest.mark.parametrize("classes", [0, 2, 3])
def test_a_ridge_head_is_bitwise_the_retrained_one(kind, classes):
    if kind == "class" and classes < 3:
        pytest.skip("the data have no such class")
    run, request = trained("ridge-head", classes), REQUESTS[kind]
    outcome = unlearn(run, request, NAME)
    assert outcome.state.params.equal(retrained(run, request))
    assert outcome.state.params.equal(
        unlearn(run, request, "fast-retrain").state.params
    )
    assert not outcome.ledger.entries


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("per_class", [False, True])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_so_it_is_after_any_sequence_of_requests(per_class, dtype):
    trainer = LeastSquares(per_class=per_class)
    run = trained("ridge-head", topology="complete", trainer=trainer, dtype=dtype)
    for number, request in enumerate(SEQUENCE):
        outcome = unlearn(run, request, NAME)
        assert outcome.state.params.equal(retrained(run, request))
        assert (outcome.preparation is None) == (number > 0)
        run = outcome.as_run()


@pytest.mark.parametrize(
    "topology", ["server", "star", nx.cycle_graph(N, create_using=nx.DiGraph)], ids=str
)
@pytest.mark.parametrize("kind", ["class", "peer"])
def test_the_topology_changes_no_bit(topology, kind):
    run = simulate(topology, peers(), "ridge-head")
    outcome = unlearn(run, REQUESTS[kind], NAME)
    assert outcome.state.params.equal(retrained(trained("ridge-head"), REQUESTS[kind]))


def test_sums_per_class_forget_a_class_with_one_broadcast():
    run = trained("ridge-head", trainer=LeastSquares(per_class=True))
    outcome = unlearn(run, REQUESTS["class"], NAME)
    usual = unlearn(trained("ridge-head"), REQUESTS["class"], NAME)
    assert outcome.state.params.equal(usual.state.params)
    assert (outcome.cost.messages, outcome.cost.computing_peers) == (N - 1, 1)
    assert outcome.preparation.payload_bytes > usual.preparation.payload_bytes


def test_the_reduced_sums_hold_nothing_of_the_forget_set():
    data = peers()
    inputs = data.store.inputs.clone()
    inputs[SAMPLES.resolve(data).mask(data)] *= -0.3
    other = replace(data, store=TensorBatch(inputs, data.store.labels))
    one, two = (
        unlearn(simulate("ring", each, "ridge-head"), SAMPLES, NAME).personal
        for each in (data, other)
    )
    assert list(one) == list(two) == [1]
    assert all(value.equal(two[1][name]) for name, value in one[1].items())


# The certified variant.


@pytest.mark.matrix
@every_request
@pytest.mark.parametrize("weighting", ["uniform", "size"])
@pytest.mark.parametrize("classes", [0, 3])
def test_the_step_lands_within_its_bound(kind, weighting, classes, no_noise):
    if kind == "class" and not classes:
        pytest.skip("a regression has no classes")
    model = "logistic" if classes else "linear"
    run = trained(model, classes, peer_weighting=weighting, dtype="float64")
    outcome = unlearn(run, REQUESTS[kind], LOOSE)
    assert "note_steps" not in outcome.info
    assert error_of(outcome) <= bound_of(outcome) + 1e-9  # the oracle's own error
    assert error_of(outcome) < 0.1 * outcome.info["correction_norm"]


@pytest.mark.parametrize("weighting", ["uniform", "size"])
def test_later_requests_subtract_from_the_same_sums(weighting, no_noise):
    run = trained("logistic", 3, "complete", peer_weighting=weighting, dtype="float64")
    for request in SEQUENCE:
        outcome = unlearn(run, request, OneShotNewton(residual_cap=5.0))
        assert "note_steps" not in outcome.info
        assert error_of(outcome) <= bound_of(outcome)
        run = outcome.as_run()
        # The sums are those of the retain set, with its weights, at the first point.
        shared = Statistics.find_for_run(run).shared
        gradient = network_objective(run).gradient(shared["point"])
        found = shared["sums"][: run.model.size] + shared["point"]
        torch.testing.assert_close(found, gradient, rtol=0, atol=1e-14)


def test_a_later_release_is_charged_to_earlier_requests_again():
    first = unlearn(trained("logistic"), SAMPLES, LOOSE)
    second = unlearn(first.as_run(), ForgetRequest.whole_peer(3), LOOSE)
    before, after = (
        outcome.ledger.epsilon("peer:1", "public", 1e-5, request="r0")
        for outcome in (first, second)
    )
    assert before == pytest.approx(1.0, rel=1e-3)
    assert after > 1.4


def test_a_missed_cap_continues_with_the_solver_and_says_so(no_noise):
    run, tight = trained("logistic", dtype="float64"), OneShotNewton(residual_cap=1e-6)
    outcome = unlearn(run, REQUESTS["peer"], tight)
    assert error_of(outcome) <= 1e-6 < bound_of(outcome)
    assert outcome.certificate.status == "certified"
    assert outcome.cost.computing_peers == N
    assert "continued with the solver" in str(outcome)
    assert "continued with the" in " ".join(compare(run, REQUESTS["peer"], tight).notes)


def test_the_certificate_does_not_tell_whether_the_cap_was_missed():
    run = trained("logistic", dtype="float64")
    bounds = {
        row: bound_of(unlearn(run, ForgetRequest.samples(peer=1, indices=[row]), LOOSE))
        for row in range(6)
    }
    protocol = OneShotNewton(residual_cap=float(np.median([*bounds.values()])))
    near, far = (
        unlearn(run, ForgetRequest.samples(peer=1, indices=[row]), protocol)
        for row in (min(bounds, key=bounds.get), max(bounds, key=bounds.get))
    )
    assert ("note_steps" in near.info, "note_steps" in far.info) == (False, True)
    assert near.certificate == far.certificate


def test_a_claim_about_all_messages_allows_no_message_without_noise():
    run, view = trained("logistic"), replace(LOOSE, scope="view_joint")
    outcome = unlearn(run, SAMPLES, view)
    assert (outcome.certificate.status, outcome.certificate.scope) == (
        "certified",
        "view_joint",
    )
    assert {message.kind for message in outcome.messages} == {"noised model"}
    for base, request, got in (
        (run, REQUESTS["class"], "several owners"),
        (run, REQUESTS["peer that leaves"], "an owner that leaves"),
        (outcome.as_run(), REQUESTS["peer"], "statistics that another peer holds"),
        (trained("ridge-head"), SAMPLES, "ridge-head"),
    ):
        with pytest.raises(UnsupportedRequestError, match=f"must be 'joint'.*{got}"):
            unlearn(base, request, view)
    unused = run.replaced(refusals=type(run.refusals)())
    with pytest.raises(ResidualExceedsCapError, match="Use scope='joint'"):
        unlearn(unused, SAMPLES, replace(view, residual_cap=1e-9))


def test_no_peer_is_covered_even_where_gossip_had_not_reached_it():
    run = simulate("path", *settings("logistic", rounds=1))
    assert "peer:4" in observers_without_prior_view(run, run.resolved(SAMPLES))
    outcome = unlearn(run, SAMPLES, replace(LOOSE, scope="view_joint"))
    assert outcome.certificate.observers == ("public",)


@pytest.mark.parametrize(("l2", "cap"), [(1e-8, 0.06), (1e-4, 0.06), (0.01, 0.006)])
def test_the_default_cap_follows_from_l2_alone(l2, cap):
    model = zoo.build("head", input_shape=(6,), num_classes=3, l2=l2)
    assert OneShotNewton().release(model).residual_cap == pytest.approx(cap)


# The heuristic variant.


def test_reduced_factors_are_those_of_the_retain_set():
    run = trained("mlp", dtype="float64")
    after = unlearn(run, [SAMPLES, REQUESTS["class"]], NAME).as_run()
    everything = network_objective(run)
    retained = replace(everything, weights=everything.weights * after.data.keep)
    expected = kronecker_factor_sums(
        retained, run.state.mean(), label_sampling_uniforms(run)
    ).sums
    torch.testing.assert_close(Statistics.find_for_run(after).shared["sums"], expected)


@pytest.mark.long
def test_a_backdoor_leaves_a_network_in_one_step():
    data = PeerData.load("digits", peers=8)
    data, _ = backdoored(data, peer=3, fraction=0.5, trigger=Trigger(size=2), target=0)
    run = simulate("ring", data, "mlp")
    frame = compare(run, ForgetRequest.whole_peer(3), [NAME]).to_frame()
    attack, accuracy = frame["attack-success"], frame["test-accuracy"]
    assert attack["before"] > 0.9
    assert attack[NAME] <= attack["retrained"] + 0.03
    assert accuracy[NAME] >= accuracy["retrained"] - 0.015


def test_parameters_of_other_layers_stay_and_are_named(no_noise):
    module = nn.Sequential(nn.Linear(6, 4), nn.LayerNorm(4), nn.Linear(4, 3))
    run = simulate("complete", peers(), module, rounds=10)
    outcome = unlearn(run, SAMPLES, NAME)
    moved = run.model.named(outcome.state.params[0] - run.state.mean().float())
    assert [name for name in moved if not moved[name].any()] == ["1.weight", "1.bias"]
    assert "8 parameters outside linear" in outcome.certificate.to_text()


# Run folders.


@pytest.mark.matrix(cover=())
@every_model
def test_a_commit_keeps_the_reduced_statistics_and_no_others(model, tmp_path):
    simulate("ring", *settings(model), folder=tmp_path / "run")
    run = load_run(tmp_path / "run", data=peers())
    assert Statistics.find_for_run(run).holder is None
    unlearn(run, REQUESTS["peer"], LOOSE, folder=run.folder)
    outcome = unlearn(run, SAMPLES, LOOSE, folder=run.folder)
    assert load_outcomes(run)[-1].preparation == outcome.preparation
    commit_outcome(outcome)
    assert [path.parent.name for path in tmp_path.rglob("personal.*")] == ["state"]
    reloaded = load_run(tmp_path / "run", data=peers())
    for name, value in Statistics.find_for_run(outcome.as_run()).shared.items():
        assert Statistics.find_for_run(reloaded).shared[name].equal(value)
    later = unlearn(reloaded, REQUESTS["peer"], LOOSE)
    expected = unlearn(outcome.as_run(), REQUESTS["peer"], LOOSE)
    assert later.preparation is None
    assert later.state.params.equal(expected.state.params)


@pytest.mark.matrix(cover=())
@every_model
@pytest.mark.usefixtures("step_passes")
def test_a_lost_state_is_replayed_with_its_statistics(model, tmp_path):
    run = simulate("ring", *settings(model), folder=tmp_path / "run")
    for request in (SAMPLES, REQUESTS["peer"]):
        run = commit_outcome(unlearn(run, request, LOOSE, folder=run.folder))
    (run.folder / "state/final.safetensors").unlink()
    again = resume_and_replay_requests(run.folder, data=peers())
    assert again.state.params.equal(run.state.params)
    assert Statistics.find_for_run(again).holder == 2


@pytest.mark.parametrize("other", ["newton-fisher", "at-peer"])
def test_another_protocol_drops_the_statistics(other, tmp_path):
    run = trained("logistic").save(tmp_path / "run")
    after = commit_outcome(unlearn(run, SAMPLES, other, folder=run.folder))
    assert not after.personal
    assert not list(tmp_path.rglob("personal.*"))
    assert unlearn(after, REQUESTS["peer"], LOOSE).preparation is not None


@pytest.mark.parametrize("record", [STORED, RecordPlan()], ids=["stored", "not stored"])
@pytest.mark.usefixtures("step_passes")
def test_further_training_voids_the_statistics(record, tmp_path):
    run = simulate("ring", *settings("mlp", record=record), folder=tmp_path / "run")
    commit_outcome(unlearn(run, SAMPLES, NAME, folder=run.folder))
    resume(tmp_path / "run", rounds=35, data=peers())
    longer = load_run(tmp_path / "run", data=peers())
    assert bool(list(tmp_path.rglob("personal.*"))) == (record is STORED)
    found = unlearn(longer, REQUESTS["peer"], NAME)
    assert found.preparation is not None
    assert (
        Statistics.find_for_run(found.as_run())
        .shared["point"]
        .equal(longer.state.mean())
    )


def test_states_from_elsewhere_are_served():
    run = trained("ridge-head")
    brought = TrainedRun.from_states(
        run.topology,
        run.data,
        run.model,
        torch.ones_like(run.state.params),
        config=SimulationConfig.plain(),
    )
    assert unlearn(brought, SAMPLES, NAME).state.params.equal(
        retrained(brought, SAMPLES)
    )


# Softmax regression above the limit for a stored Hessian.


@cache
def wide_softmax(**changes):
    """Digits with every pixel repeated: 10 x 449 parameters."""
    digits = PeerData.load("digits", peers=4)

    def widened(batch):
        return batch.inputs.flatten(1).repeat(1, 7) / 7**0.5, batch.labels

    data = PeerData.from_tensors(
        [widened(digits.local(i)) for i in range(4)], test=widened(digits.test)
    )
    config = converging(digits, "logistic", rounds=100)
    return simulate("ring", data, "logistic", replace(config, **changes))


@pytest.mark.long
def test_a_large_softmax_takes_the_kronecker_step_and_says_why():
    run, request = wide_softmax(), ForgetRequest.class_(3)
    outcome = unlearn(run, request, NAME)
    certificate, why = outcome.certificate, "4,096 parameters, and this model has 4,490"
    assert (certificate.status, certificate.epsilon) == ("heuristic", None)
    assert why in certificate.to_text()
    assert why in " ".join(str(outcome).split())
    target = exact_minimizer(run, run.data.without(outcome.request)).theta
    before, after = ((x.state.mean() - target).norm() for x in (run, outcome))
    assert after < 0.7 * before
    recorded = unlearn(wide_softmax(record=STORED), request, NAME)
    assert recorded.info["correction_norm"] == outcome.info["correction_norm"]
    second = unlearn(recorded.as_run(), SAMPLES, NAME)
    assert (second.certificate.status, second.preparation) == ("heuristic", None)


@pytest.mark.long
def test_a_large_softmax_is_refused_where_only_the_certified_step_will_do():
    with pytest.raises(UnsupportedModelError, match=r"certified .* 4,490; use newton"):
        unlearn(wide_softmax(record=STORED), SAMPLES, OneShotNewton(scope="view_joint"))


@pytest.mark.parametrize(("inputs", "kind"), [(511, "hessian"), (512, "factors")])
def test_the_hessian_is_stored_up_to_its_limit(inputs, kind):
    model = zoo.build("logistic", input_shape=(inputs,), num_classes=8)
    assert curvature_statistics.statistics_kind(model) == kind


# Refusals.


def test_what_cannot_be_stored_is_refused_before_training():
    wide = zoo.build("logistic", input_shape=(6,), num_classes=4097)
    own_loss = FlatModel.from_module(nn.Linear(6, 3), nn.MultiMarginLoss())
    tokens = nn.Unflatten(1, (2, 3)), nn.Flatten(0, 1), nn.Linear(3, 3)
    merged = nn.Sequential(*tokens, nn.Unflatten(0, (-1, 2)), nn.Flatten())
    twice = nn.Sequential(*[nn.Linear(6, 6), nn.Tanh()] * 2)
    for model, got in (
        (wide, "stored Hessian, got 28,679"),
        (own_loss, "got a custom loss"),
        (merged, "the layer '2', whose first dimension"),
        (twice, "called twice"),
    ):
        with pytest.raises(UnsupportedModelError, match=f"{got}.*newton-fisher"):
            simulate("ring", peers(), model, SimulationConfig.plain(record=STORED))
