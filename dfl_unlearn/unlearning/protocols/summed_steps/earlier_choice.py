"""The solver that earlier releases chose, for further cases of their sweeps."""

import math
from typing import Literal

from torch import Tensor

from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.unlearning.algorithm_release import (
    VERSION_0_5,
    VERSION_0_6,
    active_release,
)
from dfl_unlearn.unlearning.protocols.summed_steps import plan
from dfl_unlearn.unlearning.protocols.summed_steps.choice import (
    default_solver,
    is_ordinary,
    token_can_walk,
)
from dfl_unlearn.unlearning.protocols.summed_steps.step_rule import step_work

LEAST_SAMPLES = 5_000  # below which 0.5.0 and 0.6.0 took the token


def earlier_solver(run: TrainedRun) -> Literal["summed", "token"] | None:
    """Return the choice of the active release; None if ``default_solver`` applies."""
    if active_release() > VERSION_0_6:
        return None
    rules = {VERSION_0_5: _was_summed_in_0_5, VERSION_0_6: _was_summed_in_0_6}
    was_summed = rules.get(active_release())
    return "summed" if was_summed and was_summed(run) else "token"


def _was_summed_in_0_6(run: TrainedRun) -> bool:
    """Return the choice of version 0.6.0, for further cases of its sweeps."""
    if len(run.data.store) < LEAST_SAMPLES and token_can_walk(run):
        return False
    return default_solver(run)[0] == "summed"


def _was_summed_in_0_5(run: TrainedRun) -> bool:
    """Return the choice of version 0.5.0, for further cases of its sweeps."""
    steps = plan.least_steps(run, plan.EARLIER_STEPS)
    return (
        is_ordinary(run)
        and len(run.data.store) >= LEAST_SAMPLES
        and run.model.size <= 2**20
        and plan.classifies_images(run)
        and steps * step_work(run.model) <= plan.gradient_budget(run) / 2
        and _starts_as_pytorch_does(run)
    )


def _starts_as_pytorch_does(run: TrainedRun) -> bool:
    """Return whether the weights are drawn, declared untrained, or look like a draw."""
    model = run.untrained_model
    if model.condition is None:
        return True
    if model.start is None or model.lasting_condition is not None:
        return False  # e.g. a frozen backbone
    drawn = model.starting_from(None).init(run.rng)
    start, segments = model.start, model.segments.values()
    return all(
        _look_alike(x.view(start), x.view(drawn)) for x in segments if x.size > 1
    )


def _look_alike(one: Tensor, other: Tensor) -> bool:
    """Return whether two samples of one size pass a Kolmogorov-Smirnov test."""
    from scipy.stats import ks_2samp

    distance = ks_2samp(one.flatten(), other.flatten(), method="asymp").statistic
    # P(D >= d) is about 2 exp(-n d^2). SciPy's p-value can be 0 for a few biases.
    return 2 * math.exp(-one.numel() * distance**2) > 1e-6
