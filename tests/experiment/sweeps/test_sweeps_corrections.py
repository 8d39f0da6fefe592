"""Cases that differ only in their noise solve once, and lose nothing by that."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
from file_faults import watched
from sweep_base import forgetting

from dfl_unlearn import ForgetRequest, NewtonFisher, PeerData, load_run, unlearn
from dfl_unlearn.data.datasets import datasets
from dfl_unlearn.data.reuse import reusing_data
from dfl_unlearn.experiment.sweeps import Sweep, failed_cases, run_sweep
from dfl_unlearn.reporting.results.sweep_view import SweepView
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.training.pausable_stopwatch import add_cached_work_seconds
from dfl_unlearn.simulation.training_cache.shared_corrections import sharing_corrections
from dfl_unlearn.simulation.training_cache.shared_training_index import TrainingIndex
from dfl_unlearn.unlearning.protocols.newton import shared_solve
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome, load_outcomes

pytestmark = pytest.mark.long

MLP = {"model": {"use": "mlp", "hidden": [4]}}
LOSSY = {"rounds": 3, "faults": {"models": [{"use": "message-loss", "p": 0.2}]}}
HOUR = 3600


@pytest.fixture
def solves(monkeypatch):
    """The protocol of each solve in this process; each seems to take an hour."""
    protocols, solve = [], shared_solve.correct_mean_model

    def counted(protocol, *args, **more):
        protocols.append(protocol)
        add_cached_work_seconds(HOUR)
        return solve(protocol, *args, **more)

    monkeypatch.setattr(shared_solve, "correct_mean_model", counted)
    return protocols


def swept(folder, epsilons=(1, 2), base=None, settings=None, **options):
    protocol = {"use": "newton-fisher", **(settings or {})}
    base = forgetting(unlearning=[protocol], **(base or {}))
    axes = {"unlearning.0.epsilon": list(epsilons)}
    run_sweep(Sweep(base=base, axes=axes), folder, **options)
    assert failed_cases(folder) == {}
    return [case.folder for case in SweepView.open(folder).cases]


def results(case):
    """All that the attempt released, claimed, charged, sent and counted."""
    (attempt,) = case.glob("outcomes/*")
    files = {file.name: file.read_bytes() for file in attempt.iterdir()}
    outcome = json.loads(files.pop("outcome.json"))
    del outcome["cost"]["wall_seconds"]
    return files, outcome, (case / "tables/peers.csv").read_bytes()


def stored(case):
    return sorted(case.glob("corrections/*"))


@pytest.mark.matrix(every=4)
@pytest.mark.parametrize(
    ("base", "settings"),
    [
        ({}, {}),
        ({}, {"solver": "newton"}),
        ({}, {"scope": "view_joint"}),
        ({}, {"curvature": "kfac", "residual_cap": 5.0}),
        ({}, {"assume_stationary": True}),
        ({"training": LOSSY}, {}),
        (MLP, {}),
        (MLP, {"curvature": "diag_fisher", "damping": 1.0}),
    ],
)
def test_cases_solve_once_with_the_results_and_cost_of_their_own_solve(
    tmp_path, solves, base, settings
):
    first, second = swept(tmp_path / "shared", (1, 2), base, settings)
    assert len(solves) == 1
    (alone,) = swept(tmp_path / "alone", [2], base, settings, share=False)
    assert (len(solves), stored(alone)) == (2, [])
    assert results(second) == results(alone)
    outcomes = [load_outcomes(load_run(case))[0] for case in (first, second)]
    assert all(HOUR < outcome.cost.wall_seconds < 2 * HOUR for outcome in outcomes)
    one, other = ({e.stream for e in o.ledger.entries} for o in outcomes)
    assert one
    assert one.isdisjoint(other)
    assert [file.stat().st_mode & 0o077 for file in stored(second)] == [0, 0]


def test_workers_wait_for_the_one_that_solves(tmp_path):
    first, second = swept(tmp_path / "shared", jobs=2)
    assert stored(first)[1].samefile(stored(second)[1])
    assert results(second) == results(swept(tmp_path / "alone", [2], share=False)[0])


def test_a_resumed_sweep_does_not_solve_again(tmp_path, solves):
    swept(tmp_path / "a", [1])
    shutil.rmtree(swept(tmp_path / "a", [1, 2])[0])
    swept(tmp_path / "a", [1, 2, 3])
    assert len(solves) == 1


def test_a_correction_is_not_used_for_other_inputs(tmp_path, solves):
    request = {"kind": "samples", "peer": 1, "fraction": 0.25}
    bases = [
        {},
        {"forget": [request | {"fraction": 0.5}]},
        {"forget": [request | {"normalization": "fixed"}]},
        {"forget": [request | {"request_id": "other"}]},
        {"data": {"use": "gaussian-classes", "seed": 1}},
        {"model": {"use": "logistic", "l2": 0.5}},
        {"training": {"converge": False, "rounds": 4}},
        {"topology": {"use": "star", "n": 4}},
    ]
    for k, base in enumerate(bases):
        swept(tmp_path / str(k), [1], base)
        assert len(solves) == k + 1


def test_only_settings_of_the_noise_and_the_recovery_share(tmp_path, solves):
    (case,) = swept(tmp_path / "a", [1])
    run = load_run(case)
    request = load_outcomes(run)[0].request
    index = TrainingIndex(cases=str(case.parent), occasion="")
    same = {"epsilon": 3, "delta": 1e-6, "recovery_rounds": 0}
    other = {
        "residual_cap": 0.01,
        "damping": 1e-6,
        "newton_steps": 2,
        "newton_steps_max": 9,
        "solver": "newton",
        "assume_stationary": True,
        "scope": "view",
    }
    moved = run.replaced(state=replace(run.state, params=run.state.params / 2))
    with sharing_corrections(case, index):
        unlearn(run, request, NewtonFisher(**same))
        assert len(solves) == 1
        for name, value in other.items():
            unlearn(run, request, NewtonFisher(**{name: value}))
        unlearn(moved, request, NewtonFisher())
    assert len(solves) == 1 + len(other) + 1
    unlearn(run, request, NewtonFisher())  # only a sweep shares
    assert len(solves) == 1 + len(other) + 2


def test_with_secure_noise_nothing_is_stored(tmp_path, solves):
    cases = swept(tmp_path / "a", settings={"noise_mode": "secure"})
    assert len(solves) == 2
    assert all(load_outcomes(load_run(case)) and not stored(case) for case in cases)


def other_tensor(case, entry, tensors):
    content = tensors.read_bytes()
    RunFolder(case).write_bytes(f"corrections/{tensors.name}", content[:-4] + b"1234")


def lower_cost(case, entry, tensors):
    content = json.loads(entry.read_text())
    content["result"]["calls"].pop()
    entry.write_text(json.dumps(content))


@pytest.mark.matrix(every=2)
@pytest.mark.parametrize(
    "damage",
    [
        other_tensor,
        lower_cost,
        lambda case, entry, tensors: entry.write_text("[]"),
        lambda case, entry, tensors: tensors.unlink(),
    ],
)
def test_a_damaged_correction_is_solved_again(tmp_path, solves, damage):
    first, second = swept(tmp_path / "a")
    expected = results(second)
    shutil.rmtree(second)
    damage(first, *stored(first))
    assert results(swept(tmp_path / "a")[1]) == expected
    assert len(solves) == 2


@pytest.mark.parametrize("keep", [False, True])
def test_a_commit_or_erase_deletes_the_correction(tmp_path, keep):
    (case,) = swept(tmp_path / "a", [1])
    entry, tensors = stored(case)
    theta = RunFolder(case).read_tensors(f"corrections/{tensors.name}")["theta"]
    secrets = json.loads(entry.read_text())["digest"].encode(), theta.numpy().tobytes()
    run = commit_outcome(load_outcomes(load_run(case))[0], keep_checkpoints=keep)
    assert bool(stored(case)) == keep
    assert "corrections" in run.erase().deleted
    contents = [file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()]
    assert not any(secret in content for secret in secrets for content in contents)


@pytest.mark.parametrize("step", [5, pytest.param(1, marks=pytest.mark.chaos)])
def test_a_case_that_is_killed_while_it_stores_a_correction_goes_on(tmp_path, step):
    sweep, left, copying = tmp_path / "a" / "sweep", [], []

    def keep_what_a_kill_leaves(*operation):
        begun = any(sweep.glob("cases/*/corrections"))
        ended = any(sweep.glob("cases/*/outcomes/*/outcome.json"))
        if begun and not ended and not copying:
            copying.append(True)
            left.append(shutil.copytree(sweep, tmp_path / str(len(left)) / "sweep"))
            copying.clear()

    with watched(keep_what_a_kill_leaves):
        cases = swept(sweep)
    assert len(left) > 10
    for killed in left[::step]:
        assert list(map(results, swept(killed))) == list(map(results, cases))


def test_a_dataset_is_read_once_in_a_block_and_again_after_it(tmp_path):
    def load(value):
        rows = np.full((40, 2), value, dtype=np.float32)
        labels = np.arange(40) % 2
        np.savez(tmp_path / "x.npz", inputs=rows, labels=labels)
        dataset = datasets.build("arrays", file=str(tmp_path / "x.npz"))
        return float(dataset.train.inputs[0, 0])

    with reusing_data():
        assert (load(1), load(2)) == (1, 1)
        assert len(datasets.build("digits", rows=5).train) == 5
        assert len(datasets.build("digits", rows=6).train) == 6
    assert load(3) == 3


def test_fingerprints_are_the_same_in_a_block_and_follow_changes():
    one, other = (PeerData.load("digits", peers=4, seed=seed) for seed in (0, 1))
    datas = one, one, one.without(ForgetRequest.whole_peer(1).resolve(one)), other, one
    expected = [data.fingerprint() for data in datas]
    with reusing_data():
        assert [data.fingerprint() for data in datas] == expected
        one.store.inputs[0] += 1
        changed = one.fingerprint()
    assert changed == one.fingerprint() != expected[0]


def test_cases_share_the_samples_of_a_split_and_of_no_other():
    with reusing_data():
        one, same, other = (PeerData.load("digits", peers=3, seed=s) for s in (0, 0, 1))
    assert one.store.inputs is same.store.inputs
    assert other.fingerprint() == PeerData.load("digits", peers=3, seed=1).fingerprint()
