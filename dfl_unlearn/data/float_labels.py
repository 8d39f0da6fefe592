"""Conversion of integer-valued float labels into class labels."""

from dataclasses import replace
from typing import TYPE_CHECKING

import torch

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.labels import encode_labels, targets_could_be_classes

if TYPE_CHECKING:
    from dfl_unlearn.data.peer_data import PeerData


def distinct_integer_targets(data: "PeerData") -> tuple[int, ...]:
    """Return the sorted distinct regression targets if all are integers, else ()."""
    if data.num_classes or data.label_columns:
        return ()
    found = torch.cat([batch.labels for batch in _all_batches(data)]).unique()
    return tuple(map(int, found.tolist())) if targets_could_be_classes(found) else ()


def to_classification(data: "PeerData") -> "PeerData":
    """Return the data with its float targets converted to class labels."""
    batches = _all_batches(data)
    numbers, known = encode_labels(
        [batch.labels.long() for batch in batches],
        num_classes=None,
        classes=None,
        record=lambda part, row: f"{'test' if part else 'train'}, sample {row}",
        trained=1,
    )
    store, test, *own = (
        TensorBatch(batch.inputs, labels)
        for batch, labels in zip(batches, numbers, strict=True)
    )
    return replace(
        data,
        store=store,
        test=test,
        own_tests=tuple(own) or None,
        num_classes=known.count,
        classes=known.values,
        labels_counted=known.found,
    )


def _all_batches(data: "PeerData") -> list[TensorBatch]:
    return [data.store, data.test, *(data.own_tests or ())]
