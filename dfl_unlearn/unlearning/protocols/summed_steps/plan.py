"""Whether summed steps suit a run, how many it takes, and on how many samples.

All of this follows from the architecture, the initial parameters, the settings, the
topology and the numbers of stored samples. No sample and no trained model is read.
"""

import math
from dataclasses import dataclass, replace

import numpy as np
from scipy.stats import ks_2samp
from torch import Tensor, nn

from dfl_unlearn.engine.messages.compute_and_link_speeds import NetworkClock
from dfl_unlearn.engine.messages.simulated_time import simulated_unlearning_seconds
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.engine.training.loop import samples_per_round
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.unlearning.protocols.summed_steps.step_rule import (
    step_bytes,
    step_work,
)

LEAST_SAMPLES, _MOST_PARAMETERS = 5_000, 2**20
_OF_TIME, _OF_GRADIENTS = 0.3, 0.22  # the shares of retraining's costs to spend
_SHORT, _LONG = 20, 90  # the least steps after up to ``_USUAL`` steps of training
_USUAL = {_SHORT: 300, _LONG: 600}
_LEAST_BATCH = 128
_MOST_PASSES = 3  # after a training of the default length; more memorize wrong labels
_LEAST_PIXELS, _FLAT_IMAGES = 256, (28 * 28, 3 * 32 * 32)
_MOST_SHALLOW = 4  # layers
_MATRICES = nn.Linear | nn.Conv2d
_NORMS = nn.BatchNorm1d | nn.BatchNorm2d | nn.GroupNorm


@dataclass(frozen=True, kw_only=True)
class StepPlan:
    """The steps, their batch size, and whether they exceed the share of time."""

    steps: int
    batch_size: int
    over_budget: bool

    @classmethod
    def of(cls, run: TrainedRun, root: int) -> "StepPlan":
        """Take as many steps as the costs allow, and at least as accuracy needs."""
        gradients, algebra = _gradient_budget(run), step_work(run.model)
        in_time = _OF_TIME * run.config.rounds / max(1.0, _rounds_per_step(run, root))
        in_gradients = gradients / (algebra + max(_LEAST_BATCH, 4 * algebra))
        steps = max(_least_steps(run), int(min(in_time, in_gradients)))
        each = gradients / steps
        affordable = max(each - algebra, each / 2)
        passes = _MOST_PASSES * max(1.0, _steps_of_a_peer(run) / _USUAL[_LONG])
        batch_size = min(affordable, min(1.0, passes / steps) * len(run.data.store))
        return cls(
            steps=steps,
            batch_size=max(_LEAST_BATCH, int(batch_size)),
            over_budget=steps > in_time,
        )


def suits_summed_steps(run: TrainedRun) -> bool:
    """Return whether a run is of a kind on which the steps are known to work."""
    model = run.model
    return (
        type(model) is FlatModel
        and len(run.data.store) >= LEAST_SAMPLES
        and model.size <= _MOST_PARAMETERS
        and not (model.convex or run.imported)
        and run.config.local.known
        and _classifies_images(run)
        and _least_steps(run) * step_work(model) <= _gradient_budget(run) / 2
        and starts_untrained(run)
    )


def starts_untrained(run: TrainedRun) -> bool:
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
    distance = ks_2samp(one.flatten(), other.flatten(), method="asymp").statistic
    # P(D >= d) is about 2 exp(-n d^2). SciPy's p-value can be 0 for a few biases.
    return 2 * math.exp(-one.numel() * distance**2) > 1e-6


def send_step(transport: Transport, run: TrainedRun, root: int) -> None:
    """Log one step's messages: gradients summed up a tree, and the step sent down."""
    model, item_size = run.model, run.config.item_size
    down = step_bytes(model, item_size)
    transport.all_reduce("summed step", model.size * item_size, root, down_bytes=down)


def _gradient_budget(run: TrainedRun) -> float:
    stored = replace(run.data, dropped=None, vacated=None)
    return _OF_GRADIENTS * run.config.rounds * samples_per_round(stored, run.config)


def _least_steps(run: TrainedRun) -> int:
    """Return a number that grows with the root of a peer's steps in training."""
    least = _SHORT if _classifies_images(run) and _is_shallow(run.model) else _LONG
    return round(least * math.sqrt(max(1.0, _steps_of_a_peer(run) / _USUAL[least])))


def _steps_of_a_peer(run: TrainedRun) -> float:
    return run.config.rounds * float(run.config.local.per_round(run.data.sizes).mean())


def _classifies_images(run: TrainedRun) -> bool:
    """Return whether it does so without recurrence, attention or embeddings.

    On a noisy table, the steps overfit where the token does not.
    """
    inputs = run.data.store.inputs
    pixels = math.prod(inputs.shape[1:])
    return (
        run.model.loss_name == "cross-entropy"
        and ((inputs.ndim > 2 and pixels >= _LEAST_PIXELS) or pixels in _FLAT_IMAGES)
        and all(isinstance(x, _MATRICES | _NORMS) for x in _layers(run.model))
    )


def _is_shallow(model: FlatModel) -> bool:
    layers = _layers(model)
    return len(layers) <= _MOST_SHALLOW and all(
        isinstance(x, _MATRICES) for x in layers
    )


def _layers(model: FlatModel) -> list[nn.Module]:
    return [part for _, part in model.modules() if list(part.parameters(recurse=False))]


def _rounds_per_step(run: TrainedRun, root: int) -> float:
    """Return a step's time over a gossip round's, both without gradients."""
    step, gossip = Transport(run.topology), Transport(run.topology)
    algebra = np.zeros(run.topology.n)
    algebra[root] = step_work(run.model)
    step.work(algebra)
    send_step(step, run, root)
    gossip.exchange("model", run.model.size * run.config.item_size)
    pace = NetworkClock().pace(run.topology.n, run.rng)  # the run's changes no model
    ours, theirs = (
        simulated_unlearning_seconds(each.log, pace, samples=0, requester=root)
        for each in (step, gossip)
    )
    return ours / theirs if theirs else 1.0
