"""Which test rows a large network is measured on.

Every peer's model is evaluated on the same test rows, so that the work grows with peers
times rows. Above ``MOST`` answers a network is measured on a part of them: as many as
give that number, evenly spaced by label, so that all classes keep their shares. As a
figure of the whole test set, an accuracy p over k rows has a standard error of
sqrt(p (1 - p) / k); peers are compared on the same rows. While thousands of peers
train, fewer rows do: see ``engine.scoring.estimate``.
"""

import logging
from typing import Literal

import torch

from dfl_unlearn.data.batch import TensorBatch

MOST = 20_000_000
LEAST_ROWS = 1_000

Rows = int | Literal["all"] | None
"""Most rows to measure on; None is as many as follow from the peers."""

_log = logging.getLogger(__name__)


def rows_measured(rows: int, peers: int, most: Rows = None) -> int:
    """Return how many of some rows a network of this size is measured on."""
    if most == "all":
        return rows
    return min(rows, most or max(LEAST_ROWS, MOST // peers))


def part_measured(rows: int, peers: int, most: Rows = None) -> str:
    """Return in words on which test rows a network is measured; nothing for all."""
    count = rows_measured(rows, peers, most)
    return "" if count == rows else f"measured on {count:,} of {rows:,} test rows"


def measured(batch: TensorBatch, peers: int, most: Rows = None) -> TensorBatch:
    """Return the rows that a network is measured on: all, or an evenly spaced part.

    Args:
        batch: Test rows.
        peers: Number of peers.
        most: Number of rows, in place of what follows from the peers.

    Returns:
        The rows; the batch itself where it is small enough.
    """
    rows, count = len(batch), rows_measured(len(batch), peers, most)
    if count == rows:
        return batch
    _log.info(
        "evaluation: %d of %d test rows, evenly spaced, for each of %d peers",
        count,
        rows,
        peers,
    )
    by_label = batch.labels.argsort(stable=True)
    index = by_label[torch.arange(count) * rows // count].sort().values
    return TensorBatch(batch.inputs[index], batch.labels[index])
