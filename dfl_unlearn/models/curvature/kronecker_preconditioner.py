r"""Kronecker approximation of a linear model's Hessian, used as a preconditioner.

The Hessian is :math:`\sum_r w_r S_r \otimes x_r x_r^\top + \lambda I`, where
:math:`S_r` is the Hessian of sample r's loss in the C outputs. It is replaced by
:math:`G \otimes A + \lambda I`, where :math:`G = \sum_r w_r S_r` and A is the mean of
:math:`x_r x_r^\top` under the weights :math:`w_r \operatorname{tr} S_r`. With one
output this is exact. With several it needs about :math:`C^2` times less computation and
memory, and a few samples per input dimension suffice.

Costs are measured in per-sample gradients of 2 P multiplications each.
"""

from dataclasses import replace
from math import ceil

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from dfl_unlearn.models.curvature.objective_and_operators import Objective

EIGH_PRODUCTS = 4
"""Multiplications of an n x n eigendecomposition, divided by n^3."""

_ROWS_PER_INPUT = 5
_LEAST_ROWS = 256


class KroneckerHessian:
    """Kronecker preconditioner for a linear model; call ``update`` first.

    Attributes:
        floats: Floats to all-reduce per update: a triangle of each factor.
        update_cost: Cost of forming and decomposing both factors, in per-sample
            gradients.
        solve_cost: Cost of one ``solve``, in the same unit.
    """

    def __init__(self, objective: Objective) -> None:
        """Select the samples and set the costs; no factor is computed yet."""
        assert objective._only_linear_layer is not None
        self._layer = objective._only_linear_layer
        outputs, size = self._layer.weight.shape[0], objective.model.size
        inputs = size // outputs
        if outputs > 1:
            objective = _subsample_objective(
                objective, max(_ROWS_PER_INPUT * inputs, _LEAST_ROWS)
            )
        self._objective = objective
        self.floats = (inputs * (inputs + 1) + outputs * (outputs + 1)) // 2
        products = objective.rows * (size + self.floats)
        products += EIGH_PRODUCTS * (inputs**3 + outputs**3)
        self.update_cost = ceil(products / (2 * size))
        self.solve_cost = inputs + outputs
        self._places = matrix_places(objective)
        self._back = self._places.flatten().argsort()

    def update(self, theta: Tensor) -> None:
        """Form and decompose the factors at a point, shape ``(P,)`` float64."""
        model = self._objective.model
        a = g = theta.new_zeros(())
        for inputs, _, w in self._objective._chunks:
            if model.loss_name == "squared-error":
                traces, summed = w, w.sum().view(1, 1)
            else:
                p = model.predict(theta, inputs).softmax(dim=1)
                p = p[:, -self._layer.weight.shape[0] :]  # one logit comes as [0, z]
                traces = w * (p * (1 - p)).sum(1)
                summed = torch.diag(w @ p) - (p.T * w) @ p
                summed.diagonal().copy_(w @ (p * (1 - p)))  # without cancellation
            x = inputs.reshape(len(inputs), -1)
            if self._layer.bias is not None:
                x = functional.pad(x, (0, 1), value=1.0)
            a, g = a + (x.T * traces) @ x, g + summed
        of_a, inputs = torch.linalg.eigh(a / (float(g.trace()) or 1.0))
        of_g, outputs = torch.linalg.eigh(g)
        self._inputs, self._outputs = inputs.numpy(), outputs.numpy()
        self._values = (torch.outer(of_g, of_a).clamp_min(0) + model.l2).numpy()

    @np.errstate(all="ignore")
    def solve(self, vector: Tensor) -> Tensor:
        """Return the inverse times a vector, shape ``(P,)``."""
        matrix = vector.numpy()[self._places]
        matrix = self._outputs.T @ matrix @ self._inputs / self._values
        matrix = self._outputs @ matrix @ self._inputs.T
        return torch.from_numpy(matrix.take(self._back))


def matrix_places(objective: Objective) -> NDArray[np.int64]:
    """Return the flat indices of a linear model's matrix [weight, bias]."""
    layer, flat = objective._only_linear_layer, torch.arange(objective.model.size)
    assert layer is not None
    slots = (layer.weight, layer.bias)
    return np.column_stack([slot.view(flat) for slot in slots if slot is not None])


def _subsample_objective(objective: Objective, rows: int) -> Objective:
    """Subsample to at most ``rows`` samples, evenly by weight, keeping the total."""
    if objective.rows <= rows:
        return objective
    ends = objective.weights.cumsum()
    each = ends[-1] / rows
    taken = np.searchsorted(ends, (np.arange(rows) + 0.5) * each)
    return replace(objective, weights=each * np.bincount(taken, minlength=len(ends)))
