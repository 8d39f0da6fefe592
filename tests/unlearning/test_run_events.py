"""A run's events, and the certificates and ledger that follow from them."""

import json
import logging
import math
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from replays import replay_request
from sequences.settings import dataset, samples, trained

from dfl_unlearn import (
    AtPeer,
    Cost,
    DSgd,
    FineTune,
    ForgetRequest,
    NewtonFisher,
    OneShotNewton,
    Outcome,
    R2d,
    Retrain,
    commit_outcome,
    load_run,
    pairwise_epsilon,
    simulate,
    unlearn,
)
from dfl_unlearn.accounting.certificate import EMPTY_POSITIONS, certify
from dfl_unlearn.accounting.certified_release import Guarantee, release
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget, PrivacyLedger
from dfl_unlearn.errors import (
    InvalidArgumentError,
    PrivacyBudgetExceededError,
    UnsupportedRequestError,
)
from dfl_unlearn.models.curvature.stored.ridge_integer_sums import RidgeSums
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import retrain
from dfl_unlearn.unlearning import attempt, charges
from dfl_unlearn.unlearning.contracts import protocols

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

FIRST, SECOND = ForgetRequest.samples(0, [0]), ForgetRequest.samples(0, [1])
NEWTON = NewtonFisher(residual_cap=1.0)
NOISY, NOISELESS = AtPeer(method=R2d()), AtPeer(method=R2d(epsilon=None))
AFRESH = Retrain(coupled=False, seed_offset=1)
PRIVATE = "private, contracting"


def after(run, *protocols):
    for k, protocol in enumerate(protocols):
        run = unlearn(run, ForgetRequest.samples(0, [k]), protocol).as_run()
    return run


def statuses(run):
    return [claim and claim.status for claim in run.certificates]


def spent(run, owner="peer:0", request="r0"):
    request = None if owner == "*" else request
    return run.ledger.epsilon(owner, "public", 1e-5, request=request)


def with_budget(run, epsilon):
    config = replace(run.config, privacy_budget=PrivacyBudget(epsilon_max=epsilon))
    return simulate(run.topology, run.data, run.model, config)


def reopened(run):
    return load_run(run.folder, data=run.data, model=run.model)


@dataclass(frozen=True)
class Silent:
    """A protocol that changes nothing, and notes what it was given."""

    given = []  # noqa: RUF012

    def unlearn(self, run, request, rng):
        self.given.append(run)
        return Outcome(
            run=run,
            request=request,
            protocol=self,
            state=run.state,
            certificate=None,
            cost=Cost(),
            ledger=run.ledger,
            messages=run.transport().log,
        )


@pytest.fixture
def silent(monkeypatch):
    protocols.names()
    monkeypatch.setitem(protocols._entries, "silent", Silent)
    monkeypatch.setattr(protocols, "_names", {})
    return Silent()


def test_events_are_the_same_in_memory_and_in_a_folder(tmp_path):
    def live(run, apply):
        run = apply(unlearn(run.train(1), FIRST, NEWTON))
        return run.join(samples(5)[5], [0]).train(1).train(1)

    run = trained("full batches")
    in_memory = live(run, Outcome.as_run)
    stored = live(run.save(tmp_path / "run"), commit_outcome)
    assert [(event.kind, event.round) for event in in_memory.events] == [
        ("training", 0),
        ("request", 5),
        ("join", 6),
        ("training", 6),
    ]
    assert in_memory.events == stored.events == reopened(stored).events
    stored.erase()
    assert reopened(stored).events[:-1] == stored.events
    assert statuses(reopened(stored)) == ["certified"]


def test_a_protocol_that_declares_nothing_ends_earlier_guarantees(silent):
    claim = after(trained("full batches"), NEWTON, silent).certificates[0]
    assert (claim.status, claim.epsilon, claim.nominal_epsilon) == (
        "heuristic",
        None,
        1,
    )
    assert "it is not known what silent read" in claim.to_text()
    assert spent(after(trained(PRIVATE), silent), "*") == math.inf


def test_a_protocol_is_given_only_the_older_state_that_it_declares(silent, monkeypatch):
    monkeypatch.setattr(Silent, "reads", {"models"}, raising=False)
    run = after(trained("one peer"), NOISY)
    assert run.personal
    assert statuses(unlearn(run, SECOND, silent).as_run()) == ["certified", None]
    assert not silent.given[-1].personal
    monkeypatch.setattr(Silent, "reads", {"model"})
    with pytest.raises(InvalidArgumentError, match=r"reads: .*models, .*got 'model'"):
        unlearn(run, SECOND, silent)


def test_a_noiseless_rewind_ends_the_certificate_and_the_account():
    run = after(trained("one peer"), NOISY, NOISELESS)
    assert statuses(run) == ["heuristic", None]
    assert "at-peer.r2d started from older state" in run.certificates[0].to_text()
    assert spent(run) == math.inf
    with pytest.raises(PrivacyBudgetExceededError, match="before the noise of request"):
        after(with_budget(trained("one peer"), 5.0), NOISY, NOISELESS)


