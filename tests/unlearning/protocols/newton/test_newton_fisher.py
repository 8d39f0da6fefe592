"""Newton/Fisher: what the certificate says is what was done, and nothing more."""

from dataclasses import replace
from functools import partial
from unittest.mock import patch

import networkx as nx
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from message_events import received_by_peer
from networks import blobs, full_batch, l6_data, logistic4
from noises import measured, noise_of, share_noise
from sklearn.datasets import load_diabetes

from dfl_unlearn.accounting.certificate import ADAPTIVE
from dfl_unlearn.accounting.gaussian import gaussian_delta, gaussian_noise_std
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.engine.rejected_attempts import Refusals
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.errors import (
    InvalidForgetSetError,
    InvalidHyperparameterError,
    InvalidPrivacyParameterError,
    NonPositiveCurvatureError,
    PrivacyBudgetExceededError,
    ResidualExceedsCapError,
    TopologyError,
)
from dfl_unlearn.models.curvature.newton import newton_minimize
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.simulator import continue_training, simulate
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.newton import correction_solvers
from dfl_unlearn.unlearning.protocols.newton.mean_model_variant import MeanModelVariant
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.protocols.retrain import Retrain
from experiments.shared.minimizer import exact_minimizer

DATA = blobs([12, 7, 9, 10, 8], dtype=np.float64)
CONFIG = SimulationConfig.plain(
    seed=0, rounds=8, local=LocalSteps(batch_size=5), evaluate_every=0
)
REQUEST = ForgetRequest.samples(peer=1, indices=[0, 4])
BARE = NewtonFisher(recovery_rounds=0)


@pytest.fixture(scope="module")
def trained():
    return simulate("ring", DATA, "logistic", CONFIG)


@pytest.fixture
def run(trained):
    """Without what other tests were refused."""
    return trained.replaced(refusals=Refusals())


@pytest.fixture(scope="module")
def exact_run():
    return simulate("ring", DATA, "logistic", replace(CONFIG, dtype="float64"))


def assumption(certificate, name):
    (found,) = [a for a in certificate.assumptions if a.name == name]
    return found


# --- the release ---------------------------------------------------------------


def test_all_peers_start_from_the_minimizer_plus_one_noise_vector(exact_run):
    outcome = unlearn(exact_run, REQUEST, BARE)
    params = outcome.state.params
    assert torch.equal(params, params[:1].expand_as(params))
    std = outcome.certificate.noise_std
    corrected = params[0] - std * noise_of(outcome)
    exact = exact_minimizer(exact_run, exact_run.data.without(REQUEST)).theta
    distance = float((corrected - exact).norm())
    bound = measured(outcome, "distance to the exact minimizer")
    assert distance <= bound + 1e-12
    assert bound <= BARE.residual_cap
    assert float((params[0] - exact).norm()) > 10 * BARE.residual_cap  # there is noise


def test_the_noise_is_calibrated_to_the_public_cap_alone(run):
    for request in (REQUEST, ForgetRequest.whole_peer(3)):
        certificate = unlearn(run, request, BARE).certificate
        assert certificate.sensitivity == pytest.approx(1.01e-3, rel=1e-15)
        assert certificate.noise_std == gaussian_noise_std(1.0, 1e-5, 1.01e-3)
        assert certificate.bound == "capped"
        mu = certificate.sensitivity / certificate.noise_std
        assert gaussian_delta(mu, 1.0) <= 1e-5


def test_the_noise_is_added_in_float64_within_the_slack_set_aside(run):
    release = ProtocolContext.release
    with patch.object(
        ProtocolContext, "release", autospec=True, side_effect=release
    ) as spy:
        outcome = unlearn(run, REQUEST, BARE)
    row = spy.call_args.args[1]
    assert (row.dtype, outcome.state.params.dtype) == (torch.float64, torch.float32)
    rounding = measured(outcome, "rounding of the released model")
    assert float((torch.nextafter(row, row + 1) - row).norm()) < rounding
    assert rounding <= 0.01 * BARE.residual_cap


