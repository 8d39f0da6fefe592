"""``ridge-head`` is trained in closed form, whatever settings it comes with."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from sklearn.linear_model import Ridge

from dfl_unlearn import (
    ForgetRequest,
    LeastSquares,
    PeerData,
    PushSum,
    SimulationConfig,
    influence,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.failures.fault_models import MessageLoss
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.errors import (
    ConfigMismatchError,
    DataError,
    InvalidArgumentError,
    MissingDataError,
)
from dfl_unlearn.experiment import read_experiment, run_experiment
from dfl_unlearn.simulation.after_requests.light_cone import light_cone_peer_mask

N, WIDTH = 6, 5


def samples(classes, scale=1.0, **bounds):
    draws = np.random.default_rng(0)
    parts = []
    for size in range(10, 17):
        x = scale * draws.uniform(-1, 1, size=(size, WIDTH))
        y = draws.integers(classes, size=size) if classes else 1e5 * x[:, 0] - 3.25
        parts.append((x, y))
    return PeerData.from_tensors(
        parts[:N], test=parts[N], num_classes=classes, **bounds
    )


@pytest.mark.parametrize("classes", [0, 2, 4])
@pytest.mark.parametrize("scale", [1.0, 1000.0])
def test_the_solution_is_that_of_scikit_learn(classes, scale):
    data = samples(classes, scale, feature_bound=scale)
    run = simulate("ring", data, "ridge-head")
    x, y = data.store.inputs.numpy(), data.store.labels.numpy()
    targets = np.eye(classes)[y] if classes else y
    expected = Ridge(alpha=run.model.l2 * len(x), fit_intercept=False).fit(x, targets)
    for row in run.state.params.numpy():
        # Features are truncated to 2^-16 of their bound.
        error = np.linalg.norm(row - expected.coef_.ravel())
        assert error < 3e-4 * np.linalg.norm(expected.coef_)


def test_the_solution_minimizes_the_models_own_loss():
    run = simulate("ring", samples(4), "ridge-head")
    slopes = [
        torch.func.grad(run.model.loss)(params, run.data.store).norm()
        for params in (run.state.params[0], torch.zeros_like(run.state.params[0]))
    ]
    assert slopes[0] < 1e-3 * slopes[1]


def test_training_sends_one_sum_up_and_down_a_tree():
    run = simulate("ring", samples(4), "ridge-head")
    size = 8 * (WIDTH * (WIDTH + 1) // 2 + 4 * WIDTH) + 96
    assert run.traffic().messages.tolist() == [2 * (N - 1)]
    assert run.traffic().bytes.tolist() == [2 * (N - 1) * size]
    request = ForgetRequest.whole_peer(1)
    assert unlearn(run, request, "retrain").cost.payload_bytes == 2 * (N - 1) * size
    fast = unlearn(run, request, "fast-retrain").cost
    assert fast.payload_bytes == (N - 1) * (size + 8 * 4 * WIDTH + 96)


@pytest.mark.parametrize("mode", ["leave_out", "mixing_power"])
def test_a_peers_influence_reaches_everybody_at_once(mode):
    run = simulate("ring", samples(4), "ridge-head")
    assert light_cone_peer_mask(run, [0]).all()
    (norms,) = influence(run, 0, mode=mode).norms
    assert norms.min() == norms.max() > 0


def test_settings_for_gossip_give_the_same_closed_form(caplog, tmp_path):
    data, config = samples(4), SimulationConfig.plain(rounds=7, dtype="float64")
    run = simulate("ring", data, "ridge-head", config, folder=tmp_path / "run")
    assert "in 1 round instead of 7" in caplog.text
    assert run.state.params.equal(simulate("ring", data, "ridge-head").state.params)
    assert resume(run.folder, config=config, data=data).digest == run.digest
    with pytest.raises(ConfigMismatchError, match="stay 1 for ridge-head, got 9"):
        resume(run.folder, rounds=9, data=data)


def test_rounds_after_a_request_are_gossip():
    run = simulate("ring", samples(4), "ridge-head")
    outcome = unlearn(run, ForgetRequest.whole_peer(1), "fine-tune")
    assert outcome.cost.messages == 2 * N * outcome.cost.rounds
    assert outcome.state.consensus_distance() > 0


def test_an_experiment_file_needs_only_the_names(tmp_path):
    experiment = read_experiment(
        {
            "data": {"use": "digits", "features": {"use": "random", "width": 20}},
            "model": {"use": "ridge-head"},
            "forget": [{"kind": "peer", "peer": 3}],
            "unlearning": [{"use": "one-shot-newton"}],
            "report": {"html": False, "figures": []},
        }
    )
    assert experiment.training.trainer == LeastSquares()
    _, (outcome,), _ = run_experiment(experiment, tmp_path)
    assert outcome.state.params.equal(outcome.reference.state.params)


@pytest.mark.matrix(cover=())
@pytest.mark.data
@pytest.mark.parametrize("model", ["head", "ridge-head"])
def test_an_experiment_file_takes_a_head_on_mnist(model):
    data = {"use": "mnist", "features": {"use": "random"}}
    try:
        experiment = read_experiment({"data": data, "model": {"use": model}})
    except MissingDataError as error:
        pytest.skip(str(error))
    assert experiment.training.dtype == "float64"


def test_what_the_closed_form_cannot_honour_is_refused():
    usual, lossy = SimulationConfig.plain(), FaultPlan(models=(MessageLoss(p=0.1),))
    for classes, model, changes, message in (
        (4, "ridge-head", {"trainer": PushSum()}, "least-squares.*got push-sum"),
        (4, "ridge-head", {"faults": lossy}, "got faults; .* the model head"),
        (4, "logistic", {"trainer": LeastSquares()}, "got least-squares; use d-sgd"),
        (0, "ridge-head", {"trainer": LeastSquares(per_class=True)}, "per_class"),
    ):
        with pytest.raises(InvalidArgumentError, match=message):
            simulate("ring", samples(classes), model, replace(usual, **changes))


def test_features_beyond_the_grid_are_refused_before_anything_is_written(tmp_path):
    with pytest.raises(DataError, match=r"at most 16 .* got 9.*feature_bound"):
        simulate("ring", samples(4, 100.0), "ridge-head", folder=tmp_path / "run")
    assert not list(tmp_path.iterdir())
