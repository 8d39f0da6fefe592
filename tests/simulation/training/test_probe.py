"""``kernel="probe"``: timed once, then a run like any other with that kernel."""

from dataclasses import replace

import pytest
from networks import blobs
from torch import nn

from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.simulator import resume, simulate
from dfl_unlearn.simulation.training import kernel_timing

SIZES = [9, 4, 12]
CONFIG = SimulationConfig.plain(rounds=3, kernel="probe", evaluate_every=0)


class Stubborn(nn.Module):
    """Looks at a number, which no batch over peers allows."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(6, 3)

    def forward(self, x):
        return self.layer(x) if float(self.layer.weight.sum()) < 1e9 else x


@pytest.mark.parametrize("kernel", ["stacked", "vmap"])
def test_the_fastest_kernel_makes_the_run_that_it_would_make_by_name(
    kernel, monkeypatch, tmp_path
):
    def seconds(data, model, config):
        return 1.0 if config.kernel == kernel else 2.0

    monkeypatch.setattr(kernel_timing, "_time_kernel", seconds)
    data = blobs(SIZES)
    run = simulate("ring", data, "mlp", CONFIG, folder=tmp_path / "run")
    named = simulate("ring", data, "mlp", replace(CONFIG, kernel=kernel))
    assert run.config.kernel == run.info["arithmetic"]["kernel"] == kernel
    assert run.digest == named.digest
    # What is trained further or again takes the same kernel without measuring.
    monkeypatch.setattr(kernel_timing, "_time_kernel", None)
    longer = resume(tmp_path / "run", config=replace(CONFIG, rounds=5), data=data)
    assert longer.state.round == 5
    assert longer.config.kernel == kernel
    with pytest.raises(InvalidArgumentError, match="must not hold a finished run"):
        simulate("ring", data, "mlp", CONFIG, folder=tmp_path / "run")


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize(
    "fields",
    [
        {"local": LocalSteps(epochs=1.0, batch_size=4, momentum=0.5)},
        {"local": LocalSteps(clip_norm=1.0, batch_size=None)},
        {"trainer": DpGossip(clip_norm=1.0, noise_multiplier=1.0, rate=0.5)},
    ],
)
def test_every_way_to_train_can_be_timed(fields):
    run = simulate("ring", blobs(SIZES), "logistic", replace(CONFIG, **fields))
    assert run.config.kernel in ("stacked", "compiled", "vmap", "loop")
    assert run.state.params.isfinite().all()


def test_a_kernel_that_cannot_run_a_model_is_left_out(monkeypatch):
    time_kernel = kernel_timing._time_kernel

    def seconds(data, model, config):
        time_kernel(data, model, config)
        # vmap runs this model one peer at a time. Any other kernel would win if it ran.
        return {"loop": 1.0, "vmap": 2.0}.get(config.kernel, 0.0)

    monkeypatch.setattr(kernel_timing, "_time_kernel", seconds)
    model = FlatModel.from_module(Stubborn(), "cross-entropy", start="fresh")
    assert simulate("ring", blobs(SIZES), model, CONFIG).config.kernel == "loop"