def test_recovery_is_training_on_retained_rows_from_the_release_alone(monkeypatch):
    """No momentum of earlier training, and the last round's rate."""
    local = LocalSteps(batch_size=5, momentum=0.9, lr_schedule="cosine")
    heavy = simulate("ring", DATA, "logistic", replace(CONFIG, local=local))
    share_noise(monkeypatch)
    released = unlearn(heavy, REQUEST, BARE)
    outcome = unlearn(heavy, REQUEST, NewtonFisher(recovery_rounds=3))
    assert outcome.state.round == 8 + 3
    fresh = PeerState(params=released.state.params, round=8)
    expected, _ = continue_training(heavy, DATA.without(REQUEST), fresh, 3)
    assert torch.equal(outcome.state.params, expected.params)
    carried = PeerState(params=released.state.params, slots=heavy.state.slots, round=8)
    other, _ = continue_training(heavy, DATA.without(REQUEST), carried, 3)
    assert not torch.equal(outcome.state.params, other.params)


@pytest.mark.parametrize("weighting", ["uniform", "size"])
@pytest.mark.parametrize("normalization", ["local_mean", "fixed"])
def test_the_target_is_the_networks_own_objective(weighting, normalization):
    config = replace(CONFIG, dtype="float64", peer_weighting=weighting)
    run = simulate("ring", DATA, "logistic", config)
    request = replace(REQUEST, normalization=normalization)
    outcome = unlearn(run, request, NewtonFisher(recovery_rounds=0, residual_cap=1e-7))
    released = outcome.state.params[0]
    corrected = released - outcome.certificate.noise_std * noise_of(outcome)

    def objective(theta):
        """Pooled by hand: peers' weights times means over retained rows."""
        data = DATA.without(request)
        total, share = 0.0, 0.0
        for i in range(5):
            x, y = (data.local(i).inputs, data.local(i).labels)
            divisor = DATA.sizes[i] if normalization == "fixed" else len(y)
            p = 1.0 if weighting == "uniform" else float(divisor)
            losses = torch.nn.functional.cross_entropy(
                x @ theta[:18].view(3, 6).T + theta[18:], y, reduction="sum"
            )
            total, share = total + p * losses / divisor, share + p
        return total / share + 0.005 * theta.square().sum()

    gradient = torch.func.grad(objective)(corrected)
    assert float(gradient.norm()) / 0.01 <= 1.0001e-7


@pytest.mark.long
@settings(max_examples=15, deadline=None)
@given(
    seed=st.integers(0, 10_000),
    l2=st.sampled_from([0.003, 0.05, 0.5]),
    curvature=st.sampled_from(["exact_cg", "diag_fisher"]),
    cap=st.sampled_from([0.3, 0.01]),
    classes=st.sampled_from([2, 3]),
)
def test_the_measured_bound_is_never_below_the_true_distance(
    seed, l2, curvature, cap, classes
):
    data = blobs([6, 5, 8], seed=seed, classes=classes, dtype=np.float64)
    model = models.build("logistic", input_shape=(6,), num_classes=classes, l2=l2)
    run = simulate("path", data, model, full_batch("atc", rounds=3))
    request = ForgetRequest.samples(peer=seed % 3, indices=[0, 2])
    protocol = NewtonFisher(
        recovery_rounds=0, residual_cap=cap, curvature=curvature, newton_steps_max=60
    )
    try:
        outcome = unlearn(run, request, protocol)
    except ResidualExceedsCapError:
        assert curvature == "diag_fisher"
        return
    assert outcome.certificate.status == "certified"
    drawn = outcome.certificate.noise_std * noise_of(outcome)
    corrected = outcome.state.params[0] - drawn
    target = exact_minimizer(run, data.without(request), gradient_norm=1e-13).theta
    bound = measured(outcome, "distance to the exact minimizer")
    assert float((corrected - target).norm()) <= bound + 1e-10
    assert bound <= cap


# --- the certificate -------------------------------------------------------------


