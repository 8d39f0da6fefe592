"""A run folder replays after every step of a sequence, or names the step it lacks."""

import json
import random
import warnings
from dataclasses import replace

import pytest
from networks import blobs
from sequences.custom_protocols import register
from sequences.events import STEPS, requests
from sequences.replays import (
    CommittingPlayer,
    ReplayChecker,
    after_added_rounds,
    with_default_rounds,
    without_models,
)
from sequences.sampling import check_a_sample
from sequences.settings import SETTINGS

import dfl_unlearn as dfl
from dfl_unlearn.errors import RefusedError, ReplayDivergedError
from dfl_unlearn.unlearning.protocols.baselines.negation import Negation
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests

DATA = blobs([40, 9, 25, 31])
FIRST = dfl.ForgetRequest.samples(2, [0, 5])
SECOND = dfl.ForgetRequest.samples(0, [3, 4, 9])


@pytest.fixture(autouse=True)
def tiny_trainings_may_warn():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


@pytest.mark.slow
@pytest.mark.parametrize("setting", SETTINGS)
def test_all_sequences_replay(setting, tmp_path, monkeypatch):
    register(monkeypatch)
    checker = ReplayChecker(CommittingPlayer(setting, tmp_path))
    for sequence in after_added_rounds(with_default_rounds()):
        checker.check(sequence)
    missing = check_a_sample(checker, replayed=80)
    print(setting, dict(checker.counts), "never accepted:", missing)  # noqa: T201
    assert checker.faults == []
    assert checker.counts["replayed"] > 40


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("setting", ["mini-batches", "table", "batch normalization"])
def test_a_seeded_part_of_the_sequences_replays(setting, tmp_path):
    checker = ReplayChecker(CommittingPlayer(setting, tmp_path))
    draws, plain = random.Random(setting), [x for x in requests() if x.plain]
    first = next(x for x in draws.sample(plain, len(plain)) if checker.check((x,)))
    drawn = [(first, name, draws.choice(plain)) for name in STEPS]
    for sequence in (*after_added_rounds(with_default_rounds()), *drawn):
        checker.check(sequence)
    assert checker.faults == []
    assert checker.counts["replayed"] > 15
    assert checker.counts["not replayed"] > 0


def trained(place, rounds=20):
    return dfl.simulate("path", DATA, "logistic", rounds=rounds, folder=place / "run")


def served(run, request, protocol, **options):
    return dfl.commit_outcome(dfl.unlearn(run, request, protocol), **options)


def replays(run, place):
    again = resume_and_replay_requests(without_models(run, place), data=DATA)
    return again.state.params.equal(run.state.params)


@pytest.mark.parametrize(
    ("protocol", "chosen"),
    [
        ("negation", {"recovery_rounds": 12}),
        ("salun", {"gossip_rounds": 8}),
        ("noisy-fine-tune", {"rounds": 24}),
        ("short-retrain", {"rounds": 11}),
    ],
)
def test_default_rounds_are_stored_and_replayed(protocol, chosen, tmp_path):
    run = served(trained(tmp_path), FIRST, dfl.FineTune(rounds=10)).train(4)
    run = served(run, SECOND, protocol)
    (attempt,) = run.folder.glob("outcomes/r1.*/attempt.json")
    assert json.loads(attempt.read_text())["chosen"] == chosen
    assert replays(run, tmp_path)


def test_a_replay_takes_a_stored_default_although_its_rule_has_changed(
    tmp_path, monkeypatch
):
    run = served(trained(tmp_path), FIRST, "negation")
    monkeypatch.setattr(Negation, "recovery_share", 0.9)
    assert replays(run, tmp_path)


REWIND = dfl.AtPeer.for_network("r2d", rewind_rounds=7)


def test_a_rewind_finds_the_checkpoints_of_an_extended_training(tmp_path):
    run = served(trained(tmp_path).train(9), FIRST, REWIND)
    assert replays(run, tmp_path)


def test_a_rewind_replays_on_a_run_that_was_extended_in_memory(tmp_path):
    run = dfl.simulate("path", DATA, "logistic", rounds=20).train(9)
    assert replays(served(run.save(tmp_path / "run"), FIRST, REWIND), tmp_path)


