"""The weight decay of training, for protocols that have an optimizer of their own."""

from dfl_unlearn.models.ridge import RidgeHead
from dfl_unlearn.simulation.trained_run import TrainedRun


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
