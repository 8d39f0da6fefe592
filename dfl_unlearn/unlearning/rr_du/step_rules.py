"""How far a token moves along a holder's gradient.

A rule's state travels with the token. It is made of the directions alone, so a rule
costs no privacy.
"""

import math
from dataclasses import dataclass
from typing import ClassVar, Protocol

import torch
from torch import Tensor
from torch.linalg import vector_norm

_FIRST_STEP = 0.01  # of 1 + the norm of the start; steps grow geometrically from there


class StepRule(Protocol):
    """Turns directions into steps.

    Attributes:
        vectors: Vectors of the model's size that the token carries, the model included.
    """

    vectors: ClassVar[int]

    def step(self, theta: Tensor, direction: Tensor) -> Tensor:
        """Return what is subtracted from the model; all have shape ``(P,)``."""
        ...


@dataclass
class Constant:
    """The direction times a rate."""

    rate: float
    vectors: ClassVar[int] = 1

    def step(self, theta: Tensor, direction: Tensor) -> Tensor:
        """Return what is subtracted from the model."""
        return self.rate * direction


class Adam:
    """Adam with the usual constants."""

    vectors: ClassVar[int] = 3

    def __init__(self, rate: float, size: int) -> None:
        """Start without moments."""
        self._rate, self._steps = rate, 0
        self._moments = torch.zeros(2, size, dtype=torch.float64)

    def step(self, theta: Tensor, direction: Tensor) -> Tensor:
        """Return what is subtracted from the model."""
        self._steps += 1
        first, second = self._moments
        first.mul_(0.9).add_(direction, alpha=0.1)
        second.mul_(0.999).addcmul_(direction, direction, value=0.001)
        mean = first / (1 - 0.9**self._steps)
        spread = second / (1 - 0.999**self._steps)
        step: Tensor = self._rate * mean / (spread.sqrt() + 1e-8)
        return step


class DistanceOverGradients:
    r"""A rate for convex objectives that needs no scale of the inputs.

    It is :math:`r_t^2 / (\sum_{k \le t} r_k^2 \|g_k\|^2)^{1/2}`, where :math:`r_t` is
    the farthest that the token has been from a point that all peers know.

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
        """Return what is subtracted from the model."""
        self._reach = max(self._reach, float(vector_norm(theta - self._origin)))
        length = float(vector_norm(direction))
        self._root = math.hypot(self._root, self._reach * length)
        return direction * (self._reach * self._reach / (self._root or 1.0))