def test_every_constant_is_named_with_its_origin(run):
    outcome = unlearn(run, REQUEST, NewtonFisher(disclose_m=True))
    certificate = outcome.certificate
    assert certificate.status == "certified"
    assert (certificate.epsilon, certificate.delta) == (1.0, 1e-5)
    assert certificate.nominal_epsilon is None
    assert certificate.accountant == "exact_gaussian"
    assert certificate.scope == "joint"
    assert certificate.group_size == 2
    assert certificate.observers == ("public",)
    assert certificate.reasons == ()
    origins = {a.name: (a.source, a.state) for a in certificate.assumptions}
    assert origins == {
        "convex loss": ("proven", "held"),
        "strong convexity (lambda)": ("proven", "held"),
        "residual cap (Delta_max)": ("set", "held"),
        "distance to the exact minimizer": ("set", "held"),
        "rounding of the released model": ("set", "held"),
        "one release": ("proven", "held"),
    }
    assert assumption(certificate, "strong convexity (lambda)").value == 0.01
    assert assumption(certificate, "residual cap (Delta_max)").value == 1e-3
    numbers = [
        measured(outcome, name)
        for name in (
            "distance to the exact minimizer",
            "rounding of the released model",
        )
    ]
    assert len(outcome.evidence.measured) == len(numbers)
    text = certificate.to_text()
    for number in numbers:
        assert f"{number:.6g}" in str(outcome.evidence)
        assert f"{number:.3g}" not in text
        assert f"{number!r}" not in certificate.to_json()
    assert "messages of 8 training rounds, sent before the request" in text
    assert "are not noised" in text
    assert "not a finite retraining run" in text
    assert "are treated as public" in text


def test_the_number_of_rows_is_disclosed_on_demand_only(run):
    outcome = unlearn(run, REQUEST, NewtonFisher())
    assert outcome.certificate.group_size is None
    assert outcome.ledger.entries[0].group_size is None


def test_the_ledger_says_what_the_certificate_says(run):
    outcome = unlearn(run, REQUEST, NewtonFisher())
    (entry,) = outcome.ledger.entries
    assert entry.status == "certified"
    assert entry.state == "committed"
    assert entry.owner == entry.noise_owner == "peer:1"
    assert entry.observers == ("peer:0", "peer:2", "peer:3", "peer:4", "public")
    assert entry.mechanism.noise_std == outcome.certificate.noise_std
    assert entry.mechanism.sensitivity == outcome.certificate.sensitivity
    assert entry.assumptions == tuple(a.name for a in outcome.certificate.assumptions)


def test_float64_runs_round_less(exact_run):
    outcome = unlearn(exact_run, REQUEST, NewtonFisher())
    assert outcome.state.params.dtype == torch.float64
    assert measured(outcome, "rounding of the released model") < 1e-12


def test_without_strong_convexity_nothing_is_certified(run):
    model = models.build("logistic", input_shape=(6,), num_classes=3, l2=0.0)
    flat = simulate("ring", DATA, model, CONFIG)
    certificate = unlearn(flat, REQUEST, NewtonFisher(damping=0.1)).certificate
    assert certificate.status == "heuristic"
    assert certificate.epsilon is None
    assert certificate.delta is None
    assert (certificate.nominal_epsilon, certificate.nominal_delta) == (1.0, 1e-5)
    assert "strong convexity (lambda): violated" in certificate.reasons


@pytest.mark.parametrize("curvature", ["diag_fisher", "exact_cg"])
def test_a_network_is_heuristic(curvature):
    model = models.build("mlp", input_shape=(6,), num_classes=3, hidden=(4,), l2=0.01)
    deep = simulate("ring", DATA, model, CONFIG)
    protocol = NewtonFisher(curvature=curvature, damping=3.0)
    outcome = unlearn(deep, REQUEST, protocol)
    certificate = outcome.certificate
    assert certificate.status == "heuristic"
    assert certificate.epsilon is None
    assert certificate.nominal_epsilon == 1.0
    assert certificate.bound == "none"
    assert "convex loss: violated" in certificate.reasons
    assert "distance to the exact minimizer: estimated" in certificate.reasons
    assert outcome.ledger.entries[0].status == "heuristic"
    assert certificate.to_text().startswith(
        "HEURISTIC — not a certified (ε,δ) guarantee: "
    )


