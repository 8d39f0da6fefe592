"""At-peer: what each value of reentry does, who sees what, and what is claimed."""

from dataclasses import dataclass, replace
from typing import ClassVar, get_args

import numpy as np
import pytest
import torch
from networks import blobs, opposed_run

from dfl_unlearn.accounting.certificate import Assumption
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.failures.fault_models import ScheduledChurn
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.engine.personal_state import PINNED
from dfl_unlearn.errors import (
    InvalidHyperparameterError,
    MissingInputError,
    UnknownNameError,
    UnsupportedRequestError,
)
from dfl_unlearn.evaluation.evaluate_outcome import evaluate
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.methods.fine_tune import FineTune
from dfl_unlearn.unlearning.methods.original import Original
from dfl_unlearn.unlearning.methods.retrain import Retrain
from dfl_unlearn.unlearning.methods.rewind.r2d import R2d
from dfl_unlearn.unlearning.protocol_json import form_of, protocol_of
from dfl_unlearn.unlearning.protocols.at_peer.hyperparameters import Reentry
from dfl_unlearn.unlearning.protocols.at_peer.protocol import GOSSIP, AtPeer
from dfl_unlearn.unlearning.requests.correction_dilution import dilution_weights
from dfl_unlearn.unlearning.single_model.interface import (
    Budget,
    LocalOutcome,
    exact_certificate,
    methods,
    unchanged,
)
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer
from dfl_unlearn.unlearning.single_model.workspace import LocalWork, descend

SIZES = [30, 20, 25, 20, 24, 22]
OWNER = 2
REQUEST = ForgetRequest.samples(peer=OWNER, indices=[0, 3, 5, 8])
TUNE = FineTune(epochs=2, batch_size=None)
SEEN: list = []


@dataclass(frozen=True, kw_only=True)
class Ascent:
    """One step up the loss of the forgotten rows; sees no retained ones."""

    learning_rate: float = 0.5
    uses: ClassVar = frozenset({"forget_inputs", "forget_labels"})

    def unlearn(self, task, rng):
        same = unchanged(self, task)
        if same is not None:
            return same
        work = LocalWork(task, rng)
        optimizer = work.optimizer(LocalOptimizer(learning_rate=self.learning_rate))
        descend(
            work,
            optimizer,
            task.forget,
            lambda batch: -work.objective(batch),
            batch_size=None,
            epoch=0,
            objective="forget",
        )
        return work.outcome(personal={"steps": torch.tensor([work.steps])})


@dataclass(frozen=True, kw_only=True)
class Spy:
    """Looks at everything it is given and keeps it in ``SEEN``."""

    uses: ClassVar = frozenset(
        {
            "forget_inputs",
            "forget_labels",
            "retain_inputs",
            "retain_labels",
            "history",
            "fresh_start",
            "class_count",
            "features",
        }
    )

    def unlearn(self, task, rng):
        SEEN.append(task)
        return LocalWork(task, rng).outcome()


@dataclass(frozen=True, kw_only=True)
class Noised:
    """Adds noise in the task's ledger and says it is exact, as a bad method might."""

    claim: ClassVar = "exact"

    def unlearn(self, task, rng):
        same = unchanged(self, task)
        if same is not None:
            return same
        name, rows = task.request.request_id, task.params
        release = GaussianRelease(sensitivity=0.1, noise_std=0.2)
        rows = release(
            rows,
            ledger=task.ledger,
            request_id=name,
            owner=f"peer:{task.peer}",
            observers=("public",),
            rng=rng,
            status="heuristic",
        )
        task.ledger.commit(name)
        claim = exact_certificate(
            "noised", task, Assumption(name="a", value=1.0, source="proven")
        )
        return LocalOutcome(
            params=rows, certificate=claim, cost=LocalWork(task, rng).outcome().cost
        )


@pytest.fixture(autouse=True)
def known(monkeypatch):
    """Register the methods of this file for one test."""
    SEEN.clear()
    methods.names()
    for name, entry in (("ascent", Ascent), ("spy", Spy), ("noised", Noised)):
        monkeypatch.setitem(methods._entries, name, entry)
    monkeypatch.setattr(methods, "_names", {})


def network(topology="ring", sizes=SIZES, dtype="float64", **fields):
    return simulate(
        topology,
        blobs(sizes, dtype=np.float64 if dtype == "float64" else np.float32),
        models.build("mlp", input_shape=(6,), num_classes=3, hidden=(5,)),
        SimulationConfig.plain(
            rounds=6,
            local=LocalSteps(batch_size=10, learning_rate=0.3),
            evaluate_every=0,
            dtype=dtype,
            **fields,
        ),
    )


@pytest.fixture(scope="module")
def run():
    return network()


