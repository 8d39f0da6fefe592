"""Balanced accuracy, macro F1 and ROC AUC equal scikit-learn's on a peer's outputs."""

import pytest
import torch

from dfl_unlearn import ForgetRequest, PeerData, SimulationConfig, simulate, unlearn
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import info_of, metrics
from dfl_unlearn.registry import Registry

X = torch.randn(150, 4, generator=torch.Generator().manual_seed(0))
FLAGS = (X[:, :2] + X[:, 2:] > 0.7).long()


@pytest.mark.long
@pytest.mark.parametrize("labels", [FLAGS[:, 0], FLAGS.sum(1), FLAGS])
def test_the_scores_are_those_of_scikit_learn(labels):
    from sklearn.metrics import balanced_accuracy_score, f1_score, roc_auc_score

    sizes = [20, 45, 25, 60]
    *peers, (x, y) = zip(X.split(sizes), labels.split(sizes), strict=True)
    data = PeerData.from_tensors(peers, (x, y))
    run = simulate("path", data, "logistic", SimulationConfig.plain(rounds=4))
    outcome = unlearn(run, ForgetRequest.samples(1, [0, 2, 5]), "retrain")
    for peer, params in enumerate(outcome.state.params):
        chances = run.model.predict(params, x).double().softmax(-1)
        predicted = chances.argmax(-1)
        scores = chances[..., 1] if data.num_classes == 2 else chances
        columns = y.view(60, -1).T, predicted.view(60, -1).T
        recalls = list(map(balanced_accuracy_score, *columns, strict=True))
        expected = {
            "test-balanced-accuracy": sum(recalls) / len(recalls),
            "test-macro-f1": f1_score(y, predicted, average="macro"),
            "test-roc-auc": roc_auc_score(y, scores, multi_class="ovr"),
        }
        for name, value in expected.items():
            metric = metrics.get(name)
            assert metric(EvaluationView.of(outcome))[peer] == pytest.approx(value)
            assert not info_of(metric).default


@pytest.mark.parametrize("step", [1, -1])
def test_a_user_s_metric_of_the_same_name_takes_precedence(step, monkeypatch):
    monkeypatch.setattr("dfl_unlearn.registry.ADDED_NAMES", set())
    registry = Registry("scores", packages=())
    for entry in [len, metrics.get("test-macro-f1")][::step]:
        registry.register("test-macro-f1")(entry)
    assert registry.get("test-macro-f1") is len
