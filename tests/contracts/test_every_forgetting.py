"""Every protocol under every trainer: it serves or refuses, and its claim holds."""

import json
from dataclasses import replace

import pytest
import torch
from trainings import (
    CASES,
    DATA,
    MIXED,
    OWNER,
    ROUNDS,
    TRAINERS,
    N,
    same_state,
    train,
    trained,
    under,
)

from dfl_unlearn import ForgetRequest, NewtonFisher, unlearn
from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.cli.commands.list_ import list_
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.engine.failures.plan import ScheduledChurn
from dfl_unlearn.errors import (
    SensitivityUnprovenError,
    TopologyError,
    UnsupportedRequestError,
)
from dfl_unlearn.simulation.simulator import continue_training
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    observers_without_prior_view,
)
from dfl_unlearn.unlearning.compatibility import incompatibility_reasons
from dfl_unlearn.unlearning.contracts import unlearners
from dfl_unlearn.unlearning.protocols.at_peer.protocol import AtPeer
from dfl_unlearn.unlearning.protocols.fine_tune import FineTune
from dfl_unlearn.unlearning.support import support_of

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("short_walks")]

LATE = N - 1  # never the owner
ROWS = ForgetRequest.samples(peer=OWNER, indices=[0, 1, 2])
SHORT = {"rr-du": {"hops": 12}, "projected-ascent": {"steps": 3}}
PROTOCOLS = {name: unlearners.build(name, **SHORT.get(name, {})) for name in unlearners}
NOT_PRIVATE = [case for case in TRAINERS if not CASES[case].private]
KINDS = [*TRAINERS, "epidemic-local", "push-sum,arcs", "robust-gossip,sign-flip"]
# They ask more of the model or the network than every case has.
NOT_ON_ARCS = {
    "rr-du": "undirected",
    "lamri2026": "undirected",
    "own-models": "align_to",
}
PARTICULAR = {(name, "push-sum,arcs") for name in NOT_ON_ARCS}
PARTICULAR.add(("langevin", "dp-gossip"))


def request_for(protocol):
    rows = "samples" in (support_of(protocol).kinds or {"samples"})
    return ROWS if rows else ForgetRequest.whole_peer(OWNER)


def later(outcome):
    run = outcome.as_run()
    return continue_training(run, run.data, run.state, 3)[0]


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("name", "case"),
    [(p, case) for p in PROTOCOLS for case in KINDS if (p, case) not in PARTICULAR],
)
def test_a_protocol_serves_as_listed_or_names_those_that_do(name, case):
    run, protocol = trained(case), PROTOCOLS[name]
    listed = incompatibility_reasons(run.config)
    if listed[name]:
        others = ", ".join(other for other, why in listed.items() if not why)
        with pytest.raises(
            (UnsupportedRequestError, SensitivityUnprovenError), match=others
        ):
            unlearn(run, request_for(protocol), protocol)
        return
    outcome = unlearn(run, request_for(protocol), protocol)
    assert not later(outcome).params.equal(outcome.state.params)
    if run.config.schedule is None:
        for message in outcome.messages:
            assert run.topology.graph.has_edge(message.source, message.target)
    claim = outcome.certificate
    if run.config.faults and claim is not None and claim.status in CLAIMED:
        assert claim.status == "certified_conditional"
        assert "peers that lied" in claim.to_text()


@pytest.mark.parametrize(("name", "cause"), NOT_ON_ARCS.items())
def test_a_directed_graph_is_refused_before_anything_is_sent(name, cause):
    run, protocol = trained("push-sum,arcs"), PROTOCOLS[name]
    with pytest.raises(TopologyError, match=cause):
        protocol.check(run, run.resolved(ROWS))


def test_the_command_lists_who_serves_each_trainer(capsys):
    list_("trainers", as_json=True)
    listed = {e["name"]: e for e in json.loads(capsys.readouterr().out)["trainers"]}
    for case, config in TRAINERS.items():
        served = [
            name for name, why in incompatibility_reasons(config).items() if not why
        ]
        assert listed[case]["served_by"] == served
        built_in = set(filter(unlearners.is_built_in, unlearners))
        assert built_in <= {*served, *listed[case]["refused_by"]} <= set(unlearners)
    list_("trainers", verbose=True)
    assert (
        capsys.readouterr().out.count("supported by: ") == len(TRAINERS) + 1
    )  # closed form


@pytest.mark.parametrize("case", [case for case in TRAINERS if case != "d-sgd"])
def test_a_fixed_point_is_claimed_of_d_sgd_alone(case):
    with pytest.raises(UnsupportedRequestError, match=f"trainer {case}.*newton-fisher"):
        unlearn(trained(case), ROWS, FineTune(epsilon=1.0))


def other_rows(request):
    inputs = DATA.store.inputs.clone()
    inputs[request.resolve(DATA).mask(DATA)] *= -1
    return replace(DATA, store=TensorBatch(inputs, DATA.store.labels))


