"""Predictive performance of each peer on the test, retain and forget sets.

Accuracy is for classification, mean squared error for regression and loss for language
models; see ``models.custom_targets`` for other targets. Judge forget accuracy against
that of the retrained model: a sample that resembles others stays predictable after
perfect unlearning.
"""

from functools import partial

import torch
from torch import Tensor

from dfl_unlearn.data.target_units import error_unit, squared_errors
from dfl_unlearn.engine.scoring.inference import predicted_classes
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import SetName, measures, metrics
from dfl_unlearn.models.custom_targets import own_scores
from dfl_unlearn.models.losses import OwnScore


@metrics.register("test-accuracy")
@measures(set="test", common=True, direction="higher")
def test_accuracy(view: EvaluationView) -> Tensor:
    """Test accuracy: fraction of test samples that a peer classifies correctly."""
    return _accuracy(view, "test", "test-accuracy")


@metrics.register("retain-accuracy")
@measures(set="retain", common=True, direction="higher")
def retain_accuracy(view: EvaluationView) -> Tensor:
    """Retain accuracy: accuracy of a peer on the retain set of all peers."""
    return _accuracy(view, "retain", "retain-accuracy")


@metrics.register("forget-accuracy")
@measures(set="forget", common=True, direction="retrained")
def forget_accuracy(view: EvaluationView) -> Tensor:
    """Forget accuracy: accuracy of a peer on the forget set."""
    return _accuracy(view, "forget", "forget-accuracy")


@metrics.register("test-accuracy-kept")
@measures(set="test", default=False, common=True, direction="higher")
def test_accuracy_kept(view: EvaluationView) -> Tensor:
    """Test accuracy on the retained classes.

    Used in comparisons; equals ``test-accuracy`` unless this or an earlier request
    has unlearned an entire class.
    """
    view.check_task("test-accuracy-kept", classes=True)

    def right(logits: Tensor, labels: Tensor) -> Tensor:
        chosen = view.in_classes(labels, forgotten=False)
        return (predicted_classes(logits) == labels) & chosen

    share = len(view.test_rows(forgotten=False)) / len(view.rows("test"))
    return view.average("test", right) / share


@metrics.register("test-accuracy-gone")
@measures(set="test", common=True, direction="retrained")
def test_accuracy_gone(view: EvaluationView) -> Tensor:
    """Test accuracy on the classes that the request unlearns entirely."""
    view.check_task("test-accuracy-gone", classes=True)
    tests = view.test_rows(forgotten=True)
    classes = [predicted_classes(logits) for _, logits in view.predictions(tests)]
    return (torch.cat(classes, dim=1) == tests.labels).double().mean(dim=1)


@metrics.register("relative-gap")
@measures(set="test", worlds=("before", "after"), common=True, direction="higher")
def relative_gap(view: EvaluationView) -> Tensor:
    """Test accuracy gap: a peer's test accuracy minus that of its retrained model."""
    return _accuracy(view, "test", "relative-gap") - _accuracy(
        view.at("reference"), "test", "relative-gap"
    )


@metrics.register("test-mse")
@measures(unit="", set="test", common=True, direction="lower")
def test_mse(view: EvaluationView) -> Tensor:
    """Test mean squared error, for regression."""
    return _mse(view, "test", "test-mse")


@metrics.register("retain-mse")
@measures(unit="", set="retain", common=True, direction="lower")
def retain_mse(view: EvaluationView) -> Tensor:
    """Retain mean squared error, on the retain set of all peers, for regression."""
    return _mse(view, "retain", "retain-mse")


@metrics.register("forget-mse")
@measures(unit="", set="forget", common=True, direction="retrained")
def forget_mse(view: EvaluationView) -> Tensor:
    """Forget mean squared error, on the forget set, for regression."""
    return _mse(view, "forget", "forget-mse")


@metrics.register("test-loss")
@measures(unit="nats", set="test", common=True, direction="lower")
def test_loss(view: EvaluationView) -> Tensor:
    """Test loss: a language model's mean per token, or that of custom targets."""
    return _loss(view, "test", "test-loss")


@metrics.register("retain-loss")
@measures(unit="nats", set="retain", common=True, direction="lower")
def retain_loss(view: EvaluationView) -> Tensor:
    """Retain loss: a language model's mean per token, or that of custom targets."""
    return _loss(view, "retain", "retain-loss")


@metrics.register("forget-loss")
@measures(unit="nats", set="forget", common=True, direction="retrained")
def forget_loss(view: EvaluationView) -> Tensor:
    """Forget loss: a language model's mean per token, or that of custom targets."""
    return _loss(view, "forget", "forget-loss")


@metrics.register("test-metric")
@measures(unit="", set="test", common=True, direction="higher")
def test_metric(view: EvaluationView) -> Tensor:
    """The model's own metric on the test set."""
    return _metric(view, "test", "test-metric")


@metrics.register("retain-metric")
@measures(unit="", set="retain", common=True, direction="higher")
def retain_metric(view: EvaluationView) -> Tensor:
    """The model's own metric on the retain set of all peers."""
    return _metric(view, "retain", "retain-metric")


@metrics.register("forget-metric")
@measures(unit="", set="forget", common=True, direction="retrained")
def forget_metric(view: EvaluationView) -> Tensor:
    """The model's own metric on the forget set."""
    return _metric(view, "forget", "forget-metric")


def _accuracy(view: EvaluationView, rows: SetName, metric: str) -> Tensor:
    if (own := _own_score(view, rows, "accuracy")) is not None:
        return own
    view.check_task(metric, classes=True)

    def measure() -> Tensor:
        if rows == "test" and view.remembered is not None:
            return torch.from_numpy(view.remembered.accuracy)
        return view.average(rows, lambda out, labels: predicted_classes(out) == labels)

    key = ("accuracy", view.cached_as, rows)
    return view.cache.get(key, measure, common=view.cached_as != "after").clone()


def _own_score(view: EvaluationView, rows: SetName, name: str) -> Tensor | None:
    """Return each peer's mean ``own_score``; None unless it has this name."""
    own = view.model.own_score
    if own is None or name not in (own.name, "loss"):
        return None
    batch, score = view.rows(rows), OwnScore("loss") if name == "loss" else own

    def measure() -> Tensor:
        params = view.state.params
        return own_scores(score, view.model, params, batch.inputs, batch.labels).mean(1)

    key = ("own score", name, view.cached_as, rows)
    return view.cache.get(key, measure, common=view.cached_as != "after").clone()


def _metric(view: EvaluationView, rows: SetName, metric: str) -> Tensor:
    if (own := _own_score(view, rows, "metric")) is None:
        raise UnsupportedRequestError(
            f"{metric}: needs a model with a metric of its own, got none; give one to "
            "FlatModel.from_module"
        )
    return own


def _loss(view: EvaluationView, rows: SetName, metric: str) -> Tensor:
    if (own := _own_score(view, rows, "loss")) is not None:
        return -own
    if not view.model.reads_texts:
        raise UnsupportedRequestError(
            f"{metric}: needs a language model or custom targets, got predictions; use "
            "accuracies for classes and mean squared errors for numbers"
        )
    return view.average(rows, lambda losses, _: losses.double())


def _mse(view: EvaluationView, rows: SetName, metric: str) -> Tensor:
    view.check_task(metric, classes=False)
    return view.average(rows, partial(squared_errors, unit=error_unit(view.data)))
