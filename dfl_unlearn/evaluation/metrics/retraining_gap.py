"""Average gap to the retrained model, over the four metrics that papers compare.

The four are forget, retain and test accuracy (without entirely unlearned classes) and
attack (a), ``mia-entropy``. The published gap averages over peers before it takes the
absolute difference, so errors of opposite sign cancel; in the paired gap they do not.
For several forget sets see ``benchmark``.
"""

import torch
from torch import Tensor

from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import measures, metrics
from dfl_unlearn.evaluation.metrics.accuracy import (
    forget_accuracy,
    retain_accuracy,
    test_accuracy_kept,
)
from dfl_unlearn.evaluation.metrics.classifier_attacks import mia_entropy

_FOUR = (forget_accuracy, retain_accuracy, test_accuracy_kept, mia_entropy)


@metrics.register("gap")
@measures(worlds=("before", "after"), default=False, direction="lower")
def gap(view: EvaluationView) -> Tensor:
    """Average gap to retraining in forget, retain and test accuracy and MIA.

    One value for the network: the metrics are first averaged over peers.
    """
    return _metrics_minus_retrained(view)[:, view.members].mean(dim=1).abs().mean()


@metrics.register("paired-gap")
@measures(worlds=("before", "after"), default=False, direction="lower")
def paired_gap(view: EvaluationView) -> Tensor:
    """Paired average gap: the gap of each peer to its own retrained model.

    Its mean over peers is never below ``gap``.
    """
    return _metrics_minus_retrained(view).abs().mean(dim=0)


def _metrics_minus_retrained(view: EvaluationView) -> Tensor:
    """Return each peer's metrics minus its retrained model's, shape ``(4, N)``."""
    return _four_metrics(view) - _four_metrics(view.at("reference"))


def _four_metrics(view: EvaluationView) -> Tensor:
    """Return the metrics of the view's models; the attack is fitted once per model."""
    return view.cache.get(
        ("gap", view.cached_as),
        lambda: torch.stack([metric(view) for metric in _FOUR]),
        common=view.cached_as != "after",
    )
