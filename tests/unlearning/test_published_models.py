"""What ``module`` and ``export`` hand out is safe and complete."""

import pytest
import torch
from safetensors.torch import load_file

import dfl_unlearn as dfl
from dfl_unlearn.errors import RefusedError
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


def test_an_export_predicts_from_raw_rows_in_the_units_of_the_table(tmp_path):
    table = patients()[["clinic", "age", "fat"]].assign(height=lambda x: x.age * 2 + 50)
    data = dfl.PeerData.from_table(table, "fat", peers=3, one_hot=["clinic"])
    run = dfl.simulate("path", data, "linear", rounds=2)
    outcome = dfl.unlearn(run, REQUEST, "retrain")
    file = load_file(outcome.export(tmp_path / "models.safetensors"))
    whole = outcome.module(0, preprocess=True)
    rows = outcome.data.preprocessing.transform(table).double()  # encodes the clinic
    for name, column in outcome.data.preprocessing.numeric.items():
        rows[:, column] = torch.tensor(table[name].to_numpy())
    inputs = (rows - file["inputs/mean"]) / file["inputs/deviation"]
    outputs = whole.module(inputs.float()) * file["targets/deviation"]
    assert (outputs + file["targets/mean"]).float().allclose(whole(table))
