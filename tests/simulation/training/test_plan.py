"""The inputs of a training are resolved and validated once."""

from collections import Counter

import pytest

from dfl_unlearn import PeerData, SimulationConfig, Sweep, resume, run_sweep, simulate
from dfl_unlearn.errors import TopologyError
from dfl_unlearn.simulation import simulator
from dfl_unlearn.simulation.training import loop

DATA = PeerData.load("gaussian-classes", peers=4, seed=0)
CONFIG = SimulationConfig.plain(rounds=1)


@pytest.fixture
def calls(monkeypatch):
    """Calls of one compatibility check, the memory check, kernel choice, validation."""
    counts = Counter()

    def count(owner, name, key):
        original = getattr(owner, name)

        def counted(*args, **options):
            counts[key] += 1
            return original(*args, **options)

        monkeypatch.setattr(owner, name, counted)

    count(simulator, simulator.check_topology_schedule.__name__, "checks")
    count(loop, loop.peak_training_memory.__name__, "memory")
    count(loop, loop.with_auto_kernel_resolved.__name__, "kernel")
    count(SimulationConfig, "__post_init__", "config")
    return counts


@pytest.mark.parametrize("stored", [False, True])
def test_simulate_prepares_once(calls, tmp_path, stored):
    simulate("ring", DATA, "logistic", CONFIG, folder=tmp_path if stored else None)
    # Two configurations are derived: one names the kernel, one is the backend's.
    assert calls == {"checks": 1, "memory": 1, "kernel": 1, "config": 2}


def test_resume_prepares_once(calls, tmp_path):
    simulate("ring", DATA, "logistic", CONFIG, folder=tmp_path)
    calls.clear()
    resume(tmp_path, rounds=2)
    # Two more: the stored configuration, and the one with more rounds.
    assert calls == {"memory": 1, "kernel": 1, "config": 4}


def test_a_sweep_case_prepares_once(calls, tmp_path):
    run_sweep(Sweep(base={}, axes={"training.rounds": [1]}), tmp_path / "sweep")
    assert (calls["checks"], calls["memory"], calls["kernel"]) == (1, 1, 1)


def test_invalid_inputs_leave_no_folder(tmp_path):
    ring = simulate("ring", DATA, "logistic", CONFIG).topology
    data = PeerData.load("gaussian-classes", peers=5, seed=0)
    with pytest.raises(TopologyError, match="as many peers as the data"):
        simulate(ring, data, "logistic", CONFIG, folder=tmp_path / "run")
    assert not list(tmp_path.iterdir())