def test_plain_steps_refuse_negative_curvature_before_any_charge():
    model = models.build("mlp", input_shape=(6,), num_classes=3, hidden=(4,))
    deep = simulate("ring", DATA, model, CONFIG)
    with pytest.raises(NonPositiveCurvatureError, match="raise damping"):
        unlearn(deep, REQUEST, NewtonFisher(solver="newton"))
    assert deep.ledger.entries == ()


@pytest.mark.parametrize("curvature", ["diag_fisher", "exact_cg"])
def test_taking_training_as_converged_proves_nothing(run, curvature):
    protocol = NewtonFisher(curvature=curvature, assume_stationary=True)
    outcome = unlearn(run, REQUEST, protocol)
    assert outcome.certificate.status == "heuristic"
    assert "are not noised" in outcome.certificate.to_text()  # the mean model at least
    assert {m.kind for m in outcome.messages} >= {"mean model", "noised model"}


def test_adaptive_requests_lower_the_status(run):
    certificate = unlearn(run, replace(REQUEST, adaptive=True), BARE).certificate
    assert certificate.status == "certified_conditional"
    assert certificate.reasons == (ADAPTIVE,)
    assert certificate.epsilon == 1.0


def test_a_weak_epsilon_is_called_weak(run):
    assert (
        "weak: ε > 10"
        in unlearn(run, REQUEST, NewtonFisher(epsilon=11.0)).certificate.to_text()
    )


# --- sequences -----------------------------------------------------------------


def spent(outcome, owner):
    """Epsilon of every request's account of one owner, by the request."""
    rows = outcome.ledger.table(owner=owner, observer="public", delta=1e-5)
    by_request = {row.request: row.epsilon for row in rows}
    return [by_request.get(f"r{k}", 0) for k in range(outcome.run.requests + 1)]


def test_every_request_pays_for_its_own_release(run):
    """What follows from a released model tells no more of rows that were gone."""
    requests = [ForgetRequest.samples(peer=1, indices=[k]) for k in range(4)]
    four = unlearn(run, requests, NewtonFisher())
    assert four.request.request_id == "r3"
    assert four.as_run().requests == 4
    assert four.certificate.status == "certified"
    assert (four.certificate.epsilon, four.certificate.delta) == (1.0, 1e-5)
    assert spent(four, "peer:1") == pytest.approx([1.0] * 4)
    assert four.ledger.epsilon("peer:1", "public", 1e-5) == pytest.approx(1.0)
    (seen,) = [e for e in four.certificate.exposure if "still contained the" in e]
    assert seen.startswith("3 earlier noised releases, for requests r0, r1, r2: ")


def test_releases_from_secret_state_are_charged_to_all_who_went_into_it(run):
    """Two and four releases of (1, 1e-5) by docs/derivations.md D1."""
    secret = NewtonFisher(state_policy="secret_state")
    requests = [
        ForgetRequest.samples(peer=peer, indices=[k])
        for k, peer in enumerate((1, 2, 1, 3))
    ]
    last = unlearn(run, requests, secret)
    one, two, four = 1.0, 1.4651699604, 2.1546766577
    assert spent(last, "peer:1")[0] == pytest.approx(four, abs=1e-9)
    assert spent(last, "peer:1")[2] == pytest.approx(two, abs=1e-9)
    assert spent(last, "peer:3")[3] == pytest.approx(one)
    assert last.ledger.epsilon("peer:1", "public", 1e-5) == pytest.approx(four)
    assert spent(last, "peer:2")[0] == 0  # it had no part in that request
    assert last.certificate.epsilon == 1.0
    assert "these samples' privacy budget again" in last.certificate.to_text()
    # From the noised models alone nothing is paid again.
    before = unlearn(run, requests[:3], secret)
    after = unlearn(before.as_run(), requests[3], NewtonFisher())
    assert spent(after, "peer:1") == [*spent(before, "peer:1"), 0]
    assert spent(after, "peer:3")[3] == pytest.approx(one)


