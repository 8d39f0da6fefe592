"""Default training settings that converge without tuning.

No sample is read: a data-dependent learning rate would carry information about the
forget set into the retrained model, and test samples may be copies of training samples.
The input scale comes from the data's public bound; without one, features are assumed to
have about unit scale. The exception is a regression on a standardized table, which also
uses the test samples that its scale came from.
"""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import MAX_ROUNDS
from dfl_unlearn.data.norm_bounds import squared_norm_bound
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.preprocessing_assumptions import largest_second_moment
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig, trainers
from dfl_unlearn.engine.failures.plan import FaultPlan, as_fault_plan
from dfl_unlearn.engine.failures.push_sum_mass import small_mass_warning
from dfl_unlearn.engine.input_reconciliation import (
    bind_to_topology,
    float_labels_to_classes,
)
from dfl_unlearn.engine.rounds.optimizer_options import normalize_optimizer_name
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.interface import Trainer
from dfl_unlearn.engine.trainers.least_squares import closed_form_if_ridge_head
from dfl_unlearn.engine.trainers.push_sum import PushSum
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.models.depth import convolution_fan_ins, has_sharp_loss
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.module_factory import ModuleFactory, built_with_seed
from dfl_unlearn.models.ridge import RidgeHead
from dfl_unlearn.simulation.training.scale_check import check_scale
from dfl_unlearn.simulation.training.setting_keywords import (
    LOCAL_KEYWORDS,
    given_settings,
)
from dfl_unlearn.simulation.training.small_peer_noise import needs_weights_by_size
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.schedules import schedules

FALL = ((0.4, 0.5), (0.55, 0.25), (0.7, 0.1), (0.85, 0.03))
"""Fraction of the rounds -> learning rate factor.

Consensus needs small steps; the last factor is above 0 so that training can continue.
"""
CONVEX_ROUNDS = 1000
NETWORK_ROUNDS = 300
STEPS = 2
MOST_STEPS = 10
"""Local steps per round: fewer rounds get more steps, up to ``MOST_STEPS``."""

_OWN_STEPS = "learning_rate", "optimizer", "local"
_BATCH = 32
_PRIVATE_RATE = 0.5
_ADAM_RATE = 0.005
_DEEP_ADAM_RATE = 0.085
"""Adam's rate for a deep network, times the root of its largest fan-in."""
_DAMPED_ADAM_RATE, _DAMPING = 0.01, 0.15
"""Adam's rate and ``eps`` for a regression on a table with a peer column."""
_ADAPTIVE_RATES = {"adadelta": 1.0, "adagrad": 0.1}
"""The adaptive optimizers whose rates have another scale than Adam's."""
_UNSCALED_SGD_RATE = 0.01
"""The rate of plain SGD for the neural networks that get Adam by default."""


