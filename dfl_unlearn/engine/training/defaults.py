"""Training that converges without being tuned.

Nothing is read from the peers' training rows, since a rate that they chose would stay
in a network that is retrained without them. The scale of the inputs comes from common
test rows, else from a public bound.
"""

import math

import torch
from torch import nn

from dfl_unlearn._base import validate
from dfl_unlearn._base.arrays import as_features
from dfl_unlearn._base.limits import MAX_ROUNDS
from dfl_unlearn.data.assembly.bounds import public_square
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.given import labelled_for
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.given import as_model

FALL = ((0.4, 0.5), (0.55, 0.25), (0.7, 0.1), (0.85, 0.03))
"""Share of the rounds -> factor on the rate. Peers agree only as far as steps are
small; the last factor is above 0 so that training can go on."""
CONVEX_ROUNDS = 1000
NETWORK_ROUNDS = 300
STEPS = 2
MOST_STEPS = 10
"""Local steps of a round: fewer rounds get more of them, up to the second number."""

_ROWS = 512
_BATCH = 32


def converging(
    data: PeerData,
    model: FlatModel | nn.Module | str,
    *,
    rounds: int | None = None,
    seed: int = 0,
) -> SimulationConfig:
    """Return the training that ``simulate`` uses where it is given none.

    Linear models take plain steps whose size follows from the scale of the inputs.
    Networks take steps with momentum where they classify inputs of about unit size, and
    Adam's otherwise. The rate falls in four stages.

    Args:
        data: What the peers hold; their training rows are not looked at.
        model: The model, as ``simulate`` takes it.
        rounds: Gossip rounds; None is 1,000 for linear models and 300 for networks.
        seed: Seed of every draw of the run.

    Returns:
        The settings; change others with ``dataclasses.replace``.

    Example:
        >>> converging(PeerData.load("digits", peers=8), "logistic").local.learning_rate
        0.5
    """
    validate.of_type(PeerData, data=data)
    data = labelled_for(model, data)
    model = as_model(model, data)
    linear = model.convex and model.jacobian_bound is None
    usual = CONVEX_ROUNDS if linear else NETWORK_ROUNDS
    rounds = usual if rounds is None else rounds
    validate.integer(rounds=rounds, at_least=1, at_most=MAX_ROUNDS)
    least = 1 if _is_head(model) else STEPS
    steps = min(max(least, least * usual // rounds), MOST_STEPS)
    optimizer, rate, momentum = _steps(data, model, steps * rounds)
    fall = {math.ceil(share * rounds): factor for share, factor in FALL}
    local = LocalSteps(
        steps=steps,
        batch_size=_BATCH,
        optimizer=optimizer,
        learning_rate=rate,
        momentum=momentum,
        lr_steps=tuple(fall.items()),
    )
    return SimulationConfig(
        rounds=rounds,
        seed=seed,
        local=local,
        dtype="float64" if _is_head(model) else "float32",
        evaluate_every=max(1, rounds // 20),
    )


def _is_head(model: FlatModel) -> bool:
    return (model.recipe or {}).get("use") == "head"


def _steps(data: PeerData, model: FlatModel, count: int) -> tuple[str, float, float]:
    """Return optimizer, first rate and momentum for ``count`` steps in all."""
    classifies = model.loss_name in ("cross-entropy", "binary-logistic")
    if model.jacobian_bound is not None:  # a linearized network
        curvature = model.jacobian_bound**2 * (1 / 64 if classifies else 10)
        return "sgd", 1 / max(curvature + 40 * model.l2, count * model.l2 / 2), 0.9
    scale = None if model.reads_texts else _scale(data)
    if model.convex and scale is not None:
        curvature = scale[1] + (len(model.segments) > 1)  # a bias is one more input
        # The logistic losses curve far less than their worst case, and never diverge.
        rate = 1 / ((0.2 if classifies else 4.0) * curvature + 4 * model.l2)
        if classifies and _is_head(model) and data.norm_bound == 1:
            rate = 1 / (1 / 32 + 4 * model.l2)
        if model.l2:  # this leaves e^-10 of the start; more only keeps peers apart
            rate = min(rate, 20 / (count * model.l2))
        return "sgd", 2.0 ** round(math.log2(rate)), 0.0
    if classifies and scale is not None and scale[0] <= 2:
        return "sgd", 0.05, 0.9
    return "adam", 0.05 if model.convex else 0.005, 0.0


def _scale(data: PeerData) -> tuple[float, float] | None:
    """Return the mean square of a feature, and the largest second moment of a batch."""
    inputs = data.test.inputs
    if not inputs.is_floating_point() and inputs.dtype != torch.uint8:
        return None  # tokens
    if len(inputs) >= _BATCH and data.own_tests is None:
        some = inputs[:: -(-len(inputs) // _ROWS)]
        rows = as_features(some, torch.float64).reshape(len(some), -1)
        moments = torch.linalg.eigvalsh(rows @ rows.T / len(rows))
        total, largest = float(moments.sum()), float(moments[-1])
        if total > 0:
            return total / rows.shape[1], largest + total / _BATCH
    bound = public_square(data.store.inputs, data.feature_bound, data.norm_bound)
    if bound is None:
        return None
    return bound / math.prod(data.store.inputs.shape[1:]), bound / 2
