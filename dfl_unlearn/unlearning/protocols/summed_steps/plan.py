"""How many summed steps a run takes, and on how many samples.

All of this follows from the architecture, the settings, the topology and the numbers of
stored samples. No sample and no trained model is read.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from torch import nn

from dfl_unlearn.engine.messages.compute_and_link_speeds import NetworkClock
from dfl_unlearn.engine.messages.simulated_time import simulated_unlearning_seconds
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.engine.training.loop import samples_per_round
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.unlearning.protocols.summed_steps.step_rule import (
    MATRICES,
    step_bytes,
    step_work,
)

EARLIER_STEPS = (
    "growing_passes",
    "initial_sizes",
    "long_steps",
    "short_for_many_classes",
    "undivided_batch",
)
# Longer steps fit wrong labels, and cost a transformer several points.
_REACH, _TRANSFORMER_REACH, _LONG_REACH = 1.8, 1.0, 2.5
_OF_TIME, _OF_GRADIENTS = 0.3, 0.22  # the shares of retraining's costs to spend
_SHORT, _LONG = 20, 90  # the least steps after up to ``_USUAL`` steps of training
_USUAL = {_SHORT: 300, _LONG: 600}
_LEAST_BATCH = 128
_MOST_PASSES = 3  # without augmentation; more memorize wrong labels
_FEW_CLASSES = 10
_LEAST_PIXELS, _FLAT_IMAGES = 256, (28 * 28, 3 * 32 * 32)
_MOST_SHALLOW = 4  # layers
_NORMS = nn.BatchNorm1d | nn.BatchNorm2d | nn.GroupNorm


@dataclass(frozen=True, kw_only=True)
class StepPlan:
    """The number of steps, and their batch size."""

    steps: int
    batch_size: int

    @classmethod
    def of(cls, run: TrainedRun, root: int, earlier: Sequence[str] = ()) -> "StepPlan":
        """Take as many steps as the costs allow, and at least as accuracy needs."""
        gradients, algebra = gradient_budget(run), step_work(run.model)
        samples = len(run.data.store)
        in_time = _OF_TIME * run.config.rounds / max(1.0, _rounds_per_step(run, root))
        in_gradients = gradients / (algebra + max(_LEAST_BATCH, 4 * algebra))
        steps = max(least_steps(run, earlier), int(min(in_time, in_gradients)))
        passes = float(_MOST_PASSES)
        if run.config.local.augmented or "growing_passes" in earlier:
            passes *= max(1.0, _steps_of_a_peer(run) / _USUAL[_LONG])
        else:  # even the smallest batches must fit into these passes
            steps = min(steps, max(_LONG, _MOST_PASSES * samples // _LEAST_BATCH))
        each = gradients / steps
        affordable = max(each - algebra, each / 2)
        batch_size = min(affordable, min(1.0, passes / steps) * samples)
        return cls(steps=steps, batch_size=max(_LEAST_BATCH, int(batch_size)))


def reach(model: FlatModel, earlier: Sequence[str]) -> float:
    """Return the multiple of its size by which independent steps would move a layer."""
    if "long_steps" in earlier:
        return _LONG_REACH
    parts = nn.MultiheadAttention | nn.LayerNorm | nn.RMSNorm
    is_transformer = any(isinstance(layer, parts) for _, layer in model.modules())
    return _TRANSFORMER_REACH if is_transformer else _REACH


def send_step(transport: Transport, run: TrainedRun, root: int) -> None:
    """Log one step's messages: gradients summed up a tree, and the step sent down."""
    model, item_size = run.model, run.config.item_size
    down = step_bytes(model, item_size)
    transport.all_reduce("summed step", model.size * item_size, root, down_bytes=down)


def gradient_budget(run: TrainedRun) -> float:
    """Return the per-sample gradients to spend, whatever has been forgotten."""
    stored = replace(run.data, dropped=None, vacated=None)
    return _OF_GRADIENTS * run.config.rounds * samples_per_round(stored, run.config)


def least_steps(run: TrainedRun, earlier: Sequence[str]) -> int:
    """Return a number that grows with the root of a peer's steps in training."""
    is_easy = classifies_images(run) and _is_shallow(run.model)
    if "short_for_many_classes" not in earlier:
        is_easy = is_easy and run.data.num_classes <= _FEW_CLASSES
    least = _SHORT if is_easy else _LONG
    return round(least * math.sqrt(max(1.0, _steps_of_a_peer(run) / _USUAL[least])))


def _steps_of_a_peer(run: TrainedRun) -> float:
    return run.config.rounds * float(run.config.local.per_round(run.data.sizes).mean())


def classifies_images(run: TrainedRun) -> bool:
    """Return whether it does so without recurrence, attention or embeddings."""
    inputs = run.data.store.inputs
    pixels = math.prod(inputs.shape[1:])
    return (
        run.model.loss_name == "cross-entropy"
        and ((inputs.ndim > 2 and pixels >= _LEAST_PIXELS) or pixels in _FLAT_IMAGES)
        and all(isinstance(x, MATRICES | _NORMS) for x in _layers(run.model))
    )


def _is_shallow(model: FlatModel) -> bool:
    layers = _layers(model)
    return len(layers) <= _MOST_SHALLOW and all(isinstance(x, MATRICES) for x in layers)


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
