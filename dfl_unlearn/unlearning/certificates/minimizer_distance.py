r"""Bound on the distance to the retain-set minimizer, from public values.

Let :math:`p_i` be the peer weights, :math:`D_i` the peers' mean data gradients, and
:math:`\kappa` the common factor by which a removal scales the weights of peers that
lose no samples. For any :math:`\theta`

.. math:: \nabla F^-(\theta) = \kappa \nabla F(\theta) + r(\theta), \qquad
          r = \sum_{o\ \mathrm{owners}} (p_o^- D_o^- - \kappa p_o D_o)
              - (\kappa - 1) \lambda \theta,

and if :math:`F^-` is :math:`\lambda`-strongly convex, its minimizer is within
:math:`(\kappa \|\nabla F(\theta)\| + \|r(\theta)\|) / \lambda`. Training records
:math:`\|\nabla F\|` (``docs/derivations.md`` D5).

In the worst case every per-sample gradient has norm L, its bound. With :math:`c_z` the
coefficient of sample z in r, the data part is at most :math:`L \sum_z |c_z|`.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.rounds.global_objective import objective_sample_weights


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
    ) -> GradientRemoval:
        """Compute the change caused by a request."""
        owners = np.isin(data.owner, request.peers)
        before = objective_sample_weights(data, weighting)
        after = objective_sample_weights(data.without(request), weighting)
        others = ~owners & data.keep
        kappa = float((after[others] / before[others]).max(initial=1.0))
        coefficients = np.where(owners, after - kappa * before, 0.0)
        return cls(kappa=kappa, coefficients=coefficients)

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
