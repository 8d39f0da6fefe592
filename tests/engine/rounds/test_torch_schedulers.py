"""A scheduler of torch is followed exactly, or the difference is reported."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

from dfl_unlearn import LocalSteps, PeerData, SimulationConfig, simulate
from dfl_unlearn.errors import InvalidArgumentError

CYCLES = {
    "OneCycleLR": partial(lr_scheduler.OneCycleLR, max_lr=0.3, total_steps=12),
    "CyclicLR": partial(
        lr_scheduler.CyclicLR, base_lr=0.01, max_lr=0.3, step_size_up=4
    ),
}
OPTIMIZERS = {"sgd": partial(torch.optim.SGD, momentum=0.9), "adam": torch.optim.Adam}


@pytest.mark.parametrize("cycle", CYCLES)
@pytest.mark.parametrize(("name", "setting"), [("sgd", "momentum"), ("adam", "betas")])
@pytest.mark.parametrize("chained", [False, True])
def test_a_cycled_momentum_is_refused(cycle, name, setting, chained):
    scheduler = CYCLES[cycle](OPTIMIZERS[name]([torch.zeros(1)], lr=0.1))
    if chained:
        scheduler = lr_scheduler.ChainedScheduler([scheduler])
    with pytest.raises(InvalidArgumentError, match=f"{setting}.*cycle_momentum=False"):
        LocalSteps(optimizer=name).scheduled(scheduler, 12)


@pytest.mark.parametrize("cycle", CYCLES)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_without_the_cycle_of_momentum_training_is_pytorchs(cycle, name):
    torch.manual_seed(0)
    x, y, module = torch.randn(20, 3), torch.arange(20) % 2, nn.Linear(3, 2)
    optimizer = OPTIMIZERS[name](module.parameters(), lr=0.1)
    scheduler = CYCLES[cycle](optimizer, cycle_momentum=False)
    momentum = optimizer.defaults.get("momentum", 0.0)
    local = LocalSteps(optimizer=name, momentum=momentum, batch_size=None)
    config = SimulationConfig.plain(rounds=12, local=local.scheduled(scheduler, 12))
    data = PeerData.from_tensors([(x, y)] * 2, test=(x, y))
    run = simulate("complete", data, module, config)
    for _ in range(12):
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(x), y).backward()
        optimizer.step()
        scheduler.step()
    torch.testing.assert_close(run.module(0).state_dict(), module.state_dict())


def test_groups_of_parameters_with_their_own_settings_are_refused():
    def scheduled(**own):
        groups = [{"params": [torch.zeros(1)]}, {"params": [torch.zeros(1)], **own}]
        scheduler = lr_scheduler.StepLR(torch.optim.SGD(groups, lr=0.1), 2)
        return LocalSteps().scheduled(scheduler, 4)

    with pytest.raises(InvalidArgumentError, match=r"\[0.1, 0.2\].*one group"):
        scheduled(lr=0.2)
    scheduled()
    with pytest.raises(InvalidArgumentError, match="also sets weight_decay"):
        scheduled(weight_decay=0.1)
