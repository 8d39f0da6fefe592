"""Check of the heuristic step against the true loss on the retain set.

The trust region only predicts that loss, and can be wrong by an order of magnitude. So
the requester broadcasts its step, and the peers all-reduce their losses along it.

The *overshoot* of a step is the mean negative log-likelihood at its end, less the lower
of those at the start and at the middle of the full step. The middle counts because a
model that has not converged gains at first, which would hide the later rise.
"""

import math
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.cost import FORWARD_COST
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import FLOAT_BYTES

_PROBE_SAMPLES = 2048
_SCALES = (0.5, 0.25, 0.125)
# Overshoots in nats per sample; 0.01 costs a classifier about one point of accuracy.
_HARMLESS = 0.01
_HARMLESS_IF_MEMORIZED = 0.02
_MOST_TO_SHORTEN = 0.05  # for a regression, this is 10 % of the squared error


@dataclass(frozen=True, kw_only=True)
class StepCheck:
    """What the retain loss says about a step.

    Attributes:
        scale: The fraction of the step to take, from 0 to 1.
        needs_solver: Whether that fraction cannot be trusted to forget.
    """

    scale: float
    needs_solver: bool


def check_step(
    peers: ProtocolContext,
    objective: Objective,
    *,
    start: Tensor,
    move: Tensor,
    memorized: bool,
) -> StepCheck:
    """Measure the loss along ``move`` from ``start``, both ``(P,)``; count the cost.

    A step against ``memorized`` samples may overshoot more. A classifier's step is
    never merely shortened: that would keep more of a backdoor, and one that is hidden
    among many clean samples is not recognized as memorized.
    """
    run, requester = peers.run, peers.request.requester
    nbytes = len(move) * run.config.item_size
    peers.transport.broadcast(requester, "proposed step", nbytes, "tree")
    weights = _probe_weights(peers, objective)
    work = FORWARD_COST * run.data.count_by_peer(weights > 0).astype(np.float64)

    @cache
    def loss_at(scale: float) -> float:
        peers.compute(work)
        theta = (start + scale * move).to(run.config.torch_dtype)
        return _negative_log_likelihood(objective, weights, theta)

    lowest = min(loss_at(0.0), loss_at(0.5))
    overshoot = loss_at(1.0) - lowest
    peers.transport.all_reduce("retain loss", 3 * FLOAT_BYTES, requester)
    if overshoot <= (_HARMLESS_IF_MEMORIZED if memorized else _HARMLESS):
        return StepCheck(scale=1.0, needs_solver=False)
    may_shorten = not run.data.num_classes and overshoot <= _MOST_TO_SHORTEN
    for scale in _SCALES:
        is_harmless = loss_at(scale) - lowest <= _HARMLESS
        if scale < 0.5:  # the middle has been sent
            peers.transport.all_reduce("retain loss", FLOAT_BYTES, requester)
        if is_harmless:
            return StepCheck(scale=scale, needs_solver=not may_shorten)
    return StepCheck(scale=0.0, needs_solver=True)


def _probe_weights(peers: ProtocolContext, objective: Objective) -> NDArray[np.float64]:
    """Return weights ``(R,)`` that sum to 1, on all retained samples or on a draw."""
    shares: NDArray[np.float64] = objective.weights / objective.weights.sum()
    if objective.rows <= _PROBE_SAMPLES:
        return shares
    generator = peers.rng.numpy("method", request=f"{peers.request.request_id}/probe")
    drawn = generator.choice(len(shares), _PROBE_SAMPLES, p=shares)
    return np.bincount(drawn, minlength=len(shares)) / _PROBE_SAMPLES


@torch.no_grad()
def _negative_log_likelihood(
    objective: Objective, weights: NDArray[np.float64], theta: Tensor
) -> float:
    """Return the weighted mean in nats, up to a constant, in the dtype of ``theta``."""
    model, theta, mean = objective.model, objective.placed(theta), 0.0
    for chunk in torch.from_numpy(np.flatnonzero(weights)).split(model.rows_at_a_time):
        batch = objective.inputs[chunk], objective.labels[chunk]
        losses = model.sample_losses(theta, batch).cpu().double()
        mean += float(losses @ torch.from_numpy(weights)[chunk])
    if model.loss_name == "squared-error":
        # Gaussian errors of fitted variance: differences do not depend on the unit.
        return math.log(mean + math.ulp(0.0)) / 2
    return mean