def change(run, method=TUNE, peer=OWNER):
    """The change that the method alone makes at an owner."""
    return (
        unlearn(run, REQUEST, AtPeer(method=method)).state.params[peer]
        - (run.state.params[peer])
    )


def moved(run, outcome):
    return (outcome.state.params != run.state.params).any(dim=1).tolist()


# --- what each value does -----------------------------------------------------


def test_the_requester_alone_changes(run):
    outcome = unlearn(run, REQUEST, AtPeer(method=TUNE))
    assert moved(run, outcome) == [i == OWNER for i in range(6)]
    assert not list(outcome.messages)


def test_a_delta_reaches_every_peer_once(run):
    protocol = AtPeer(method=TUNE, reentry="delta")
    outcome = unlearn(run, REQUEST, protocol)
    expected = run.state.params + change(run)
    torch.testing.assert_close(outcome.state.params, expected, rtol=1e-12, atol=1e-14)
    assert {message.kind for message in outcome.messages} == {"change"}
    assert any("without noise" in note for note in outcome.notes)
    told = {message.target for message in outcome.messages} | {OWNER}
    assert told == set(range(6))


def test_all_is_refused_for_a_method_on_samples():
    with pytest.raises(InvalidHyperparameterError, match="'all', which is for graph"):
        AtPeer(method=TUNE, reentry="all")


def test_a_pinned_change_is_used_by_its_owner_and_never_mixed(run):
    protocol = AtPeer(method=TUNE, reentry="pinned", gossip_rounds=3)
    outcome = unlearn(run, REQUEST, protocol)
    mixed = unlearn(run, REQUEST, AtPeer(method=Original(), gossip_rounds=3))
    assert torch.equal(outcome.state.params, mixed.state.params)
    pinned = outcome.personal[OWNER][PINNED]
    torch.testing.assert_close(pinned, change(run), rtol=1e-12, atol=1e-14)
    assert list(outcome.personal) == [OWNER]


def test_evaluation_sees_a_pinned_change_at_its_owner_alone(run):
    pinned = unlearn(run, REQUEST, AtPeer(method=TUNE, reentry="pinned"))
    plain = unlearn(run, REQUEST, AtPeer(method=TUNE))
    columns = [
        [
            row["value"]
            for row in evaluate(outcome, "forget-accuracy", "after").rows
            if row["peer"] >= 0
        ]
        for outcome in (pinned, plain)
    ]
    assert columns[0] == pytest.approx(columns[1])


def test_the_next_request_starts_from_what_its_peer_uses(run):
    first = unlearn(run, REQUEST, AtPeer(method=TUNE, reentry="pinned"))
    plain = unlearn(run, REQUEST, AtPeer(method=TUNE))
    again = ForgetRequest.samples(peer=OWNER, indices=[1])
    after = unlearn(first.as_run(), again, AtPeer(method=TUNE))
    expected = unlearn(plain.as_run(), again, AtPeer(method=TUNE))
    torch.testing.assert_close(
        after.state.params[OWNER], expected.state.params[OWNER], rtol=1e-9, atol=1e-9
    )
    assert PINNED not in after.personal.get(OWNER, {})
    other = unlearn(
        first.as_run(),
        ForgetRequest.samples(peer=0, indices=[1]),
        AtPeer(method=TUNE),
    )
    assert torch.equal(other.personal[OWNER][PINNED], first.personal[OWNER][PINNED])


# --- gossip afterwards ---------------------------------------------------------


def test_training_on_is_the_runs_own_training_on_what_is_kept(run):
    outcome = unlearn(
        run, REQUEST, AtPeer(method=TUNE, gossip_rounds=2, gossip_after="train")
    )
    assert outcome.state.round == run.state.round + 2
    assert outcome.cost.rounds == 2
    assert {m.kind for m in outcome.messages} == {"training"}
    assert "peers_change" not in outcome.trace
    assert outcome.trace["peers_forget_loss"].shape == (3, 6)


def test_messages_run_along_edges_only(run):
    edges = {tuple(edge) for edge in run.topology.edges.tolist()}
    for reentry in ("requester", "delta", "rewind_network"):
        fields = {} if reentry == "rewind_network" else {"gossip_rounds": 1}
        method = Original() if reentry == "rewind_network" else TUNE
        outcome = unlearn(
            run, REQUEST, AtPeer(method=method, reentry=reentry, **fields)
        )
        assert len(outcome.messages)
        for message in outcome.messages:
            assert tuple(sorted((message.source, message.target))) in edges


# --- what a peer may see -------------------------------------------------------


def rows_of(run, peer):
    batch = run.data.local(peer)
    return {tuple(row) for row in batch.inputs.tolist()}


