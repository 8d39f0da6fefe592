"""Recovery curves equal the metrics of shorter recoveries and change nothing else."""

import json
from dataclasses import replace

import numpy as np
import pytest

from dfl_unlearn import (
    AtPeer,
    FaultPlan,
    FineTune,
    ForgetRequest,
    LocalSteps,
    NewtonFisher,
    PeerData,
    ProjectedAscent,
    SimulationConfig,
    Trigger,
    backdoored,
    continue_training,
    evaluate,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.failures.plan import MessageLoss
from dfl_unlearn.errors import MissingInputError, StoreCorruptError
from dfl_unlearn.unlearning import quick_sample, recovery_curve
from dfl_unlearn.unlearning.attempt import carried_out_again
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

PEER = ForgetRequest.whole_peer(1)
CONFIG = SimulationConfig.plain(rounds=8, local=LocalSteps(steps=3, learning_rate=0.5))


@pytest.fixture(scope="module")
def run():
    data = PeerData.load("digits", peers=4)
    data, _ = backdoored(data, peer=1, fraction=0.6, trigger=Trigger(size=2), target=0)
    return simulate("ring", data, "logistic", CONFIG)


def value(outcome, metric, world="after"):
    rows = evaluate(outcome, metric, worlds=world).frame
    return rows[rows.peer == -1].value.item()


@pytest.mark.parametrize(
    "protocol",
    [
        lambda k: ProjectedAscent(recovery_rounds=k, learning_rate=0.1, steps=20),
        lambda k: AtPeer(method="gradient-ascent", gossip_rounds=k),
        lambda k: AtPeer(method="gradient-ascent", gossip_rounds=k, reentry="pinned"),
    ],
)
def test_each_point_is_the_evaluation_of_that_many_rounds(run, protocol, monkeypatch):
    monkeypatch.setattr(quick_sample, "CURVE_SAMPLES", 1000)
    curve = unlearn(run, PEER, protocol(2)).recovery
    assert curve.rounds.tolist() == [0, 1, 2]
    assert len(curve.by_metric()) == 3
    for k in curve.rounds.tolist():
        shorter = unlearn(run, PEER, protocol(k))
        for metric, values in curve.by_metric().items():
            assert values[k] == pytest.approx(value(shorter, metric), abs=1e-12)


def test_recording_changes_neither_models_nor_cost(run):
    recorded = unlearn(run, PEER, FineTune(rounds=3))
    plain = carried_out_again(
        run, recorded.request, FineTune(rounds=3), run.ledger.fork()
    )
    assert plain.recovery is None
    assert plain.state.params.equal(recorded.state.params)
    assert replace(plain.cost, wall_seconds=0) == replace(recorded.cost, wall_seconds=0)


def test_any_protocol_gets_the_curve_of_all_its_stages(run, monkeypatch):
    plain = FineTune.unlearn

    def halve_between_trainings(self, run, request, rng):
        outcome, data = plain(self, run, request, rng), run.data.without(request)
        state = replace(outcome.state, params=outcome.state.params / 2)
        for _ in range(2):
            state, _ = continue_training(run, data, state, 1)
        continue_training(run, run.data, state, 3)  # not on the retain set
        return replace(outcome, state=state)

    monkeypatch.setattr(FineTune, "unlearn", halve_between_trainings)
    curve = unlearn(run, PEER, FineTune(rounds=4)).recovery
    assert curve.rounds.tolist() == list(range(7))


def test_rounds_under_faults_are_recorded(run):
    config = replace(CONFIG, faults=FaultPlan(models=(MessageLoss(p=0.1),)))
    faulty = simulate("ring", run.data, "logistic", config)
    outcome = unlearn(
        faulty, ForgetRequest.samples(1, [0]), NewtonFisher(recovery_rounds=2)
    )
    assert outcome.recovery.rounds.tolist() == [0, 1, 2]


def test_long_recoveries_and_large_networks_are_subsampled(run, monkeypatch):
    monkeypatch.setattr(recovery_curve, "DENSE_ROUNDS", 2)
    monkeypatch.setattr(quick_sample, "CURVE_PEERS", 2)
    curve = unlearn(run, PEER, FineTune(rounds=11)).recovery
    assert (curve.rounds.tolist(), curve.peers) == ([0, 1, 2, 4, 8, 11], 2)


def test_large_models_divide_the_samples_among_them(run, monkeypatch):
    monkeypatch.setattr(recovery_curve, "SHARED_ABOVE", 0)
    probe, params = (
        recovery_curve.RecoveryRecorder(run, PEER).probe,
        run.state.params.clone(),
    )
    params[0] *= -1
    guesses = run.model.predict_all(params, probe.test.inputs).argmax(2).numpy()
    samples = np.arange(len(probe.test))
    right = guesses[samples % 4, samples] == probe.test.labels.numpy()
    assert probe.measure(params[probe.peers])[0] == pytest.approx(right.mean())


def test_a_forgotten_class_is_not_part_of_the_test_accuracy(run):
    outcome = unlearn(run, ForgetRequest.class_(3), "retrain")
    kept = value(outcome, "test-accuracy-kept")
    assert outcome.recovery.test_accuracy.tolist() == pytest.approx([kept])
    assert value(outcome, "rounds-to-recover") == 0


def test_rounds_to_recover_is_the_first_round_as_accurate_as_retraining(run):
    outcome = unlearn(run, PEER, FineTune(rounds=3), reference=True)
    retrained = outcome.reference.state
    untrained = replace(retrained, params=0 * retrained.params)

    def rounds(state, *accuracies):
        curve = replace(outcome.recovery, test_accuracy=np.array(accuracies))
        return value(replace(outcome, state=state, recovery=curve), "rounds-to-recover")

    # The curve's subset may be harder or easier than the whole test set.
    assert rounds(retrained, 0.1, 0.3 - 1e-6, 0.3 + 1e-9, 0.3) == 2
    assert rounds(retrained, 0.97, 0.98, 0.99, 1.0) == 3
    assert np.isnan(rounds(untrained, 1.0, 1.0, 1.0, 1.0))
    assert np.isnan(rounds(untrained, 1.0, 0.5, 0.2, 0.1))  # reached, and lost again
    with pytest.raises(MissingInputError, match="recovery curve"):
        value(replace(outcome, recovery=None), "rounds-to-recover")


def test_a_curve_is_stored_with_the_outcome_and_not_the_certificate(run, tmp_path):
    saved = run.save(tmp_path / "run")
    outcome = unlearn(saved, PEER, FineTune(rounds=2), folder=saved.folder)
    stored = load_run(saved.folder)
    assert load_outcomes(stored)[0].recovery.to_json() == outcome.recovery.to_json()
    (file,) = (
        f for f in saved.folder.rglob("*.json") if "forget_accuracy" in f.read_text()
    )
    known = json.loads(file.read_text())
    assert file.name == "outcome.json"
    known["recovery"]["test_accuracy"].pop()
    file.write_text(json.dumps(known))
    with pytest.raises(StoreCorruptError, match="recovery curve"):
        load_outcomes(stored)
    del known["recovery"]
    file.write_text(json.dumps(known | {"format": 1}))
    assert load_outcomes(stored)[0].recovery is None
