r"""The influence-function step: one Newton-like update of a GNN for a request.

Wu et al. (2023), *GIF: a general strategy for graph unlearning*; Dong et al. (2024),
*IDEA*, theorem 1. With A the retained training nodes whose loss changed, D the
forgotten ones and m training nodes,

    g = (1/m) (sum_A grad l(theta, v, G-) - sum_(A and D) grad l(theta, v, G)),
    theta <- theta - H^-1 g,

where each loss includes its part of the l2 term. Deviation: the paper's set A may
contain forgotten nodes, which have no loss in the target; here it does not.

At a minimizer, g is the gradient of the retain loss, so with the retain Hessian this is
a Newton step on that loss (``gradient="full"`` uses that gradient directly).
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidHyperparameterError, NonPositiveCurvatureError
from dfl_unlearn.graph.forget import GraphTask
from dfl_unlearn.graph.networks.models import GraphModel
from dfl_unlearn.models.curvature.inverse_hessian_solvers import conjugate_gradient
from dfl_unlearn.models.curvature.objective_and_operators import Objective

_RESTARTS = 4


@dataclass(frozen=True, kw_only=True)
class InfluenceStep:
    """Settings of the influence step.

    Attributes:
        hessian: Hessian of the ``retained`` or of the ``original`` loss.
        gradient: ``difference`` uses only the change due to the request, as in the
            papers; ``full`` uses the gradient of the retain loss, which also corrects
            incomplete training.
        damping: Added to the Hessian; None is 0 for a convex loss and 0.1 otherwise. On
            non-positive curvature it is raised tenfold, at most four times.
        tolerance: Relative residual of the conjugate gradients.
        max_iterations: Maximum number of Hessian-vector products per attempt.
    """

    hessian: Literal["retained", "original"] = "retained"
    gradient: Literal["difference", "full"] = "difference"
    damping: float | None = None
    tolerance: float = 1e-4
    max_iterations: int = 100

    def __post_init__(self) -> None:
        """Check the fields."""
        wrong = InvalidHyperparameterError
        validate.one_of(("retained", "original"), hessian=self.hessian)
        validate.one_of(("difference", "full"), gradient=self.gradient)
        if self.damping is not None:
            validate.number(damping=self.damping, at_least=0, error=wrong)
        validate.number(tolerance=self.tolerance, above=0, below=1, error=wrong)
        validate.integer(max_iterations=self.max_iterations, at_least=1, error=wrong)


@dataclass(frozen=True, kw_only=True, eq=False)
class InfluenceStepResult:
    """The float64 parameters after an influence step and its final damping.

    ``iterations`` counts Hessian-vector products; ``sample_gradients`` counts
    per-sample gradients, each product as two.
    """

    params: Tensor
    damping: float
    iterations: int
    sample_gradients: int


def take_influence_step(step: InfluenceStep, task: GraphTask) -> InfluenceStepResult:
    """Take one influence step for a task."""
    theta = task.params.double()
    old, new = task.network, task.network.on(task.after)
    kept, dead = task.retain_rows, task.delta.trained
    whole = len(kept) + len(dead)
    if step.gradient == "full":
        g, rows = regularized_node_loss(new, kept).gradient(theta), len(kept)
    else:
        changed = task.affected
        g = regularized_node_loss(new, changed, whole).gradient(theta)
        g -= regularized_node_loss(old, np.union1d(changed, dead), whole).gradient(
            theta
        )
        g -= len(dead) / whole * task.model.l2 * theta  # the l2 terms of both cancel
        rows = 2 * len(changed) + len(dead)
    if step.hessian == "retained":
        objective = regularized_node_loss(new, kept)
        if step.gradient == "difference":
            g *= whole / len(kept)  # rescale to the mean over the retain set
    else:
        objective = regularized_node_loss(old, np.union1d(kept, dead))
    damping = step.damping
    if damping is None:
        damping = 0.0 if task.network.convex else 0.1
    products = 0
    for attempt in range(_RESTARTS + 1):
        counted = _CountingHessian(objective, theta, damping)
        try:
            solution = conjugate_gradient(
                counted, g, tolerance=step.tolerance, max_iterations=step.max_iterations
            )
        except NonPositiveCurvatureError:
            products += counted.products
            if attempt == _RESTARTS:
                raise
            damping = max(10 * damping, 1e-3)
            continue
        products += counted.products
        break
    return InfluenceStepResult(
        params=theta - solution.x,
        damping=damping,
        iterations=products,
        sample_gradients=rows + 2 * products * objective.rows,
    )


def regularized_node_loss(
    model: GraphModel, nodes: NDArray[np.int64], divisor: int | None = None
) -> Objective:
    """Return the sum of some nodes' losses divided by ``divisor``, plus the l2 term.

    The default divisor gives the mean.
    """
    rows = model.nodes(nodes)
    weights = np.full(len(nodes), 1 / (divisor or max(1, len(nodes))))
    return Objective(
        model=model, inputs=rows.inputs, labels=rows.labels, weights=weights
    )


class _CountingHessian:
    """A damped Hessian that counts its products."""

    def __init__(self, objective: Objective, theta: Tensor, damping: float) -> None:
        self.operator = objective.hessian(theta, damping=damping)
        self.products = 0

    @property
    def rows(self) -> int:
        return self.operator.rows

    def __matmul__(self, vector: Tensor) -> Tensor:
        self.products += 1
        return self.operator @ vector


def distance_to_minimizer_bound(task: GraphTask, params: Tensor) -> float:
    """Return a bound on the distance of ``params`` to the retain-set minimizer.

    The retain loss of a linear GNN is lambda-strongly convex, so the bound is its
    gradient norm divided by lambda.
    """
    objective = regularized_node_loss(task.network.on(task.after), task.retain_rows)
    gradient = objective.gradient(params.double())
    return float(torch.linalg.vector_norm(gradient)) / task.model.l2
