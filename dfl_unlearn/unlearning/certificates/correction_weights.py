r"""Per-peer weights for distributing a correction of the mean model.

Every rule returns N weights that sum to N (``docs/derivations.md`` D12):

* ``uniform``: all 1;
* ``resolvent``: the response of D-SGD to a change at the owners, linearized at the mean
  curvature h (``tracing.influence_trace.resolvent_weights``); K local steps with
  learning rate :math:`\eta` count as one step of size :math:`1 - (1 - \eta h)^K`, which
  is exact for uniform curvature;
* ``empirical``: the recorded norm bounds of the owners' influence;
* ``exact``: the derivative of the run, :math:`a_i = \langle S_i, \bar S \rangle /
  \|\bar S\|^2`, i.e. peer i's response as a multiple of the mean response.
  (``target="dsgd_fixed_point"`` solves for the matrix-valued response itself.)
"""

from typing import Literal

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.roster import Position
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.trainers.dsgd_assumptions import why_dsgd_theory_fails
from dfl_unlearn.errors import MissingRecordError, UnsupportedRequestError
from dfl_unlearn.models.curvature.objective_and_operators import (
    DiagonalFisher,
    Objective,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.derivative_by_trainer import check_differentiable
from dfl_unlearn.tracing.exact_influence import track_influence
from dfl_unlearn.tracing.influence_trace import resolvent_weights
from dfl_unlearn.tracing.state_reconstruction import Replay

_TINY = 1e-12  # avoids an error for parameters that no sample affects

InfluenceWeights = Literal["resolvent", "uniform", "empirical", "exact"]


def check_influence_weights(how: InfluenceWeights, run: TrainedRun, owner: int) -> None:
    """Reject a rule that the run does not support, without costly computation."""
    if how == "resolvent":
        if (
            why_dsgd_theory_fails(
                run, despite=("rounding", "augmentation", "averaging")
            )
            or run.topology.stochastic != "doubly"
        ):
            raise UnsupportedRequestError(
                "influence_weights: must be 'uniform' for a run that is not d-sgd on "
                "doubly stochastic weights, got 'resolvent', which is derived for that"
            )
    elif how == "empirical":
        if run.record is None:
            raise MissingRecordError(
                "record: must hold gradient_norms for influence_weights='empirical', "
                "got no record; use 'uniform' or 'resolvent'"
            )
        trace = track_influence(run, Position(owner), "norm_bound")
        if trace.vacuous.any():
            raise UnsupportedRequestError(
                "influence_weights: must not be 'empirical' for a run whose norm bound "
                "grows without limit (learning_rate times smoothness above 2), got "
                "'empirical'; use 'resolvent' or 'exact'"
            )
    elif how == "exact":
        check_differentiable(run)
        Replay(run)


def correction_weights(
    how: InfluenceWeights,
    run: TrainedRun,
    request: ResolvedRequest,
    objective: Objective,
    theta: Tensor,
    rng: RngTree,
) -> NDArray[np.float64]:
    """Return the weights a of a request's correction, shape ``(N,)`` with sum N.

    Several owners contribute equally. The curvature of the retain-set ``objective`` at
    ``theta`` sets the resolvent's step. Weights are >= 0 except for ``exact``.
    """
    n = run.topology.n
    if how == "uniform":
        return np.ones(n)
    if how == "resolvent":
        local = run.config.local
        h = mean_fisher_diagonal(objective, theta, rng, request) + local.weight_decay
        rate = local.rate(run.config.rounds - 1, run.config.rounds)
        steps = float(local.per_round(run.data.sizes).mean())
        if not 0 < rate * h < 1:
            raise UnsupportedRequestError(
                "influence_weights: must be 'uniform' where learning_rate times the "
                f"mean curvature is not in (0, 1), got 'resolvent' with {rate:g} * "
                f"{h:.3g}"
            )
        step = 1 - (1 - rate * h) ** steps
        form = run.config.trainer.form
        assert form in ("atc", "cta")
        parts = [
            resolvent_weights(run.topology, owner, 1.0, step, form)
            for owner in request.peers
        ]
        weights: NDArray[np.float64] = np.mean(parts, axis=0)
        return weights
    if how == "empirical":
        norms = np.sum(
            [
                track_influence(run, Position(owner), "norm_bound").norms[-1]
                for owner in request.peers
            ],
            axis=0,
        )
        return norms * (n / norms.sum()) if norms.sum() > 0 else np.ones(n)
    trace = track_influence(run, request, every=run.config.rounds, vectors=True)
    assert trace.vectors is not None
    response = trace.vectors[-1]
    mean = response.mean(axis=0)
    square = float(mean @ mean)
    return response @ mean / square if square > 0 else np.ones(n)


def mean_fisher_diagonal(
    objective: Objective, theta: Tensor, rng: RngTree, request: ResolvedRequest
) -> float:
    """Return the mean diagonal of the Fisher information at ``theta``, including l2.

    For linear models this is also the trace of the Hessian divided by P.
    """
    diagonal = DiagonalFisher.at(
        objective, theta, damping=_TINY, rng=rng, request=request.request_id
    )
    return float(diagonal.values.mean())
