"""E5: deletions one after the other until the budget refuses, and who saw them."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs

from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget
from dfl_unlearn.accounting.mechanisms import GaussianMechanism
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.errors import MissingInputError, PrivacyBudgetExceededError
from dfl_unlearn.simulation.simulator import load_run, simulate
from dfl_unlearn.simulation.trained_run import state_digest
from dfl_unlearn.topology.load_and_save import load_topology
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.contracts import protocols
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.protocols.rr_du.protocol import RrDu
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome
from dfl_unlearn.unlearning.support import support_of

DATA = blobs([12, 9, 9, 10])
NEWTON = NewtonFisher()
WALK = RrDu(hops=60)
KEPT = NewtonFisher(state_policy="secret_state")
published = pytest.mark.parametrize("protocol", [NEWTON, WALK], ids=["newton", "walk"])
every_protocol = pytest.mark.parametrize("name", protocols.names())

# K releases calibrated to (1, 1e-5) each, composed exactly (docs/derivations.md D1).
COMPOSED = (1.0, 1.4651699604, 1.8349654335, 2.1546766577)


def trained(epsilon_max=None, folder=None):
    config = SimulationConfig.plain(
        rounds=6,
        local=LocalSteps(batch_size=5),
        evaluate_every=0,
        record=RecordPlan.for_protocols(RrDu),
        privacy_budget=PrivacyBudget(epsilon_max=epsilon_max),
    )
    return simulate("ring", DATA, "logistic", config, folder=folder)


def request(k, peer=1):
    return ForgetRequest.samples(peer=peer, indices=[k], request_id=f"r{k}")


def spent(outcome, owner="peer:1"):
    """The owner's accounts in the eyes of everybody, by request."""
    return {
        row.request: row.epsilon
        for row in outcome.ledger.table(owner=owner, observer="public")
    }


@published
def test_a_request_after_published_models_pays_for_its_own_release_alone(protocol):
    run = trained(epsilon_max=1.0)  # which is never used up
    for k in range(len(COMPOSED)):
        outcome = unlearn(run, request(k), protocol)
        certificate = outcome.certificate
        assert (certificate.status, certificate.epsilon) == ("certified", 1.0)
        assert certificate.accountant == "exact_gaussian"
        assert len(outcome.ledger.entries) == k + 1
        assert spent(outcome) == pytest.approx(
            {f"r{j}": 1.0 for j in range(k + 1)}, abs=1e-8
        )
        # The rows were still in what was released before, and that is said.
        rows = outcome.ledger.table(owner="peer:1", observer="public")
        assert [row.exposed for row in rows] == list(range(k + 1))
        earlier = [x for x in certificate.exposure if "earlier noised release" in x]
        assert [x.split()[0] for x in earlier] == ([str(k)] if k else [])
        run = outcome.as_run()


def test_requests_after_kept_models_charge_all_before_them_again():
    run = trained()
    for k in range(len(COMPOSED)):
        outcome = unlearn(run, request(k), KEPT)
        assert outcome.certificate.epsilon == 1.0
        found = spent(outcome)
        expected = {f"r{j}": COMPOSED[k - j] for j in range(k + 1)}
        assert found == pytest.approx(expected, abs=1e-8)
        assert all(found[name] >= expected[name] - 1e-8 for name in expected)
        assert len(outcome.ledger.entries) == k + 1
        run = outcome.as_run()
    # From the published ones again: nobody before pays.
    after = spent(unlearn(run, request(4), NEWTON))
    assert {name: after[name] for name in found} == found


def test_two_claims_of_different_size_compose_to_the_oracle():
    first = unlearn(trained(), request(0), replace(KEPT, epsilon=1.0))
    second = unlearn(first.as_run(), request(1), replace(KEPT, epsilon=0.5))
    assert second.certificate.epsilon == 0.5
    assert spent(second) == pytest.approx({"r0": 1.1460631918, "r1": 0.5}, abs=2e-10)


def test_another_owner_has_accounts_of_its_own():
    first = unlearn(trained(), request(0), NEWTON)
    other = unlearn(first.as_run(), request(1, peer=2), NEWTON)
    assert other.certificate.epsilon == 1.0
    assert spent(other) == pytest.approx({"r0": 1.0})
    assert spent(other, "peer:2") == pytest.approx({"r1": 1.0})


