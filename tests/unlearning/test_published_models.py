"""What ``module`` and ``export`` hand out is safe and complete."""

import json

import networkx as nx
import pytest
import torch
from networks import blobs
from safetensors import safe_open
from safetensors.torch import load_file

import dfl_unlearn as dfl
from dfl_unlearn.errors import InsecureNoiseError, RefusedError
from tests.support.patients import patients

REQUEST = dfl.ForgetRequest.samples(1, [0])


def private_run(**options):
    data = dfl.PeerData.load("gaussian-classes", peers=4)
    trainer = dfl.DpGossip(epsilon=2.0)
    return dfl.simulate("path", data, "logistic", rounds=2, trainer=trainer, **options)


def test_a_reference_with_the_secret_noise_of_training_is_not_handed_out(tmp_path):
    run = private_run(folder=tmp_path / "run")
    for folder in (None, run.folder, run.folder):  # the last is read from the cache
        outcome = dfl.unlearn(run, REQUEST, "dp-gossip", reference=True, folder=folder)
        with pytest.raises(RefusedError, match="noise of its own"):
            outcome.reference.module(0)
    later = dfl.unlearn(
        outcome.reference, dfl.ForgetRequest.samples(2, [0]), "fine-tune"
    )
    with pytest.raises(RefusedError, match="noise of its own"):
        later.export(tmp_path / "models.safetensors")
    retrained = dfl.unlearn(run, REQUEST, "retrain")
    assert not retrained.state.params.allclose(outcome.reference.state.params)
    for each in (run, outcome, retrained, retrained.reference, retrained.as_run()):
        assert isinstance(each.module(0), torch.nn.Module)


def test_a_reference_with_the_noise_of_a_stated_seed_is_handed_out():
    outcome = dfl.unlearn(private_run(seed=0), REQUEST, "dp-gossip", reference=True)
    assert isinstance(outcome.reference.module(0), torch.nn.Module)


def test_a_reopened_run_has_the_names_and_the_export_of_its_outcome(tmp_path):
    data, folder = blobs([12, 7, 9, 8]), tmp_path / "run"
    run = dfl.simulate(
        nx.path_graph([7, 1, 3, 9]), data, "logistic", rounds=2, folder=folder
    )
    request = dfl.ForgetRequest.whole_peer(9, departure="leave")
    outcome = dfl.unlearn(run, request, "newton-fisher", folder=folder)
    (loaded,) = dfl.load_outcomes(dfl.load_run(folder, data=data))
    assert loaded.request.stated().peers == (9,)
    expected = outcome.export(tmp_path / "outcome").read_bytes()
    dfl.commit_outcome(loaded).erase()
    file = dfl.load_run(folder, data=data).export(tmp_path / "reopened")
    assert file.read_bytes() == expected
    assert {key.split("/")[0] for key in load_file(file)} == {
        "peer:1",
        "peer:3",
        "peer:7",
    }


def test_the_export_of_a_run_refuses_what_that_of_an_outcome_does(tmp_path):
    file, seeded = tmp_path / "models", private_run(seed=0, folder=tmp_path / "run")
    dfl.commit_outcome(dfl.unlearn(seeded, REQUEST, "retrain")).erase()
    for run in (seeded, dfl.load_run(seeded.folder)):
        with pytest.raises(InsecureNoiseError, match="secure=False"):
            run.export(file)
    secret = private_run()
    reference = dfl.unlearn(secret, REQUEST, "dp-gossip", reference=True).reference
    with pytest.raises(RefusedError, match="noise of its own"):
        reference.export(file)
    ended = dfl.unlearn(secret, REQUEST, "newton-fisher").as_run()
    with pytest.raises(RefusedError, match="give_up_privacy=True"):
        ended.export(file)
    assert not file.exists()
    assert ended.export(file, give_up_privacy=True) == seeded.export(file, secure=False)


def test_an_export_predicts_from_raw_rows_in_the_units_of_the_table(tmp_path):
    table = patients()[["clinic", "age", "fat"]].assign(height=lambda x: x.age * 2 + 50)
    data = dfl.PeerData.from_table(table, "fat", peers=3, one_hot=["clinic"])
    run = dfl.simulate("path", data, "linear", rounds=2)
    outcome = dfl.unlearn(run, REQUEST, "retrain")
    with safe_open(outcome.export(tmp_path / "models.safetensors"), "pt") as opened:
        names, metadata = opened.keys(), opened.metadata()
    assert {name.split("/")[0] for name in names} == {"peer0", "peer1", "peer2"}
    file = {name: torch.tensor(json.loads(text)) for name, text in metadata.items()}
    whole = outcome.module(0, preprocess=True)
    rows = outcome.data.preprocessing.transform(table).double()  # encodes the clinic
    for name, column in outcome.data.preprocessing.numeric.items():
        rows[:, column] = torch.tensor(table[name].to_numpy())
    inputs = (rows - file["inputs/mean"]) / file["inputs/deviation"]
    outputs = whole.module(inputs.float()) * file["targets/deviation"]
    assert (outputs + file["targets/mean"]).float().allclose(whole(table))
