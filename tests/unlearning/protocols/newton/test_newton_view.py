"""Newton/Fisher under claims about all messages: nothing leaves before the noise."""

from dataclasses import dataclass, replace
from typing import ClassVar

import networkx as nx
import numpy as np
import pytest
import torch
from networks import blobs, full_batch
from noises import noise_of, share_noise

from dfl_unlearn import Lamri2026
from dfl_unlearn.accounting.certificate import certify
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.messages.transport import Guard, Transport
from dfl_unlearn.engine.rejected_attempts import Refusals
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.errors import (
    InvalidHyperparameterError,
    SensitivityUnprovenError,
    UnsupportedRequestError,
)
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.simulator import continue_training, simulate
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.contracts import Cost, Outcome, protocols
from dfl_unlearn.unlearning.protocols.newton.mean_model_variant import MeanModelVariant
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.protocols.rr_du.protocol import RrDu
from experiments.shared.minimizer import exact_minimizer

DATA = blobs([12, 7, 9, 10, 8], dtype=np.float64)
REQUEST = ForgetRequest.samples(peer=1, indices=[0, 4])
VIEW = NewtonFisher(scope="view_joint")
MODEL = models.build("logistic", input_shape=(6,), num_classes=3, l2=0.1)


@pytest.fixture(scope="module")
def trained():
    local = LocalSteps(batch_size=5, learning_rate=0.03)
    config = SimulationConfig.plain(
        rounds=100, local=local, evaluate_every=0, dtype="float64"
    )
    return simulate("ring", DATA, MODEL, config)


@pytest.fixture
def run(trained):
    """Without what other tests were refused."""
    return trained.replaced(refusals=Refusals())


def assumption(certificate, name):
    (found,) = [a for a in certificate.assumptions if a.name == name]
    return found


# --- the claim -----------------------------------------------------------------


def test_peers_that_training_had_not_reached_are_observers_too():
    """In two rounds the owner's rows came two peers far; the others hold nothing."""
    data = blobs([6] * 7, dtype=np.float64)
    run = simulate("path", data, MODEL, full_batch("atc", rounds=2))
    outcome = unlearn(run, REQUEST, replace(VIEW, residual_cap=1e3))
    assert outcome.certificate.status == "certified"
    assert outcome.certificate.observers == ("peer:4", "peer:5", "peer:6", "public")


def test_what_follows_the_release_is_training_on_retained_rows(run, monkeypatch):
    """So it is post-processing: nothing of the old models enters."""
    share_noise(monkeypatch)
    released = unlearn(run, REQUEST, replace(VIEW, recovery_rounds=0))
    outcome = unlearn(run, REQUEST, replace(VIEW, recovery_rounds=3))
    start = PeerState(params=released.state.params, round=run.state.round)
    expected, _ = continue_training(run, DATA.without(REQUEST), start, 3)
    assert torch.equal(outcome.state.params, expected.params)


# --- several owners -------------------------------------------------------------


# --- what is refused ---------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"state_policy": "secret_state"}, "from zero"),
        ({"curvature": "diag_fisher"}, "curvature: must be 'exact_cg'"),
        ({"noise_placement": "broadcast_correction"}, "noise_placement: must be"),
        ({"assume_stationary": True}, "assume_stationary: must be False"),
    ],
)
def test_what_would_send_without_noise_is_refused_by_the_fields(changes, named):
    with pytest.raises(InvalidHyperparameterError, match=named):
        replace(VIEW, **changes)


@pytest.mark.parametrize("way", ["send", "broadcast", "all_reduce", "exchange"])
def test_a_guard_holds_every_way_of_sending_back(way):
    released = []
    topology = Topology.from_graph(nx.path_graph(3))
    guard = Guard(request_id="r7", released=lambda: bool(released))
    transport = Transport(topology, guard=guard)
    args = {
        "send": (0, 1, "model", 8),
        "broadcast": (0, "model", 8, "tree"),
        "all_reduce": ("model", 8),
        "exchange": ("model", 8),
    }[way]
    with pytest.raises(SensitivityUnprovenError, match=r"request r7.*'model'"):
        getattr(transport, way)(*args)
    assert len(transport.log) == 0
    released.append(True)
    getattr(transport, way)(*args)
    assert len(transport.log) > 0
    hidden = Transport(
        topology, guard=replace(guard, released=lambda: False, sums=True)
    )
    if way == "all_reduce":
        hidden.all_reduce(*args)
    else:
        with pytest.raises(SensitivityUnprovenError):
            getattr(hidden, way)(*args)


@dataclass(frozen=True, kw_only=True)
class Careless:
    """Claims about all messages; sends the model first, or is not watched."""

    early: bool = True
    noised_only: bool = True
    claim: ClassVar[str] = "certified"

    def unlearn(self, run, request, rng):
        transport = run.transport()
        if self.early:
            transport.exchange("model", 8)
        noised = GaussianRelease(sensitivity=1.0, noise_std=3.8)(
            run.state.params[0],
            ledger=run.ledger,
            request_id=request.request_id,
            owner="peer:1",
            observers=("public",),
            rng=rng,
            scope="view_joint",
        )
        transport.exchange("model", 8)
        certificate = certify(
            method="careless",
            request_id=request.request_id,
            group_size=None,
            scope="view_joint",
            epsilon=1.0,
            delta=1e-5,
            sensitivity=1.0,
            bound="capped",
            noise_std=3.8,
            accountant="exact_gaussian",
            assumptions=(),
            observers=("public",),
        )
        return Outcome(
            run=run,
            request=request,
            protocol=self,
            state=replace(run.state, params=noised.repeat(run.state.n, 1)),
            certificate=certificate,
            cost=Cost(),
            ledger=run.ledger,
            messages=transport.log,
        )


