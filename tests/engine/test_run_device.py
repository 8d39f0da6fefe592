"""Corrections and metrics compute on the run's GPU: see ``stand_in_device``."""

from collections import Counter
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import pytest
import torch
from replays import replay_request
from stand_in_device import StandIn
from torch import nn

from dfl_unlearn import (
    FineTune,
    FlatModel,
    ForgetRequest,
    NewtonFisher,
    PeerData,
    SimulationConfig,
    commit_outcome,
    evaluate,
    simulate,
    unlearn,
)
from dfl_unlearn.evaluation.metrics import metrics, relearn_time
from dfl_unlearn.evaluation.refutation import TWIN_METRICS
from dfl_unlearn.evaluation.twin.controls import AGAINST_TWIN
from dfl_unlearn.models.curvature import natural_gradient_refit
from dfl_unlearn.models.curvature.kfac import KfacFisher
from dfl_unlearn.models.curvature.objective_and_operators import (
    DiagonalFisher,
    EmpiricalFisher,
    Objective,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning import attempt_identity

pytestmark = pytest.mark.long

X = torch.from_numpy(np.random.default_rng(0).random((260, 1, 4, 4)))
Y = X.flatten(1)[:, :3].argmax(1)
DATA = PeerData.from_tensors(
    list(zip(X[:180].split(60), Y[:180].split(60), strict=True)),
    test=(X[180:], Y[180:]),
)
CPU = SimulationConfig.plain(rounds=2, dtype="float64")
GPU = replace(CPU, device="cuda")
REQUEST = ForgetRequest.samples(peer=1, fraction=0.5)
LIRA = ["lira", "u-lira"]
TRACED = ["front-time", "effective-spread", "influence-share"]  # on the CPU


class Counting(StandIn):
    """Counts the samples that are convolved, by whether they are on the host."""

    def __init__(self):
        super().__init__()
        self.work = Counter()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func._schema.name == "aten::convolution":
            self.work[args[0].device.type == "cpu"] += len(args[0])
        return super().__torch_dispatch__(func, types, args, kwargs)

    @contextmanager
    def doing_the_work(self):
        """Require that a block convolves here, with the settings of training."""
        self.work.clear()
        yield
        assert self.work[False] > 0
        assert self.work[True] <= 0.1 * self.work.total()
        assert not self.rounded


def network(loss="cross-entropy"):
    module = nn.Sequential(nn.Conv2d(1, 2, 3), nn.Tanh(), nn.Flatten(), nn.Linear(8, 3))
    return FlatModel.from_module(module, loss, start="fresh")


@pytest.fixture(autouse=True)
def few_steps_and_the_same_noise_on_both_devices(monkeypatch):
    public = attempt_identity.describe_config
    monkeypatch.setattr(
        attempt_identity, "describe_config", lambda c: public(replace(c, device="cpu"))
    )
    monkeypatch.setattr(natural_gradient_refit, "_STEPS", 12)
    monkeypatch.setattr(relearn_time, "MOST_BATCHES", 2)


def diagonal(f, at, v):
    return DiagonalFisher.at(f, at, damping=0.1, rng=RngTree(0), request="r").solve(v)


CURVATURE = {
    "value": lambda f, at, v: torch.tensor(f.value(at)),
    "gradient": lambda f, at, v: f.gradient(at),
    "hessian": lambda f, at, v: f.hessian(at) @ v,
    "empirical": lambda f, at, v: EmpiricalFisher(objective=f, theta=at) @ v,
    "diagonal": diagonal,
    "kfac": lambda f, at, v: KfacFisher.at(f, at, damping=0.1).solve(v),
}


@pytest.mark.parametrize("name", CURVATURE)
def test_curvature_is_computed_on_the_gpu_and_returned_to_the_host(monkeypatch, name):
    model = network()
    objective = Objective(model=model, inputs=X, labels=Y, weights=np.full(260, 0.01))
    theta, vector = (model.init(RngTree(seed)).double() for seed in (0, 1))
    expected = CURVATURE[name](objective, theta, vector)
    with (
        Counting().as_gpu(monkeypatch) as gpu,
        gpu.doing_the_work(),
        GPU.placement.or_host().entered(),
    ):
        result = CURVATURE[name](objective, theta, vector)
    torch.testing.assert_close(result, expected, rtol=1e-10, atol=1e-12)


@pytest.mark.matrix(every=2)
@pytest.mark.parametrize(
    "protocol", ["newton-fisher", "one-shot-newton", "fed-quit", "negated-update"]
)
def test_a_correction_runs_on_the_gpu_and_equals_the_cpus(monkeypatch, protocol):
    expected = unlearn(simulate("ring", DATA, network(), CPU), REQUEST, protocol)
    with Counting().as_gpu(monkeypatch) as gpu:
        run = simulate("ring", DATA, network(), GPU)
        with gpu.doing_the_work():
            outcome = unlearn(run, REQUEST, protocol)
    torch.testing.assert_close(outcome.state.params, expected.state.params)
    np.testing.assert_allclose(
        outcome.recovery.test_accuracy, expected.recovery.test_accuracy
    )


def own_loss(outputs, labels):
    return nn.functional.cross_entropy(outputs, labels, reduction="none") ** 2


@pytest.mark.usefixtures("few_shadows")
@pytest.mark.parametrize(
    ("loss", "names"),
    [
        ("cross-entropy", sorted({*metrics.names()} - {*LIRA, *TRACED, *AGAINST_TWIN})),
        (own_loss, ["mia-loss-auc"]),
        pytest.param("cross-entropy", LIRA, marks=pytest.mark.slow),
    ],
)
def test_metrics_run_on_the_gpu_and_equal_the_cpus(monkeypatch, loss, names):
    trained = simulate("ring", DATA, network(loss), CPU)
    outcome = unlearn(trained, REQUEST, FineTune(rounds=1), reference=True)
    moved = replace(outcome, run=trained.replaced(config=GPU))
    with Counting().as_gpu(monkeypatch) as gpu, gpu.doing_the_work():
        rows = evaluate(moved, [], optional=names).rows
    expected = evaluate(outcome, [], optional=names).rows
    assert len({row["metric"] for row in rows}) > len(names) / 2
    np.testing.assert_allclose(
        [row["value"] for row in rows], [row["value"] for row in expected], atol=1e-8
    )


def test_the_twin_trains_on_the_gpu_and_leaves_the_cpus_influence(monkeypatch):
    """A twin repeats training bitwise, so the run must come from the same device."""

    def unlearned(config):
        run = simulate("ring", DATA, network(), config)
        return unlearn(run, REQUEST, FineTune(rounds=1))

    expected = evaluate(unlearned(CPU), TWIN_METRICS).rows
    with Counting().as_gpu(monkeypatch) as gpu:
        outcome = unlearned(GPU)
        with gpu.doing_the_work():
            rows = evaluate(outcome, TWIN_METRICS).rows
    assert {row["metric"] for row in rows} == set(TWIN_METRICS)
    np.testing.assert_allclose(
        [row["value"] for row in rows], [row["value"] for row in expected], atol=1e-8
    )


@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without a GPU")
def test_a_run_of_a_gpu_is_evaluated_on_a_machine_without_one():
    trained = simulate("ring", DATA, network(), CPU)
    outcome = unlearn(trained, REQUEST, "retrain")
    moved = replace(outcome, run=trained.replaced(config=GPU))
    first, second = (evaluate(x, "test-accuracy").rows for x in (outcome, moved))
    assert [row["value"] for row in first] == [row["value"] for row in second]


def test_a_request_is_replayed_where_it_was_computed(monkeypatch, tmp_path):
    folder, protocol = tmp_path / "run", NewtonFisher(recovery_rounds=0)
    with Counting().as_gpu(monkeypatch) as gpu:
        run = simulate("ring", DATA, network(), GPU, folder=folder)
        outcome = unlearn(run, REQUEST, protocol, folder=folder)
        commit_outcome(outcome)
        with gpu.doing_the_work():
            replay_request(run, folder, outcome.request.request_id)
