"""Layers that stay at the peer: the rest is averaged as always."""

import pytest
import torch

from dfl_unlearn import (
    ForgetRequest,
    NewtonFisher,
    PeerData,
    SimulationConfig,
    load_topology,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.personal_layers import unaveraged_layer_slices
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedRequestError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.unlearning.protocols.retrain import Retrain

DATA = PeerData.load("gaussian-classes", peers=5, partition="dirichlet", seed=0)
HEAD = ("3",)  # the second layer of the multilayer perceptron


def trained(rounds=3, **options):
    config = SimulationConfig.plain(
        rounds=rounds,
        dtype="float64",
        local=LocalSteps(batch_size=None),
        block_peers=2,
        **{"local_layers": HEAD, **options},
    )
    return simulate("ring", DATA, "mlp", config)


@pytest.mark.parametrize("form", ["atc", "cta"])
def test_a_round_averages_all_but_the_layers_that_stay(form):
    before = trained(2, trainer=DSgd(form=form))
    model, weights = (
        before.model,
        torch.tensor(load_topology("ring", n=5).weights.toarray()),
    )
    stays = torch.zeros(model.size, dtype=torch.bool)
    for name, segment in model.segments.items():
        if name.startswith(HEAD):
            stays[segment.offset : segment.offset + segment.size] = True
    assert 0 < stays.sum() < model.size

    def gradient(i):
        row = before.state.params[i].clone().requires_grad_()
        loss = model.sample_losses(row, DATA.local(i)).mean()
        (loss + model.l2 / 2 * row.square().sum()).backward()
        return row.grad

    steps = -0.1 * torch.stack([gradient(i) for i in range(5)])
    rows = before.state.params
    mixed = weights @ (rows + steps) if form == "atc" else weights @ rows + steps
    expected = torch.where(stays, rows + steps, mixed)
    torch.testing.assert_close(
        trained(3, trainer=DSgd(form=form)).state.params, expected
    )


def test_a_run_that_is_made_longer_keeps_them(tmp_path):
    whole = trained(5)
    simulate("ring", DATA, "mlp", trained(2).config, folder=tmp_path)
    assert resume(tmp_path, rounds=5).digest == whole.digest


def test_protocols_that_hand_out_one_model_are_refused():
    run, request = trained(), ForgetRequest.samples(1, indices=(0,))
    with pytest.raises(UnsupportedRequestError, match="use retrain or fine-tune"):
        unlearn(run, request, NewtonFisher(damping=1.0))
    outcome = unlearn(run, request, Retrain())
    heads = outcome.state.params[:, -1]
    assert len(heads.unique()) == 5


@pytest.mark.parametrize(
    ("layers", "words"),
    [(("head",), r"'head'; the model has 1\.weight"), (("",), "got all of them")],
)
def test_names_that_do_not_fit_are_refused(layers, words):
    with pytest.raises(InvalidArgumentError, match=words):
        trained(local_layers=layers)


@pytest.mark.parametrize("name", ["1", "1.", "1.weight"])
def test_layer_1_is_not_layer_10(name):
    layers = [torch.nn.Linear(2, 2, bias=False) for _ in range(12)]
    model = FlatModel.from_module(torch.nn.Sequential(*layers), "cross-entropy")
    assert unaveraged_layer_slices(
        model, SimulationConfig.plain(local_layers=(name,))
    ) == [slice(4, 8)]
