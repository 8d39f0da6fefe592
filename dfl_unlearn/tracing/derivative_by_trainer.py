"""Lookup of round derivatives by trainer, and checks for differentiability."""

from collections.abc import Callable

from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.trainers.asynchronous.interface import EventTrainer
from dfl_unlearn.engine.trainers.choco_sgd import ChocoSgd
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.dsgd_assumptions import (
    Gap,
    Training,
    deviations_from_dsgd,
    why_dsgd_theory_fails,
)
from dfl_unlearn.engine.trainers.gradient_tracking import GradientTracking
from dfl_unlearn.engine.trainers.push_sum import PushSum
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.async_round_derivative import EventRound
from dfl_unlearn.tracing.choco_sgd_derivative import RandomKRound
from dfl_unlearn.tracing.influence_trace import InfluenceMode
from dfl_unlearn.tracing.push_sum_derivative import PushSumRound
from dfl_unlearn.tracing.replay_with_peer_joins import StagedDSgdRound, StagedReplay
from dfl_unlearn.tracing.round_derivative import (
    DSgdRound,
    GradientTrackingRound,
    RoundDerivative,
)
from dfl_unlearn.tracing.state_reconstruction import Replay, TracedSamples

_LINEAR: tuple[Gap, ...] = ("trainer", "tracker", "weights", "updates", "augmentation")

Derivative = Callable[[Replay, TracedSamples | None], RoundDerivative]

DERIVATIVES: dict[type, Derivative] = {
    ChocoSgd: RandomKRound,
    DSgd: DSgdRound,
    GradientTracking: GradientTrackingRound,
    PushSum: PushSumRound,
}
"""Exact trainer class -> the derivative of its round."""


def round_derivative_of(trainer: object) -> Derivative | None:
    """Return the derivative of a trainer's round, or None if none is known.

    A trainer that is linear only for some settings reports this in its attribute
    ``linear``.
    """
    if isinstance(trainer, EventTrainer):  # event trainers can only merge linearly
        return EventRound
    return DERIVATIVES.get(type(trainer)) if TrainerSupport(trainer).linear else None


def supported_influence_modes(config: SimulationConfig) -> list[InfluenceMode]:
    """Return the influence modes that a trainer supports, given a suitable model."""
    has: dict[InfluenceMode, bool] = {
        "exact": round_derivative_of(config.trainer) is not None
        and set(deviations_from_dsgd(config)) <= set(_LINEAR),
        "norm_bound": set(deviations_from_dsgd(config)) <= {"noise", "weights"},
        "leave_out": True,
        "mixing_power": True,
    }
    return [mode for mode, there in has.items() if there]


def build_round_derivative(
    replay: Replay, chosen: TracedSamples | None
) -> RoundDerivative:
    """Build the round derivative for the trainer of a replayed run."""
    if isinstance(replay, StagedReplay):
        return StagedDSgdRound(replay, chosen)
    derivative = round_derivative_of(replay.config.trainer)
    assert derivative is not None
    return derivative(replay, chosen)


def nondifferentiable_reason(run: Training) -> str:
    """Return the reason why a run cannot be differentiated, or "" if it can."""
    config = run.config
    if config.clip_norm is not None:
        return (
            f"clip_norm={config.clip_norm:g}: clipped gradients are not "
            "differentiable at the threshold"
        )
    # Other trainers reinitialize their state at a join, which is not differentiated.
    despite: tuple[Gap, ...] = ("joins",) if type(config.trainer) is DSgd else ()
    if why := why_dsgd_theory_fails(run, despite=_LINEAR + despite):
        return why
    if config.local.optimizer != "sgd":
        return f"optimizer={config.local.optimizer!r}: its step sizes are adaptive"
    if round_derivative_of(config.trainer) is None:
        return f"{deviations_from_dsgd(config)['trainer']}: no derivative is known"
    in_rounds = not isinstance(config.trainer, EventTrainer)
    if in_rounds and config.faults.oldest > 0:
        return "delay: stale models are mixed in"
    if in_rounds and config.faults.own_checkpoints is not None:
        return "restarts from local checkpoints"
    if run.model.reads_texts:
        return (
            "a language model, which torch cannot differentiate for many peers at once"
        )
    return ""


def check_differentiable(run: TrainedRun) -> None:
    """Raise if the run's training iteration has no known derivative."""
    if reason := nondifferentiable_reason(run):
        raise UnsupportedRequestError(
            f"mode: must not be 'exact' for a run trained with {reason}; use "
            "mode='leave_out' or 'mixing_power'"
        )