def test_what_is_kept_of_one_owner_is_paid_for_whoever_asks():
    first = unlearn(trained(), request(0), KEPT)
    other = unlearn(first.as_run(), request(1, peer=2), KEPT)
    assert other.certificate.epsilon == 1.0
    assert spent(other) == pytest.approx({"r0": COMPOSED[1]}, abs=2e-10)
    assert spent(other, "peer:2") == pytest.approx({"r1": 1.0})
    tight = unlearn(trained(epsilon_max=1.2), request(0), KEPT).as_run()
    with pytest.raises(PrivacyBudgetExceededError, match="for peer 1 as seen by"):
        unlearn(tight, request(1, peer=2), KEPT)


def test_the_budget_refuses_before_anything_is_computed_or_sent(monkeypatch):
    run = trained(epsilon_max=2.0)
    for k in range(3):
        run = unlearn(run, request(k), KEPT).as_run()
    digest, entries = state_digest(run.state), run.ledger.entries
    keep, head = run.data.keep.copy(), run.ledger.head
    sent = []
    monkeypatch.setattr(
        Transport, "_retransmit_until_delivered", lambda *step: sent.append(step)
    )
    monkeypatch.setattr(Transport, "all_reduce", lambda *step: sent.append(step))
    monkeypatch.setattr(Transport, "send", lambda *step: sent.append(step))
    monkeypatch.setattr(
        NewtonFisher, "unlearn", lambda *given: pytest.fail("it was carried out")
    )
    with pytest.raises(PrivacyBudgetExceededError) as caught:
        unlearn(run, request(3), KEPT)
    assert str(caught.value) == (
        "request r3 needs ε=2.155 in total at δ=1e-05 for peer 1 as seen by "
        "peer 0, budget 2 (spent 1.835). Nothing was sent; retrain instead, or start a "
        "run with a larger budget"
    )
    assert caught.value.exit_code == 4
    assert sent == []
    assert state_digest(run.state) == digest
    assert (run.ledger.entries, run.ledger.head) == (entries, head)
    np.testing.assert_array_equal(run.data.keep, keep)


@published
def test_one_claim_above_the_budget_is_refused_as_well(protocol):
    run = trained(epsilon_max=0.9)
    with pytest.raises(PrivacyBudgetExceededError, match=r"needs ε=1 .* budget 0\.9"):
        unlearn(run, request(0), protocol)
    assert run.ledger.entries == ()


def test_retraining_is_the_way_on_and_what_was_spent_stays_spent():
    run = trained(epsilon_max=1.2)
    run = unlearn(run, request(0), KEPT).as_run()
    with pytest.raises(PrivacyBudgetExceededError):
        unlearn(run, request(1), KEPT)
    retrained = unlearn(run, request(1), "retrain")
    assert retrained.certificate.status == "exact"
    assert spent(retrained) == pytest.approx({"r0": 1.0})
    # What was kept is gone with the old network: nobody before pays from here on.
    after = unlearn(retrained.as_run(), request(2), KEPT)
    assert spent(after) == pytest.approx({"r0": 1.0, "r2": 1.0})


def test_a_smaller_claim_may_still_fit():
    run = unlearn(trained(epsilon_max=1.2), request(0), KEPT).as_run()
    outcome = unlearn(run, request(1), replace(KEPT, epsilon=0.5))
    assert spent(outcome)["r0"] == pytest.approx(1.1460631918, abs=2e-10)
    left = outcome.ledger.remaining("peer:1", "public")
    assert left == pytest.approx(1.2 - 1.1460631918, abs=2e-10)


def kept_in(folder):
    """The bytes of every file but the lock, which says who held it last, and when."""
    return {
        p: p.read_bytes() for p in folder.rglob("*") if p.is_file() and p.name != "lock"
    }


def test_a_sequence_on_disk_ends_with_a_refusal_and_an_intact_ledger(tmp_path):
    run = trained(epsilon_max=1.5, folder=tmp_path / "a")
    for k in range(2):
        outcome = unlearn(run, request(k), KEPT, folder=run.folder)
        run = commit_outcome(outcome)
    files = kept_in(run.folder)
    with pytest.raises(PrivacyBudgetExceededError, match=r"budget 1\.5 \(spent 1\.466"):
        unlearn(run, request(2), KEPT, folder=run.folder)
    assert kept_in(run.folder) == files
    again = load_run(run.folder, data=DATA)
    assert again.ledger.verify()[0] == 3  # two releases, reserved and committed
    assert torch.equal(again.state.params, run.state.params)
    assert again.ledger.epsilon("peer:1", "peer:3", 1e-5) == pytest.approx(
        COMPOSED[1], abs=2e-10
    )
    with pytest.raises(PrivacyBudgetExceededError):
        unlearn(again, request(2), KEPT, folder=again.folder)


