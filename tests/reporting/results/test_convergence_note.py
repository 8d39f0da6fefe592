"""The advice of the note that training had not converged fits the run."""

import pytest
import torch

import dfl_unlearn as dfl


@pytest.fixture(scope="module")
def data():
    return dfl.PeerData.load("digits", peers=5, partition="dirichlet")


def unconverged(run, protocol):
    result = dfl.compare(run, dfl.ForgetRequest.whole_peer(0), [protocol])
    (note,) = [note for note in result.notes if note.kind == "unconverged"]
    return note


def test_imported_models_are_told_which_training_the_reference_has(data):
    config = dfl.SimulationConfig.plain(rounds=2)
    states = torch.zeros(5, 650)
    run = dfl.TrainedRun.from_states("ring", data, "logistic", states, config)
    note = unconverged(run, "newton-fisher")
    assert "config of from_states" in note
    assert "leave out config" not in note


def test_more_rounds_are_no_sure_remedy_against_an_attacker(data):
    attack = dfl.SignFlip(peers=(0,))
    run = dfl.simulate("path", data, "logistic", rounds=8, faults=attack)
    note = unconverged(run, "retrain")
    assert "need not help while a Byzantine peer attacks" in note
    # Removing the attacker improves the models, so training is not the only cause.
    assert "may come from further training" in note