def test_a_budget_counts_what_later_requests_of_others_cost():
    budget = PrivacyBudget(epsilon_max=1.2)
    run = simulate("ring", DATA, "logistic", replace(CONFIG, privacy_budget=budget))
    other = ForgetRequest.samples(peer=2, indices=[0])
    secret = NewtonFisher(state_policy="secret_state")
    first = unlearn(run, REQUEST, secret).as_run()
    with pytest.raises(PrivacyBudgetExceededError, match="for peer 1 "):
        unlearn(first, other, secret)
    assert unlearn(first, other, NewtonFisher()).certificate.status == "certified"


def test_an_id_names_one_request_of_an_owner(run):
    first, second = (
        ForgetRequest.samples(peer=1, indices=[k], request_id="mine") for k in (0, 1)
    )
    with pytest.raises(InvalidForgetSetError, match="twice in one list"):
        unlearn(run, [first, second], NewtonFisher())
    after = unlearn(run, first, NewtonFisher()).as_run()
    with pytest.raises(InvalidForgetSetError, match="already applied"):
        unlearn(after, second, NewtonFisher())


def test_releases_of_other_owners_do_not_add_up(run):
    requests = [ForgetRequest.samples(peer=k, indices=[0]) for k in (1, 2)]
    outcome = unlearn(run, requests, NewtonFisher())
    assert outcome.certificate.epsilon == 1.0
    assert outcome.ledger.epsilon("peer:2", "public", 1e-5) == pytest.approx(1.0)


@pytest.mark.parametrize(
    ("request_", "protocol", "status"),
    [
        (REQUEST, NewtonFisher(assume_stationary=True), "heuristic"),
        (replace(REQUEST, adaptive=True), NewtonFisher(), "certified_conditional"),
    ],
    ids=["heuristic", "adaptive"],
)
@pytest.mark.parametrize("peer", [1, 2])
def test_a_claim_does_not_rest_on_earlier_ones(run, request_, protocol, status, peer):
    """Its rows were still in those releases, which no noise of theirs hides."""
    first = unlearn(run, request_, protocol)
    assert first.certificate.status == status
    second = ForgetRequest.samples(peer=peer, indices=[1])
    later = unlearn(first.as_run(), second, NewtonFisher())
    assert (later.certificate.status, later.certificate.epsilon) == ("certified", 1.0)
    assert (
        "for request r0: computed from data that still" in later.certificate.to_text()
    )
    assert [e.status for e in later.ledger.entries] == [status, "certified"]


def test_retraining_later_leaves_earlier_releases_spent(run):
    first = unlearn(run, REQUEST, NewtonFisher()).as_run()
    outcome = unlearn(first, ForgetRequest.samples(peer=1, indices=[1]), Retrain())
    assert outcome.certificate.status == "exact"
    assert spent(outcome, "peer:1") == pytest.approx([1.0, 0.0])
    told = "1 earlier noised release"
    assert told in outcome.certificate.to_text()
    assert told not in unlearn(run, REQUEST, Retrain()).certificate.to_text()


def test_a_solver_that_fails_under_a_claim_tells_no_numbers(run, monkeypatch):
    monkeypatch.setattr(
        correction_solvers,
        "newton_minimize",
        partial(newton_minimize, max_iterations=1),
    )
    monkeypatch.setattr(correction_solvers, "_QUASI_NEWTON_STEPS", 1)
    with pytest.raises(ResidualExceedsCapError, match="could not be solved") as caught:
        unlearn(run, REQUEST, NewtonFisher())
    assert "got 1 with 0." in caught.value.evidence
    assert "relative residual" not in str(caught.value)
    assert run.ledger.entries == ()
    monkeypatch.undo()
    assert unlearn(run, REQUEST, BARE).certificate.status == "certified_conditional"


# --- kinds of requests -------------------------------------------------------------