def test_a_rewind_finds_the_checkpoints_that_a_commit_has_kept(tmp_path):
    run = served(trained(tmp_path), FIRST, "newton-fisher", keep_checkpoints=True)
    assert replays(served(run, SECOND, REWIND), tmp_path)


def test_a_cosine_schedule_replays_across_requests_and_training(tmp_path):
    config = dfl.SimulationConfig.plain(
        rounds=12, local=dfl.LocalSteps(lr_schedule="cosine")
    )
    run = dfl.simulate("path", DATA, "logistic", config, folder=tmp_path / "run")
    run = served(run, FIRST, "negation").train(3)
    assert replays(served(run, SECOND, "short-retrain"), tmp_path)


@pytest.mark.parametrize("protocol", ["fine-tune", "retrain"])
def test_a_join_after_a_departure_replays(protocol, tmp_path):
    departure = dfl.ForgetRequest.whole_peer(3, departure="leave")
    run = served(trained(tmp_path), departure, protocol)
    run = run.join(blobs([14]).local(0), [0])
    assert replays(run, tmp_path)


def test_an_error_names_a_joined_peer_whose_samples_are_gone(tmp_path):
    run = trained(tmp_path).join(blobs([14]).local(0), [0], name="Oslo")
    run = served(run, dfl.ForgetRequest.samples("Oslo", [2]), "fine-tune")
    with pytest.raises(RefusedError, match="those of peer Oslo, which joined"):
        resume_and_replay_requests(without_models(run, tmp_path), data=DATA)


def test_a_commit_that_keeps_the_parameters_still_drops_the_momentum(tmp_path):
    config = dfl.SimulationConfig.plain(rounds=6, local=dfl.LocalSteps(momentum=0.5))
    run = dfl.simulate("path", DATA, "logistic", config, folder=tmp_path / "run")
    outcome = dfl.unlearn(run, FIRST, dfl.AtPeer(method="fine-tune", reentry="pinned"))
    assert outcome.state.params.equal(run.state.params)
    in_memory = replace(outcome.as_run(), folder=None).train(2)
    committed = dfl.commit_outcome(outcome)
    assert (list(run.state.slots), list(committed.state.slots)) == (["momentum"], [])
    further = committed.train(2)
    assert further.state.params.equal(in_memory.state.params)
    assert replays(further, tmp_path)


SECURE = dfl.NewtonFisher(noise_mode="secure")


def test_an_error_names_secure_noise_that_was_drawn_in_memory(tmp_path):
    run = served(trained(tmp_path), FIRST, SECURE)
    with pytest.raises(ReplayDivergedError, match="r0, which drew secure noise"):
        replays(run, tmp_path)


def test_an_error_names_secure_noise_that_a_later_commit_removed(tmp_path):
    run = trained(tmp_path)
    run = dfl.commit_outcome(dfl.unlearn(run, FIRST, SECURE, folder=run.folder))
    assert replays(run, tmp_path)
    run = served(run, SECOND, "fine-tune")
    with pytest.raises(ReplayDivergedError, match="r0, which drew secure noise"):
        replays(run, tmp_path)


def test_an_error_names_a_request_that_the_folder_does_not_hold(tmp_path):
    run = dfl.unlearn(trained(tmp_path), FIRST, "fine-tune").as_run()
    with pytest.raises(ReplayDivergedError, match="request that as_run applied"):
        replays(run, tmp_path)


def test_an_error_names_imported_models(tmp_path):
    run = replace(trained(tmp_path), folder=None)
    run = dfl.TrainedRun.from_states(
        "path", DATA, "logistic", run.state.params, config=dfl.SimulationConfig.plain()
    )
    with pytest.raises(RefusedError, match="got imported models"):
        replays(run, tmp_path)
    with pytest.raises(ReplayDivergedError, match="began with imported models"):
        replays(run.train(2), tmp_path)


def test_a_join_with_admitted_copies_of_forgotten_samples_replays(tmp_path):
    run = served(trained(tmp_path), FIRST, "retrain")
    assert replays(run.join(DATA.local(2), [0], forgotten_ids=[]), tmp_path)
