"""Options without a declared type, such as Adam's betas, may be lists."""

import pytest

from dfl_unlearn import LocalSteps, SimulationConfig, Sweep, load_run, run_sweep
from dfl_unlearn.errors import ConfigError
from dfl_unlearn.experiment import load_experiment, run_experiment

FILE = """
topology = { use = "ring", n = 3 }
data = { use = "gaussian-classes" }
[training]
converge = false
rounds = 3
local = { optimizer = "adam", optimizer_options = { betas = %s } }
"""


def experiment(tmp_path, betas):
    (tmp_path / "adam.toml").write_text(FILE % betas)
    return load_experiment(tmp_path / "adam.toml")


@pytest.mark.long
def test_a_file_and_a_sweep_of_objects_train_with_the_same_betas(tmp_path):
    options = {"betas": (0.5, 0.6)}
    run, *_ = run_experiment(experiment(tmp_path, "[0.5, 0.6]"), tmp_path)
    stored = load_experiment(run.folder / "config.toml")
    assert stored.training.local.optimizer_options == options
    local = LocalSteps(optimizer="adam", optimizer_options=options)
    base = {
        "topology": {"use": "ring", "n": 3},
        "data": {"use": "gaussian-classes"},
        "training": SimulationConfig.plain(rounds=3, local=local),
    }
    run_sweep(Sweep(base=base, axes={}, seeds=(0,)), tmp_path / "sweep")
    (case,) = (tmp_path / "sweep" / "cases").iterdir()
    assert load_run(case).state.params.equal(run.state.params)


@pytest.mark.parametrize(
    "betas", ["[]", "[0.9]", "[0.9, 2.0]", "[[0.9], 0.9]", '["a", "b"]', "[nan, 0.9]"]
)
def test_an_invalid_list_is_rejected_by_name(tmp_path, betas):
    with pytest.raises(ConfigError, match="betas"):
        experiment(tmp_path, betas)
