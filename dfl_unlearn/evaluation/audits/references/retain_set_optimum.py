r"""The exact target: the fixed point of training on the retain set, in float64.

A certificate compares the unlearned models with an exact target plus noise. An audit
must compute that target independently of the protocol. Here the retain set is derived
from the request, and the equations are solved by dense Newton steps (the protocols use
conjugate gradients or gossip), so that wrongly omitted samples or a solver that stops
early show up as a difference.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.rounds.global_objective import network_objective
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.models.curvature.newton import newton_minimize
from dfl_unlearn.unlearning.certificates.dsgd_fixed_point import (
    FixedPointEquation,
    newton_solve_fixed_point,
)

_LARGEST_DENSE = 1000
_MOST_STEPS = 100
_NEGLIGIBLE_STEP = 1e-10  # relative to the solution


@dataclass(frozen=True, kw_only=True, eq=False)
class ExactTarget:
    """A numerical solution for the target, with its error bound.

    ``rows`` is ``(N, P)`` float64; stacked, it is within ``slack`` of the true target.
    """

    rows: Tensor
    slack: float


def retain_set_of(run: TrainedRun, request: ForgetRequest) -> PeerData:
    """Return the retain set, derived directly from the request."""
    data = run.data
    goes = np.zeros(len(data.store), dtype=np.bool_)
    if request.kind == "peer":
        goes[data.offsets[request.requester] : data.offsets[request.requester + 1]] = 1
    for peer, rows in zip(request.peers, request.items, strict=False):
        for row in rows:
            goes[data.offsets[peer] + row] = True
    gone = goes if data.dropped is None else goes | data.dropped
    vacated = data.vacated
    if request.normalization == "fixed":
        mine = goes & data.keep
        vacated = mine if vacated is None else vacated | mine
    return replace(data, dropped=gone, vacated=vacated)


def overwrite_forget_set(run: TrainedRun, request: ForgetRequest) -> TrainedRun:
    """Return the run with the forget set overwritten by copies of a retained sample.

    Any computation that does not read the forget set gives the same result on it.
    """
    data = run.data
    kept = retain_set_of(run, request)
    goes = torch.from_numpy(data.keep & ~kept.keep)
    spare = int(np.flatnonzero(kept.keep)[0])
    inputs, labels = data.store.inputs.clone(), data.store.labels.clone()
    inputs[goes], labels[goes] = inputs[spare].clone(), labels[spare].clone()
    store = replace(data.store, inputs=inputs, labels=labels)
    return run.replaced(data=replace(data, store=store, recipe=None))


def minimizer_or_fixed_point(
    run: TrainedRun, data: PeerData, *, stacked: bool
) -> ExactTarget:
    """Return the exact target of a run's training on ``data``.

    With ``stacked``, each peer has its own target, the fixed point of D-SGD. Otherwise
    all peers have the minimizer of the global objective.
    """
    model, n = run.model, run.data.n
    if stacked:
        return _solve_fixed_point(FixedPointEquation(run, data), n, model.size)
    if not (model.convex and model.l2 > 0):
        raise UnsupportedRequestError(
            "audit: needs a model whose exact target is known (linear or logistic with "
            f"l2 > 0), got convex={model.convex}, l2={model.l2:g}; audit a convex "
            "model, or compare with retraining by membership metrics"
        )
    objective = network_objective(model, data, run.config.peer_weighting)
    start = torch.zeros(model.size, dtype=torch.float64)
    if model.size <= _LARGEST_DENSE:
        theta = _solve_by_dense_newton(
            objective.gradient,
            lambda x: objective.hessian(x).__matmul__,
            start,
        )
    else:
        theta = newton_minimize(objective, start, target=1e-13, most_steps=50).theta
    slack = float(objective.gradient(theta).norm()) / model.l2
    return ExactTarget(rows=theta.expand(n, -1).clone(), slack=slack)


def _solve_fixed_point(equation: FixedPointEquation, n: int, size: int) -> ExactTarget:
    """Return the stacked fixed point of training."""
    start = torch.zeros((n, size), dtype=torch.float64)

    def product(x: Tensor, v: Tensor) -> Tensor:
        return equation.product(x.view(n, size), v.view(n, size)).reshape(-1)

    if n * size <= _LARGEST_DENSE:
        flat = _solve_by_dense_newton(
            lambda x: equation.residual(x.view(n, size)).reshape(-1),
            lambda x: partial(product, x),
            start.reshape(-1),
        )
        rows = flat.view(n, size)
    else:
        rows = newton_solve_fixed_point(
            equation, start, target=1e-13, most_steps=50, tolerance=1e-8
        ).state
    slack = float(equation.residual(rows).norm()) / equation.contraction
    return ExactTarget(rows=rows, slack=slack)


def _solve_by_dense_newton(
    residual: Callable[[Tensor], Tensor],
    product_at: Callable[[Tensor], Callable[[Tensor], Tensor]],
    start: Tensor,
) -> Tensor:
    """Solve residual = 0 by dense Newton steps until the residual stops decreasing.

    ``product_at(x)`` multiplies vectors by the Jacobian at x. The last steps only
    change rounding errors, so they share one Jacobian.
    """
    x, rest = start.clone(), residual(start)
    eye = torch.eye(len(start), dtype=torch.float64)
    moved = True
    for _ in range(_MOST_STEPS):
        if moved:
            jacobian = torch.stack(list(map(product_at(x), eye)), dim=1)
        move = torch.linalg.solve(jacobian, -rest)
        for halving in range(31):
            candidate = x + move * 0.5**halving
            new = residual(candidate)
            if float(new.norm()) < float(rest.norm()):
                break
        else:
            return x
        moved = bool(move.norm() > _NEGLIGIBLE_STEP * x.norm())
        x, rest = candidate, new
    return x
