r"""Variant in which the requester corrects the model before any message is sent.

Without communication, only pre-request information is available: the common model
:math:`\hat\theta` of the last training round, :math:`\tau = \|\nabla F(\hat\theta)\|`,
and each owner's part of the removed gradient r
(``unlearning.certificates.minimizer_distance``). With K the inverse of the retain-set
Hessian averaged between :math:`\hat\theta` and the minimizer :math:`\theta^*_-`,

.. math:: \hat\theta - \theta^*_- = K\,(\kappa\,\nabla F(\hat\theta) + r), \qquad
          0 \prec K \preceq I / \lambda .

The requester u can bound K more tightly from its local retain set. Along the path, the
curvature of its data term, weighted by :math:`p_u`, is at least s times its value at
:math:`\hat\theta`, with :math:`s = (1 - e^{-cD}) / (cD)`. Here D is the bound
:math:`(\kappa\tau + \|r\|) / \lambda` on the path length, and c is 0 for squared error,
B for binary logistic and :math:`\sqrt 2 B` for softmax, where B is the largest norm of
its inputs (a third central moment is at most the range times the variance). So

.. math:: 0 \prec K \preceq A^{-1}, \qquad A = \lambda I + s\,p_u H_u(\hat\theta),

and :math:`K r` is :math:`A^{-1/2} S A^{-1/2} r` with :math:`0 \prec S \preceq I`, which
is within :math:`\tfrac12 \|A^{-1/2}\| \|A^{-1/2} r\|` of the midpoint :math:`A^{-1} r /
2`. After the step :math:`\delta = -A^{-1} r / 2`

.. math:: \|\hat\theta + \delta - \theta^*_-\| \le \frac{\kappa\tau}{\lambda}
          + \frac12 \sqrt{\frac{r^T A^{-1} r}{\lambda}}
          \le \frac{\kappa\tau + \tfrac12 \|r\|}{\lambda} ,

which is at most half the uncorrected bound if training had converged
(``docs/derivations.md`` D7).

With several owners, the requester corrects only its own part. It does not know D, so it
uses A = lambda I except for squared error; the other owners' parts count in full. Every
owner compares its part with a public fraction of ``residual_cap``, so that none has to
reveal a norm.
"""

import math
from dataclasses import dataclass, replace

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.rounds.global_objective import objective_sample_weights
from dfl_unlearn.errors import MissingRecordError
from dfl_unlearn.models.curvature.inverse_hessian_solvers import conjugate_gradient
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.minimizer_distance import GradientRemoval
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.newton.error_bounds import (
    PriorBound,
    requester_only_bound,
)
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import (
    Correction,
    NewtonVariant,
    check_view_scope_supported,
)


class RequesterAloneVariant(NewtonVariant):
    """Scopes ``view`` and ``view_joint``: the noised model is the first message."""

    def check(self, run: TrainedRun, request: ResolvedRequest) -> None:
        """Reject a run whose owners cannot bound the correction locally."""
        check_view_scope_supported(run)
        if run.record is None or run.state.round not in run.record.training_residual:
            raise MissingRecordError(
                "record: must hold training_residual of the last round for a view "
                "scope, got none (it is dropped after a request); use scope='joint', "
                "or retrain"
            )

    def correct(self, peers: ProtocolContext, objective: Objective) -> Correction:
        """Correct without communication and without other peers' samples."""
        run, owners, requester = peers.run, peers.request.peers, peers.request.requester
        correction = correct_from_owner_data_only(run, peers.request)
        iterations = len(correction.solver_residuals)
        products = {requester: iterations * int(peers.retain.retained[requester])}
        peers.compute({i: int(run.data.retained[i]) for i in owners}, hvps=products)
        peers.count(solver_iterations=iterations)
        return correction

    def prior_bound(self, run: TrainedRun, request: ResolvedRequest) -> PriorBound:
        """Return the bound left by half of the removed gradient."""
        theta = self.starting_mean(run)
        return requester_only_bound(self.protocol, run, request, theta)

    def distance_note(self, request: ResolvedRequest) -> str:
        """Describe how the bound on the distance was measured."""
        several = len(request.peers) > 1
        return (
            "kappa tau / lambda plus half the removed gradient r divided by the "
            "bounds on the curvature, sqrt(r A^-1 r / lambda) / 2: tau was recorded "
            "before the request, the rest is computed at the "
            + (
                "owners, each of whom checks a public fraction of the cap; the parts "
                "of owners other than the requester count in full"
                if several
                else "owner"
            )
            + "; at most the cap"
        )

    def release_assumptions(self, run: TrainedRun) -> list[Assumption]:
        """Add the assumption that no message precedes the release."""
        return [
            *super().release_assumptions(run),
            Assumption(
                name="messages before the release",
                value="none",
                source="proven",
                note="the transport blocks them; later ones are post-processing of "
                "the noised model and the retain set",
            ),
        ]

    def exposure(self, run: TrainedRun, request: ResolvedRequest) -> tuple[str, ...]:
        """Name the model that the correction starts from."""
        return (
            "the mean of all models, which the correction starts from, is known from "
            "before the request",
        )

    def cap_exceeded_text(self) -> str:
        """Advise more training; no further step is possible."""
        return (
            "the corrected model could not be shown to lie within "
            f"{self.protocol.residual_cap:g} of the exact minimizer on the retain "
            "set; nothing was sent. Train for more rounds or with a decaying "
            "learning rate, use curvature='exact_cg'"
        )


