"""Subsampling of the test set when there are many peers.

Every peer's model is evaluated on the same test samples, so the cost grows with peers
times samples. Above ``MOST`` predictions, a subset that gives that many predictions is
used. It is evenly spaced in label order, which preserves the class proportions. As an
estimate for the full test set, an accuracy p over k samples has the standard error
sqrt(p (1 - p) / k). During training with thousands of peers, even fewer samples are
used; see ``engine.scoring.sampled_estimate``.
"""

import logging
from typing import Literal
from weakref import WeakKeyDictionary

import torch

from dfl_unlearn.data.batch import TensorBatch, label_groups

MOST = 20_000_000
LEAST_ROWS = 1_000
_LAST_SUBSET: WeakKeyDictionary[TensorBatch, TensorBatch] = WeakKeyDictionary()

Rows = int | Literal["all"] | None
"""Maximum number of test samples; None derives it from the number of peers."""

_log = logging.getLogger(__name__)


def num_test_samples_used(rows: int, peers: int, most: Rows = None) -> int:
    """Return how many of ``rows`` test samples are used with this many peers."""
    if most == "all":
        return rows
    return min(rows, most or max(LEAST_ROWS, MOST // peers))


def describe_test_subset(rows: int, peers: int, most: Rows = None) -> str:
    """Describe the test subset, or return "" if the full test set is used."""
    count = num_test_samples_used(rows, peers, most)
    return "" if count == rows else f"measured on {count:,} of {rows:,} test samples"


def subsample_test_set(
    batch: TensorBatch, peers: int, most: Rows = None
) -> TensorBatch:
    """Return the full test set, or an evenly spaced subset if it is too large.

    ``most`` overrides the size derived from the number of peers.
    """
    rows, count = len(batch), num_test_samples_used(len(batch), peers, most)
    if count == rows:
        return batch
    _log.info(
        "evaluation: %d of %d test samples, evenly spaced, for each of %d peers",
        count,
        rows,
        peers,
    )
    subset = _LAST_SUBSET.get(batch)  # all points of a curve use the same one
    if subset is None or len(subset) != count:
        by_label = label_groups(batch.labels).argsort(stable=True)
        index = by_label[torch.arange(count) * rows // count].sort().values
        subset = TensorBatch(batch.inputs[index], batch.labels[index])
        _LAST_SUBSET[batch] = subset
    return subset
