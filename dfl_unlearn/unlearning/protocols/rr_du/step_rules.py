"""Step-size rules of the token walk.

A rule's state travels with the token. It depends only on the step directions, so it
spends no privacy budget.
"""

import math
from dataclasses import dataclass
from typing import ClassVar, Protocol

import torch
from torch import Tensor
from torch.linalg import vector_norm

_FIRST_STEP = 0.01  # times 1 + the initial norm; steps then grow geometrically


class StepRule(Protocol):
    """Interface of a rule that turns directions into steps.

    ``vectors`` counts the model-sized vectors in the token, including the model.
    """

    vectors: ClassVar[int]

    def step(self, theta: Tensor, direction: Tensor) -> Tensor:
        """Return the step to subtract from the model; all shapes are ``(P,)``."""
        ...


@dataclass
class ConstantRate:
    """A constant learning rate."""

    rate: float
    vectors: ClassVar[int] = 1

    def step(self, theta: Tensor, direction: Tensor) -> Tensor:
        """Return the step to subtract from the model."""
        return self.rate * direction


class Adam:
    """Adam with the usual constants."""

    vectors: ClassVar[int] = 3

    def __init__(self, rate: float, size: int) -> None:
        """Start without moments."""
        self._rate, self._steps = rate, 0
        self._moments = torch.zeros(2, size, dtype=torch.float64)

    def step(self, theta: Tensor, direction: Tensor) -> Tensor:
        """Return the step to subtract from the model."""
        self._steps += 1
        first, second = self._moments
        first.mul_(0.9).add_(direction, alpha=0.1)
        second.mul_(0.999).addcmul_(direction, direction, value=0.001)
        mean = first / (1 - 0.9**self._steps)
        spread = second / (1 - 0.999**self._steps)
        step: Tensor = self._rate * mean / (spread.sqrt() + 1e-8)
        return step


class DistanceOverGradients:
    r"""Parameter-free learning rate (DoWG) for convex objectives.

    The rate is :math:`r_t^2 / (\sum_{k \le t} r_k^2 \|g_k\|^2)^{1/2}`, where
    :math:`r_t` is the token's largest distance so far from a public point.

    References:
        Khaled, Mishchenko and Jin (2023), DoWG unleashed: an efficient universal
        parameter-free gradient descent method.
    """

    vectors: ClassVar[int] = 1

    def __init__(self, origin: Tensor) -> None:
        """Measure distances from ``origin``."""
        self._origin, self._root = origin, 0.0
        self._reach = _FIRST_STEP * (1 + float(origin.norm()))

    def step(self, theta: Tensor, direction: Tensor) -> Tensor:
        """Return the step to subtract from the model."""
        self._reach = max(self._reach, float(vector_norm(theta - self._origin)))
        length = float(vector_norm(direction))
        self._root = math.hypot(self._root, self._reach * length)
        return direction * (self._reach * self._reach / (self._root or 1.0))
