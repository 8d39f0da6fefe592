"""Newton/Fisher with its default fields: its cost and accuracy, on any model."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from networks import blobs
from torch import nn

from dfl_unlearn import (
    ForgetRequest,
    LocalSteps,
    NewtonFisher,
    PeerData,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.data.backdoor_trigger import Trigger
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.formats.search_path_and_subsets import search_folders
from dfl_unlearn.data.poisoning import backdoored
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.curvature import natural_gradient_refit
from dfl_unlearn.models.curvature.kronecker_preconditioner import KroneckerHessian
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.curvature.running_fisher import RunningFisher
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.zoo import linear, logistic
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.protocols.newton import correction_solvers

DATA = blobs([30, 20, 25, 25])
REQUEST = ForgetRequest.samples(peer=3, fraction=0.2)
TRIGGER = Trigger(size=2)


def training(rounds, **local):
    return SimulationConfig.plain(
        rounds=rounds, local=LocalSteps(**local), evaluate_every=0
    )


def digits():
    return PeerData.load("digits", peers=8, partition="dirichlet", alpha=0.5)


def hits(run, state, inputs, labels):
    given = run.model.predict_all(state.params, inputs).argmax(-1)
    return float((given == labels).double().mean())


@pytest.fixture(scope="module")
def small():
    return simulate("ring", DATA, "logistic", training(8))


@pytest.fixture(scope="module")
def poisoned():
    data, _ = backdoored(digits(), trigger=TRIGGER, target=0, fraction=0.5, peer=3)
    return simulate("ring", data, "mlp")


# --- strongly convex models ----------------------------------------------------------


@pytest.mark.long
def test_a_certificate_costs_less_than_short_training_with_all_counted(monkeypatch):
    run = simulate("ring", digits(), "logistic", training(200))
    passes = []

    def counted(gradient):
        def counting(self, theta):
            passes.append(self.rows)
            return gradient(self, theta)

        return counting

    for name in ("gradient", "fast_gradient"):
        monkeypatch.setattr(Objective, name, counted(getattr(Objective, name)))
    outcome = unlearn(run, REQUEST, NewtonFisher(recovery_rounds=0))
    assert outcome.certificate.status == "certified"
    spent = outcome.cost.gradient_evaluations
    assert sum(passes) + passes[0] < spent < 0.7 * run.info["sample_gradients"]
    sent = [(m.kind, m.nbytes - HEADER_BYTES) for m in outcome.messages]
    assert sent.count(("gradient", 8 * 650)) == 14 * len(passes)
    assert sent.count(("kronecker factors", 8 * (65 * 33 + 55))) == 14


@pytest.mark.parametrize("bias", [True, False])
@pytest.mark.parametrize(("classes", "size"), [(0, 1.0), (2, 1.0), (3, 0.0)])
def test_the_product_is_the_hessian_for_one_output_or_even_odds(classes, size, bias):
    model = (logistic if classes else linear)((6,), classes, bias=bias)
    objective = Objective(
        model=model,
        inputs=DATA.store.inputs,
        labels=DATA.store.labels % 2,
        weights=np.linspace(0, 0.02, 100),
    )
    vector = model.init(RngTree(0)).double()
    factors = KroneckerHessian(objective)
    factors.update(size * vector)
    back = factors.solve(objective.hessian(size * vector) @ vector)
    np.testing.assert_allclose(back, vector, rtol=1e-9)


def test_newton_steps_finish_where_quasi_newton_steps_fall_short(small, monkeypatch):
    assert unlearn(small, REQUEST, NewtonFisher()).cost.hvps == 0
    monkeypatch.setattr(correction_solvers, "_QUASI_NEWTON_STEPS", 2)
    outcome = unlearn(small, REQUEST, NewtonFisher())
    assert outcome.cost.hvps > 0
    assert outcome.certificate.status == "certified"


def test_a_start_within_the_cap_is_corrected_all_the_same(small):
    outcome = unlearn(small, REQUEST, NewtonFisher(residual_cap=1e4))
    norms = outcome.trace["gradient_norm"]
    assert norms[-1] <= 0.1 * norms[0]


def test_an_unknown_solver_is_refused():
    with pytest.raises(InvalidArgumentError, match="solver"):
        NewtonFisher(solver="fast")


# --- networks ------------------------------------------------------------------------


@pytest.mark.long
def test_a_network_loses_a_trigger_and_keeps_its_accuracy(poisoned):
    run, test = poisoned, poisoned.data.test
    outcome, again, retrained = (
        unlearn(run, ForgetRequest.whole_peer(3), name)
        for name in ("newton-fisher", "newton-fisher", "retrain")
    )
    triggered = TRIGGER.apply(test.inputs[test.labels != 0])
    assert hits(run, run.state, triggered, 0) > 0.5
    assert hits(run, outcome.state, triggered, 0) < 0.02
    best = hits(run, retrained.state, test.inputs, test.labels)
    assert hits(run, outcome.state, test.inputs, test.labels) > best - 0.02
    assert outcome.cost.sample_gradients < 0.4 * retrained.cost.sample_gradients
    assert outcome.certificate.status == "heuristic"
    assert "note_steps" not in outcome.info
    assert "lost accuracy" not in str(outcome)
    assert torch.equal(outcome.state.params, again.state.params)


@pytest.mark.long
def test_a_network_loses_a_class(poisoned):
    x, y = poisoned.data.test.inputs, poisoned.data.test.labels
    outcome = unlearn(poisoned, ForgetRequest.class_(6), "newton-fisher")
    assert hits(poisoned, poisoned.state, x[y == 6], 6) > 0.8
    assert hits(poisoned, outcome.state, x[y == 6], 6) == 0
    assert hits(poisoned, outcome.state, x[y != 6], y[y != 6]) > 0.92
    assert "lost accuracy" not in str(outcome)  # the forgotten class does not count


@pytest.mark.slow
@pytest.mark.data
def test_on_fashion_mnist_an_mlp_is_within_two_points_of_retraining():
    files = [f / "fashion-mnist" / "fashion_12k.npz" for f in search_folders(None)]
    if not (file := next(filter(Path.is_file, files), None)):
        pytest.skip("fashion-mnist/fashion_12k.npz is not below DFL_UNLEARN_DATA")
    data = PeerData.load("arrays", peers=8, dataset_options={"file": file})
    run = simulate("ring", data, "mlp")
    ours, theirs = (
        hits(run, unlearn(run, REQUEST, name).state, data.test.inputs, data.test.labels)
        for name in ("newton-fisher", "retrain")
    )
    assert ours > theirs - 0.02


@pytest.mark.long
def test_a_fit_that_is_not_regained_is_told(poisoned, monkeypatch):
    monkeypatch.setattr(natural_gradient_refit, "_WAY_BACK", 1.0)
    monkeypatch.setattr(natural_gradient_refit, "_RATE", 1e-6)
    empty = TensorBatch(poisoned.data.test.inputs[:0], poisoned.data.test.labels[:0])
    untested = poisoned.replaced(data=replace(poisoned.data, test=empty))
    assert "did not recover the fit" in str(unlearn(untested, REQUEST, "newton-fisher"))


@pytest.mark.long
def test_the_damping_does_not_undo_the_decay_of_the_rate(poisoned, monkeypatch):
    dampings, solve = [], RunningFisher.solve

    def noting(self, vector, damping):
        dampings.append(damping)
        return solve(self, vector, damping)

    monkeypatch.setattr(RunningFisher, "solve", noting)
    unlearn(poisoned, REQUEST, "newton-fisher")
    assert min(np.diff(dampings[: len(dampings) // 3])) < 0
    assert min(np.diff(dampings[2 * len(dampings) // 3 :])) >= 0


class Mixed(nn.Module):
    """Layers without factors, and such that are called twice, in place or never."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(1, 2, 3, padding="same")
        self.recurrent = nn.GRU(6, 8, batch_first=True)
        self.twice = nn.Sequential(nn.Linear(8, 8), nn.ReLU(inplace=True))
        self.never = nn.Linear(2, 2)
        self.last = nn.Sequential(nn.LayerNorm(8), nn.Dropout(0.1), nn.Linear(8, 3))

    def forward(self, x):
        x = self.recurrent(self.conv(x.view(-1, 1, 2, 3)).flatten(2))[0][:, -1]
        return self.last(x + self.twice(self.twice(x)))


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("loss", ["cross-entropy", nn.MultiMarginLoss()])
def test_any_layers_and_losses_are_taken(loss):
    model = FlatModel.from_module(Mixed(), loss, start="fresh")
    config = training(30, optimizer="adam", learning_rate=0.03)
    run = simulate("ring", DATA, model, config)
    outcome = unlearn(run, REQUEST, NewtonFisher(recovery_rounds=0))
    assert hits(run, outcome.state, DATA.test.inputs, DATA.test.labels) > 0.9


def test_the_running_fisher_of_a_regression_is_its_hessian():
    model, x = linear((6,), l2=0.3), DATA.store.inputs.double()
    vector, fisher = model.init(RngTree(0)).double(), RunningFisher(model)
    fisher.update(vector, (x, x[:, 0]), np.random.default_rng(0))
    mean = Objective(model=model, inputs=x, labels=x[:, 0], weights=np.full(100, 0.01))
    back = fisher.solve(mean.hessian(vector) @ vector, 0.3)
    np.testing.assert_allclose(back, vector, rtol=1e-9)
