r"""Bound on the distance to the retain-set minimizer, computable by the owners alone.

Let :math:`p_i` be the peer weights, :math:`D_i` the peers' mean data gradients, and
:math:`\kappa` the common factor by which a removal scales the weights of peers that
lose no samples. For any :math:`\theta`

.. math:: \nabla F^-(\theta) = \kappa \nabla F(\theta) + r(\theta), \qquad
          r = \sum_{o\ \mathrm{owners}} (p_o^- D_o^- - \kappa p_o D_o)
              - (\kappa - 1) \lambda \theta,

and if :math:`F^-` is :math:`\lambda`-strongly convex, its minimizer is within
:math:`(\kappa \|\nabla F(\theta)\| + \|r(\theta)\|) / \lambda`. The owners hold
everything in r, and :math:`\|\nabla F\|` was recorded during training, so the bound
needs no communication after the request (``docs/derivations.md`` D5).

Each of several owners knows only its own part of r. The margin below the public bound
is split among them using public values, and each compares its part with its allowance.
If all parts fit, their sum is within the bound, and no owner had to reveal a norm.

In the worst case every per-sample gradient has norm L, its bound. With :math:`c_z` the
coefficient of sample z in r, the data part is at most :math:`L \sum_z |c_z|`.

None of this is needed if the starting point is first projected onto a public ball of
radius R: any two models in it are at most 2 R apart, however they were trained.
"""

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.rounds.global_objective import objective_sample_weights
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.flat import FlatModel


@dataclass(frozen=True, kw_only=True)
class GradientRemoval:
    """The change that a request makes to the global gradient.

    Attributes:
        kappa: Factor on the pre-request gradient, >= 1.
        coefficients: Coefficient of every stored sample in r, shape ``(R,)``; 0 except
            at the owners. They are public, because sizes and requests are.
    """

    kappa: float
    coefficients: NDArray[np.float64]

    @classmethod
    def of(
        cls, data: PeerData, request: ResolvedRequest, weighting: str
    ) -> "GradientRemoval":
        """Compute the change caused by a request."""
        owners = np.isin(data.owner, request.peers)
        before = objective_sample_weights(data, weighting)
        after = objective_sample_weights(data.without(request), weighting)
        others = ~owners & data.keep
        kappa = float((after[others] / before[others]).max(initial=1.0))
        coefficients = np.where(owners, after - kappa * before, 0.0)
        return cls(kappa=kappa, coefficients=coefficients)

    def norm(self, model: FlatModel, data: PeerData, theta: Tensor) -> float:
        """Return ``|r(theta)|`` in float64, reading only the owners' samples."""
        theta = theta.double()
        data_term = self._weighted_gradient_sum(model, data, theta, self.coefficients)
        return float(torch.linalg.vector_norm(self.decay(model, theta) + data_term))

    def local_norm_bound(
        self, model: FlatModel, data: PeerData, theta: Tensor
    ) -> float:
        r"""Return the smallest bound on ``|r|`` that the owners can verify locally.

        A single owner knows r. With several, owner o gets the fraction :math:`w_o` of
        the margin, from the public magnitudes of its coefficients. Then all
        :math:`\lVert r_o\rVert \le w_o R` hold for
        :math:`R = \max_o \lVert r_o\rVert / w_o`, which is at least the sum of the
        norms. ``theta`` must be public.
        """
        owners = np.unique(data.owner[self.coefficients != 0])
        if len(owners) <= 1:
            return self.norm(model, data, theta)
        theta = theta.double()
        total = np.abs(self.coefficients).sum()
        room = 0.0
        for owner, part in self.owner_parts(model, data, theta).items():
            mine = np.where(data.owner == owner, self.coefficients, 0.0)
            length = float(torch.linalg.vector_norm(part))
            room = max(room, length * float(total / np.abs(mine).sum()))
        return room + (self.kappa - 1) * model.l2 * float(theta.norm())

    def owner_parts(
        self, model: FlatModel, data: PeerData, theta: Tensor
    ) -> dict[int, Tensor]:
        """Return each owner's local part of r, ``(P,)``, without the l2 term."""
        return {
            int(owner): self._weighted_gradient_sum(
                model, data, theta, np.where(data.owner == owner, self.coefficients, 0)
            )
            for owner in np.unique(data.owner[self.coefficients != 0])
        }

    def decay(self, model: FlatModel, theta: Tensor) -> Tensor:
        """Return the l2 term of r at a public float64 point, shape ``(P,)``."""
        return -(self.kappa - 1) * model.l2 * theta

    @staticmethod
    def _weighted_gradient_sum(
        model: FlatModel,
        data: PeerData,
        theta: Tensor,
        coefficients: NDArray[np.float64],
    ) -> Tensor:
        """Return the sum of the data term's gradients with these coefficients."""
        vector = torch.zeros_like(theta)
        for sign in (1.0, -1.0):
            part = Objective(
                model=model,
                inputs=data.store.inputs,
                labels=data.store.labels,
                weights=np.clip(sign * coefficients, 0, None),
            )
            if part.rows:
                vector += sign * (part.gradient(theta) - model.l2 * theta)
        return vector

    def worst_case_norm(
        self, data: PeerData, request: ResolvedRequest, gradient_bound: float
    ) -> float:
        """Return a public worst-case bound on ``|r|``, excluding the l2 term.

        For samples under ``local_mean`` the sum of coefficients, 2 m / (N n_u), is
        taken as 2 m / (N (n_u - m)), which leaves room for the recorded gradient.
        """
        owners = list(request.peers)
        left = data.without(request).retained[owners]
        room = np.divide(
            data.retained[owners], left, out=np.ones(len(owners)), where=left > 0
        ).max()
        return float(room * gradient_bound * np.abs(self.coefficients).sum())