def converging(
    data: PeerData,
    model: FlatModel | nn.Module | str | ModuleFactory,
    *,
    rounds: int | None = None,
    seed: int | None = None,
    trainer: Trainer | str | None = None,
    **settings: Any,
) -> SimulationConfig:
    """Return the default configuration of ``simulate``, with the given changes.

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

    A classifier with five or more convolutions and no batch normalization also uses
    Adam, since SGD learns it slowly at any rate. Its rate is 0.085 over the square root
    of a convolution's largest fan-in, and at most 0.005.

    A neural regression on a table with a peer column gets 1,000 rounds of Adam with the
    rate 0.01 and ``eps`` 0.15, unless an optimizer or a learning rate is stated.

    The input bound is the data's ``feature_bound`` or ``norm_bound``; without one,
    features are assumed to have about unit size. For a linear regression on a
    standardized table, the rate also depends on the test samples that gave the table
    its scale.

    The keywords of ``simulate``, ``benchmark`` and ``tune``, a ``SimulationConfig`` and
    an experiment file are all completed here. A keyword replaces one setting and keeps
    the others, with four exceptions:

    * ``rounds`` also places the stages of the decay and the evaluations, and sets the
      number of local steps.
    * Another ``optimizer`` gets a rate that suits it, unless ``learning_rate`` or
      ``local`` is given. ``sgd``, ``asgd`` and ``nesterov`` keep the length of the
      default steps; where the default is Adam, that length is 0.01. ``adadelta`` has
      the rate 1, ``adagrad`` 0.1, and all others 0.005.
    * Such a deep classifier keeps SGD with momentum if ``learning_rate`` is given
      without ``optimizer="adam"``. Other optimizers and trainers start from those
      steps too.
    * A ``trainer`` that rejects the default steps gets plain SGD with steps of that
      length, and if necessary one step per round, as gradient tracking does. With
      ``PushSum``, senders keep the weight of lost messages.

    Args:
        data: The peers' local datasets; their training samples are not read.
        model: The model, as ``simulate`` takes it.
        rounds: Number of gossip rounds; by default 1,000 for linear models and 300 for
            neural networks.
        seed: As in ``SimulationConfig``.
        trainer: Another trainer than the default, or its name. A private one gets one
            plain step per round at a constant rate, and by default 100 rounds. The rate
            of a private classifier is 0.5, divided by ``clip_norm`` if that exceeds 1.
            Peers are weighted by size if uniform weights would give the mean model over
            1.5 times as much noise.
        **settings: Other fields of ``SimulationConfig``, and the ``learning_rate``,
            ``batch_size`` and ``optimizer`` of its local steps. None keeps the default,
            except that ``batch_size=None`` is the full batch.

    Returns:
        The configuration.

    Raises:
        InvalidTypeError: If a keyword is no setting.
        InvalidArgumentError: If a value is invalid, or the trainer rejects it.

    Example:
        >>> from dfl_unlearn import PeerData, converging
        >>> data = PeerData.load("digits", peers=8)
        >>> local = converging(data, "logistic", batch_size=8).local
        >>> local.learning_rate, local.batch_size
        (0.5, 8)
    """
    validate.of_type(PeerData, data=data)
    built = built_with_seed(model, seed)
    data = float_labels_to_classes(built, data)
    settings |= {"rounds": rounds, "seed": seed, "trainer": trainer}
    return _completed(data, as_model(built, data), settings, {})


def _completed(
    data: PeerData,
    model: FlatModel,
    settings: Mapping[str, Any],
    steps: Mapping[str, Any],
) -> SimulationConfig:
    """Return the result of ``converging``; ``steps`` are fields of ``LocalSteps``."""
    changes = given_settings(settings)
    rounds, trainer = changes.pop("rounds", None), changes.get("trainer")
    if isinstance(trainer, str):
        trainer = trainers.build(trainer)
    elif isinstance(trainer, type):
        trainer = trainer()
    if isinstance(changes.get("schedule"), str):
        changes["schedule"] = schedules.build(changes["schedule"])
    if isinstance(layers := changes.get("local_layers"), str | list):
        changes["local_layers"] = (
            (layers,) if isinstance(layers, str) else tuple(layers)
        )
    support = TrainerSupport(trainer)
    if support.calibrate_noise or support.private:
        default = _private_defaults(data, trainer, rounds)
    else:
        is_free = {*changes, *steps}.isdisjoint((*_OWN_STEPS, "optimizer_options"))
        damped = is_free and _is_neural_regression_by_site(data, model)
        default = _model_defaults(data, model, rounds, damped=damped)
    changes["trainer"] = default.trainer if trainer is None else trainer
    changes["faults"] = _faults_for(changes["trainer"], changes.get("faults"))
    own = {name: changes.pop(name) for name in LOCAL_KEYWORDS if name in changes}
    own |= steps
    if "local" in changes:
        local = changes.pop("local")
        validate.of_type(LocalSteps, local=local)
        own.setdefault("learning_rate", local.learning_rate)
        return replace(default, local=_changed_steps(local, own), **changes)
    *preferred, simplest = _simpler_steps(default.local)
    if _prefers_adam(model, default.local, own):
        preferred.insert(0, _deep_network_steps(model, default.local))
    for local in preferred:
        with suppress(InvalidArgumentError):  # an unrelated error is raised again below
            return replace(default, local=_changed_steps(local, own), **changes)
    return replace(default, local=_changed_steps(simplest, own), **changes)