def test_a_class_charges_every_owner_for_one_draw(exact_run):
    outcome = unlearn(exact_run, ForgetRequest.class_(2), BARE)
    owners = [f"peer:{i}" for i in outcome.request.peers]
    assert len(owners) > 1
    assert [e.owner for e in outcome.ledger.entries] == owners
    assert len({e.release_id for e in outcome.ledger.entries}) == 1
    for e in outcome.ledger.entries:
        for observer in [*owners, "public"]:  # an owner sees the others' release
            assert outcome.ledger.epsilon(e.owner, observer, 1e-5) == (
                pytest.approx(1.0)
            )
    std = outcome.certificate.noise_std
    corrected = outcome.state.params[0] - std * noise_of(outcome)
    data = exact_run.data.without(outcome.request)
    assert not (data.store.labels[torch.from_numpy(data.keep)] == 2).any()
    exact = exact_minimizer(exact_run, data).theta
    assert float((corrected - exact).norm()) <= 1e-3
    assert outcome.certificate.epsilon == 1.0


def test_a_peer_that_gave_everything_back_relays(run):
    outcome = unlearn(run, ForgetRequest.whole_peer(3), NewtonFisher(recovery_rounds=2))
    assert outcome.certificate.status == "certified"
    assert outcome.as_run().data.retained[3] == 0
    received = received_by_peer(outcome.messages, 5)
    assert (received > 0).all()
    again = unlearn(outcome.as_run(), REQUEST, NewtonFisher())
    assert again.certificate.status == "certified"


# --- messages and cost -------------------------------------------------------------


@pytest.mark.parametrize(("how", "expected"), [("tree", 9), ("flood", 21)])
def test_dissemination_counts_its_messages(how, expected):
    """The Petersen graph has 15 edges: 2|E| - N + 1 = 21."""
    topology = Topology.from_graph(nx.petersen_graph())
    wide = simulate(topology, blobs([5] * 10), "logistic", CONFIG)
    protocol = NewtonFisher(dissemination=how, recovery_rounds=2, solver="newton")
    outcome = unlearn(wide, REQUEST, protocol)
    kinds = [m.kind for m in outcome.messages]
    assert kinds.count("noised model") == expected
    assert kinds.count("recovery") == 2 * 2 * 15
    assert kinds.count("mean model") == 2 * 9
    products = outcome.cost.solver_iterations
    assert kinds.count("curvature product") == products * 2 * 9
    assert kinds.count("gradient") % (2 * 9) == 0
    edges = {tuple(e) for e in topology.edges.tolist()}
    assert {tuple(sorted((m.source, m.target))) for m in outcome.messages} <= edges
    order = list(dict.fromkeys(kinds))
    assert order.index("noised model") == len(order) - 2  # then only recovery
    size = wide.model.size * 4 + HEADER_BYTES
    assert {m.nbytes for m in outcome.messages if m.kind == "noised model"} == {size}
    assert outcome.cost.messages == len(kinds)
    assert outcome.cost.payload_bytes == sum(m.nbytes for m in outcome.messages)


def test_costs_are_counted_over_retained_rows(run):
    plain = replace(BARE, solver="newton")
    outcome = unlearn(run, REQUEST, plain)
    rows = int(DATA.sizes.sum()) - 2
    assert outcome.cost.hvps == outcome.cost.solver_iterations * rows
    assert outcome.cost.solver_iterations == len(outcome.trace["solver_residual"])
    assert outcome.cost.sample_gradients % rows == 0
    assert outcome.cost.rounds == 0
    recovered = unlearn(run, REQUEST, replace(plain, recovery_rounds=4))
    assert recovered.cost.rounds == 4
    assert recovered.cost.sample_gradients > outcome.cost.sample_gradients


# --- refusals --------------------------------------------------------------------