def correct_from_owner_data_only(
    run: TrainedRun, request: ResolvedRequest
) -> Correction:
    """Correct the common model from the owners' local information only.

    The result's distance is the smallest bound that the owners can verify locally.
    """
    model, data, record = run.model, run.data, run.record
    assert record is not None
    theta = run.state.mean()
    removal = GradientRemoval.of(data, request, run.config.peer_weighting)
    parts = removal.owner_parts(model, data, theta)
    decay = removal.decay(model, theta)
    own = parts.get(request.requester, torch.zeros_like(theta)) + decay
    residual = removal.kappa * record.training_residual[run.state.round]
    path_length = (
        (residual + float(own.norm())) / model.l2 if len(parts) == 1 else math.inf
    )
    step = _local_newton_step(run, request, theta, own, path_length)
    others = [p for o, p in parts.items() if o != request.requester]
    rounding = 4 * torch.finfo(torch.float64).eps
    rounding *= float(theta.norm() + step.move.norm())
    room = step.error
    if others:
        room = _uncorrected_bound(
            removal, parts, room, float(decay.norm()), request, data.owner
        )
    total = torch.stack([own, *others]).sum(0)
    return replace(
        Correction.common_step(run.topology.n, theta, step.move),
        distance=(residual + room) / model.l2 + rounding,
        residuals=(residual + float(total.norm()),),
        solver_residuals=step.residuals,
    )


@dataclass(frozen=True, kw_only=True, eq=False)
class _LocalStep:
    """The requester's step; ``error`` bounds lambda times its error."""

    move: Tensor
    error: float
    residuals: tuple[float, ...]


def _local_newton_step(
    run: TrainedRun,
    request: ResolvedRequest,
    theta: Tensor,
    own: Tensor,
    path_length: float,
) -> _LocalStep:
    """Return -A^-1 r / 2 and its error, using only the requester's samples."""
    model, data = run.model, run.data.without(request)
    size = float(own.norm())
    mine = (data.owner == request.requester) & data.keep
    share = (
        _min_curvature_fraction(run, mine, path_length)
        if mine.any() and size > 0
        else 0.0
    )
    if share == 0:
        return _LocalStep(move=-own / (2 * model.l2), error=size / 2, residuals=())
    weights = objective_sample_weights(data, run.config.peer_weighting)
    objective = Objective(
        model=model,
        inputs=data.store.inputs,
        labels=data.store.labels,
        weights=np.where(mine, share * weights, 0.0),
    )
    operator = objective.hessian(theta)
    solved = conjugate_gradient(
        operator, own, tolerance=1e-8, preconditioner=operator.diagonal()
    )
    left = float((own - operator @ solved.x).norm())
    energy = max(float(own @ solved.x), 0.0) + size * left / model.l2
    return _LocalStep(
        move=-solved.x / 2,
        error=(math.sqrt(model.l2 * energy) + left) / 2,
        residuals=solved.residuals,
    )


def _min_curvature_fraction(
    run: TrainedRun, mine: NDArray[np.bool_], path_length: float
) -> float:
    """Return s, the least fraction of the requester's curvature along the path."""
    model = run.model
    if model.structure is None:  # convex, but not linear in the inputs that B bounds
        return 0.0
    if model.loss_name == "squared-error":
        return 1.0
    if path_length == math.inf:
        return 0.0
    x = run.data.store.inputs[torch.from_numpy(np.flatnonzero(mine))]
    norms = as_float_inputs(x, torch.float64).flatten(1).square().sum(1)
    bias = any(name.endswith("bias") for name in model.segments)
    steepness = math.sqrt(float(norms.max()) + bias)
    if model.loss_name == "cross-entropy":
        steepness *= math.sqrt(2)
    change = steepness * path_length
    return -math.expm1(-change) / change if change > 0 else 1.0


def _uncorrected_bound(
    removal: GradientRemoval,
    parts: dict[int, Tensor],
    error: float,
    decay: float,
    request: ResolvedRequest,
    owner: NDArray[np.int64],
) -> float:
    """Return the smallest bound on the uncorrected part that all owners can verify.

    The requester's error counts for half of its allowance, the others' parts in full.
    """
    sizes = np.abs(removal.coefficients)
    shares = {o: float(sizes[owner == o].sum()) for o in parts}
    half = shares.pop(request.requester) / 2
    most = max(error - decay / 2, 0.0) / half
    for o, share in shares.items():
        most = max(most, float(parts[o].norm()) / share)
    return most * (half + sum(shares.values())) + decay / 2