def test_a_method_sees_its_own_peers_rows_and_past_and_no_others(run):
    unlearn(run, REQUEST, AtPeer(method=Spy()))
    (task,) = SEEN
    own = rows_of(run, OWNER)
    assert {tuple(x) for x in task.forget.inputs.tolist()} < own
    assert {tuple(x) for x in task.retain.inputs.tolist()} < own
    assert len(task.forget) + len(task.retain) == SIZES[OWNER]
    assert task.params.shape == (run.model.size,)
    checkpoints = run.record.checkpoints
    for step, state in task.history.checkpoints.items():
        past = run.record.initial if step == 0 else checkpoints[step]
        assert torch.equal(state, past[OWNER])


def test_a_task_is_a_copy_of_what_it_shows(run):
    """Whoever writes into its task changes nothing of the run."""
    unlearn(run, REQUEST, AtPeer(method=Spy()))
    before = run.data.store.inputs.clone()
    SEEN[0].retain.inputs.zero_()
    assert torch.equal(run.data.store.inputs, before)


# --- whole peers, classes, several owners --------------------------------------


def test_a_whole_peer_is_forgotten_by_methods_without_retained_rows_only(run):
    request = ForgetRequest.whole_peer(3)
    outcome = unlearn(run, request, AtPeer(method=Ascent()))
    assert moved(run, outcome) == [i == 3 for i in range(6)]
    with pytest.raises(UnsupportedRequestError, match="got kind 'peer'"):
        unlearn(run, request, AtPeer(method=TUNE))


def test_an_owner_without_rows_left_is_named_with_the_way_out():
    parts = [blobs(SIZES[:4], dtype=np.float64).local(i) for i in range(4)]
    pairs = [
        (part.inputs, torch.full_like(part.labels, 1) if i == 1 else part.labels)
        for i, part in enumerate(parts)
    ]
    data = PeerData.from_tensors(pairs, test=pairs[0], num_classes=3)
    config = SimulationConfig.plain(rounds=2, evaluate_every=0, dtype="float64")
    run = simulate("ring", data, "mlp", config)
    with pytest.raises(MissingInputError, match=r"retain_inputs.*peer 1.*gradient"):
        unlearn(run, ForgetRequest.class_(1), AtPeer(method=TUNE))


def test_a_class_is_forgotten_at_all_its_owners(run):
    outcome = unlearn(run, ForgetRequest.class_(1), AtPeer(method=TUNE))
    owners = set(outcome.request.peers)
    assert moved(run, outcome) == [i in owners for i in range(6)]
    diluted = unlearn(
        run, ForgetRequest.class_(1), AtPeer(method=TUNE, gossip_rounds=2)
    )
    deltas = outcome.state.params - run.state.params
    expected = sum(
        torch.from_numpy(dilution_weights(run.topology, u, 2)[-1])[:, None] * deltas[u]
        for u in owners
    )
    np.testing.assert_allclose(
        diluted.trace["peers_change"][-1], expected.norm(dim=1), rtol=1e-9
    )


# --- claims ---------------------------------------------------------------------


@pytest.mark.parametrize(
    "reentry", sorted(set(get_args(Reentry)) - {"rewind_network", "all"})
)
def test_in_a_network_a_perfect_local_result_is_heuristic(reentry):
    """Retraining at one peer is exact alone; the network remembers."""
    run = network()
    fields = {"gossip_rounds": 1, "reentry": reentry, "method": Retrain()}
    outcome = unlearn(run, REQUEST, AtPeer(**fields))
    certificate = outcome.certificate
    assert certificate is not None
    assert certificate.status == "heuristic"
    assert certificate.epsilon is None
    assert any(GOSSIP in reason for reason in certificate.reasons)
    assert certificate.exposure


def test_a_method_cannot_talk_itself_out_of_the_network(run):
    outcome = unlearn(run, REQUEST, AtPeer(method=Noised()))
    assert outcome.certificate.status == "heuristic"
    owners = {entry.owner for entry in outcome.ledger.entries}
    assert owners == {f"peer:{OWNER}"}
    assert {entry.state for entry in outcome.ledger.entries} == {"committed"}
    assert not run.ledger.entries


def test_alone_the_methods_own_claim_stands():
    run = network("single", sizes=[40])
    request = ForgetRequest.samples(peer=0, indices=[1, 2])
    alone = unlearn(run, request, AtPeer(method=Noised()))
    assert alone.certificate.status == "exact"


def test_an_adaptive_request_is_noted(run):
    request = replace(REQUEST, adaptive=True)
    outcome = unlearn(run, request, AtPeer(method=Retrain()))
    assert outcome.certificate.status == "heuristic"
    assert any("released models" in reason for reason in outcome.certificate.reasons)


# --- refusals --------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"reentry": "everywhere"}, "reentry.*everywhere"),
        ({"rewind_rounds": 2}, "rewind_rounds.*rewind_network"),
        ({"reentry": "rewind_network"}, "method.*fine-tune, which would not run"),
        ({"gossip_after": "rest"}, "gossip_after.*rest"),
    ],
)
def test_fields_that_do_not_go_together_are_refused(fields, message):
    with pytest.raises(ValueError, match=message):
        AtPeer(**fields)