def test_a_list_that_the_budget_stops_leaves_the_run_as_it_was():
    run = trained(epsilon_max=1.2)
    digest = state_digest(run.state)
    with pytest.raises(PrivacyBudgetExceededError, match="request r1 needs"):
        unlearn(run, [request(0), request(1)], KEPT)
    assert run.ledger.entries == ()
    assert state_digest(run.state) == digest
    together = unlearn(run, [request(0), request(1)], KEPT, coalesce=True)
    assert together.certificate.epsilon == 1.0


def test_a_budget_counts_releases_of_earlier_processes_too():
    run = unlearn(trained(epsilon_max=1.5), request(0), KEPT).as_run()
    assert unlearn(run, request(1), KEPT).certificate.status == "certified"
    std = gaussian_noise_std(0.62, 1e-5, 1.0)
    release = GaussianMechanism(noise_std=std, sensitivity=1.0)
    # Nobody said what it is about: it counts for every request before it.
    run.ledger.charge("old", "peer:1", ("peer:3",), release)
    both = run.ledger.epsilon("peer:1", "peer:3", 1e-5, request="r0")
    assert 1.0 < both < 1.5
    assert run.ledger.epsilon("peer:1", "peer:0", 1e-5) == pytest.approx(1.0)
    with pytest.raises(PrivacyBudgetExceededError, match=r"peer 3.*\(spent 1\.2"):
        unlearn(run, request(1), KEPT)


# --- who saw what, by the transport --------------------------------------------------

REQUESTS = {
    "samples": ForgetRequest.samples(peer=1, indices=[0, 3]),
    "peer": ForgetRequest.whole_peer(2),
    "class": ForgetRequest.class_(1, peers=[0, 2]),
}


def mischarged(outcome):
    """Peers that received a message and are not charged, or are charged for none."""
    log, owners = outcome.messages, outcome.request.peers
    wrong = set()
    for owner in owners:
        named = {
            one
            for entry in outcome.ledger.entries
            if entry.owner == f"peer:{owner}"
            for one in entry.observers
        }
        received = {
            f"peer:{i}"
            for i in range(outcome.run.topology.n)
            if i not in owners and any(m.target == i for m in log.view(i))
        }
        wrong |= received ^ (named - {"public"})
        # Other owners, and all who see final models, by the public's account.
        for i in set(range(outcome.run.topology.n)) - {owner}:
            try:
                assert outcome.ledger.epsilon(f"peer:{owner}", f"peer:{i}", 1e-5) > 0
            except MissingInputError:
                wrong.add(f"peer:{i}")
    return wrong


@pytest.mark.matrix
@pytest.mark.usefixtures("short_walks")
@pytest.mark.long
@every_protocol
@pytest.mark.parametrize("kind", REQUESTS)
@pytest.mark.parametrize("network", ["ring", "complete"])
def test_who_received_a_release_is_charged_and_nobody_else(name, kind, network):
    run = replace(trained(), topology=load_topology(network, n=4))
    kinds = support_of(protocols.build(name)).kinds or REQUESTS
    if kind not in kinds:
        pytest.skip(f"{name} serves {', '.join(sorted(kinds))}")
    asked = REQUESTS[kind]
    if (name, kind) == ("lamri2026", "class"):  # it serves a single owner
        asked = ForgetRequest.class_(1, peers=[2])
    outcome = unlearn(run, asked, name)
    if outcome.certificate is None or outcome.certificate.noise_std == 0:
        assert outcome.ledger.entries == ()
        return
    assert mischarged(outcome) == set()


@pytest.mark.parametrize("dissemination", ["tree", "flood"])
def test_a_star_sends_the_release_through_its_hub(dissemination):
    run = replace(trained(), topology=load_topology("star", n=4))
    protocol = NewtonFisher(dissemination=dissemination, recovery_rounds=0)
    assert mischarged(unlearn(run, REQUESTS["peer"], protocol)) == set()


def test_a_peer_that_is_left_out_of_the_charge_is_found(monkeypatch):
    from dfl_unlearn.unlearning import context

    monkeypatch.setattr(
        context,
        "release_recipients",
        lambda run, request: ("peer:0", "peer:2"),
    )
    outcome = unlearn(trained(), REQUESTS["samples"], NEWTON)
    assert mischarged(outcome) == {"peer:3"}
