"""A model that says how its rows are averaged: the same bits, and no bounds on W."""

import pytest
import torch
from networks import blobs

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.rounds.gossip_averaging import mix
from dfl_unlearn.errors import SensitivityUnprovenError
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.unlearning.apply import unlearn

DATA = blobs([20, 7, 12, 9, 15])
CONFIG = SimulationConfig.plain(
    rounds=5, local=LocalSteps(batch_size=None), block_peers=2
)
REQUEST = ForgetRequest.samples(2, [0, 3])


def plain(rows, weights):
    """What mixing does anyway."""
    return mix(rows, weights, out=rows.new_empty(weights.shape[0], rows.shape[1]))


def trained(mix_block):
    model = models.build("logistic", input_shape=(6,), num_classes=3)
    model.mix_block = mix_block
    return simulate("ring", DATA, model, CONFIG)


def test_rows_are_averaged_as_the_model_says():
    assert torch.equal(trained(plain).state.params, trained(None).state.params)

    def lazy(rows, weights):
        return 0 * plain(rows, weights)

    assert not trained(lazy).state.params.any()


def test_a_proof_about_the_mixing_matrix_is_refused():
    certificate = unlearn(trained(None), REQUEST, "newton-fisher").certificate
    assert certificate.status.startswith("certified")
    with pytest.raises(SensitivityUnprovenError, match="with custom averaging"):
        unlearn(trained(plain), REQUEST, "newton-fisher")
    assert unlearn(trained(plain), REQUEST, "retrain").certificate.status == "exact"
