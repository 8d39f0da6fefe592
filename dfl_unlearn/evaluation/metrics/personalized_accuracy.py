"""Personalized accuracy: each peer's model on its local test set."""

import torch
from torch import Tensor

from dfl_unlearn.engine.rounds.evaluation_and_run_digest import local_test_scores
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import measures, metrics


@metrics.register("own-test-accuracy")
@measures(direction="higher")
def own_test_accuracy(view: EvaluationView) -> Tensor:
    """Local test accuracy: accuracy of a peer's model on its own test samples."""
    view.check_task("own-test-accuracy", classes=True)
    return torch.from_numpy(local_test_scores(view.model, view.state.params, view.data))
