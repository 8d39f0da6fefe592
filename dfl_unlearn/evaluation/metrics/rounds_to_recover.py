"""Speed of recovery after the unlearning step."""

import math

import torch
from torch import Tensor

from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import measures, metrics
from dfl_unlearn.evaluation.metrics.accuracy import test_accuracy, test_accuracy_kept

_ROUNDING = 1e-12  # equal counts of correct samples may be summed in another order


@metrics.register("rounds-to-recover")
@measures(unit="rounds", worlds=("after",), default=False, direction="lower")
def rounds_to_recover(view: EvaluationView) -> Tensor:
    """Recovery rounds until test accuracy reaches retraining's; NaN if it ends below.

    The final accuracies are those of ``test-accuracy-kept``. ``Outcome.recovery`` may
    use fewer peers and samples, so its curve is shifted to end at that value. The
    rounds of the unlearning step itself are not counted, so ``retrain`` has 0.

    Raises:
        MissingInputError: If there is no curve, reference or test sample.
    """
    view.check_task("rounds-to-recover", classes=True)
    if view.peer is not None:  # the curve is that of all peers
        view = EvaluationView.of(view.outcome)
    view.request.require_undated("for rounds-to-recover")
    curve = view.outcome.recovery
    if curve is None:
        raise MissingInputError(
            "outcome: must have a recovery curve for rounds-to-recover, got one of an "
            "empty request or stored without a curve; call unlearn again"
        )
    final_lead = _mean_accuracy(view) - _mean_accuracy(view.at("reference"))
    lead = curve.test_accuracy - curve.test_accuracy[-1] + final_lead
    reached = lead >= -_ROUNDING
    first = curve.rounds[reached][0] if reached[-1] else math.nan
    return torch.tensor(first, dtype=torch.float64)


def _mean_accuracy(view: EvaluationView) -> float:
    """Return the remaining peers' mean test accuracy on the remaining classes."""
    all_remain = view.test_rows(forgotten=False) is view.rows("test")
    # The first is cached.
    accuracy = test_accuracy if all_remain else test_accuracy_kept
    return float(accuracy(view)[view.members].mean())
