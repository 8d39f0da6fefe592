"""Default training settings that converge without tuning.

No sample is read: a data-dependent learning rate would carry information about the
forget set into the retrained model, and test samples may be copies of training samples.
The input scale comes from the data's public bound; without one, features are assumed to
have about unit scale. The exception is a regression on a standardized table, which also
uses the test samples that its scale came from.
"""

import math
from dataclasses import replace

import torch
from torch import nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import MAX_ROUNDS
from dfl_unlearn.data.norm_bounds import squared_norm_bound
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.preprocessing_assumptions import largest_second_moment
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.input_reconciliation import float_labels_to_classes
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.interface import Trainer
from dfl_unlearn.engine.trainers.least_squares import closed_form_if_ridge_head
from dfl_unlearn.engine.trainers.push_sum import PushSum
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.graph_interface import ModelOnGraph
from dfl_unlearn.models.ridge import RidgeHead
from dfl_unlearn.topology.graph import TopologySchedule

FALL = ((0.4, 0.5), (0.55, 0.25), (0.7, 0.1), (0.85, 0.03))
"""Fraction of the rounds -> learning rate factor.

Consensus needs small steps; the last factor is above 0 so that training can continue.
"""
CONVEX_ROUNDS = 1000
NETWORK_ROUNDS = 300
STEPS = 2
MOST_STEPS = 10
"""Local steps per round: fewer rounds get more steps, up to ``MOST_STEPS``."""

_BATCH = 32
_PRIVATE_RATE = 0.5