def test_a_later_release_from_older_state_gives_the_weaker_guarantee():
    weaker = AtPeer(method=R2d(epsilon=3.0))
    for pair in ((NOISY, weaker), (weaker, NOISY)):
        run = after(trained("one peer"), *pair)
        assert (run.certificates[0].status, run.certificates[0].epsilon) == (
            "certified",
            3.0,
        )
        assert spent(run) > 3.0


def test_kept_checkpoints_end_an_exact_guarantee_only_if_they_are_read(tmp_path):
    run = trained("full batches").save(tmp_path / "run")
    run = commit_outcome(unlearn(run, FIRST, "retrain"), keep_checkpoints=True)
    rewind = AtPeer(method=R2d(epsilon=None), reentry="rewind_network")
    assert statuses(unlearn(run, SECOND, rewind).as_run())[0] == "heuristic"
    assert statuses(unlearn(run, SECOND, NEWTON).as_run())[0] == "certified_conditional"


def test_a_guarantee_for_one_peer_ends_with_a_request_that_mixes_the_models():
    alone = replace(NEWTON, scope="release", noise_placement="broadcast_correction")
    run = trained("full batches")
    alone = replace(alone, recovery_rounds=0)
    assert statuses(after(run, alone, FineTune(rounds=1)))[0] == "heuristic"
    assert statuses(after(run, alone, Retrain()))[0] == "certified"


def test_restoring_models_or_samples_ends_a_guarantee():
    run = trained("full batches")
    later = after(run, Retrain())
    assert statuses(later.replaced(state=run.state)) == ["heuristic"]
    assert statuses(later.replaced(data=run.data)) == ["heuristic"]
    assert statuses(later.replaced(folder=None, data=later.data)) == ["exact"]


def test_a_folder_keeps_a_change_of_settings(tmp_path):
    run = trained(PRIVATE).save(tmp_path / "run")
    local = replace(run.config.local, learning_rate=0.01)
    run = run.replaced(config=replace(run.config, local=local)).train(1)
    kinds = [event.kind for event in reopened(run).events]
    assert kinds == ["training", "settings", "training"]


def test_changed_settings_end_the_bounds_that_assume_one_training():
    run = trained(PRIVATE)

    def bound(**changes):
        changed = run.replaced(config=replace(run.config, **changes)).train(1)
        return set(pairwise_epsilon(changed, FIRST)["bound"].str.partition(":")[0])

    assert bound(evaluate_every=3) == {"pairwise"}
    assert bound(local=replace(run.config.local, learning_rate=0.01)) == {"all rounds"}
    openly = run.replaced(config=replace(run.config, trainer=DSgd())).train(1)
    assert spent(run, "*") < 1 < spent(openly, "*") == math.inf


def test_reading_samples_without_noise_ends_the_private_account():
    run = trained(PRIVATE)
    assert spent(after(run, NEWTON), "*") == math.inf
    assert spent(after(run, FineTune(rounds=1)), "*") < 1
    with pytest.raises(PrivacyBudgetExceededError, match=r"without the noise.*retrain"):
        after(with_budget(run, 5.0), NEWTON)
    assert statuses(after(with_budget(run, 5.0), AFRESH)) == ["exact"]


def test_private_attempts_have_noise_and_ledger_entries_of_their_own():
    run = trained(PRIVATE)
    one, other = (unlearn(run, request, AFRESH) for request in (FIRST, SECOND))
    assert (one.state.params - other.state.params).norm() > 0.1
    assert one.state.params.equal(unlearn(run, FIRST, AFRESH).state.params)
    assert len(one.ledger.merge(other.ledger).entries) == 3


def test_a_rewind_repeats_the_rounds_that_followed_an_earlier_request():
    run = after(trained("one peer"), NOISY).train(6)
    outcome = unlearn(run, SECOND, AtPeer(method=R2d(rewind=0.5, epsilon=None)))
    assert outcome.info["rewind_steps"] == 8
    reference = retrain(run, run.data.without(outcome.request))
    distance = (outcome.state.params - reference.state.params).norm()
    assert distance <= unlearn(run, SECOND, NOISY).certificate.sensitivity


def test_one_shot_newton_covers_messages_only_with_stored_statistics():
    protocol = OneShotNewton(scope="view_joint", residual_cap=10.0)
    assert statuses(after(trained("mini-batches"), protocol)) == ["certified"]
    with pytest.raises(UnsupportedRequestError, match="without stored statistics"):
        after(trained("full batches"), protocol)


def test_ridge_removes_a_class_only_at_the_named_peers():
    request = ForgetRequest.class_(1, peers=[0])
    run = trained("ridge per class")
    outcome = unlearn(run, request, "one-shot-newton", reference=True)
    assert outcome.state.params.equal(outcome.reference.state.params)


