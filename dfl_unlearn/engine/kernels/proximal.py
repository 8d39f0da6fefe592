"""A kernel wrapper that adds the proximal term ``mu/2 ||x - x0||^2``.

References:
    Li et al. (2020), Federated optimization in heterogeneous networks (FedProx).
"""

from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.engine.kernels.batch_sampling import Batch
from dfl_unlearn.engine.kernels.interface import Figures, Kernel


class ProximalKernel(Kernel):
    """Adds ``mu (x - x0)`` to every gradient, before momentum."""

    def __init__(self, kernel: Kernel, statistics: int = 0) -> None:
        """Wrap the kernel that computes the rest of the gradient; see ``StepRule``."""
        self._kernel, self._statistics = kernel, statistics
        self._start: Tensor | None = None

    def anchor(self, params: Tensor, mu: Sequence[float]) -> None:
        """Set x0, shape ``(k, P)``, and the k values of mu for the next chunk."""
        self._start = params.clone() if any(mu) else None
        self._mu = params.new_tensor(mu)[:, None]

    def step(
        self,
        params: Tensor,
        batch: Batch,
        rates: NDArray[np.float64],
        scale: NDArray[np.float64],
        velocity: Tensor | None,
    ) -> tuple[Figures, Figures]:
        """Take one step of the chunk's first peers in place; see ``Kernel.step``."""
        if self._start is None:
            return self._kernel.step(params, batch, rates, scale, velocity)
        k = len(params)
        pull = self._mu[:k] * (params - self._start[:k])
        pull[:, pull.shape[1] - self._statistics :] = 0
        told = self._kernel.step(params, batch, rates, scale, velocity)
        params.sub_(params.new_tensor(rates)[:, None] * pull)
        if velocity is not None:
            velocity.add_(pull)
        return told

    def steps(
        self,
        params: Tensor,
        batches: Iterable[Batch],
        rates: NDArray[np.float64],
        scale: NDArray[np.float64],
        velocity: Tensor | None,
    ) -> tuple[Figures, Figures]:
        """Take several steps; delegate to the wrapped kernel if every mu is 0."""
        steps = self._kernel.steps if self._start is None else super().steps
        return steps(params, batches, rates, scale, velocity)