def converging(
    data: PeerData,
    model: FlatModel | nn.Module | str,
    *,
    rounds: int | None = None,
    seed: int = 0,
    trainer: Trainer | None = None,
) -> SimulationConfig:
    """Return the default configuration of ``simulate`` for this data and model.

    Linear models use plain SGD with a learning rate set by the bound on the inputs.
    Neural networks use momentum if they classify inputs bounded by about 1, and Adam
    otherwise. The learning rate decays in four stages. ``ridge-head`` is solved in
    closed form, in one round. A linear classifier on a standardized table with a peer
    column weights the peers by size, and so matches training on the pooled rows.

    The learning rate of a linear model also depends on ``l2``. Momentum is 0.9, with
    the rate 0.05, or for a linearized network a rate set by its Jacobian bound. Adam
    has the rate 0.005. The last stage of the decay is 3 % of the initial rate. A round
    has two local steps (one for ``head``) on batches of 32, or up to ten if there are
    fewer rounds than by default.

    The input bound is the data's ``feature_bound`` or ``norm_bound``; without one,
    features are assumed to have about unit size. For a linear regression on a
    standardized table, the rate also depends on the test samples that gave the table
    its scale.

    Args:
        data: The peers' local datasets; their training samples are not read.
        model: The model, as ``simulate`` takes it.
        rounds: Number of gossip rounds; by default 1,000 for linear models and 300 for
            neural networks.
        seed: Seed of all randomness in the run.
        trainer: Another trainer than the default. A private one gets one plain step per
            round at a constant rate, and by default 100 rounds. The rate of a private
            classifier is 0.5, divided by ``clip_norm`` if that exceeds 1.

    Returns:
        The configuration; modify it with ``dataclasses.replace``.

    Example:
        >>> from dfl_unlearn import PeerData, converging
        >>> converging(PeerData.load("digits", peers=8), "logistic").local.learning_rate
        0.5
    """
    validate.of_type(PeerData, data=data)
    data = float_labels_to_classes(model, data)
    model = as_model(model, data)
    if trainer is not None:
        plain = SimulationConfig(trainer=trainer, seed=seed)
        if plain.private is None:
            return replace(
                converging(data, model, rounds=rounds, seed=seed), trainer=trainer
            )
        # Clipping bounds a step by the rate times clip_norm, whatever the inputs.
        rate = _PRIVATE_RATE if data.num_classes else plain.local.learning_rate
        local = LocalSteps(learning_rate=rate / max(1.0, plain.private.clip_norm))
        return replace(
            plain, local=local, rounds=plain.rounds if rounds is None else rounds
        )
    if isinstance(model, RidgeHead):  # local steps are used only after a request
        local = LocalSteps(
            steps=STEPS, learning_rate=_default_optimizer(data, model, 1)[1]
        )
        asked = 1 if rounds is None else rounds
        config = SimulationConfig(rounds=asked, seed=seed, local=local, dtype="float64")
        return closed_form_if_ridge_head(config, model)
    linear = model.convex and model.jacobian_bound is None
    usual = CONVEX_ROUNDS if linear else NETWORK_ROUNDS
    rounds = usual if rounds is None else rounds
    validate.integer(rounds=rounds, at_least=1, at_most=MAX_ROUNDS)
    least = 1 if _is_head(model) else STEPS
    steps = min(max(least, least * usual // rounds), MOST_STEPS)
    optimizer, rate, momentum = _default_optimizer(data, model, steps * rounds)
    if linear and not data.num_classes:  # a squared loss diverges on outlying samples
        excess = rate * largest_second_moment(data, _BATCH)
        if excess > 1:
            factor = 2 ** math.ceil(math.log2(excess))
            rate, steps = rate / factor, min(steps * factor, MOST_STEPS)
    fall = {math.ceil(share * rounds): factor for share, factor in FALL}
    local = LocalSteps(
        steps=steps,
        batch_size=_BATCH,
        optimizer=optimizer,
        learning_rate=rate,
        momentum=momentum,
        lr_steps=tuple(fall.items()),
    )
    scaled = data.preprocessing is not None and data.preprocessing.statistics
    pooled = linear and data.num_classes and scaled and data.peer_names is not None
    return SimulationConfig(
        rounds=rounds,
        peer_weighting="size" if pooled else "uniform",
        seed=seed,
        local=local,
        dtype="float64" if _is_head(model) else "float32",
        evaluate_every=max(1, rounds // 20),
    )


def default_training(
    network: TopologySchedule,
    data: PeerData,
    model: FlatModel,
    *,
    rounds: int | None = None,
    seed: int = 0,
) -> SimulationConfig:
    """Return the settings that ``config=None`` and ``converge = true`` stand for."""
    config = converging(data, model, rounds=rounds, seed=seed)
    # Rows that do not sum to 1 scale the models, which push-sum divides out.
    if network.stochastic == "column" and config.trainer == DSgd():
        return replace(config, trainer=PushSum())
    return config


def input_warnings(
    data: PeerData, model: FlatModel, config: SimulationConfig
) -> list[str]:
    """Return why a run's inputs may lower its scores; ``simulate`` logs these."""
    if not isinstance(model, ModelOnGraph):
        return []
    warnings = []
    # The defaults must not depend on the features, so they cannot adapt to small ones.
    optimizer, rate, _ = _default_optimizer(data, model, config.rounds)
    if (config.local.optimizer, config.local.learning_rate) == (optimizer, rate):
        warnings += model.feature_warnings()
    if data.n == 1 and model.cut_ratio:
        warnings.append(
            "the single peer's graph lacks the edges that ran between the peers of "
            "its partition; for all edges, use peers_of(partition_graph(graph, 1))"
        )
    return warnings


def _is_head(model: FlatModel) -> bool:
    return (model.recipe or {}).get("use") == "head"


def _default_optimizer(
    data: PeerData, model: FlatModel, count: int
) -> tuple[str, float, float]:
    """Return optimizer, initial learning rate and momentum for ``count`` steps."""
    classifies = model.loss_name in ("cross-entropy", "binary-logistic") or (
        model.convex and model.label_loss == "binary-logistic"
    )
    if model.jacobian_bound is not None:  # a linearized neural network
        curvature = model.jacobian_bound**2 * (1 / 64 if classifies else 10)
        return "sgd", 1 / max(curvature + 40 * model.l2, count * model.l2 / 2), 0.9
    width = math.prod(data.store.inputs.shape[1:])
    square = squared_norm_bound(data.store.inputs, data.feature_bound, data.norm_bound)
    square = width if square is None else square
    if not model.convex:
        tokens = data.store.inputs.dtype == torch.int64
        small = square <= 2 * width and not tokens
        return ("sgd", 0.05, 0.9) if classifies and small else ("adam", 0.005, 0.0)
    bias = len(model.segments) > 1
    if not classifies:
        curvature = 2 * (square + bias)
    elif _is_head(model) and data.norm_bound == 1:
        curvature = 1 / 32
    else:
        # Logistic losses have far less curvature than their worst case and never
        # diverge. The largest second moment of digits and of MNIST is 1.4 sqrt(width).
        curvature = 0.2 * (1.4 * square / math.sqrt(width) + bias)
    # The second term shrinks the initial error by e^-10; larger steps only hurt
    # consensus.
    rate = 1 / max(curvature + 4 * model.l2, count * model.l2 / 20)
    return "sgd", 2.0 ** round(math.log2(rate)), 0.0
