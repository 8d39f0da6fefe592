"""Networks that change, in files, folders, resumes and sweeps."""

import json
from dataclasses import dataclass, replace

import pytest
from networks import ring_and_star

from dfl_unlearn import (
    PeerData,
    SimulationConfig,
    Sweep,
    failed_cases,
    load_run,
    resume,
    run_sweep,
    simulate,
)
from dfl_unlearn.engine.failures.plan import FaultPlan, MessageLoss
from dfl_unlearn.engine.trainers.gradient_tracking import GradientTracking
from dfl_unlearn.errors import DflUnlearnError, InvalidArgumentError
from dfl_unlearn.experiment import load_experiment, run_experiment
from dfl_unlearn.topology.schedules import schedules
from dfl_unlearn.topology.time_varying.base import ChangingNetwork
from dfl_unlearn.topology.time_varying.explicit_sequence import ListedNetworks

DATA = PeerData.load("gaussian-classes", peers=6)
NAMES = sorted(set(schedules) - {"constant", "sequence", "listed"})
SCHEDULES = {name: schedules.build(name) for name in NAMES} | {
    "sequence": ring_and_star(6),
    "function": ListedNetworks.of(lambda t: [(t % 6, (t + 1) % 6)], 7),
}


def trained(schedule, rounds=3, folder=None, **fields):
    config = SimulationConfig.plain(rounds=rounds, schedule=schedule, **fields)
    return simulate("ring", DATA, "logistic", config, folder=folder)


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_resumed_run_has_the_bits_of_a_whole_one(name, tmp_path):
    faults = FaultPlan(models=(MessageLoss(p=0.2),), weight_policy="self")
    config = SimulationConfig.plain(
        rounds=7, seed=5, schedule=SCHEDULES[name], faults=faults
    )
    simulate("ring", DATA, "logistic", replace(config, rounds=3), folder=tmp_path)
    resume(tmp_path, rounds=5)
    whole = simulate("ring", DATA, "logistic", config)
    assert resume(tmp_path, config=config).digest == whole.digest
    assert whole.digest != trained(None, 7, seed=5, faults=faults).digest


def test_a_function_is_asked_once_a_round_and_its_folder_needs_no_code(
    tmp_path, caplog
):
    asked = []

    def function(t):
        asked.append(t)
        return [(t, t + 1)]

    assert "on the schedule listed" in str(trained(function, folder=tmp_path))
    assert asked == [0, 1, 2]
    assert "6 peers into 3 components" in caplog.text
    with pytest.raises(InvalidArgumentError, match=r"at most the 3 .*rounds=4"):
        resume(tmp_path, rounds=4)
    assert load_run(tmp_path).schedule.at(2).edges.tolist() == [[2, 3]]


def test_a_registered_class_is_stored_by_name_and_never_imported(tmp_path, monkeypatch):
    @dataclass(frozen=True, kw_only=True)
    class Visits(ChangingNetwork):
        hubs: tuple[int, ...] = (0,)

        def network(self, t):
            return [(hub, t % self.n) for hub in self.hubs]

    with monkeypatch.context() as patch:
        patch.setattr(schedules, "_entries", dict(schedules._entries))
        patch.setattr(schedules, "_names", {})
        schedules.register("visits")(Visits)
        trained(Visits(hubs=(1, 2)), folder=tmp_path)
        assert (
            resume(tmp_path, rounds=6).digest == trained(Visits(hubs=(1, 2)), 6).digest
        )
    stored = json.loads((tmp_path / "manifest.json").read_text())["training"]
    assert stored["schedule"] == {"use": "visits", "n": 6, "hubs": [1, 2]}
    with pytest.raises(DflUnlearnError, match="'visits' is not registered"):
        load_run(tmp_path)


def test_gradient_tracking_warns_of_networks_that_move_the_mean(caplog):
    trained(SCHEDULES["epidemic-local"], trainer=GradientTracking())
    assert "got gradient-tracking; use d-sgd or push-sum" in caplog.text


@pytest.mark.long
@pytest.mark.parametrize(
    "table", ['use = "random-matching"', 'use = "listed", networks = ["0-1", "1-2"]']
)
def test_the_file_that_a_run_leaves_repeats_it(table, tmp_path):
    (tmp_path / "a.toml").write_text(
        'seed = 2\ntopology = { use = "path", n = 3 }\n'
        'data = { use = "gaussian-classes" }\nreport = { figures = [], html = false }\n'
        f"[training]\nconverge = false\nrounds = 4\nschedule = {{ {table} }}\n"
    )
    run, _, _ = run_experiment(load_experiment(tmp_path / "a.toml"), tmp_path / "one")
    again = load_experiment(next(tmp_path.glob("one/*/config.toml")))
    assert run_experiment(again, tmp_path / "two")[0].digest == run.digest
    assert len(run.schedule.at(0).edges) == 1


@pytest.mark.long
def test_a_sweep_goes_over_schedules_and_numbers_of_peers(tmp_path):
    sweep = Sweep(
        base={
            "topology": {"use": "ring", "n": 6},
            "data": {"use": "gaussian-classes"},
            "training": {
                "converge": False,
                "rounds": 3,
                "schedule": {"use": "mobility"},
            },
            "forget": [{"kind": "peer", "peer": 1}],
            "unlearning": [{"use": "fine-tune", "rounds": 2}],
            "evaluation": {"metrics": ["test-accuracy"]},
        },
        axes={
            "training.schedule.use": ["epidemic-local", "base-graph"],
            "topology.n": [5, 6],
        },
        seeds=(1,),
    )
    assert len(run_sweep(sweep, tmp_path / "s")) >= 4
    assert not failed_cases(tmp_path / "s")
