"""Ledgers are merged only if equal entries stand for the same release."""

from dataclasses import replace

import pytest

from dfl_unlearn import (
    DpGossip,
    FineTune,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    commit_outcome,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

PRIVATE = DpGossip(rate=1.0, clip_norm=2.0, noise_multiplier=10.0)
WIDER = replace(PRIVATE, clip_norm=4.0)
REQUEST = ForgetRequest.samples(1, [0, 2])


def trained(topology="ring", partition_seed=0, folder=None, **settings):
    data = PeerData.load("gaussian-classes", peers=4, seed=partition_seed)
    config = SimulationConfig.plain(**{"rounds": 2, "trainer": PRIVATE} | settings)
    return simulate(topology, data, "logistic", config, folder=folder)


def assert_refused(one, other):
    with pytest.raises(InvalidArgumentError, match="must stem from the same training"):
        one.ledger.merge(other.ledger)


@pytest.mark.parametrize(
    "change",
    [
        {"trainer": WIDER},
        {"local": LocalSteps(learning_rate=0.003)},
        {"topology": "star"},
        {"partition_seed": 1},
        {"seed": 1},
    ],
)
def test_different_trainings_with_equal_entries_are_not_merged(change):
    one, other = trained(), trained(**change)
    assert one.ledger.head == other.ledger.head
    assert_refused(one, other)
    assert_refused(one.train(1), unlearn(other, REQUEST, FineTune(rounds=1)))


def test_different_continuations_of_one_training_are_not_merged():
    run = trained()
    changed = run.replaced(config=replace(run.config, trainer=WIDER)).train(1)
    assert_refused(run.train(1), changed)
    for same in (run, trained(evaluate_every=1)):
        assert same.ledger.merge(changed.ledger).entries == changed.ledger.entries


def test_one_attempt_on_different_trainings_is_not_merged():
    one, same, other = (
        unlearn(
            trained(partition_seed=seed, trainer=SimulationConfig.plain().trainer),
            REQUEST,
            "newton-fisher",
        )
        for seed in (0, 0, 1)
    )
    assert one.ledger.merge(same.ledger).entries == other.ledger.entries
    assert_refused(one, other)


@pytest.mark.long
def test_a_stored_run_knows_its_training(tmp_path):
    run = trained(folder=tmp_path / "run")
    outcome = unlearn(run, REQUEST, FineTune(rounds=1), folder=run.folder)
    loaded = load_run(run.folder)
    for stored in (run, outcome, loaded, *load_outcomes(loaded)):
        assert_refused(stored, trained("star"))
        assert stored.ledger.merge(trained().ledger).entries == stored.ledger.entries
    commit_outcome(outcome)
    committed = load_run(run.folder)
    assert_refused(committed, trained(trainer=WIDER))
    assert committed.ledger.merge(outcome.ledger).entries == outcome.ledger.entries


@pytest.mark.parametrize("trainer", [PRIVATE, SimulationConfig.plain().trainer])
def test_the_files_of_two_trainings_do_not_count_as_one(
    trainer, tmp_path, fresh_secrets
):
    files = []
    for name in "ab":
        run = trained(trainer=trainer)
        source = run if trainer is PRIVATE else unlearn(run, REQUEST, "newton-fisher")
        source.ledger.save(tmp_path / name)
        files.append(PrivacyLedger.load(tmp_path / name))
    assert files[0].entries == files[1].entries
    with pytest.raises(InvalidArgumentError, match="cannot be verified"):
        files[0].merge(files[1])
