"""Modules that vmap cannot batch give the results of their twins that it can."""

import logging
from dataclasses import replace

import pytest
import torch
from torch import nn

from dfl_unlearn import (
    AtPeer,
    DpGossip,
    FlatModel,
    ForgetRequest,
    Lamri2026,
    LocalSteps,
    PeerData,
    RngTree,
    SimulationConfig,
    influence,
    simulate,
    unlearn,
)
from dfl_unlearn.models.modules.explicit_generator_dropout import Dropout

CONFIG = SimulationConfig.plain(rounds=2, dtype="float64")
REQUEST = ForgetRequest.samples(1, [0, 2])


class Network(nn.Module):
    def __init__(self, branches, rate=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.branches, self.drop = branches, Dropout(rate)
        self.first, self.last = nn.Linear(4, 5), nn.Linear(5, 3)
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, x):
        hidden = self.drop(self.first(x).tanh()) * self.scale
        if self.branches and hidden.max().item() > 100:
            hidden = hidden / 2
        return self.last(hidden)


def trained(module, config=CONFIG):
    torch.manual_seed(1)
    parts = [(torch.randn(8, 4), torch.arange(8) % 3) for _ in range(4)]
    data = PeerData.from_tensors(parts[:3], test=parts[3])
    return simulate("ring", data, module, config)


def training(**settings):
    return lambda module: trained(module, replace(CONFIG, **settings)).state.params


def unlearning(protocol):
    return lambda module: unlearn(trained(module), REQUEST, protocol).state.params


USES = {
    "peers": training(kernel="vmap"),
    "private": training(trainer=DpGossip(rate=0.5)),
    "ghost": training(kernel="ghost", local=LocalSteps(clip_norm=0.1)),
    "ssd": unlearning(AtPeer(method="ssd")),
    "fisher": unlearning(AtPeer(method="fisher-forgetting")),
    "lamri2026": unlearning(Lamri2026(hops=12)),
    "influence": lambda module: torch.tensor(
        influence(trained(module), 1, mode="exact").norms
    ),
}


@pytest.mark.parametrize("use", USES)
def test_the_loop_gives_the_batched_result_and_says_so_once(use, caplog):
    with caplog.at_level(logging.WARNING):
        expected = USES[use](Network(branches=False))
        assert "vmap" not in caplog.text
        assert torch.allclose(USES[use](Network(branches=True)), expected, atol=1e-9)
    assert caplog.text.count("cannot be batched by vmap") == 1


def test_a_sparse_embedding_is_returned_as_it_was_given():
    module = nn.Sequential(
        nn.Embedding(9, 2, sparse=True), nn.Flatten(), nn.Linear(6, 2)
    )
    parts = [(torch.randint(9, (6, 3)), torch.arange(6) % 2) for _ in range(3)]
    data = PeerData.from_tensors(parts[:2], test=parts[2])
    local = LocalSteps(optimizer="sparseadam")
    run = simulate(
        "complete", data, module, SimulationConfig.plain(rounds=1, local=local)
    )
    assert run.module(0)[0].sparse
    assert not run.module(0)[0].weight.equal(module[0].weight)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["LoraConfig", "LoHaConfig", "IA3Config"])
def test_a_fresh_adapter_leaves_the_base_model_unchanged(kind):
    peft = pytest.importorskip("peft")
    base, inputs = Network(branches=False), torch.randn(5, 4)
    expected = base(inputs)
    options = {"feedforward_modules": []} if kind == "IA3Config" else {}
    config = getattr(peft, kind)(target_modules=["first", "last"], **options)
    adapted = peft.get_peft_model(base, config)
    for parameter in adapted.parameters():
        parameter.data += 0.3 * parameter.requires_grad
    model = FlatModel.from_module(adapted, "cross-entropy", start="fresh")
    fresh = model.init(RngTree(0))
    assert fresh.any()
    assert torch.allclose(model.predict(fresh, inputs), expected, atol=1e-6)