def test_a_missed_cap_is_refused_before_any_charge_or_message(monkeypatch):
    run = simulate("ring", l6_data(), logistic4(), full_batch("atc", rounds=2))
    sent = []
    monkeypatch.setattr(
        "dfl_unlearn.engine.messages.transport.Transport.broadcast",
        lambda self, *a, **k: sent.append(a),
    )
    protocol = NewtonFisher(
        curvature="diag_fisher", residual_cap=1e-9, newton_steps_max=2
    )
    told = "2 corrections did not bring all models within 1e-09 of"
    with pytest.raises(ResidualExceedsCapError, match=told) as caught:
        unlearn(run, REQUEST, protocol)
    kept = caught.value.evidence
    assert float(kept.split(" is ")[1].split(" after 2 ")[0]) > 1e-9
    assert kept.split(" is ")[1].split(" ")[0] not in str(caught.value)
    assert not sent
    assert run.ledger.entries == ()


@pytest.mark.parametrize("protocol", ["newton-fisher", "one-shot-newton"])
@pytest.mark.parametrize("unit", [1, 1000])
def test_a_regression_in_natural_units_is_certified(protocol, unit):
    table = load_diabetes(as_frame=True, scaled=False).frame
    table["target"] *= unit
    data = PeerData.from_table(table, "target", peers=4, num_classes=0)
    run = simulate("ring", data, "linear", rounds=20, seed=0)
    outcome = unlearn(run, ForgetRequest.samples(1, range(7)), protocol)
    assert outcome.certificate.status == "certified"
    exact = exact_minimizer(run, data.without(outcome.request)).theta
    # The targets are standardized, so the noise is the same share in every unit.
    noise = outcome.info["noise_norm"]
    assert (outcome.state.mean() - exact).norm() < 1.2 * noise < 0.05 * exact.norm()


def test_after_a_refusal_claims_on_the_same_rows_are_conditional(run):
    """Whoever asks again with another cap chooses it by the forgotten rows."""
    with pytest.raises(ResidualExceedsCapError, match="samples is conditional"):
        unlearn(run, REQUEST, NewtonFisher(residual_cap=1e-14))
    again = unlearn(run, REQUEST, NewtonFisher()).certificate
    assert again.status == "certified_conditional"
    assert again.reasons == ("settings that do not follow from a refusal: assumed",)
    other = ForgetRequest.samples(peer=1, indices=[1])
    assert unlearn(run, other, NewtonFisher()).certificate.status == "certified"


def test_a_budget_that_is_too_small_is_refused_before_any_work(monkeypatch):
    budget = PrivacyBudget(epsilon_max=0.9)
    run = simulate("ring", DATA, "logistic", replace(CONFIG, privacy_budget=budget))
    monkeypatch.setattr(MeanModelVariant, "correct", None)
    with pytest.raises(PrivacyBudgetExceededError, match="Nothing was sent"):
        unlearn(run, REQUEST, NewtonFisher())
    monkeypatch.undo()
    assert unlearn(run, REQUEST, NewtonFisher(epsilon=0.9)).certificate.epsilon == 0.9


def test_a_single_peer_has_nobody_to_correct():
    alone = simulate(Topology.single(), DATA.pooled(), "logistic", CONFIG)
    request = ForgetRequest.samples(peer=0, indices=[0])
    with pytest.raises(TopologyError, match="needs a network of at least 2 peers"):
        unlearn(alone, request, NewtonFisher())


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"epsilon": 0.0}, InvalidPrivacyParameterError),
        ({"epsilon": float("inf")}, InvalidPrivacyParameterError),
        ({"delta": 1.0}, InvalidPrivacyParameterError),
        ({"delta": 0.0}, InvalidPrivacyParameterError),
        ({"residual_cap": 0.0}, InvalidHyperparameterError),
        ({"damping": -1.0}, InvalidHyperparameterError),
        ({"newton_steps": 0}, InvalidHyperparameterError),
        ({"newton_steps": 4, "newton_steps_max": 3}, InvalidHyperparameterError),
        ({"recovery_rounds": -1}, InvalidHyperparameterError),
    ],
)
def test_fields_out_of_bounds_are_named(fields, error):
    with pytest.raises(error, match=next(iter(fields))):
        NewtonFisher(**fields)
