"""Weight importance from per-sample gradients, computed within a budget."""

import torch
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.progress import counted
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.curvature.objective_and_operators import (
    PART_ROWS,
    Labels,
    PerSampleGradients,
    predictive_label_probabilities,
)
from dfl_unlearn.unlearning.single_model.workspace import LocalWork

CUT = "the budget was spent during preparation: nothing was changed"


def mean_squared_gradients(
    work: LocalWork, data: TensorBatch, *, labels: Labels = "data"
) -> Tensor | None:
    """Return the mean squared per-sample gradient of the data term, ``(P,)`` float64.

    ``labels="data"`` uses the true labels. ``"model"`` takes the exact expectation over
    labels drawn from the model, at one gradient per class and sample. Returns None if
    the budget of ``work`` runs out first.
    """
    model, theta = work.model, work.params.double()
    if labels == "model" and model.loss_name == "custom":
        raise UnsupportedModelError(
            "loss: must be a built-in one where labels are drawn from the model, got "
            "a custom function; use a named loss, or a method that reads labels, "
            "such as ssd"
        )
    per_sample = PerSampleGradients(model, theta)
    total = torch.zeros_like(theta)
    parts = torch.arange(len(data)).split(PART_ROWS)
    for rows in counted(parts, "parameter importance", "batches"):
        x = as_float_inputs(data.inputs[rows].to(theta.device), torch.float64)
        y = data.labels[rows].to(theta.device)
        ones = theta.new_ones(len(rows))
        pairs = [(y.double() if y.is_floating_point() else y, ones)]
        if labels == "model":
            with torch.no_grad():
                pairs = predictive_label_probabilities(model, model.predict(theta, x))
        for label, share in pairs:
            if work.spent():
                return None
            total += per_sample.squared_gradient_sum(x, label.to(x.device), share)
            work.sample_gradients += len(rows)
    return total / len(data)
