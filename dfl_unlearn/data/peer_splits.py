"""Assignment of a dataset's training and test samples to peers."""

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import PEERS, check_limit
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.datasets import Dataset
from dfl_unlearn.data.partition import Parts, partitions, split, warn_of_empty_peers
from dfl_unlearn.data.sample_checksums import uniform_by_id
from dfl_unlearn.data.source_records import SourceRecords, find
from dfl_unlearn.errors import DataError, InvalidArgumentError
from dfl_unlearn.rng import RngTree

_LOG = logging.getLogger(__name__)
_WITHOUT_LABELS = ("iid", "by-size", "lists")


def partition_dataset(
    dataset: Dataset, peers: int, partition: str, seed: int, options: Mapping[str, Any]
) -> tuple[Parts, tuple[str, ...] | None, SourceRecords]:
    """Return each peer's indices into the training set, the names and the records."""
    records, names = dataset.source_records, dataset.peer_names
    if records.split_seed is not None and dataset.owner is None:
        is_stated = partition != "iid" or bool(options)
        if is_stated and dataset.only_by_id:
            raise InvalidArgumentError(
                "partition: must be omitted with split='by_id', got "
                f"{validate.safe_repr(partition)} with {len(options)} options; it "
                "depends on the other rows, so assign the records in a peer column"
            )
        check_limit(PEERS, peers, partition)
        assert records.ids is not None
        ids = records.ids[records.train_origin]
        draws = uniform_by_id(ids, records.split_seed, "peer")
        owner = (peers * draws).astype(np.int64)
        if dataset.only_by_id or (not is_stated and len(np.unique(owner)) == peers):
            return _grouped(owner, peers, names), names, records
        records = replace(records, split_seed=None)
    if dataset.preprocessing is not None and partition not in _WITHOUT_LABELS:
        records = replace(records, by_labels=True)
    is_sorted = "sorted-lists" in options.get("_rules", ())
    if partition != "lists" or is_sorted or dataset.owner is not None:
        return samples_by_peer(dataset, peers, partition, seed, options), names, records
    if isinstance(options.get("lists"), Mapping):
        names = tuple(options["lists"])
    records = replace(records, listed=True)
    if records.sampled or records.rows == len(dataset.train):
        return samples_by_peer(dataset, peers, partition, seed, options), names, records
    listed = split(partition, torch.zeros(records.rows), peers, RngTree(seed), options)
    index = find(np.concatenate(listed), records.train_origin)
    if absent := int((index < 0).sum()):
        _LOG.warning(
            "lists: %d listed rows are held out or dropped, so later entries move up; "
            "name samples with ForgetRequest.records, or give a separate test set",
            absent,
        )
    parts = np.split(index, np.cumsum([len(rows) for rows in listed])[:-1])
    return tuple(rows[rows >= 0] for rows in parts), names, records


def samples_by_peer(
    dataset: Dataset, peers: int, partition: str, seed: int, options: Mapping[str, Any]
) -> tuple[NDArray[np.int64], ...]:
    """Return the indices of each peer's training samples.

    ``partition`` is a registered name. It must be ``iid``, the default, if the dataset
    already assigns samples to peers.
    """
    partitions.get(partition)
    if dataset.owner is None:
        labels = dataset.train.labels
        return split(partition, labels, peers, RngTree(seed), dict(options))
    if partition != "iid" or options:
        raise InvalidArgumentError(
            "partition: must be omitted if the samples are already assigned to "
            f"peers, got {validate.safe_repr(partition)}; omit the peer column to "
            "partition them"
        )
    held = max(int(dataset.owner.max()) + 1, len(dataset.peer_names or ()))
    if held != peers:
        names = validate.safe_repr(dataset.peer_names)
        raise DataError(
            f"peers: must be {held}, the number of peers in the data, got {peers}; "
            f"the data names {names}: use a topology of {held} peers"
        )
    return _grouped(dataset.owner, held, dataset.peer_names)


def _grouped(
    owner: NDArray[np.int64], peers: int, names: tuple[str, ...] | None
) -> Parts:
    """Return the indices of each owner's samples."""
    order = np.argsort(owner, kind="stable")
    sizes = np.bincount(owner, minlength=peers)
    warn_of_empty_peers(sizes.tolist(), names)
    return tuple(np.split(order.astype(np.int64), np.cumsum(sizes)[:-1]))


def split_test_set_by_peer(
    dataset: Dataset, peers: int
) -> tuple[TensorBatch, ...] | None:
    """Return each peer's test set, or None if the peers have none.

    In a table some may be empty; other sources need one for every peer.
    """
    if dataset.test_owner is None:
        return None
    rows = [np.flatnonzero(dataset.test_owner == peer) for peer in range(peers)]
    enough = all if dataset.preprocessing is None else any
    if not enough(map(len, rows)):
        return None
    return tuple(map(dataset.test.take, rows))