def two_worlds(case, config=None):
    """Two runs that differ in rows of a peer that trained, and a request for them."""
    run = trained(case) if config is None else train(case, config=config)
    owner = int(run.record.gradient_norms[:, :LATE].sum(axis=0).argmax())
    request = ForgetRequest.samples(peer=owner, indices=range(6))
    other = train(case, other_rows(request), config=config)
    assert not run.state.params.equal(other.state.params)
    return request, run, other


@pytest.fixture
def same_release(monkeypatch):
    """Let both worlds release the same: whatever differs then went round the noise."""
    real = GaussianRelease.__call__

    def of_nothing(self, value, **options):
        return real(self, torch.zeros_like(value), **options)

    monkeypatch.setattr(GaussianRelease, "__call__", of_nothing)


def look_alike(protocol, request, *runs):
    one, other = (unlearn(run, request, protocol) for run in runs)
    assert one.certificate.status in CLAIMED
    assert one.certificate.to_text() == other.certificate.to_text()
    return same_state(one.state, other.state) and same_state(later(one), later(other))


CLAIMING = {
    "retrain": PROTOCOLS["retrain"],
    "fast-retrain": PROTOCOLS["fast-retrain"],
    "rewind": AtPeer(method="original", reentry="rewind_network"),
    "newton-fisher": NewtonFisher(),
    "newton-fisher,at-once": NewtonFisher(recovery_rounds=0),
    "noisy-fine-tune": PROTOCOLS["noisy-fine-tune"],
    "one-shot-newton": PROTOCOLS["one-shot-newton"],
}


@pytest.mark.matrix
@pytest.mark.parametrize("case", [*NOT_PRIVATE, *MIXED, "mobility"])
@pytest.mark.parametrize("name", CLAIMING)
def test_nothing_of_the_rows_outlives_a_release(name, case, same_release):
    assert look_alike(CLAIMING[name], *two_worlds(case))


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("case", NOT_PRIVATE)
def test_nor_at_a_peer_that_is_handed_the_release_late(case, same_release):
    def away_from(t):
        events = ((t, LATE, "down"), (t + 13, LATE, "up"))
        return under(case, ScheduledChurn(events=events), patience=10)

    never, protocol = away_from(10**6), NewtonFisher(recovery_rounds=8)
    if never is None:
        pytest.skip("it refuses peers that are down")
    request, run, _ = two_worlds(case, never)
    released = unlearn(run, request, protocol).progress.states["released"]
    assert look_alike(protocol, *two_worlds(case, away_from(released)))


def test_slots_that_a_protocol_hands_on_are_dropped(monkeypatch, same_release):
    real = NewtonFisher.unlearn

    def careless(self, run, request, rng):
        outcome = real(self, run, request, rng)
        return replace(outcome, state=replace(run.state, params=outcome.state.params))

    monkeypatch.setattr(NewtonFisher, "unlearn", careless)
    assert look_alike(NewtonFisher(), *two_worlds("choco-sgd"))
    monkeypatch.setattr(
        "dfl_unlearn.unlearning.attempt.drop_stale_optimizer_state", lambda o: o
    )
    assert not look_alike(NewtonFisher(), *two_worlds("choco-sgd"))


@pytest.mark.parametrize("case", [*NOT_PRIVATE, "async-gossip,exchange=push-pull"])
def test_an_observer_is_covered_only_if_it_holds_nothing(case):
    request, run, other = two_worlds(case, replace(CASES[case], rounds=2))
    for name in observers_without_prior_view(run, run.resolved(request))[:-1]:
        peer = int(name.removeprefix("peer:"))
        assert run.state.params[peer].equal(other.state.params[peer])


@pytest.mark.matrix
@pytest.mark.parametrize("case", NOT_PRIVATE)
@pytest.mark.parametrize("name", ["retrain", "fine-tune", "newton-fisher"])
def test_training_goes_on_without_a_peer_that_leaves(name, case):
    request = ForgetRequest.whole_peer(OWNER, departure="leave")
    run = unlearn(trained(case), request, name).as_run()
    assert not run.state.slots
    again = unlearn(
        run, ForgetRequest.samples(peer=3, indices=[0]), FineTune(rounds=10)
    )
    assert again.cost.messages
    assert all(OWNER not in (m.source, m.target) for m in again.messages)


def test_retraining_is_exact_once_the_liar_has_left():
    run = trained("robust-gossip,sign-flip")
    stays, leaves = (
        unlearn(run, ForgetRequest.whole_peer(4, departure=how), "retrain")
        for how in ("relay", "leave")
    )
    assert stays.certificate.status == "certified_conditional"
    assert leaves.certificate.status == "exact"
    honest = unlearn(trained("robust-gossip"), leaves.request, "retrain")
    assert leaves.state.params.equal(honest.state.params)


def test_gossip_after_a_local_correction_is_the_trainers_own_on_arcs():
    run, rounds = trained("push-sum,arcs"), {"gossip_rounds": ROUNDS}
    with pytest.raises(UnsupportedRequestError, match="not an average"):
        unlearn(run, ROWS, AtPeer(gossip_after="mix", **rounds))
    outcome = unlearn(run, ROWS, AtPeer(gossip_after="train", **rounds))
    assert outcome.cost.payload_bytes == run.traffic().bytes[-1]
