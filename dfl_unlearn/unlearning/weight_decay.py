"""The weight decay of training, for protocols that have an optimizer of their own."""

import copy

from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.ridge import RidgeHead
from dfl_unlearn.simulation.trained_run import TrainedRun

_NEGLIGIBLE = 0.25  # decay times the summed rates; it shrinks a weight by 22 %


def weight_decay(run: TrainedRun) -> float:
    """Return the weight decay of training; a closed form has no optimizer."""
    return 0.0 if isinstance(run.model, RidgeHead) else run.config.local.weight_decay


def has_decoupled_decay(run: TrainedRun) -> bool:
    """Return whether training shrank the parameters apart from their gradients."""
    local = run.config.local
    is_asked = local.optimizer_options.get("decoupled_weight_decay", False)
    is_decoupled = is_asked or local.optimizer in ("adamw", "adafactor", "muon")
    return bool(is_decoupled and weight_decay(run))


def decay_as_l2(run: TrainedRun) -> float:
    """Return the l2 penalty that equals the decay; none equals a decoupled one.

    Adding ``decay * theta`` to each gradient minimizes F + decay / 2 * ||theta||^2.
    """
    return 0.0 if has_decoupled_decay(run) else weight_decay(run)


def penalized_model(run: TrainedRun) -> FlatModel:
    """Return the run's model, with ``decay_as_l2`` added to its l2."""
    if not decay_as_l2(run):
        return run.model
    model = copy.copy(run.model)
    model.l2 += decay_as_l2(run)
    return model


def summed_learning_rates(run: TrainedRun) -> float:
    """Return the sum of training's learning rates over a peer's steps, on average."""
    config, local = run.config, run.config.local
    rates = sum(local.rate(t, config.rounds) for t in range(config.rounds))
    return rates * float(local.per_round(run.data.sizes).mean())


def check_decoupled_decay(run: TrainedRun, method: str) -> None:
    """Reject a decoupled decay that shaped the model, since ``method`` omits it."""
    if not has_decoupled_decay(run):
        return
    if weight_decay(run) > (most := _NEGLIGIBLE / summed_learning_rates(run)):
        raise UnsupportedRequestError(
            f"weight_decay: must be at most {most:.2g} for {method}, which fits the "
            f"model without the decoupled decay of {run.config.local.optimizer}, got "
            f"{weight_decay(run):g}; use retrain, or train with the model's l2 instead"
        )
