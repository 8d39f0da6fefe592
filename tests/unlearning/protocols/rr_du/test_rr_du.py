"""RR-DU: what is claimed, what the walk reads, where it goes, what it refuses."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs
from scipy import stats

from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.ledger.budget import PrivacyBudget
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.engine.rejected_attempts import ASKED_AGAIN, Refusals
from dfl_unlearn.engine.rounds.global_objective import network_objective
from dfl_unlearn.errors import (
    PrivacyBudgetExceededError,
    ResidualExceedsCapError,
    TopologyError,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.load_and_save import load_topology
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.protocols.rr_du.protocol import RrDu
from dfl_unlearn.unlearning.protocols.rr_du.token_route import sample_token_route

CONFIG = SimulationConfig.plain(
    rounds=300, local=LocalSteps(batch_size=8, lr_schedule="cosine"), evaluate_every=0
)
REQUEST = ForgetRequest.samples(peer=2, indices=[0, 4, 5])
QUICK = {"hops": 60}


def bounded(sizes, **fields):
    """Blobs whose features lie in a public range."""
    data = blobs(sizes, **fields)
    pairs = [
        (data.local(i).inputs.clamp(-4, 4), data.local(i).labels) for i in range(data.n)
    ]
    test = TensorBatch(data.test.inputs.clamp(-4, 4), data.test.labels)
    return PeerData.from_tensors(pairs, test=test, num_classes=3, feature_bound=4.0)


DATA = bounded([24, 30, 20, 28, 26])


@pytest.fixture(scope="module")
def run():
    return simulate("ring", DATA, "logistic", CONFIG)


def by_name(certificate):
    return {a.name: a for a in certificate.assumptions}


def unasked(run):
    """The run as if nothing had been refused on it."""
    return run.replaced(refusals=Refusals())


def test_the_default_is_certified_by_one_release_at_the_start(run):
    outcome = unlearn(run, REQUEST, RrDu())
    certificate = outcome.certificate
    assert (certificate.status, certificate.scope) == ("certified", "view_joint")
    assert (certificate.epsilon, certificate.delta) == (1.0, 1e-5)
    (entry,) = outcome.ledger.entries
    assert entry.scope == "view_joint"
    assert "peer:2" not in entry.observers
    assert {"peer:0", "peer:4", "public"} <= set(entry.observers)
    # Two models in a ball of radius 5 are at most 10 apart, whatever they are.
    assert certificate.sensitivity == pytest.approx(10, rel=1e-8)
    assert certificate.sensitivity > 10
    assert certificate.noise_std == pytest.approx(
        certificate.sensitivity * gaussian_noise_std(1.0, 1e-5, 1.0)
    )
    found = by_name(certificate)
    assert found["ball of the start"].value == 5.0
    assert found["ball of the start"].source == "clipped"
    assert outcome.evidence is None
    assert len(set(map(tuple, outcome.state.params.tolist()))) == 1


@pytest.mark.parametrize("far", [1.0, 1e6])
@pytest.mark.parametrize("relearning", ["fitted", "plain"])
def test_the_start_is_in_its_ball_before_the_noise(run, monkeypatch, far, relearning):
    """However far away a model is, what is released lies within the radius."""
    centre = run.model.init(run.rng) if relearning == "fitted" else 0.0
    seen = []
    release = GaussianRelease.__call__

    def released(self, value, **fields):
        seen.append((float((value - centre).norm()), self.sensitivity))
        return release(self, value, **fields)

    monkeypatch.setattr(GaussianRelease, "__call__", released)
    state = replace(run.state, params=run.state.params * far)
    outcome = unlearn(
        run.replaced(state=state), REQUEST, RrDu(hops=5, relearning=relearning)
    )
    assert outcome.certificate.status == "certified"
    ((length, sensitivity),) = seen
    norm = float((state.mean() - centre).norm())
    assert length == pytest.approx(min(norm, 5.0), rel=1e-6)
    assert 2 * length <= sensitivity == outcome.certificate.sensitivity


def test_after_the_start_no_forgotten_row_is_read(run):
    protocol = RrDu(**QUICK)
    mask = REQUEST.resolve(DATA).mask(DATA)
    store = TensorBatch(DATA.store.inputs.clone(), DATA.store.labels.clone())
    store.inputs[torch.from_numpy(mask)] *= 0.9
    other = replace(run, data=replace(DATA, store=store))
    request = replace(REQUEST, request_id="r0")
    ours, theirs = unlearn(run, request, protocol), unlearn(other, request, protocol)
    assert torch.equal(ours.state.params, theirs.state.params)


def test_realized_messages_are_what_the_transport_counted(run):
    outcome = unlearn(run, REQUEST, RrDu(**QUICK))
    tokens = [m for m in outcome.messages if m.kind == "token"]
    assert len(tokens) == outcome.trace["messages"].sum()
    assert outcome.cost.messages == len(tokens) + DATA.n - 1
    holders = outcome.trace["holder"].astype(int)
    assert holders[0] == 2
    arrivals = np.cumsum(outcome.trace["messages"]).astype(int)
    for hop in range(1, len(holders)):
        if arrivals[hop] > arrivals[hop - 1]:
            assert tokens[arrivals[hop] - 1].target == holders[hop]
        else:
            assert holders[hop] == holders[hop - 1]
    visits = np.flatnonzero(holders == 2)
    np.testing.assert_array_equal(outcome.trace["gap"], np.diff(visits))
    assert outcome.info["visits"] == len(visits)


def route(topology, *, hops=40_000, restart=1 / 8):
    return sample_token_route(
        topology, 1, hops=hops, restart=restart, rng=RngTree(3), request_id="r0"
    )


@pytest.mark.long
@pytest.mark.statistical
@pytest.mark.parametrize("name", ["watts-strogatz", "path"])
def test_holders_follow_their_law(name):
    """Confidence 0.999; every 40th hop is nearly fresh at a quarter restarts."""
    topology = load_topology(name, n=8)
    drawn = route(topology, restart=0.25)
    seen = np.bincount(drawn.holders[::40], minlength=8)
    assert stats.chisquare(seen, drawn.law * seen.sum()).pvalue > 1e-3
    wrong = np.full(8, 1 / 8)
    assert stats.chisquare(seen, wrong * seen.sum()).pvalue < 1e-3


@pytest.mark.statistical
def test_gaps_between_visits_are_geometric():
    """Confidence 0.999, fixed seed; a wrong rate is rejected."""
    gaps = np.diff(route(load_topology("ring", n=8)).visits)
    edges = np.arange(1, 25)
    seen = np.array([*(np.sum(gaps == k) for k in edges), np.sum(gaps > edges[-1])])

    def p_value(rate):
        law = rate * (1 - rate) ** (edges - 1)
        law = np.array([*law, 1 - law.sum()])
        return stats.chisquare(seen, law * seen.sum()).pvalue

    assert p_value(1 / 8) > 1e-3
    assert p_value(1 / 7) < 1e-3


@pytest.mark.parametrize("name", ["ring", "watts-strogatz", "complete", "path"])
def test_weighted_steps_follow_the_networks_gradient_on_average(name):
    topology = load_topology(name, n=8)
    data = bounded([9, 12, 7, 10, 8, 11, 6, 13], dtype=np.float64)
    kept = data.without(ForgetRequest.samples(peer=1, indices=[0, 1]))
    model = simulate(topology, data, "logistic", SimulationConfig.plain(rounds=1)).model
    drawn = route(topology, hops=1)
    theta = torch.from_numpy(np.random.default_rng(0).normal(size=model.size))
    rate = drawn.law.copy()
    if name == "path":  # peer 0 is a dead end, so the requester also relays
        rate[1] = 1 / 8
    total = torch.zeros_like(theta)
    for v in range(8):
        leaf = theta.clone().requires_grad_()
        batch = (kept.local(v).inputs, kept.local(v).labels)
        gradient = torch.autograd.grad(model.loss(leaf, batch), leaf)[0]
        total += rate[v] * drawn.weights[v] * gradient
    exact = network_objective(model, kept, "uniform").gradient(theta)
    np.testing.assert_allclose(total, exact, rtol=1e-9, atol=1e-12)


def test_the_same_seed_gives_the_same_bits(run):
    protocol = RrDu(optimizer="adam", **QUICK)
    first, second = (unlearn(run, REQUEST, protocol) for _ in range(2))
    assert torch.equal(first.state.params, second.state.params)


def test_the_walk_learns_again_what_the_noise_took(run):
    outcome = unlearn(run, REQUEST, RrDu(), reference=True)
    scores = {}
    for name, state in (("after", outcome.state), ("before", outcome.reference.state)):
        logits = outcome.run.model.predict_all(state.params, DATA.test.inputs)
        right = logits.argmax(2) == DATA.test.labels
        scores[name] = float(right.double().mean())
    assert scores["after"] >= 0.9 * scores["before"]


@pytest.mark.parametrize(
    "request_",
    [ForgetRequest.whole_peer(2), ForgetRequest.class_(1), REQUEST],
    ids=["peer", "class", "samples"],
)
def test_every_kind_is_certified(run, request_):
    certificate = unlearn(run, request_, RrDu(hops=60)).certificate
    assert certificate.status == "certified"


@pytest.fixture(scope="module")
def deep():
    """A network of small neural networks, without a record."""
    bare = replace(CONFIG, rounds=20, record=RecordPlan(parts=frozenset()))
    return simulate("ring", DATA, "mlp", bare)


def test_a_neural_network_is_certified_from_inside_its_ball(deep):
    outcome = unlearn(deep, REQUEST, RrDu(hops=40))
    certificate = outcome.certificate
    assert (certificate.status, certificate.scope) == ("certified", "view_joint")
    assert (certificate.epsilon, certificate.reasons) == (1.0, ())
    assert "convex loss" not in by_name(certificate)
    assert any("model that never saw the forget" in x for x in certificate.notes)
    spent = outcome.ledger.epsilon("peer:2", "public", 1e-5)
    assert spent == pytest.approx(1.0, rel=1e-6)


def test_after_a_refusal_on_the_same_rows_a_claim_is_conditional(run):
    run = unasked(run)
    with pytest.raises(ResidualExceedsCapError):
        unlearn(run, REQUEST, NewtonFisher(residual_cap=1e-9, newton_steps_max=1))
    again = unlearn(run, REQUEST, RrDu(hops=40)).certificate
    assert again.status == "certified_conditional"
    assert by_name(again)[ASKED_AGAIN.name] == ASKED_AGAIN
    elsewhere = ForgetRequest.samples(peer=3, indices=[0])
    assert unlearn(run, elsewhere, RrDu(hops=40)).certificate.status == "certified"
    whole = unlearn(run, ForgetRequest.whole_peer(2), RrDu(hops=40)).certificate
    assert whole.status == "certified_conditional"


def test_the_budget_is_asked_before_the_walk(run):
    config = replace(CONFIG, privacy_budget=PrivacyBudget(epsilon_max=0.9))
    poor = simulate("ring", DATA, "logistic", config)
    with pytest.raises(PrivacyBudgetExceededError):
        unlearn(poor, REQUEST, RrDu())
    assert unlearn(poor, REQUEST, RrDu(epsilon=0.8)).certificate.epsilon == 0.8


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"restart_probability": 0.0}, "restart_probability: must be .* got 0"),
        ({"restart_probability": 1.5}, "restart_probability: must be .* got 1.5"),
        ({"hops": 0}, "hops: must be .* got 0"),
        ({"public_radius": 0.0}, "public_radius: must be .* got 0"),
        ({"local_batches": 0}, "local_batches: must be .* got 0"),
        ({"epsilon": 0.0}, "epsilon: must be .* got 0"),
        ({"delta": 1.0}, "delta: must be .* got 1"),
    ],
)
def test_bad_fields_are_named(fields, message):
    from dfl_unlearn.errors import InvalidArgumentError

    with pytest.raises(InvalidArgumentError, match=message):
        RrDu(**fields)


def test_what_it_does_not_serve_is_refused(run):
    alone = simulate(Topology.single(), DATA.pooled(), "logistic", CONFIG)
    with pytest.raises(TopologyError, match="at least 2 peers"):
        unlearn(alone, ForgetRequest.samples(peer=0, indices=[1]), RrDu())


def test_a_requester_that_is_some_peers_only_neighbour_relays_without_a_step():
    star = simulate("star", DATA, "logistic", replace(CONFIG, rounds=2))
    walk = RrDu(hops=60).route(star, star.resolved(ForgetRequest.samples(0, [1])))
    assert np.array_equal(walk.acts, walk.restarted | (walk.holders != 0))
    assert not walk.acts.all()
