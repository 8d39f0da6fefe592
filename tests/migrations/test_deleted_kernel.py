"""A run that recorded a deleted kernel opens, and continues with the next best one."""

import tarfile
from pathlib import Path

import pytest
import torch
from deleted_kernel import KERNELS, given, trained

import dfl_unlearn as dfl
from dfl_unlearn.migrations.opened.experiments import upgraded_experiment


@pytest.fixture(params=KERNELS)
def folder(request, tmp_path):
    with tarfile.open(Path(__file__).with_name("deleted_kernel.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path / request.param


def test_the_run_opens_unchanged_and_is_replayed_up_to_rounding(folder):
    text = (folder / "manifest.json").read_text()
    run = dfl.load_run(folder, **given())
    assert run.info["arithmetic"]["kernel"] == "loop"
    assert (folder / "manifest.json").read_text() == text
    torch.testing.assert_close(run.state.params, trained("loop", 3).state.params)
    found, expected = (dfl.influence(x, 1) for x in (run, trained("loop", 3)))
    torch.testing.assert_close(found.norms, expected.norms, rtol=1e-4, atol=1e-7)


def test_it_trains_on_and_retrains(folder):
    run, expected = dfl.resume(folder, rounds=5, **given()), trained("loop", 5)
    torch.testing.assert_close(run.state.params, expected.state.params)
    request = dfl.ForgetRequest.samples(1, [0])
    outcome = dfl.unlearn(run, request, "retrain")
    assert outcome.state.params.equal(
        dfl.unlearn(expected, request, "retrain").state.params
    )


def test_a_stored_experiment_names_the_next_best_kernel():
    stored = {"format": 1, "training": {"kernel": "convolutional"}}
    assert upgraded_experiment(stored)["training"]["kernel"] == "loop"
