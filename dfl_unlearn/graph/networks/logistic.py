r"""One-vs-rest logistic regression on a linear GNN, with objective perturbation.

Chien, Pan and Milenkovic (2022), *Certified graph unlearning*, and Wu et al. (2023),
*Certified edge unlearning*, after Guo et al. (2020) [code]. With the propagated
features z_v of ``graph.networks.ridge``, and y_vc = 1 for nodes of class c and -1
otherwise, training minimizes

    F(W) = sum_vc log(1 + exp(-y_vc z_v w_c)) + (lambda m / 2) |W|^2 + <B, W>

over m nodes. B is secret noise, sampled per model. It hides the residual gradient of an
update, since W is the exact minimizer under B minus that gradient. Each model needs a
fresh B: two models with the same B reveal their difference.
"""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.errors import SolverNotConvergedError
from dfl_unlearn.graph.data import Mask
from dfl_unlearn.graph.networks.models import GraphModel
from dfl_unlearn.graph.networks.ridge import last_layer_inputs, params_with_head
from dfl_unlearn.models.curvature.inverse_hessian_solvers import conjugate_gradient
from dfl_unlearn.rng import RngTree

_MOST_STEPS = 100
_SOLVED = 1e-10  # final gradient norm relative to the initial one


@dataclass(frozen=True, kw_only=True)
class Logistic:
    """Recipe that trains a linear GNN to its minimum by one-vs-rest logistic loss.

    Attributes:
        penalty: lambda > 0; it also applies to the biases.
        noise_std: Standard deviation of each entry of B; 0 trains without noise, which
            allows no guarantee.
    """

    penalty: float = 1e-2
    noise_std: float = 0.1

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.number(penalty=self.penalty, above=0)
        validate.number(noise_std=self.noise_std, at_least=0)

    def solve(
        self, model: GraphModel, rng: RngTree
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Return a linear GNN's float64 parameters, and the sampled B as ``noise``."""
        shape = last_layer_inputs(model).shape[1], model.graph.num_classes
        drawn = rng.numpy("train-noise").normal(0.0, 1.0, shape) * self.noise_std
        noise = torch.from_numpy(drawn)
        objective = OneVsRestObjective.of(model, model.graph.train, self.penalty, noise)
        weights = objective.minimum()
        return params_with_head(model, weights.numpy()), {"noise": noise}


@dataclass(frozen=True, kw_only=True, eq=False)
class OneVsRestObjective:
    """The objective F over m nodes of a graph, in float64.

    ``rows`` holds z_v ``(m, d)``, ``signs`` y_vc ``(m, C)`` and ``noise`` B ``(d, C)``;
    ``penalty`` is lambda m.
    """

    rows: Tensor
    signs: Tensor
    penalty: float
    noise: Tensor

    @classmethod
    def of(
        cls,
        model: GraphModel,
        nodes: Mask,
        penalty: float,
        noise: Tensor,
    ) -> OneVsRestObjective:
        """Return the objective over the nodes of a mask, shape ``(N,)``."""
        classes = np.arange(model.graph.num_classes)
        found = model.graph.y[nodes][:, None] == classes
        return cls(
            rows=torch.from_numpy(last_layer_inputs(model)[nodes]),
            signs=torch.from_numpy(np.where(found, 1.0, -1.0)),
            penalty=penalty * int(nodes.sum()),
            noise=noise,
        )

    def gradient(self, weights: Tensor) -> Tensor:
        """Return the gradient of F, shape ``(d, C)``."""
        pull = -self.signs * torch.sigmoid(-self.signs * (self.rows @ weights))
        return self.rows.T @ pull + self.penalty * weights + self.noise

    def step(
        self, weights: Tensor, gradient: Tensor, tolerance: float = 1e-8
    ) -> tuple[Tensor, int]:
        """Return ``-H^-1 gradient`` and the number of Hessian-vector products used.

        H is the Hessian at ``weights``; both arguments have shape ``(d, C)``.
        """
        hessian = _Hessian(self, weights)
        flat = gradient.reshape(-1)
        solution = conjugate_gradient(hessian, flat, tolerance=tolerance)
        return -solution.x.reshape(weights.shape), solution.iterations

    def backtrack(
        self, weights: Tensor, move: Tensor, norm: float
    ) -> tuple[Tensor, Tensor]:
        """Halve a step up to 30 times until the gradient norm is below ``norm``.

        Returns the new weights and their gradient, shape ``(d, C)`` each.
        """
        for halving in range(31):
            candidate = weights + move * 0.5**halving
            gradient = self.gradient(candidate)
            if float(gradient.norm()) < norm:
                break
        return candidate, gradient

    def minimum(self) -> Tensor:
        """Return the minimizer W of F, ``(d, C)``, by Newton with backtracking."""
        weights = torch.zeros_like(self.noise)
        gradient = self.gradient(weights)
        start = norm = float(gradient.norm())
        for _ in range(_MOST_STEPS):
            if norm <= _SOLVED * start:
                return weights
            move, _ = self.step(weights, gradient, 0.1 * min(0.1, norm / start))
            weights, gradient = self.backtrack(weights, move, norm)
            norm = float(gradient.norm())
        raise SolverNotConvergedError(
            "penalty: must let training reach the minimum, got "
            f"{self.penalty / len(self.rows):g} and a gradient of {norm:.3g}; raise it"
        )


class _Hessian:
    """The Hessian of F at given weights; it is block-diagonal over classes."""

    def __init__(self, objective: OneVsRestObjective, weights: Tensor) -> None:
        self._objective = objective
        scores = torch.sigmoid(objective.rows @ weights)
        self._curvature = scores * (1 - scores)

    @property
    def rows(self) -> int:
        return len(self._objective.rows)

    def __matmul__(self, vector: Tensor) -> Tensor:
        moved = vector.reshape(self._objective.noise.shape)
        seen = self._curvature * (self._objective.rows @ moved)
        product = self._objective.rows.T @ seen + self._objective.penalty * moved
        return product.reshape(-1)


def weight_matrix(model: GraphModel, params: Tensor) -> Tensor:
    """Return a linear GNN's weights as W, shape ``(d, C)``, float64."""
    named = model.named(params.double())
    weights = named["conv1.lin.weight"].T
    bias = named.get("conv1.bias")
    return weights if bias is None else torch.vstack([weights, bias])
