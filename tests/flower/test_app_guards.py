"""No claim is made of steps that the engine did not take.

``mutations/test_without_app_guards.py`` removes each guard and expects a failure here.
"""

import pickle
import sys
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch
from flower.stepping_apps import DATA, MODEL, PEER, ROWS, settings, trained

from dfl_unlearn import LocalSteps, load_run, resume, simulate, unlearn
from dfl_unlearn.engine.rounds.local_training import LocalData, LocalTraining
from dfl_unlearn.errors import DataMismatchError, DflUnlearnError, MissingInputError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.tracing.exact_influence import track_influence
from dfl_unlearn.unlearning.methods.rewind.r2d import R2d
from dfl_unlearn.unlearning.protocols.at_peer.protocol import AtPeer

pytestmark = pytest.mark.long

REWIND = AtPeer(method=R2d(), reentry="rewind_network", rewind_rounds=2)


def test_an_app_that_ignores_a_request_is_found():
    for protocol in ("retrain", "fine-tune"):
        with pytest.raises(
            DataMismatchError, match=r"27 samples that peer 1.*=30.*kept"
        ):
            unlearn(trained("deaf"), ROWS, protocol)


def test_an_app_that_hides_it_gets_no_exact_claim():
    run = trained("lying")
    outcome = unlearn(run, ROWS, "retrain")
    assert torch.equal(outcome.state.params, run.state.params)
    for claim in (outcome.certificate, unlearn(run, PEER, "retrain").certificate):
        assert claim.status == "certified_conditional"
        assert "only its num-examples was checked" in " ".join(claim.to_text().split())


def test_the_network_is_not_rewound():
    with pytest.raises(DflUnlearnError, match=r"rewind_network.*external code"):
        unlearn(trained(), ROWS, REWIND)


def test_influence_has_no_derivative():
    with pytest.raises(DflUnlearnError, match="external code"):
        track_influence(trained(), 1, "exact")


def test_influence_has_no_bound():
    run = simulate("ring", DATA, MODEL, settings())
    assert "external code" in run.record.dynamics.uncovered  # stored in the record
    with pytest.raises(DflUnlearnError, match="'mixing_power' for local steps"):
        track_influence(run, 1, "norm_bound")


def test_the_record_has_no_constants_of_the_loss():
    dynamics = simulate("ring", DATA, MODEL, settings()).record.dynamics
    assert (dynamics.convex, dynamics.smoothness) == (False, None)


def test_a_worker_loads_the_partitions_of_its_own_peers():
    data = DATA.without(ROWS.resolve(DATA))
    config = pickle.loads(pickle.dumps(settings("sgd", block_peers=1)))
    ours = replace(config, local=LocalSteps(steps=3, batch_size=None))
    rows = torch.zeros(2, 2, MODEL.size, dtype=torch.float64)
    for each, own in zip((config, ours), rows, strict=True):
        part = LocalData.of(data, each).part(np.array([1, 3]), 1)
        work = LocalTraining(part, MODEL, each, RngTree(0))
        for i in range(2):
            work.round(0, np.array([i]), own[i : i + 1], None)
    torch.testing.assert_close(*rows, rtol=0, atol=1e-12)


def test_a_stored_run_goes_on_with_its_app(tmp_path):
    run = simulate("ring", DATA, MODEL, settings(rounds=2), folder=tmp_path / "run")
    assert load_run(run.folder, data=DATA).config == run.config
    assert resume(run.folder, rounds=4, data=DATA).digest == trained().digest


def test_a_folder_never_imports_its_app(tmp_path):
    (tmp_path / "named_in_a_folder.py").write_text(
        "from flower.stepping_apps import app"
    )
    with mock.patch.object(sys, "path", [str(tmp_path), *sys.path]):
        steps = replace(settings().local, app="named_in_a_folder:app")
        simulate("ring", DATA, MODEL, settings(local=steps), folder=tmp_path / "run")
        del sys.modules["named_in_a_folder"]
        try:
            run = load_run(tmp_path / "run", data=DATA)
            sent = pickle.loads(pickle.dumps(replace(run.config.local, epochs=2)))
            for train in (
                lambda: unlearn(run, PEER, "retrain"),
                lambda: sent.taker(MODEL, 4),
                lambda: resume(run.folder, rounds=5, data=DATA),
            ):
                with pytest.raises(MissingInputError, match="if you trust it"):
                    train()
            assert "named_in_a_folder" not in sys.modules
            __import__("named_in_a_folder")
            assert resume(run.folder, rounds=5, data=DATA).state.round == 5
        finally:
            sys.modules.pop("named_in_a_folder", None)
