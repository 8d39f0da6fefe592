"""Our variant of ManiF-SMC against its formula, computed sample by sample."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs
from one_peer import local_task
from oracles import manifold as oracle

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.errors import InvalidHyperparameterError, MissingInputError
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.methods.manif_centroid import ManifCentroid
from dfl_unlearn.unlearning.single_model.interface import Budget
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer


@pytest.fixture(scope="module")
def task():
    model = models.build("mlp", input_shape=(6,), num_classes=3, hidden=(24,))
    config = SimulationConfig.plain(rounds=2, evaluate_every=0, dtype="float64")
    run = simulate(Topology.single(), blobs([15], dtype=np.float64), model, config)
    return local_task(run, ForgetRequest.samples(peer=0, indices=[0, 3, 5]))


def test_the_steps_descend_the_stated_loss_at_a_falling_rate(task):
    gone, kept, z = task.forget.inputs, task.retain.inputs, oracle.representation
    before = [z(task.params, x, False) for x in kept]
    near = oracle.neighbours(task.params, gone, kept, 4, by="input")
    centres = [sum(before[j] for j in places) / 4 for places in near]
    scale = sum(b @ b for b in before) / len(kept)

    def distance(p, inputs, targets):
        pairs = zip(inputs, targets, strict=True)
        return sum(oracle.d(z(p, x, False), t) for x, t in pairs) / len(inputs)

    params = task.params
    for rate in (0.3, 0.2, 0.1):
        p = params.clone().requires_grad_()
        loss = distance(p, gone, centres) + 2 * distance(p, kept, before)
        params = params - rate * torch.autograd.grad(loss / scale, p)[0]
    sgd = LocalOptimizer(learning_rate=0.3)
    outcome = ManifCentroid(neighbours=4, steps=3, optimizer=sgd).unlearn(
        task, RngTree(0)
    )
    assert (params - task.params).abs().max() > 1e-4
    torch.testing.assert_close(outcome.params, params, rtol=1e-9, atol=1e-12)
    assert outcome.cost.sample_gradients == 3 * 15


@pytest.mark.parametrize(
    ("budget", "steps"),
    [(Budget(), 7), (Budget(max_steps=3), 3), (Budget(max_epochs=2), 4)],
)
def test_batches_cycle_until_the_steps_or_the_budget_end(budget, steps, task):
    method = ManifCentroid(steps=7, batch_size=2, retain_batch_size=5)
    outcome = method.unlearn(replace(task, budget=budget), RngTree(0))
    assert outcome.cost.steps_forget == steps


def test_node_numbers_and_values_out_of_range_are_refused(task):
    numbers = TensorBatch(task.forget.inputs[:, :1], task.forget.labels)
    with pytest.raises(MissingInputError, match="must be vectors or images"):
        ManifCentroid().unlearn(replace(task, forget=numbers), RngTree(0))
    for name in ("neighbours", "steps", "retain_batch_size", "preservation"):
        with pytest.raises(InvalidHyperparameterError, match=name):
            ManifCentroid(**{name: -1})
