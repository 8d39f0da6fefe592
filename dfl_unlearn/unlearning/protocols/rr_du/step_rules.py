"""Step-size rules of the token walk.

A rule's state travels with the token. It depends only on the step directions, so it
spends no privacy budget. A rule computes in the dtype and on the device of its
arguments, and keeps one state for each model of a batch.
"""

import math
from dataclasses import dataclass
from typing import ClassVar, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.linalg import vector_norm

_FIRST_STEP = 0.01  # times 1 + the initial norm; steps then grow geometrically
_FLUSH_STEPS, _NEGLIGIBLE = 64, 1e-30  # 0.9^64 * 1e-30 is still a normal float32


class WalkStepRule(Protocol):
    """Interface of a rule that turns directions into steps.

    ``vectors`` counts the model-sized vectors in the token, including the model.
    """

    vectors: ClassVar[int]

    def step(self, theta: Tensor, direction: Tensor) -> Tensor:
        """Return a new tensor to subtract from the model, ``(P,)`` or ``(R, P)``."""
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

    def __init__(self, rate: float) -> None:
        """Start without moments."""
        self.rate, self._steps = rate, 0

    def step(self, theta: Tensor, direction: Tensor) -> Tensor:
        """Return the step to subtract from the model."""
        if not self._steps:
            self._moments = direction.new_zeros(2, *theta.shape)
        self._steps += 1
        first, second = self._moments
        first.mul_(0.9).add_(direction, alpha=0.1)
        second.mul_(0.999).addcmul_(direction, direction, value=0.001)
        of_first, of_second = 1 - 0.9**self._steps, 1 - 0.999**self._steps
        if first.dtype == torch.float64:  # stored walks depend on this order
            spread = (second / of_second).sqrt_().add_(1e-8)
            return torch.div(first, of_first).mul_(self.rate).div_(spread)
        if not self._steps % _FLUSH_STEPS:
            # Moments of dead units would decay to subnormal numbers, which are slow.
            first.masked_fill_(first.abs() < _NEGLIGIBLE, 0.0)
        on_cpu = second.device.type == "cpu"  # where NumPy's root is much faster
        spread = torch.from_numpy(np.sqrt(second.numpy())) if on_cpu else second.sqrt()
        spread += 1e-8 * math.sqrt(of_second)
        rate = self.rate * math.sqrt(of_second) / of_first
        return torch.div(first, spread, out=spread).mul_(rate)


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
        self._origin = origin
        self._least = _FIRST_STEP * (1 + float(origin.norm()))
        self._reach_and_root: dict[int, tuple[float, float]] = {}

    def step(self, theta: Tensor, direction: Tensor) -> Tensor:
        """Return the step to subtract from the model."""
        self._origin = self._origin.to(theta)
        distances, lengths = row_norms(theta - self._origin), row_norms(direction)
        rates = list(
            map(self._rate, range(len(lengths)), distances, lengths, strict=True)
        )
        if direction.ndim == 1:
            return direction * rates[0]
        return scale_rows_(direction.clone(), rates)

    def _rate(self, model: int, distance: float, length: float) -> float:
        reach, root = self._reach_and_root.get(model, (self._least, 0.0))
        reach = max(reach, distance)
        root = math.hypot(root, reach * length)
        self._reach_and_root[model] = reach, root
        return reach * reach / (root or 1.0)


def scale_rows_(vectors: Tensor, factors: list[float]) -> Tensor:
    """Multiply a vector ``(P,)``, or each row of ``(R, P)``, in place."""
    if vectors.ndim == 1:
        return vectors if factors[0] == 1 else vectors.mul_(factors[0])
    return vectors.mul_(torch.from_numpy(np.array(factors)[:, None]).to(vectors))


def row_norms(vectors: Tensor) -> list[float]:
    """Return the L2 norm of one vector ``(P,)``, or of each row of ``(R, P)``."""
    if vectors.ndim == 1:
        return [float(vector_norm(vectors))]
    norms: list[float] = vector_norm(vectors, dim=1).tolist()
    return norms