def test_a_network_that_loses_a_peer_is_refused_with_the_way_out():
    run = network(faults=FaultPlan(models=(ScheduledChurn(events=((2, 3, "leave"),)),)))
    with pytest.raises(UnsupportedRequestError, match=r"at-peer.*retrain"):
        unlearn(run, REQUEST, AtPeer(method=TUNE))


def test_the_old_divisor_is_refused(run):
    request = replace(REQUEST, normalization="fixed")
    for reentry in ("requester", "rewind_network"):
        method = TUNE if reentry == "requester" else Original()
        with pytest.raises(UnsupportedRequestError, match="local_mean"):
            unlearn(run, request, AtPeer(method=method, reentry=reentry))


def test_a_budget_holds_at_the_owner(run):
    protocol = AtPeer(method=FineTune(epochs=9), budget=Budget(max_steps=1))
    assert unlearn(run, REQUEST, protocol).cost.steps_retain == 1


def test_labels_tell_methods_and_reentries_apart():
    assert AtPeer(method=TUNE).label == "at-peer.fine-tune"
    assert AtPeer(method=TUNE, reentry="delta").label == "at-peer.fine-tune.delta"


@pytest.mark.parametrize("reentry", sorted(set(get_args(Reentry)) - {"all"}))
def test_the_same_draws_give_the_same_bits(reentry, run):
    fields = {"reentry": reentry, "method": TUNE}
    if reentry == "rewind_network":
        fields["method"] = Original()
    first, second = (unlearn(run, REQUEST, AtPeer(**fields)) for _ in range(2))
    assert torch.equal(first.state.params, second.state.params)
    assert first.certificate == second.certificate


@pytest.mark.parametrize(
    "method", [Retrain(), R2d(epsilon=1.0)], ids=["retrain", "r2d"]
)
def test_a_pinned_change_claims_nothing_of_the_shared_model(method):
    run = opposed_run()
    request = ForgetRequest.samples(peer=0, indices=[0, 1])
    assert unlearn(run, request, AtPeer(method=method)).certificate.epsilon is not None
    pinned = unlearn(run, request, AtPeer(method=method, reentry="pinned"))
    assert torch.equal(pinned.state.params, run.state.params)
    assert pinned.certificate.status == "heuristic"
    assert any("shared model" in reason for reason in pinned.certificate.reasons)
    assert any("never sent" in line for line in pinned.certificate.exposure)


@pytest.mark.parametrize(
    "method", [Retrain(), R2d(epsilon=1.0)], ids=["retrain", "r2d"]
)
def test_a_claim_on_features_names_their_extractor(method):
    run = opposed_run()
    assumed = Assumption(name="features", value="frozen", source="assumed")
    run = run.replaced(data=replace(run.data, extractor=assumed))
    request = ForgetRequest.samples(peer=0, indices=[0, 1])
    outcome = unlearn(run, request, AtPeer(method=method))
    assert assumed in outcome.certificate.assumptions
    assert outcome.certificate.status == "certified_conditional"
    assert {e.status for e in outcome.ledger.entries} <= {"certified_conditional"}


@pytest.mark.parametrize("reentry", ["delta", "mean_delta"])
def test_alone_nothing_of_the_old_model_is_in_the_new_ones_rounding(reentry):
    run = opposed_run()
    request = ForgetRequest.samples(peer=0, indices=[0, 1])
    protocol = AtPeer(method=Retrain(), reentry=reentry)
    plain = unlearn(run, request, AtPeer(method=Retrain()))
    again = unlearn(run, request, protocol)
    assert torch.equal(again.state.params, plain.state.params)


def test_a_registered_name_is_the_method_with_its_defaults():
    by_name = AtPeer(method="salun", reentry="delta")
    assert by_name == AtPeer(method=methods.build("salun"), reentry="delta")
    assert by_name.label == "at-peer.salun.delta"
    assert protocol_of(form_of(by_name)) == by_name
    with pytest.raises(UnknownNameError, match=r"method: 'salum' .*did you mean 'salu"):
        AtPeer(method="salum")


def test_a_bare_method_is_wrapped(run):
    assert unlearn(run, REQUEST, TUNE).protocol.method == TUNE
    assert unlearn(run, REQUEST, "salun").label == "at-peer.salun.mean_delta"


def test_a_broken_claim_still_says_what_the_method_said_of_itself():
    run = opposed_run(peers=4)
    request = ForgetRequest.samples(peer=0, indices=[0, 1])
    kept = unlearn(run, request, AtPeer(method=R2d(epsilon=1.0))).certificate
    assert any("secret state" in line for line in kept.exposure)
