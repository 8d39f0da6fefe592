"""Canaries: forget samples crafted to be memorized, within the bounds of the data.

A certificate holds for any forget set of its size, so an audit may choose the worst
one, provided no input exceeds the largest norm in the data and no label is out of
range.
"""

from dataclasses import replace
from typing import Literal, get_args

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.evaluation.audits.references.retain_set_optimum import retain_set_of
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.independent_trainings import retrain_replicas_from_scratch

Canaries = Literal["none", "flipped", "aligned", "dirac"]
CANARIES: tuple[Canaries, ...] = get_args(Canaries)


def retrain_with_canaries(
    run: TrainedRun, request: ResolvedRequest, canaries: Canaries
) -> TrainedRun:
    """Return the run retrained with canaries in place of the forget set.

    ``none`` keeps the samples and ``flipped`` mislabels them. ``aligned`` points all of
    them, at the largest norm in the data, along the direction that the retain set
    covers least. ``dirac`` gives each its own direction, the least covered first.
    """
    validate.one_of(CANARIES, canaries=canaries)
    if canaries == "none":
        return run
    data = run.data
    goes = torch.from_numpy(data.keep & ~retain_set_of(run, request).keep)
    inputs, labels = data.store.inputs.clone(), data.store.labels.clone()
    if canaries == "flipped":
        labels[goes] = _flip_labels(labels[goes], data.num_classes)
    else:
        if data.layout is not None or not inputs.is_floating_point():
            kind = "uint8 images" if data.layout is None else "several inputs"
            raise UnsupportedRequestError(
                f"canaries: must be 'none' or 'flipped' for {kind}, got "
                f"{canaries!r}; a direction needs floating-point features"
            )
        directions = _least_covered_directions(inputs[~goes], int(goes.sum()))
        if canaries == "aligned":
            directions = directions[:1].expand_as(directions)
        inputs[goes] = directions.reshape(-1, *inputs.shape[1:]).to(inputs.dtype)
        labels[goes] = labels.max() if data.num_classes == 0 else data.num_classes - 1
    store = replace(data.store, inputs=inputs, labels=labels)
    other = run.replaced(data=replace(data, store=store, recipe=None))
    params = retrain_replicas_from_scratch(other, [run.rng]).params[0]
    state = PeerState(params=params, round=run.config.rounds)
    return replace(other, state=state, record=run.record)


def _flip_labels(labels: Tensor, classes: int) -> Tensor:
    return -labels if classes == 0 else (labels + 1) % classes


def _least_covered_directions(inputs: Tensor, count: int) -> Tensor:
    """Return directions scaled to the largest input norm, least covered first."""
    rows = inputs.reshape(len(inputs), -1).double()
    _, _, right = torch.linalg.svd(rows, full_matrices=True)
    basis = right.flip(0)
    index = torch.arange(count) % len(basis)
    found: Tensor = basis[index] * float(rows.norm(dim=1).max())
    return found
