"""Means of the other peers' samples, which stand in for an owner's empty retain set.

A lender splits the retained samples of each class into groups of 16 to 31 similar ones,
and sends each group's mean with its label. Smaller classes are left out. Averaging is
not differential privacy: two means that differ in one sample reveal that sample.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core.roster import Position, name_of
from dfl_unlearn.data.batch import TensorBatch, label_groups
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.methods.representation_geometry import has_comparable_inputs
from dfl_unlearn.unlearning.single_model.interface import LocalTask

LEAST_GROUP = 16
_POWER_STEPS = 3
_KIND = "sample means"


def check_lenders(
    task: LocalTask[TensorBatch], retain: PeerData, members: Sequence[int]
) -> None:
    """Raise unless some peer can lend a mean to the owner of a task."""
    remedy = "use a method that needs no retain set, such as salun, or retrain"
    if not has_comparable_inputs(task.model, retain.store.inputs):
        raise UnsupportedRequestError(
            f"request: must leave peer {name_of(task.peer)} a retain set, got none, "
            "and tokens, nodes or inputs of one number have no means to lend; "
            f"{remedy}"
        )
    classes = (
        rows
        for peer in members
        for rows in _classes(retain.local(Position(peer)).labels)
    )
    largest = max(map(len, classes), default=0)
    if largest < LEAST_GROUP:
        raise UnsupportedRequestError(
            f"request: must leave some peer {LEAST_GROUP} samples of one class, whose "
            f"mean it can lend to peer {name_of(task.peer)}, got at most {largest}; "
            f"{remedy}"
        )


def with_lent_means(
    peers: ProtocolContext, task: LocalTask[TensorBatch]
) -> LocalTask[TensorBatch]:
    """Return a task whose retain set is the means; count and disclose the messages."""
    lent = {
        peer: [*group_means(peers.retain.local(Position(peer)))]
        for peer in peers.members
    }
    inputs, labels = zip(*(mean for own in lent.values() for mean in own), strict=True)
    counts = np.zeros(peers.run.topology.n, np.int64)
    counts[list(lent)] = [len(own) for own in lent.values()]
    lenders, nbytes = np.flatnonzero(counts), inputs[0].nbytes + labels[0].nbytes
    transport = peers.transport
    transport.announce(task.peer)
    if peers.run.topology.server:
        for lender in lenders.tolist():
            transport.send(lender, task.peer, _KIND, int(counts[lender]) * nbytes)
    else:
        transport.gather(_KIND, nbytes, counts, task.peer)
    peers.notes.append(
        f"peer {name_of(task.peer)} has no retain set, so {len(lenders)} of the other "
        f"peers lent it {len(inputs):,} means of at least {LEAST_GROUP} retained "
        "samples each, with labels and without noise; whoever relayed them saw them too"
    )
    means = TensorBatch(torch.stack(inputs), torch.stack(labels))
    rows = np.arange(len(means))
    return replace(task, retain=means, retain_rows=rows, forget_only=False)


def group_means(samples: TensorBatch) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each group's mean input and its label, in the dtypes of the samples."""
    for rows in _classes(samples.labels):
        for group in _similar_groups(samples.inputs, rows):
            yield _mean(samples.inputs[group]), _mean(samples.labels[group])


def _classes(labels: Tensor) -> list[Tensor]:
    """Return the indices of each class; regression targets form a single one."""
    if labels.is_floating_point() or not len(labels):
        return [torch.arange(len(labels))]
    classes = label_groups(labels)
    return [(classes == each).nonzero()[:, 0] for each in classes.unique()]


def _similar_groups(inputs: Tensor, rows: Tensor) -> list[Tensor]:
    """Halve some samples along their principal axis while both halves are groups."""
    if len(rows) < 2 * LEAST_GROUP:
        return [rows] if len(rows) >= LEAST_GROUP else []
    points = inputs[rows].flatten(1).double()
    points = points - points.mean(0)
    axis = points[points.norm(dim=1).argmax()]
    for _ in range(_POWER_STEPS):  # power iteration on the covariance matrix
        axis = torch.nn.functional.normalize(points.T @ (points @ axis), dim=0)
    halves = rows[(points @ axis).argsort(stable=True)].tensor_split(2)
    return [group for half in halves for group in _similar_groups(inputs, half)]


def _mean(values: Tensor) -> Tensor:
    mean = values.double().mean(0)
    return (mean if values.is_floating_point() else mean.round()).to(values.dtype)