def test_ridge_names_the_reference_with_fixed_divisors_for_later_requests_too():
    request = ForgetRequest.samples(0, [0], normalization="fixed")
    run = unlearn(trained("ridge"), request, "one-shot-newton").as_run()
    run = unlearn(run, SECOND, "one-shot-newton").as_run()
    assert [claim.reference for claim in run.certificates] == [EMPTY_POSITIONS] * 2


def test_ridge_sums_notice_features_that_were_rounded_differently():
    parts = samples(4)
    sums = RidgeSums.of(data := dataset(parts), data.keep)
    assert sums.are_of_retain_set(data)
    parts[0][0][[0, 3], 0] += np.array([1, -1]) * 2.0**-16  # cancels in Y'X
    assert not sums.are_of_retain_set(dataset(parts))


def test_a_release_takes_its_noise_and_its_entry_from_the_guarantee():
    statement = certify(
        **{"method": "mine", "request_id": "r0", "group_size": 2, "scope": "joint"},
        **{"epsilon": 1.0, "delta": 1e-5, "sensitivity": 1.0, "noise_std": 4.0},
        **{"bound": "capped", "accountant": "exact_gaussian", "assumptions": ()},
        observers=("public",),
    )
    guarantee, ledger = (
        Guarantee(statement=statement, owners=("peer:1",)),
        PrivacyLedger(),
    )
    zeros = torch.zeros(20_000)
    one, other = (release(zeros, guarantee, ledger, RngTree(0)) for _ in range(2))
    assert one.certificate == statement
    assert float(one.value.std()) == pytest.approx(4.0, rel=0.03)
    assert float((one.value - other.value).std()) == pytest.approx(32**0.5, rel=0.03)
    assert [(e.owner, e.status, e.group_size, e.draw) for e in ledger.entries] == [
        ("peer:1", "certified", 2, draw) for draw in (0, 1)
    ]


def stored_without_events(run, folder, *steps):
    """Commit requests, and remove what formats 1 to 3 did not store."""
    run = run.save(folder)
    for request, protocol in steps:
        run = commit_outcome(unlearn(run, request, protocol), give_up_privacy=True)
    manifest = json.loads((folder / "manifest.json").read_text())
    del manifest["info"]["events"]
    (folder / "manifest.json").write_text(json.dumps(manifest))
    return run


def test_a_stored_run_without_events_gets_them_and_keeps_what_holds(tmp_path, caplog):
    steps = (FIRST, NEWTON), (SECOND, FineTune(rounds=1))
    run = stored_without_events(trained("full batches"), tmp_path / "run", *steps)
    assert reopened(run).events == run.events
    assert statuses(reopened(run)) == ["certified", None]
    assert not caplog.records


def test_a_stored_run_says_that_a_later_request_voided_a_certificate(tmp_path, caplog):
    steps = (FIRST, NOISY), (SECOND, NOISELESS)
    run = stored_without_events(trained("one peer"), tmp_path / "run", *steps)
    opened = reopened(run)
    assert "r0 was issued as certified, but is heuristic" in caplog.text
    assert "r0, 1 sample: heuristic" in opened.erase().receipt
    assert statuses(reopened(run)) == ["heuristic", None]


def test_a_stored_run_says_that_a_certificate_was_issued_wrongly(tmp_path):
    steps = [(ForgetRequest.class_(1, peers=[0]), OneShotNewton())]
    steps += [(FIRST, OneShotNewton()), (ForgetRequest.whole_peer(2), Retrain())]
    run = stored_without_events(trained("ridge per class"), tmp_path / "run", *steps)
    assert statuses(reopened(run)) == ["heuristic", "heuristic", "exact"]
    assert "removed the class at all peers" in reopened(run).certificates[0].to_text()


@pytest.mark.parametrize("protocol", [NEWTON, AFRESH])
def test_a_stored_private_request_replays_with_its_noise_and_entries(
    protocol, tmp_path, caplog, monkeypatch
):
    run = trained(PRIVATE)
    with monkeypatch.context() as earlier_version:
        for module in attempt, charges:
            earlier_version.setattr(
                module, "charge_samples_read", lambda *arguments: None
            )
        earlier_version.setattr(
            PrivacyLedger,
            "_next_key",
            lambda self, owner: (
                self.attempt.key if self.attempt and owner != "*" else ""
            ),
        )
        stored = stored_without_events(run, tmp_path / "run", (FIRST, protocol))
    replayed = replay_request(run, stored.folder, stored.carried_out[0].request_id)
    assert replayed.state.params.equal(stored.state.params)
    caplog.clear()
    with caplog.at_level(logging.WARNING):
        reopened(stored)
    assert ("epsilon for owner * does not hold" in caplog.text) == (protocol is NEWTON)


def test_a_release_from_older_state_passes_its_conditions_on_to_earlier_requests():
    secret = replace(NEWTON, state_policy="secret_state")
    run = after(trained("full batches"), secret)
    assert statuses(run) == ["certified"]
    run = unlearn(run, replace(SECOND, adaptive=True), secret).as_run()
    assert statuses(run) == ["certified_conditional"] * 2
    assert run.certificates[0].reasons == run.certificates[1].reasons
