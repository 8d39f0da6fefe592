"""Dropout acts where a step lets it, by the draws that it is given, nowhere else."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.explicit_generator_dropout import (
    dropout_enabled,
    dropout_for_peer,
    per_peer_dropout,
)
from dfl_unlearn.rng import RngTree


class Functional(nn.Module):
    """Dropout without a layer."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 3)

    def forward(self, x):
        return F.dropout(self.layer(x), 0.5, self.training)


LAYERS = [
    nn.Dropout(0.5),
    nn.Sequential(nn.Unflatten(1, (3, 1)), nn.Dropout1d(0.5), nn.Flatten()),
    nn.AlphaDropout(0.5),
    nn.RReLU(),
    nn.Sequential(nn.Unflatten(1, (1, 3)), nn.MultiheadAttention(3, 1, dropout=0.5)),
]


def draws(round=0):
    return RngTree(0).torch("dropout", who=0, round=round)


def model_of(layer):
    return FlatModel.from_module(
        nn.Sequential(nn.Linear(4, 3), layer), "cross-entropy", start="fresh"
    )


X, Y = torch.linspace(-2, 2, 80).reshape(20, 4), torch.arange(20) % 3


@pytest.mark.parametrize("layer", LAYERS[:4])
def test_torchs_layers_draw_only_where_they_are_let(layer):
    model = model_of(layer)
    params = model.init(RngTree(0))
    still = model.predict(params, X)
    assert model.drops
    assert torch.equal(still, model.predict(params, X))
    before = torch.get_rng_state()
    with dropout_enabled(draws()):
        first, second = model.predict(params, X), model.predict(params, X)
    with dropout_enabled(draws()):
        again = model.predict(params, X)
    assert torch.equal(first, again)
    assert not torch.equal(first, second)
    assert not torch.equal(first, still)
    assert torch.equal(torch.get_rng_state(), before)
    assert torch.equal(still, model.predict(params, X))


def test_a_masked_number_is_zero_and_the_others_are_scaled():
    model = model_of(nn.Dropout(0.5))
    params = model.init(RngTree(0))
    still = model.predict(params, X)
    with dropout_enabled(draws()):
        seen = model.predict(params, X)
    kept = seen != 0
    torch.testing.assert_close(seen, torch.where(kept, 2 * still, 0.0))
    assert 0.3 < kept.double().mean() < 0.7


def test_the_module_of_training_draws_as_the_model_does():
    model = model_of(nn.Dropout(0.5))
    params = model.init(RngTree(0))
    module = model.standalone(params)
    nn.utils.vector_to_parameters(params, module.parameters())
    with dropout_enabled(draws()):
        ours = model.module_losses(module(X), Y)
    with dropout_enabled(draws()):
        torch.testing.assert_close(ours, model.sample_losses(params, (X, Y)))


def test_dropout_in_the_code_of_a_module_is_found_when_it_is_tried():
    model = FlatModel.from_module(Functional(), "cross-entropy")
    assert not model.drops
    model.check_data(X, 3, Y)
    assert model.drops
    with dropout_enabled(draws()):
        assert (model.predict(model.start, X) == 0).any()


def test_a_model_without_draws_is_no_model_with_dropout():
    for layer in (nn.Dropout(0.0), nn.Tanh()):
        model = model_of(layer)
        model.check_data(X, 3, Y)
        assert not model.drops
        assert model.condition is None


def test_claims_about_single_steps_are_violated_by_dropout():
    condition = model_of(nn.Dropout(0.5)).step_condition
    assert (condition.name, condition.state) == ("repeatable gradients", "violated")
    assert model_of(nn.Tanh()).step_condition is None


def test_every_peer_has_its_own_turn():
    model = model_of(nn.Dropout(0.5))
    params = model.init(RngTree(0))

    def seen(peer):
        with dropout_for_peer(peer):
            return model.predict(params, X)

    with per_peer_dropout([draws(0), draws(1)]):
        first, second = seen(0), seen(1)
    with per_peer_dropout([draws(1), draws(0)]):
        assert torch.equal(seen(1), first)
        assert torch.equal(seen(0), second)
    assert torch.equal(seen(0), model.predict(params, X))


def test_frozen_statistics_stay_while_dropout_acts():
    module = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Dropout(0.5))
    model = FlatModel.from_module(module, "cross-entropy", batch_norm="freeze")
    still = model.predict(model.start, X)
    with dropout_enabled(draws()):
        seen = model.predict(model.start, X)
    torch.testing.assert_close(seen, torch.where(seen != 0, 2 * still, 0.0))
    assert torch.equal(still, model.predict(model.start, X))


def test_a_copy_for_many_calls_leaves_out_only_while_a_generator_is_given():
    model = FlatModel(nn.Sequential(nn.Dropout(), nn.Linear(64, 3)), "cross-entropy")
    x = torch.ones(2, 64)
    module = model.standalone(x)
    whole = module(x)
    with dropout_enabled(torch.Generator()):
        first, second = module(x), module(x)
    assert not torch.equal(first, whole)
    assert not torch.equal(second, whole)
    assert not torch.equal(first, second)
    assert torch.equal(module(x), whole)
