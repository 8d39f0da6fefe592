"""Images with their channels last: the same steps, of which no module takes notice."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn import functional

from dfl_unlearn import LocalSteps, PeerData, SimulationConfig, resume, simulate
from dfl_unlearn.engine.kernels import selection
from dfl_unlearn.engine.kernels.loops import channels_last
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.training import kernel_timing

DATA = PeerData.load("digits", peers=4, seed=0)
LARGE = SimulationConfig.plain(rounds=2, local=LocalSteps(steps=16, batch_size=4))


class Net(nn.Module):
    def __init__(self, between=lambda x: x, *, pooled=True, groups=1):
        super().__init__()
        self.between, self.pooled = between, pooled
        self.first, self.slope = nn.Conv2d(1, 4, 3, padding=1), nn.PReLU(4)
        self.second = nn.Conv2d(4, 4, 3, padding=2, dilation=2, groups=groups)
        self.drop, self.last = nn.Dropout(0.2), nn.Linear(64, 10)

    def forward(self, x):
        x = self.drop(self.slope(self.between(self.first(x.view(-1, 1, 8, 8)))))
        pool = functional.max_pool2d if self.pooled else functional.avg_pool2d
        return self.last(pool(self.second(x), 3, 2, 1).view(len(x), -1))


def model_of(*given, **named):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return FlatModel(Net(*given, **named), "cross-entropy")


def through_a_view(x):
    x.view(len(x), -1).mul_(2)
    return x


@pytest.mark.parametrize(("dtype", "apart"), [("float32", 1e-5), ("float64", 1e-12)])
@pytest.mark.parametrize("groups", [1, 4])
def test_steps_and_masks_are_those_of_the_loop(dtype, apart, groups):
    config = replace(LARGE, dtype=dtype, local=LocalSteps(steps=2, batch_size=5))
    ours, theirs = (
        simulate("ring", DATA, model_of(groups=groups), replace(config, kernel=kernel))
        for kernel in ("channels-last", "loop")
    )
    torch.testing.assert_close(
        ours.state.params, theirs.state.params, rtol=0, atol=apart
    )


def test_an_image_of_one_channel_comes_out_channels_last():
    with channels_last._ChannelsLastMode():
        found = nn.Conv2d(1, 4, 3)(torch.ones(2, 1, 8, 8))
    assert found.stride() == (144, 1, 24, 4)


@pytest.mark.parametrize(
    ("model", "kernel"),
    [
        (model_of(), "channels-last"),
        (model_of(pooled=False, groups=2), "channels-last"),
        (model_of(pooled=False), "loop"),
        (model_of(through_a_view), "loop"),
        (model_of(lambda x: x.as_strided(x.shape, (256, 64, 8, 1))), "loop"),
    ],
)
def test_auto_takes_it_where_it_gains_and_the_module_does_not_notice(model, kernel):
    assert selection.with_auto_kernel_resolved(DATA, model, LARGE).kernel == kernel


def test_choosing_leaves_the_global_generator_alone():
    before = torch.get_rng_state()
    selection.with_auto_kernel_resolved(DATA, model_of(), LARGE)
    assert torch.equal(before, torch.get_rng_state())


def test_a_run_that_auto_began_goes_on_with_the_digest_of_a_named_one(tmp_path):
    named = simulate("ring", DATA, model_of(), replace(LARGE, kernel="channels-last"))
    first = replace(LARGE, rounds=1)
    simulate("ring", DATA, model_of(), first, folder=tmp_path / "run")
    run = resume(tmp_path / "run", rounds=2, model=model_of())
    assert run.info["arithmetic"]["kernel"] == "channels-last"
    assert run.digest == named.digest


def test_a_model_without_convolutions_is_refused():
    with pytest.raises(UnsupportedModelError, match=r"Conv2d, got 'channels-last'"):
        simulate("ring", DATA, "mlp", replace(LARGE, kernel="channels-last"))


def test_a_module_that_would_notice_is_refused_by_name_and_left_out_by_probe(
    monkeypatch,
):
    with pytest.raises(UnsupportedModelError, match="writes into a view"):
        simulate(
            "ring",
            DATA,
            model_of(through_a_view),
            replace(LARGE, kernel="channels-last"),
        )
    monkeypatch.setattr(
        kernel_timing,
        "_time_kernel",
        lambda *given: given[-1].kernel != "channels-last",
    )
    config = replace(LARGE, kernel="probe")
    assert (
        kernel_timing.with_fastest_kernel(DATA, model_of(), config).kernel
        == "channels-last"
    )
    assert (
        kernel_timing.with_fastest_kernel(DATA, model_of(through_a_view), config).kernel
        == "loop"
    )


def test_a_module_that_fails_in_the_trial_stays_in_the_loop():
    def between(x):
        if not x.is_contiguous():
            raise ValueError("another order")
        return x

    assert (
        selection.with_auto_kernel_resolved(DATA, model_of(between), LARGE).kernel
        == "loop"
    )
    with pytest.raises(UnsupportedModelError, match="another order"):
        selection.with_auto_kernel_resolved(
            DATA, model_of(between), replace(LARGE, kernel="channels-last")
        )
