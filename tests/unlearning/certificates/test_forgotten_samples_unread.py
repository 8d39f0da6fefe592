"""Training after a request never passes a forgotten sample to the module."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from dfl_unlearn import (
    FlatModel,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    continue_training,
    simulate,
    unlearn,
)
from dfl_unlearn.data.batch import TensorBatch

SOME, PEER = ForgetRequest.samples(1, [0, 2, 4]), ForgetRequest.whole_peer(0)


def samples():
    x = torch.rand(16, 4, generator=torch.Generator().manual_seed(0)) + 0.5
    parts = zip(
        x.split([4, 5, 7]), (torch.arange(16) % 2).split([4, 5, 7]), strict=True
    )
    peers = list(parts)
    return PeerData.from_tensors(peers, test=peers[2], num_classes=2)


def with_other_forget_set(data, request, value):
    gone = torch.from_numpy(request.resolve(data).mask(data))
    inputs, labels = data.store.inputs.clone(), data.store.labels.clone()
    inputs[gone], labels[gone] = value, 1 - labels[gone]
    return replace(data, store=TensorBatch(inputs, labels))


class MixingInTraining(nn.Module):
    def __init__(self):
        super().__init__()
        self.drop, self.out = nn.Dropout(0.1), nn.Linear(4, 2)

    def forward(self, x):
        return self.out(self.drop(x - x.mean(0) if self.training else x))


class MixingBehindZeroGate(nn.Module):
    def __init__(self):
        super().__init__()
        self.gate, self.out = nn.Parameter(torch.zeros(1)), nn.Linear(4, 2)

    def forward(self, x):
        return self.out(x + self.gate * x.roll(1, 0))


class Logarithm(nn.Linear):
    """Not finite at 0 and below, where a weight of 0 does not help."""

    def forward(self, x):
        return super().forward(x.log())


@pytest.mark.matrix(every=3)
@pytest.mark.parametrize("request_", [SOME, PEER], ids=["samples", "peer"])
@pytest.mark.parametrize(
    ("module", "kernel", "batch_size", "value"),
    [
        (MixingInTraining(), "loop", 3, 3.0),
        (MixingBehindZeroGate(), "loop", None, 3.0),
        pytest.param(MixingBehindZeroGate(), "vmap", 3, 3.0, marks=pytest.mark.long),
        (Logarithm(4, 2), "loop", 3, -1.0),
    ],
)
def test_the_forgotten_values_change_no_bit(
    module, kernel, batch_size, value, request_
):
    model = FlatModel.from_module(module, "cross-entropy", saw="no_data")
    local = LocalSteps(batch_size=batch_size, epochs=1)
    config = SimulationConfig.plain(rounds=3, kernel=kernel, local=local)
    run = simulate("ring", samples(), model, config)
    other = run.replaced(data=with_other_forget_set(run.data, request_, value))
    one, two = (unlearn(each, request_, "retrain") for each in (run, other))
    assert one.certificate.status == "exact"
    assert torch.equal(one.state.params, two.state.params)
    later = [
        continue_training(each, each.data.without(request_), one.state, 2)[0].params
        for each in (run, other)
    ]
    assert torch.equal(*later)


def test_a_substitute_comes_from_the_same_peer_if_it_has_one():
    data = samples()
    assert data.with_forgotten_replaced() is data
    found = data.without(SOME).without(PEER).with_forgotten_replaced().store
    index = [5, 5, 5, 5, 5, 5, 5, 7, 5, *range(9, 16)]
    assert torch.equal(found.inputs, data.store.inputs[index])
    assert torch.equal(found.labels, data.store.labels[index])
    last = data.without(ForgetRequest.samples(2, [0, 6])).with_forgotten_replaced()
    assert torch.equal(last.store.inputs[[9, 15]], data.store.inputs[[10, 10]])
