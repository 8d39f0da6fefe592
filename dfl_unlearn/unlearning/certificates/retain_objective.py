"""The global objective on the retain set and its exact minimizer."""

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.rounds.global_objective import network_objective as objective_of
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.models.curvature.newton import NewtonPath, newton_minimize
from dfl_unlearn.models.curvature.objective_and_operators import Objective


def network_objective(run: TrainedRun, data: PeerData | None = None) -> Objective:
    """Return the global objective F = sum_i p_i f_i over ``data`` (None: the run's).

    Each sample of peer i has weight ``p_i / n_i``, where n_i is the divisor of the
    peer's mean (see ``PeerData.counted``). A peer without samples has p_i = 0.
    """
    data = run.data if data is None else data
    return objective_of(run.model, data, run.config.peer_weighting)


def exact_minimizer(
    run: TrainedRun, data: PeerData | None = None, *, gradient_norm: float = 1e-10
) -> NewtonPath:
    """Minimize the global objective over ``data`` (None: the run's) in float64.

    Newton's method starts from the run's model and stops at ``gradient_norm``. The
    norm reached, ``residuals[-1]``, may be larger if float64 precision is insufficient.

    Raises:
        UnsupportedRequestError: If the objective is not strongly convex.
    """
    if not (run.model.convex and run.model.l2 > 0):
        raise UnsupportedRequestError(
            "exact_minimizer: needs a strongly convex objective (a linear or logistic "
            f"model with l2 > 0), got convex={run.model.convex}, l2={run.model.l2}; "
            "compare with retraining instead"
        )
    with limited_threads(run.config.threads):
        return newton_minimize(
            network_objective(run, data),
            run.state.mean(),
            target=gradient_norm,
            most_steps=50,
        )
