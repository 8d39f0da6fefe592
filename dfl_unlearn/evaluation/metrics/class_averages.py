"""Test scores that give every class the same weight, from scikit-learn.

With several labels per sample, each is the mean of the labels' binary scores.
"""

from collections.abc import Callable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import measures, metrics

Labels = NDArray[np.int64]
Logits = NDArray[np.float64]


@metrics.register("test-balanced-accuracy")
@measures(set="test", default=False, common=True, direction="higher")
def test_balanced_accuracy(view: EvaluationView) -> Tensor:
    """Balanced test accuracy: the mean recall of the classes in the test set."""
    from sklearn.metrics import recall_score

    def score(labels: Labels, logits: Logits) -> float:
        predicted, present = logits.argmax(1), np.unique(labels)
        return float(recall_score(labels, predicted, labels=present, average="macro"))

    return _by_peer(view, "test-balanced-accuracy", score)


@metrics.register("test-macro-f1")
@measures(set="test", default=False, common=True, direction="higher")
def test_macro_f1(view: EvaluationView) -> Tensor:
    """Test macro F1: the mean F1 score of the classes that occur or are predicted."""
    from sklearn.metrics import f1_score

    def score(labels: Labels, logits: Logits) -> float:
        average = "binary" if view.data.label_columns else "macro"
        predicted = logits.argmax(1)
        return float(f1_score(labels, predicted, average=average, zero_division=0))

    return _by_peer(view, "test-macro-f1", score)


@metrics.register("test-roc-auc")
@measures(unit="", set="test", default=False, common=True, direction="higher")
def test_roc_auc(view: EvaluationView) -> Tensor:
    """Test ROC AUC: the mean over the test set's classes, each against the rest."""
    from scipy.special import log_softmax
    from sklearn.metrics import roc_auc_score

    def score(labels: Labels, logits: Logits) -> float:
        present = np.unique(labels)
        if len(present) < 2:
            raise MissingInputError(
                "test-roc-auc: needs test samples of two classes for every label, got "
                f"only class {present[0]}; add test samples, or use test-macro-f1"
            )
        if logits.shape[1] == 2:  # unlike probabilities, log odds do not round to ties
            return float(roc_auc_score(labels, logits[:, 1] - logits[:, 0]))
        scores = log_softmax(logits, axis=1)[:, present]
        return float(roc_auc_score(labels[:, None] == present, scores))

    return _by_peer(view, "test-roc-auc", score)


def _by_peer(
    view: EvaluationView, metric: str, score: Callable[[Labels, Logits], float]
) -> Tensor:
    """Return each peer's score, or NaN if its outputs are not finite; ``(N,)``."""
    view.check_task(metric, classes=True)
    batch = view.rows("test")
    labels = batch.labels.reshape(len(batch), -1).numpy()
    values = np.full(view.n, np.nan)
    for peer in range(view.n):
        logits = view.logits(batch, peer).reshape(*labels.shape, -1)
        if np.isfinite(logits).all():
            values[peer] = np.mean(
                list(map(score, labels.T, logits.swapaxes(0, 1), strict=True))
            )
    return torch.from_numpy(values)
