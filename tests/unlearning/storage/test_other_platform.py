"""Run folders that another processor wrote: rounding is accepted, nothing else is."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs

from dfl_unlearn import (
    ExecutionConfig,
    ForgetRequest,
    LocalSteps,
    PeerData,
    RecordPlan,
    SimulationConfig,
    influence,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.accounting.mechanisms import GaussianMechanism
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.extractors import random_features, with_features
from dfl_unlearn.errors import ReplayDivergedError, StoreCorruptError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.folder import cross_platform_tolerance
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.training import loop
from dfl_unlearn.simulation.training.curvature_statistics import Statistics
from dfl_unlearn.unlearning.protocols.fine_tune import FineTune
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests

pytestmark = pytest.mark.long

DATA = blobs([12, 7, 9, 10])
CONFIG = SimulationConfig.plain(
    rounds=6, local=LocalSteps(batch_size=5), evaluate_every=2
)
REQUEST = ForgetRequest.samples(peer=1, indices=[0, 4])
LATER = ForgetRequest.samples(peer=2, indices=[3])
ATTEMPT = "outcomes/r0.newton-fisher"
ROUNDING = 1e-6


@contextmanager
def elsewhere(*, start=ROUNDING, noise=ROUNDING, features=ROUNDING, named=True):
    """Act as a platform whose results are off by these relative amounts.

    It also gives every third principal component the opposite sign.
    """
    initial, normal = loop.initial_state, RngTree.normal
    whiten, fourier = (
        with_features._whitening_matrix,
        random_features.random_fourier_map,
    )

    def initial_state(*args):
        state = initial(*args)
        return replace(state, params=state.params * (1 + start))

    def whitening_matrix(*args):
        found = whiten(*args)
        found[:, ::3] *= -1
        return found

    def random_fourier_map(*args):
        network = fourier(*args)
        return lambda rows: network(rows.double() * (1 + features))

    def unit_noise(self, shape, purpose, **key):
        found = normal(self, shape, purpose, **key)
        return found * (1 + noise) if purpose == "unlearn-noise" else found

    with pytest.MonkeyPatch.context() as patch:
        if named:
            patch.setattr(
                cross_platform_tolerance, "processor_and_libraries", lambda: ["another"]
            )
        patch.setattr(loop, "initial_state", initial_state)
        patch.setattr(RngTree, "normal", unit_noise)
        patch.setattr(with_features, "_whitening_matrix", whitening_matrix)
        patch.setattr(random_features, "random_fourier_map", random_fourier_map)
        yield


def edit(place, change):
    known = json.loads(place.read_text())
    change(known)
    place.write_text(json.dumps(known))


def as_released(folder):
    """Remove what the released versions did not store."""

    def strip(manifest):
        del manifest["info"]["platforms"]
        manifest["data"].pop("transform", None)
        manifest["data"].pop("source_fingerprint", None)

    edit(folder / "manifest.json", strip)
    for place in folder.glob("outcomes/*/attempt.json"):
        edit(place, lambda attempt: attempt.pop("platforms"))
    for name in ("feature-transform.*", "state-sketch.json", "released-*"):
        for place in folder.rglob(name):
            place.unlink()


def trained(folder, config=CONFIG):
    return simulate("ring", DATA, "logistic", config, folder=folder)


def commit(run, protocol="newton-fisher", request=REQUEST, **options):
    return commit_outcome(unlearn(run, request, protocol, folder=run.folder), **options)


def restored(folder, data=DATA):
    (folder / "state/final.safetensors").unlink()
    return resume_and_replay_requests(folder, data=data)


def said(caplog):
    return sum("instead of bitwise" in record.getMessage() for record in caplog.records)


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)


# --- replays of training ------------------------------------------------------------

REPLAYS = {
    "exact": lambda run: influence(run, 1, mode="exact"),
    "leave_out": lambda run: influence(run, 1, mode="leave_out"),
    "fed-eraser": lambda run: unlearn(run, ForgetRequest.whole_peer(1), "fed-eraser"),
    "fed-recovery": lambda run: unlearn(
        run, ForgetRequest.whole_peer(1), "fed-recovery"
    ),
}


def moved(run, by):
    return replace(run, state=replace(run.state, params=run.state.params * (1 + by)))


@pytest.mark.parametrize("use", REPLAYS.values(), ids=REPLAYS)
def test_a_replay_may_differ_by_rounding_only_on_another_platform(
    tmp_path, caplog, use
):
    trained(tmp_path)
    run = load_run(tmp_path, data=DATA)
    with pytest.raises(ReplayDivergedError, match="after round 6, got"):
        use(moved(run, ROUNDING))
    with elsewhere():
        use(run)
        assert said(caplog) == 0
        use(moved(run, ROUNDING))
        use(moved(run, ROUNDING))
        with pytest.raises(ReplayDivergedError, match=r"to within 0\.0001 of its norm"):
            use(moved(run, 1e-3))
    assert said(caplog) == 1


def test_a_run_that_two_platforms_trained_is_bitwise_on_neither(tmp_path):
    trained(tmp_path)
    with elsewhere():
        resume(tmp_path, data=DATA, rounds=8)
        REPLAYS["exact"](moved(load_run(tmp_path, data=DATA), ROUNDING))
    REPLAYS["leave_out"](moved(load_run(tmp_path, data=DATA), ROUNDING))
    with pytest.raises(ReplayDivergedError, match=r"to within 0\.0001 of its norm"):
        REPLAYS["leave_out"](moved(load_run(tmp_path, data=DATA), 1e-3))


# --- lost states --------------------------------------------------------------------


def test_committed_requests_are_restored(tmp_path, caplog):
    with elsewhere():
        commit(trained(tmp_path))
        run = commit(resume(tmp_path, data=DATA, rounds=10), FineTune(rounds=2), LATER)
    ledger = (tmp_path / "ledger.jsonl").read_bytes()
    again = restored(tmp_path)
    assert not torch.equal(again.state.params, run.state.params)
    assert_close(again.state.params, run.state.params)
    assert (tmp_path / "ledger.jsonl").read_bytes() == ledger
    assert said(caplog) == 1
    assert load_run(tmp_path, data=DATA).digest == again.digest


def test_a_restored_state_has_the_stored_release(tmp_path):
    with elsewhere():
        run = commit(trained(tmp_path), NewtonFisher(recovery_rounds=0))
    assert torch.equal(restored(tmp_path).state.params, run.state.params)


def test_curvature_statistics_belong_to_the_restored_state(tmp_path):
    record = RecordPlan(parts=RecordPlan().parts | {"curvature"})
    with elsewhere():
        run = commit(
            trained(tmp_path, replace(CONFIG, record=record)), "one-shot-newton"
        )
    assert Statistics.find_for_run(run) is not None
    for place in tmp_path.rglob("released-*"):
        place.unlink()
    assert not torch.equal(restored(tmp_path).state.params, run.state.params)
    assert Statistics.find_for_run(load_run(tmp_path, data=DATA)) is not None


def test_a_state_that_differs_by_more_is_not_restored(tmp_path):
    with elsewhere(start=0.1):
        commit(trained(tmp_path), FineTune(rounds=2))
    with pytest.raises(ReplayDivergedError, match="r0: the result must be within"):
        restored(tmp_path)
    assert not (tmp_path / "state/final.safetensors").exists()


def test_without_its_sketch_a_result_with_other_bits_is_not_restored(tmp_path):
    with elsewhere():
        commit(trained(tmp_path), "at-peer")
    (tmp_path / "outcomes/r0.at-peer/state-sketch.json").unlink()
    (tmp_path / "state/final.safetensors").unlink()
    before = {x: x.read_bytes() for x in tmp_path.rglob("*") if x.is_file()}
    with pytest.raises(ReplayDivergedError, match="has no sketch"):
        resume_and_replay_requests(tmp_path, data=DATA)
    assert {x: x.read_bytes() for x in tmp_path.rglob("*") if x.is_file()} == before


def test_the_sketch_must_be_that_of_the_committed_state(tmp_path):
    with elsewhere():
        commit(trained(tmp_path), FineTune(rounds=2))
    edit(tmp_path / "manifest.json", lambda m: m["committed"][0].update(state="0" * 64))
    with pytest.raises(StoreCorruptError, match="sketch of another state"):
        restored(tmp_path)


def test_a_commit_keeps_only_values_that_its_certificate_covers(tmp_path):
    def kept():
        names = ("released-*", "state-sketch.json")
        found = (place for name in names for place in tmp_path.rglob(name))
        return {f"{place.parent.name[:2]} {place.name[:5]}" for place in found}

    run = commit(trained(tmp_path / "joint"))
    assert kept() == {"r0 relea", "r0 state"}
    commit(run, request=LATER)  # the first release depends on this forget set
    assert kept() == {"r1 relea", "r1 state"}
    # With this scope, the release and a final model give away the model before it.
    commit(trained(tmp_path / "alone"), NewtonFisher(scope="release"))
    assert kept() == {"r1 relea", "r1 state", "r0 state"}


# --- interrupted attempts -----------------------------------------------------------


def interrupted(folder, **off):
    with elsewhere(**off):
        outcome = unlearn(trained(folder), REQUEST, "newton-fisher", folder=folder)
    (folder / ATTEMPT / "outcome.json").unlink()
    return outcome


def continued(folder):
    return unlearn(load_run(folder, data=DATA), REQUEST, "newton-fisher", folder=folder)


def test_an_interrupted_attempt_sends_its_stored_release(tmp_path):
    first = interrupted(tmp_path)
    names = ("ledger.jsonl", "releases.jsonl", "released-0.safetensors")
    before = [(tmp_path / ATTEMPT / name).read_bytes() for name in names]
    assert torch.equal(continued(tmp_path).state.params, first.state.params)
    assert [(tmp_path / ATTEMPT / name).read_bytes() for name in names] == before
    assert len(list(tmp_path.glob("outcomes/*"))) == 1


def test_a_repeated_attempt_sends_the_first_one_s_release(tmp_path):
    with elsewhere():
        run = trained(tmp_path, replace(CONFIG, seed=0))  # a secret would branch
        first = unlearn(run, REQUEST, "newton-fisher", folder=tmp_path)
    again = continued(tmp_path)
    assert again.ledger.path != first.ledger.path
    assert torch.equal(again.state.params, first.state.params)


def test_a_release_that_differs_by_more_or_was_changed_is_not_sent(tmp_path):
    interrupted(tmp_path, noise=0.1)
    with pytest.raises(ReplayDivergedError, match=r"within 0\.0001 of the stored"):
        continued(tmp_path)
    place = tmp_path / ATTEMPT / "released-0.safetensors"
    content = bytearray(place.read_bytes())
    content[-4] ^= 1
    place.write_bytes(content)
    with pytest.raises(StoreCorruptError, match="the file was changed"):
        continued(tmp_path)


def test_a_ledger_keeps_its_stored_entry_if_a_cost_is_rounded_differently(tmp_path):
    def charge(ledger, by, observer="public"):
        cost = GaussianMechanism(noise_std=0.4 * (1 + by), sensitivity=0.05)
        ledger.charge("r0", ("peer:1", "peer:2"), (observer,), cost)
        ledger.commit("r0")
        return ledger

    place = tmp_path / "ledger.jsonl"
    first = charge(PrivacyLedger(path=place), 0)
    again = charge(PrivacyLedger().again(place, bitwise=False), 1e-12)
    assert (again.head, again.entries) == (first.head, first.entries)
    assert charge(first.rewound(0, bitwise=False), 1e-12).head == first.head
    for bitwise, *how in [(True, 1e-12), (False, 1e-4), (False, 1e-12, "peer:0")]:
        with pytest.raises(ReplayDivergedError, match="must match the entry"):
            charge(first.rewound(0, bitwise=bitwise), *how)


# --- features -----------------------------------------------------------------------


def raw():
    return PeerData.load("gaussian-classes", peers=4, dataset_options={"per_class": 40})


def features(data, **options):
    return data.with_features("random", width=24, whiten=7, cache=False, **options)


def changed(data):
    inputs = data.store.inputs.clone()
    inputs[5] = inputs[6]
    return replace(data, store=TensorBatch(inputs, data.store.labels))


def on_features(folder, **off):
    with elsewhere(**off):
        config = replace(CONFIG, local=LocalSteps())
        return simulate("ring", features(raw()), "head", config, folder=folder)


@pytest.mark.matrix
@pytest.mark.parametrize("given", [False, True])
@pytest.mark.parametrize("committed", [False, True])
@pytest.mark.parametrize("released", [False, True])
def test_whitened_features_come_back_with_the_run_s_signs(
    tmp_path, caplog, released, committed, given
):
    run = on_features(tmp_path)
    if committed:
        with elsewhere():
            run = commit(run, FineTune(rounds=1))
    if released:
        as_released(tmp_path)
        known = RunFolder(tmp_path).read_json("manifest.json")
        known["data"].pop("retained", None)  # a release hashed all samples
        known["data"]["fingerprint"] = run.data.fingerprint()
        RunFolder(tmp_path).write_json("manifest.json", known)
    again = load_run(tmp_path, data=features(raw()) if given else None)
    assert again.data.fingerprint() != run.data.fingerprint()
    assert_close(again.data.store.inputs, run.data.store.inputs)
    assert_close(again.data.test.inputs, run.data.test.inputs)
    assert np.array_equal(again.data.keep, run.data.keep)
    after = commit(again, FineTune(rounds=1), LATER)
    with elsewhere():
        assert_close(load_run(tmp_path).data.store.inputs, after.data.store.inputs)
    assert said(caplog) == 1


@pytest.mark.parametrize("released", [False, True])
@pytest.mark.parametrize(
    "other",
    [
        lambda: features(changed(raw())),
        lambda: changed(features(raw())),
        lambda: features(raw(), seed=1),
    ],
    ids=["sample", "feature", "extractor"],
)
def test_other_data_are_detected_on_another_platform(tmp_path, released, other):
    on_features(tmp_path)
    if released:
        as_released(tmp_path)
    with pytest.raises(StoreCorruptError, match="data must have the fingerprint"):
        load_run(tmp_path, data=other())


def test_features_must_have_the_same_bits_on_the_same_platform(tmp_path):
    on_features(tmp_path, named=False)
    with pytest.raises(StoreCorruptError, match="data must have the fingerprint"):
        load_run(tmp_path)


def test_a_changed_transform_or_list_of_forgotten_samples_is_detected(tmp_path):
    on_features(tmp_path)
    edit(tmp_path / "manifest.json", lambda m: m["data"].update(dropped=[3]))
    with pytest.raises(StoreCorruptError, match="data must have the fingerprint"):
        load_run(tmp_path)
    place = tmp_path / "feature-transform.safetensors"
    place.write_bytes(place.read_bytes()[:-8] + bytes(8))
    with pytest.raises(StoreCorruptError, match="safetensors: must have the digest"):
        load_run(tmp_path)


def test_the_stored_transform_depends_on_no_sample_of_a_peer(tmp_path):
    for name, data in {"a": raw(), "b": changed(raw())}.items():
        simulate("ring", features(data), "head", rounds=1, folder=tmp_path / name)
    one, other = tmp_path.glob("*/feature-transform.safetensors")
    assert one.read_bytes() == other.read_bytes()


def test_a_lost_state_on_features_is_restored_despite_kept_checkpoints(tmp_path):
    with elsewhere():
        run = simulate(
            "ring",
            features(raw()),
            "head",
            CONFIG,
            folder=tmp_path,
            execution=ExecutionConfig(checkpoint_every=2),
        )
        run = commit(run, keep_checkpoints=True)
    assert list(tmp_path.glob("ckpt/round-*"))
    assert_close(restored(tmp_path, None).state.params, run.state.params)


# --- real instruction sets ----------------------------------------------------------

THERE = """
import dfl_unlearn as dfl
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome
data = dfl.PeerData.load("digits", peers=3).with_features("random", width=48, whiten=9)
dfl.simulate("ring", data, "mlp", rounds=5, folder="trained")
run = dfl.simulate("ring", data, "head", rounds=5, folder="committed")
request = dfl.ForgetRequest.samples(peer=0, indices=[2])
commit_outcome(dfl.unlearn(run, request, "newton-fisher", folder=run.folder))
"""


@pytest.mark.slow
def test_folders_written_with_other_instructions_work(tmp_path):
    other = {
        "ATEN_CPU_CAPABILITY": "default",
        "MKL_CBWR": "COMPATIBLE",
        "OPENBLAS_CORETYPE": "Nehalem",
    }
    command = [sys.executable, "-c", THERE]
    subprocess.run(command, cwd=tmp_path, env=os.environ | other, check=True)
    for use in REPLAYS.values():
        use(load_run(tmp_path / "trained"))
    before = load_run(tmp_path / "committed").state.params
    assert_close(restored(tmp_path / "committed", None).state.params, before)


def test_small_secure_noise_is_not_drawn_again_as_if_it_were_rounding(tmp_path):
    run = trained(tmp_path / "run", SimulationConfig.plain(rounds=6, dtype="float64"))
    protocol = NewtonFisher(noise_mode="secure", epsilon=1000)
    run = commit_outcome(unlearn(run, REQUEST, protocol))
    with elsewhere(), pytest.raises(ReplayDivergedError, match="drew secure noise"):
        restored(run.folder)
