"""Dropout acts in local steps, by draws of each peer and round."""

import pytest
import torch
from networks import blobs
from torch import nn

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import ExecutionConfig, LocalSteps, SimulationConfig
from dfl_unlearn.engine.simulator import simulate
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.unlearning.apply import unlearn

SIZES = [7, 4, 9, 5, 6]


def model_of(rate=0.5):
    module = nn.Sequential(
        nn.Linear(6, 8), nn.ReLU(), nn.Dropout(rate), nn.Linear(8, 3)
    )
    return FlatModel.from_module(module, "cross-entropy", start="fresh")


def trained(rate=0.5, execution=None, **fields):
    config = SimulationConfig(rounds=3, block_peers=2, **fields)
    return simulate("ring", blobs(SIZES), model_of(rate), config, execution=execution)


FIELDS = [
    {},
    {"local": LocalSteps(epochs=2.0, batch_size=3)},
    {"local": LocalSteps(clip_norm=1.0)},
    {"trainer": DpGossip(clip_norm=1.0, noise_multiplier=0.01, rate=0.5)},
]


@pytest.mark.long
@pytest.mark.parametrize("fields", FIELDS)
def test_local_steps_leave_numbers_out_by_the_seed(fields):
    run = trained(**fields)
    assert run.digest == trained(**fields).digest
    assert not torch.equal(run.state.params, trained(0.0, **fields).state.params)


@pytest.mark.ray
def test_workers_leave_out_what_one_process_does():
    two = ExecutionConfig(engine="ray", workers=2)
    assert trained(execution=two).digest == trained().digest


def test_vmap_does_not_run_dropout():
    with pytest.raises(UnsupportedModelError, match=r"loop or compiled .* got 'vmap'"):
        trained(kernel="vmap")


def test_training_again_is_exact_with_dropout_and_nothing_about_single_steps():
    request = ForgetRequest.samples(peer=1, indices=[0])
    outcome = unlearn(trained(), request, "retrain")
    assert outcome.certificate.status == "exact"
    assert torch.equal(outcome.state.params, outcome.reference.state.params)
    rewound = unlearn(trained(), request, "rr-du", reference=False)
    assert rewound.certificate.status == "heuristic"
