r"""The exact target: the fixed point of training on the retain set, in float64.

A certificate compares the unlearned models with an exact target plus noise. An audit
must compute that target independently of the protocol. Here the retain set is derived
from the request, and the equations are solved by dense Newton steps (the protocols use
conjugate gradients or gossip), so that wrongly omitted samples or a solver that stops
early show up as a difference.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.rounds.global_objective import network_objective
from dfl_unlearn.engine.rounds.local_training import peer_objective_weights
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.models.curvature.newton import newton_minimize
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.dsgd_fixed_point import (
    FixedPointEquation,
    newton_solve_fixed_point,
)

_LARGEST_DENSE = 1000
_MOST_STEPS = 100
_NEGLIGIBLE_STEP = 1e-10  # relative to the solution


def retain_set_of(run: TrainedRun, request: ResolvedRequest) -> PeerData:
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


def overwrite_forget_set(run: TrainedRun, request: ResolvedRequest) -> TrainedRun:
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
) -> Tensor:
    """Return the exact target of a run's training on ``data``, ``(N, P)`` float64.

    With ``stacked``, each peer has its own target, the fixed point of D-SGD. Otherwise
    all peers have the minimizer of the global objective.
    """
    model, n = run.model, run.data.n
    if stacked:
        return _solve_fixed_point(run, data)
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
            objective.gradient, partial(_dense_hessian, objective), start
        )
    else:
        theta = newton_minimize(objective, start, target=1e-13, most_steps=50).theta
    return theta.expand(n, -1).clone()


def _solve_fixed_point(run: TrainedRun, data: PeerData) -> Tensor:
    """Return the stacked fixed point of training."""
    equation, n, size = FixedPointEquation(run, data), data.n, run.model.size
    start = torch.zeros((n, size), dtype=torch.float64)
    if n * size <= _LARGEST_DENSE:
        flat = _solve_by_dense_newton(
            lambda x: equation.residual(x.view(n, size)).reshape(-1),
            lambda x: _fixed_point_jacobian(run, data, x.view(n, size)),
            start.reshape(-1),
        )
        return flat.view(n, size)
    return newton_solve_fixed_point(
        equation, start, target=1e-13, most_steps=50, tolerance=1e-8
    )


def _fixed_point_jacobian(run: TrainedRun, data: PeerData, rows: Tensor) -> Tensor:
    """Return (I - W) x I plus the learning rate times each peer's Hessian block."""
    local, weighting = run.config.local, run.config.peer_weighting
    whole = network_objective(run.model, data, weighting)
    eye = torch.eye(run.model.size, dtype=torch.float64)
    blocks = []
    for peer, scale in enumerate(peer_objective_weights(data, weighting).tolist()):
        weights = np.zeros_like(whole.weights)
        weights[data.rows(peer)] = data.n * whole.weights[data.rows(peer)]
        hessian = _dense_hessian(replace(whole, weights=weights), rows[peer])
        decay = (scale - 1) * run.model.l2 + (local.weight_decay if scale else 0.0)
        blocks.append(local.learning_rate * (hessian + decay * eye))
    laplacian = torch.from_numpy(np.eye(data.n) - run.topology.weights.toarray())
    jacobian: Tensor = torch.block_diag(*blocks)
    return jacobian + torch.kron(laplacian.contiguous(), eye)


def _dense_hessian(objective: Objective, theta: Tensor) -> Tensor:
    r"""Return the Hessian of a convex objective, including l2, ``(P, P)``.

    For one linear layer a sample adds :math:`(\operatorname{diag} p - p p^\top) \otimes
    x x^\top`. Other models have no such form, and take one product per column.
    """
    model, eye = objective.model, torch.eye(len(theta), dtype=torch.float64)
    if model.structure is None:
        return torch.stack(list(map(objective.hessian(theta).__matmul__, eye)), dim=1)
    (layer,), positions = model.structure.layers, torch.arange(len(theta))
    order = layer.weight.view(positions)  # of each output's weights, then its bias
    if layer.bias is not None:
        order = torch.cat([order, layer.bias.view(positions)[:, None]], dim=1)
    hessian, width = np.zeros(eye.shape), order.shape[1]
    kept = torch.from_numpy(np.flatnonzero(objective.weights))
    for some in kept.split(model.rows_at_a_time) if len(kept) else ():
        inputs = as_float_inputs(objective.inputs[some], torch.float64)
        z = model.outputs(theta, inputs).reshape(len(some), -1)
        x = np.ones((len(some), width))
        x[:, : layer.weight.shape[1]] = inputs.reshape(len(some), -1).numpy()
        x *= np.sqrt(objective.weights[some.numpy()])[:, None]
        p = np.ones(z.shape)
        if model.loss_name != "squared-error":
            p = (
                z.softmax(1) if model.loss_name == "cross-entropy" else z.sigmoid()
            ).numpy()
            outer = (p[:, :, None] * x[:, None]).reshape(len(x), -1)
            hessian -= outer.T @ outer
        for output, column in enumerate(p.T):
            own = slice(output * width, (output + 1) * width)
            hessian[own, own] += (x.T * column) @ x
    back = order.flatten().argsort().numpy()
    return torch.from_numpy(hessian[np.ix_(back, back)]) + model.l2 * eye


def _solve_by_dense_newton(
    residual: Callable[[Tensor], Tensor],
    jacobian_at: Callable[[Tensor], Tensor],
    start: Tensor,
) -> Tensor:
    """Solve residual = 0 by dense Newton steps until the residual stops decreasing.

    The last steps only change rounding errors, so they share one Jacobian.
    """
    x, rest = start.clone(), residual(start)
    moved = True
    for _ in range(_MOST_STEPS):
        if moved:
            factors = torch.linalg.lu_factor(jacobian_at(x))
        move = torch.linalg.lu_solve(*factors, -rest[:, None])[:, 0]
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
