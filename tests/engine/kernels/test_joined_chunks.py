"""Chunks that the compiled kernel takes in one call give the bits of single ones."""

from dataclasses import replace

import numpy as np
import pytest
from networks import blobs, needs_a_compiler

from dfl_unlearn import ForgetRequest, LocalSteps, SimulationConfig, simulate
from dfl_unlearn.engine.failures.fault_models import MarkovChurn
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.engine.kernels import batch_sampling
from dfl_unlearn.engine.rounds import local_training
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree

pytestmark = needs_a_compiler

DATA = blobs([7, 5, 8, 6, 5, 8, 7, 6, 5]).without(ForgetRequest.whole_peer(4))
CONFIG = SimulationConfig.plain(rounds=4, kernel="compiled", block_peers=2)
FAULTS = FaultPlan(models=(MarkovChurn(p_leave=0.3, p_return=0.4),))


def joined(config, blocks=range(5)):
    model = models.build("logistic", input_shape=(6,), num_classes=3)
    part = local_training.LocalData.of(DATA, config).part(np.array(blocks), 2)
    work = local_training.LocalTraining(part, model, config, RngTree(0))
    return [work.numbers(chunk).tolist() for chunk in work.merged_chunks()]


@pytest.mark.parametrize(
    "fields",
    [
        {"local": LocalSteps(batch_size=4, epochs=2.0, momentum=0.5)},
        {"local": LocalSteps(batch_size=2, steps=5, clip_norm=0.1)},
        {"local": LocalSteps(batch_size=None), "peer_weighting": "size"},
        {"faults": FAULTS, "threads": 2},
    ],
)
def test_the_digest_is_that_of_single_chunks(fields, monkeypatch):
    config = replace(CONFIG, **fields)
    assert joined(config) == [list(range(9))]
    together = simulate("ring", DATA, "mlp", config)
    monkeypatch.setattr(local_training, "_JOINED_SLOTS", 0)
    assert len(joined(config)) == 5
    alone = simulate("ring", DATA, "mlp", config)
    assert together.digest == alone.digest


def test_only_neighbours_are_joined_and_only_where_no_bit_changes():
    assert joined(CONFIG, [0, 1, 3, 4]) == [[0, 1, 2, 3], [6, 7, 8]]
    adam, unequal = LocalSteps(optimizer="adam"), LocalSteps(batch_size=2, epochs=1.0)
    for fields in ({"kernel": "stacked"}, {"local": adam}, {"local": unequal}):
        assert len(joined(replace(CONFIG, **fields))) == 5


@pytest.mark.parametrize("kernel", ["compiled", "stacked"])
@pytest.mark.parametrize(
    "fields",
    [
        {"local": LocalSteps(batch_size=3, steps=2, momentum=0.5), "threads": 2},
        {"local": LocalSteps(batch_size=1), "peer_weighting": "updates"},
        {"faults": FAULTS},
    ],
)
def test_planned_rounds_give_the_digest_of_single_ones(kernel, fields, monkeypatch):
    config = replace(CONFIG, rounds=7, kernel=kernel, **fields)
    planned = simulate("ring", DATA, "mlp", config)
    monkeypatch.setattr(batch_sampling, "_PLANNED", 0)
    assert simulate("ring", DATA, "mlp", config).digest == planned.digest