def default_training(
    topology: Topology,
    data: PeerData,
    model: FlatModel,
    settings: Mapping[str, Any],
    steps: Mapping[str, Any] | None = None,
) -> SimulationConfig:
    """Return the settings of ``converging``, with a trainer that suits the network.

    ``settings`` are its keywords, and ``steps`` single fields of the local steps.

    Raises:
        DataError: If the data's numbers do not suit the default learning rate.
    """
    settings, steps = given_settings(settings), steps or {}
    config = _completed(data, model, settings, steps)
    if {*settings, *steps}.isdisjoint(_OWN_STEPS):
        check_scale(data, model, config)
    network = bind_to_topology(config, topology).schedule or topology
    is_chosen = settings.get("trainer") is not None or config.trainer != DSgd()
    has_mass = config.faults and config.faults.weight_policy == "push_sum"
    # Rows that do not sum to 1 scale the models, which push-sum divides out.
    if network.stochastic == "column" and not is_chosen and not has_mass:
        faults = _faults_for(PushSum(), config.faults)
        config = replace(config, trainer=PushSum(), faults=faults)
        if small_mass_warning(bind_to_topology(config, topology), topology):
            return replace(config, trainer=PushSum(least_mass=0.1))
    return config


def with_defaults(
    config: SimulationConfig, topology: Topology, data: PeerData, model: FlatModel
) -> SimulationConfig:
    """Return a configuration in which the default training fills what is unstated."""
    if not config.unstated_fields:
        return config
    return default_training(topology, data, model, config.stated)


def _private_defaults(
    data: PeerData, trainer: Any, rounds: int | None
) -> SimulationConfig:
    """Return the settings of DP-SGD: one plain step per round, at a constant rate."""
    plain = SimulationConfig.plain(trainer=trainer)
    assert plain.private is not None
    # Clipping bounds a step by the rate times clip_norm, whatever the inputs.
    rate = _PRIVATE_RATE if data.num_classes else plain.local.learning_rate
    local = LocalSteps(learning_rate=rate / max(1.0, plain.private.clip_norm))
    return replace(
        plain,
        local=local,
        rounds=plain.rounds if rounds is None else rounds,
        peer_weighting="size" if needs_weights_by_size(data) else "uniform",
    )


