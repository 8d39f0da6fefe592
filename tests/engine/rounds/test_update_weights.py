"""What relies on the peers' weights; ``test_option_pairs.py`` checks the training."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import blobs
from stand_in_device import StandIn
from torch import nn

from dfl_unlearn import (
    ClientSampling,
    DSgd,
    ExecutionConfig,
    ForgetRequest,
    GradientTracking,
    LocalSteps,
    SimulationConfig,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.kernels.compiler import is_library_available
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.tracing.exact_influence import track_influence
from dfl_unlearn.unlearning.protocols.baselines.update_history import (
    weight_ratios_after_request,
)

DATA, GOES = blobs([5, 20, 12, 9, 7]), ForgetRequest.whole_peer(2)
LOCAL = LocalSteps(epochs=1, batch_size=7, momentum=0.5, weight_decay=0.1)
CONFIG = SimulationConfig.plain(
    rounds=4,
    trainer=ClientSampling(fraction=0.4),
    local=LOCAL,
    peer_weighting="size",
    local_layers=("bias",),
    dtype="float64",
    block_peers=2,
)
MODULE = nn.Linear(6, 3)
NORMALIZED = nn.Sequential(nn.BatchNorm1d(6), MODULE)


SCALED = FlatModel.from_module(MODULE, "cross-entropy").with_rules(
    {"scaled-aggregation"}
)


def trained(topology="ring", module=MODULE, **changes):
    return simulate(topology, DATA, module, replace(CONFIG, **changes))


@pytest.mark.parametrize("trainer", [DSgd(), GradientTracking(), CONFIG.trainer])
def test_only_the_scaled_aggregation_scales_a_personal_step(trainer, caplog):
    one_step = {"rounds": 1, "local": LocalSteps(batch_size=None), "trainer": trainer}
    runs = (
        trained(**one_step),
        trained(**one_step, peer_weighting="uniform"),
        trained(module=SCALED, **one_step),
    )
    step, plain, scaled = ((r.state.params - r.record.initial)[:, -3:] for r in runs)
    torch.testing.assert_close(step, plain)
    factors = DATA.sizes / DATA.sizes.mean() / getattr(trainer, "fraction", 1)
    torch.testing.assert_close(scaled, plain * torch.tensor(factors)[:, None])
    assert caplog.text.count("scaled-aggregation") == 1


@pytest.mark.parametrize("scaled", [False, True])
def test_a_stored_run_keeps_its_aggregation(scaled, tmp_path):
    model = SCALED if scaled else MODULE
    simulate("ring", DATA, model, replace(CONFIG, rounds=2), folder=tmp_path)
    rules = json.loads((tmp_path / "manifest.json").read_text())["rules"]
    assert rules == ["scaled-aggregation"] * scaled
    resumed = resume(tmp_path, config=CONFIG, data=DATA, model=MODULE)
    whole = trained(module=model)
    assert resumed.digest == whole.digest
    retrained, expected = (unlearn(run, GOES, "retrain") for run in (resumed, whole))
    assert retrained.state.params.equal(expected.state.params)
    entries = 21 if scaled else 18
    assert retrained.cost.payload_bytes == retrained.cost.messages * (
        HEADER_BYTES + 8 * entries
    )


def test_the_complete_graph_averages_statistics_as_a_server_does():
    server, complete = (
        trained(topology, NORMALIZED, local_layers=(), peer_weighting="updates")
        for topology in ("server", "complete")
    )
    torch.testing.assert_close(complete.state.params, server.state.params)


@pytest.mark.matrix
@pytest.mark.long
@pytest.mark.parametrize("weighting", ["size", "updates"])
@pytest.mark.parametrize(
    "local",
    [LOCAL, replace(LOCAL, momentum=0.0, optimizer="adam", reset_optimizer=True)],
)
@pytest.mark.parametrize("where", [{"kernel": "compiled"}, {"device": "cuda"}], ids=str)
def test_c_and_a_gpu_weigh_as_the_loop_does(where, local, weighting, monkeypatch):
    if "kernel" in where and not is_library_available("float64"):
        pytest.skip("needs a C compiler")
    expected = trained(local=local, peer_weighting=weighting, kernel="loop")
    with StandIn().as_gpu(monkeypatch):
        run = trained(local=local, peer_weighting=weighting, **where)
    torch.testing.assert_close(run.state.params, expected.state.params)


@pytest.mark.usefixtures("shared_ray")
@pytest.mark.ray
def test_workers_normalize_over_the_clients_of_all_shards():
    run = trained("server", NORMALIZED, local_layers=("1.bias",))
    on_ray = ExecutionConfig(engine="ray", workers=2)
    again = simulate("server", DATA, NORMALIZED, run.config, execution=on_ray)
    assert again.state.params.equal(run.state.params)


def test_baselines_give_a_peers_weight_to_the_clients_sampled_with_it():
    run = trained("server", local_layers=())
    kept = DATA.without(GOES.resolve(DATA))
    ratios = weight_ratios_after_request(run, replace(run, data=kept))
    for t in range(20):
        sampled = run.setup.participants(t)
        before, after = DATA.sizes[sampled], kept.retained[sampled]
        expected = after / after.sum() / (before / before.sum())
        np.testing.assert_allclose(ratios(t).numpy()[sampled, 0], expected)


def test_influence_follows_a_restarted_optimizer():
    def influence(**local):  # the first step of a new optimizer has no momentum
        run = trained(trainer=DSgd(), local_layers=(), local=LocalSteps(**local))
        return track_influence(run, 1, vectors=True).vectors[-1]

    restarted = influence(momentum=0.9, reset_optimizer=True)
    np.testing.assert_allclose(restarted, influence(), atol=1e-12)


def test_asynchronous_trainers_refuse_to_restart_the_optimizer():
    local = replace(LOCAL, reset_optimizer=True)
    with pytest.raises(InvalidArgumentError, match="reset_optimizer: must be False"):
        trained(trainer=trainers.build("ad-psgd"), local=local, local_layers=())