def test_anybodys_claim_about_views_is_watched(run, monkeypatch):
    monkeypatch.setattr(protocols, "_entries", dict(protocols._entries))
    monkeypatch.setattr(protocols, "_names", {})
    protocols.names()
    protocols.register("careless")(Careless)
    with pytest.raises(SensitivityUnprovenError, match="'model' before it"):
        unlearn(run, REQUEST, Careless())
    with pytest.raises(SensitivityUnprovenError, match="unguarded log"):
        unlearn(run, REQUEST, Careless(early=False, noised_only=False))
    outcome = unlearn(run, REQUEST, Careless(early=False))
    assert outcome.certificate.status == "certified"
    again = unlearn(outcome.as_run(), REQUEST_2, Careless(early=False))
    assert again.messages.guarded
    with pytest.raises(SensitivityUnprovenError):  # an older release does not count
        unlearn(outcome.as_run(), REQUEST_2, Careless())


REQUEST_2 = ForgetRequest.samples(peer=1, indices=[1])


def test_the_token_walk_is_watched_too(run):
    outcome = unlearn(run, REQUEST, RrDu(hops=5))
    assert outcome.certificate.status == "certified"
    assert outcome.messages.guarded
    bare = unlearn(run, REQUEST, Lamri2026(hops=5))
    assert not bare.messages.guarded


def test_networks_are_pointed_to_final_models():
    model = models.build("mlp", input_shape=(6,), num_classes=3, hidden=(4,), l2=0.01)
    deep = simulate("ring", DATA, model, SimulationConfig.plain(rounds=2))
    for protocol in (VIEW, ZERO):
        with pytest.raises(UnsupportedRequestError, match="'joint' or 'release'"):
            unlearn(deep, REQUEST, protocol)


# --- from zero ----------------------------------------------------------------------

ZERO = NewtonFisher(scope="view_joint", recovery_rounds=0)


@pytest.mark.parametrize(
    "request_", [REQUEST, ForgetRequest.whole_peer(3), ForgetRequest.class_(2)]
)
def test_from_zero_a_view_takes_no_more_noise_than_final_models(run, request_):
    outcome = unlearn(replace(run, record=None), request_, ZERO)
    claim = outcome.certificate
    assert (claim.status, claim.scope) == ("certified", "view_joint")
    assert claim.noise_std == gaussian_noise_std(1.0, 1e-5, 1.01e-3)
    corrected = outcome.state.params[0] - claim.noise_std * noise_of(outcome)
    exact = exact_minimizer(run, run.data.without(outcome.request)).theta
    assert float((corrected - exact).norm()) <= ZERO.residual_cap
    assert "does not use the trained models" in str(outcome)
    assert "may destroy" not in str(outcome)


@pytest.mark.parametrize(("protocol", "same"), [(ZERO, True), (NewtonFisher(), False)])
def test_no_sum_from_zero_depends_on_forgotten_rows(run, protocol, same, monkeypatch):
    store = replace(DATA.store, inputs=DATA.store.inputs.clone())
    store.inputs[REQUEST.resolve(DATA).mask(DATA)] *= -5
    other = simulate("ring", replace(DATA, store=store), MODEL, run.config)
    views = []

    def watched(gradient):
        def watching(self, theta):
            found = gradient(self, theta)
            views[-1] += [theta.tolist(), found.tolist()]
            return found

        return watching

    for name in ("gradient", "fast_gradient"):
        monkeypatch.setattr(Objective, name, watched(getattr(Objective, name)))
    for world in (run, other):
        views.append([])
        outcome = unlearn(world, REQUEST, protocol)
        assert views[-1]
        views[-1] += [*outcome.messages, outcome.state.params.tolist()]
    assert (views[0] == views[1]) == same
    assert ("mean model" not in {m.kind for m in outcome.messages}) == same


def test_noise_that_drowns_the_model_is_told_with_the_remedy(run):
    wide = NewtonFisher(residual_cap=1.0)
    assert "Lower residual_cap" in unlearn(run, REQUEST, wide).info["note_noise"]


def test_a_view_allows_sums_and_nothing_else(run, monkeypatch):
    def gossips(variant, peers, objective):
        peers.transport.exchange("model", 8)

    monkeypatch.setattr(MeanModelVariant, "correct", gossips)
    with pytest.raises(SensitivityUnprovenError, match="'model' before it"):
        unlearn(run, REQUEST, VIEW)


def test_the_bound_before_says_what_l_comes_from(run):
    text = str(unlearn(run, REQUEST, NewtonFisher()).evidence)
    assert "L = " in text
    assert "(proven for B); B = " in text
    assert "from the stored samples" in text


def test_who_saw_the_sums_of_one_request_is_not_covered_by_the_next():
    data = PeerData.load("gaussian-classes", peers=12)
    run = simulate("ring", data, "logistic", SimulationConfig.plain(rounds=2))
    protocol = NewtonFisher(scope="view_joint")
    first = unlearn(run, ForgetRequest.samples(0, [0]), protocol)
    second = unlearn(first.as_run(), ForgetRequest.samples(0, [1]), protocol)
    assert "peer:6" in first.certificate.observers
    assert second.certificate.observers == ("public",)
    assert "messages of earlier requests" in " ".join(second.certificate.exposure)