def _model_defaults(
    data: PeerData, model: FlatModel, rounds: int | None, *, damped: bool
) -> SimulationConfig:
    """Return the settings for a model and the default trainer."""
    if isinstance(model, RidgeHead):  # local steps are used only after a request
        local = LocalSteps(
            steps=STEPS, learning_rate=_default_optimizer(data, model, 1)[1]
        )
        asked = 1 if rounds is None else rounds
        config = SimulationConfig.plain(rounds=asked, local=local, dtype="float64")
        return closed_form_if_ridge_head(config, model)
    linear = model.convex and model.jacobian_bound is None
    usual = CONVEX_ROUNDS if linear or damped else NETWORK_ROUNDS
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
    if damped:
        options = {"eps": _DAMPING}
        local = replace(
            local, learning_rate=_DAMPED_ADAM_RATE, optimizer_options=options
        )
    scaled = data.preprocessing is not None and data.preprocessing.statistics
    pooled = linear and data.num_classes and scaled and data.source_has_names
    return SimulationConfig.plain(
        rounds=rounds,
        peer_weighting="size" if pooled else "uniform",
        local=local,
        dtype="float64" if _is_head(model) else "float32",
        evaluate_every=max(1, rounds // 20),
    )


def _is_neural_regression_by_site(data: PeerData, model: FlatModel) -> bool:
    """Return whether a network learns targets of unit size, from a table's own peers.

    Each peer's Adam divides by the size of its own gradients, so a peer with a small
    error pulls as hard as one with a large error, and their mean is no descent
    direction. Gradients below ``eps`` keep their proportions, as in SGD.
    """
    table = data.preprocessing
    has_unit_targets = table and table.source != "none" and table.scales_targets
    is_regression = model.loss_name == "squared-error" and not model.convex
    has_sites = data.source_has_names and data.extractor is None
    return bool(has_unit_targets and is_regression and has_sites)


def _prefers_adam(model: FlatModel, local: LocalSteps, own: Mapping[str, Any]) -> bool:
    """Return whether Adam replaces SGD with momentum; ``own`` are the stated fields."""
    if not (local.momentum and has_sharp_loss(model)):
        return False
    if "optimizer" in own:
        return bool(normalize_optimizer_name(own["optimizer"]) == "adam")
    return own.keys().isdisjoint(("learning_rate", "momentum", "optimizer_options"))


def _deep_network_steps(model: FlatModel, local: LocalSteps) -> LocalSteps:
    """Return steps of Adam, which move each weight by about the rate."""
    # Initial weights have a size of about 1 / sqrt(fan-in).
    rate = _DEEP_ADAM_RATE / math.sqrt(max(convolution_fan_ins(model)))
    rate = min(float(f"{rate:.2g}"), _ADAM_RATE)
    return replace(local, optimizer="adam", learning_rate=rate, momentum=0.0)


def _simpler_steps(local: LocalSteps) -> Iterator[LocalSteps]:
    """Yield the default steps, and then those for trainers that accept less."""
    yield local
    rate = _plain_sgd_rate(local)
    plain = replace(
        local, optimizer="sgd", momentum=0.0, learning_rate=rate, optimizer_options={}
    )
    yield plain
    yield replace(plain, steps=1)


def _plain_sgd_rate(local: LocalSteps) -> float:
    """Return the rate at which SGD without momentum takes steps of the same length."""
    if local.optimizer != "sgd":
        return _UNSCALED_SGD_RATE
    if not local.momentum:
        return local.learning_rate
    # Momentum m sums a steady gradient to 1 / (1 - m) times its length.
    return float(f"{local.learning_rate / (1 - local.momentum):.12g}")


def _changed_steps(local: LocalSteps, changes: Mapping[str, Any]) -> LocalSteps:
    """Change fields of the default steps; another optimizer gets its own rate."""
    if changes.get("epochs") is not None:
        local = replace(local, steps=1)
    if "lr_schedule" in changes:  # it takes the place of the default decay
        local = replace(local, lr_steps=())
    optimizer = normalize_optimizer_name(changes.get("optimizer", local.optimizer))
    if optimizer == local.optimizer:
        return replace(local, **changes)
    if optimizer in ("sgd", "asgd"):
        rate = _plain_sgd_rate(local)
    elif optimizer == "nesterov":  # its momentum is 0.9
        rate = _plain_sgd_rate(local) / 10
    else:
        rate = _ADAPTIVE_RATES.get(str(optimizer), _ADAM_RATE)
    suited = {"learning_rate": rate, "momentum": 0.0, "optimizer_options": {}}
    return replace(local, **{**suited, **changes})


def _faults_for(trainer: object, faults: object) -> FaultPlan:
    """Return a plan of faults; with push-sum, lost messages must not lose mass."""
    plan = as_fault_plan(faults)
    is_unset = plan.weight_policy == FaultPlan().weight_policy
    is_supported = plan.delay is None and not plan.crashes
    if (
        isinstance(trainer, PushSum)
        and plan.loses_messages
        and is_unset
        and is_supported
    ):
        return replace(plan, weight_policy="push_sum")
    return plan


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
        return ("sgd", 0.05, 0.9) if classifies and small else ("adam", _ADAM_RATE, 0.0)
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
