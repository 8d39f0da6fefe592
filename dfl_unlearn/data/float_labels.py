"""Conversion of float or renumbered labels into the classes that a model expects."""

from dataclasses import replace
from typing import TYPE_CHECKING

import torch

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.labels import encode_labels, targets_could_be_classes
from dfl_unlearn.data.target_units import original_targets

if TYPE_CHECKING:
    from dfl_unlearn.data.peer_data import PeerData


def distinct_integer_targets(data: "PeerData") -> tuple[int, ...]:
    """Return the sorted distinct regression targets if all are integers, else ()."""
    if data.num_classes or data.label_columns:
        return ()
    targets = torch.cat([batch.labels for batch in all_batches(data)])
    found = original_targets(data, targets).unique()
    return tuple(map(int, found.tolist())) if targets_could_be_classes(found) else ()


def to_classification(data: "PeerData") -> "PeerData":
    """Return the data with its float targets converted to class labels."""
    batches, table = all_batches(data), data.preprocessing
    if table is not None and table.has_scaled_targets:
        table = table.with_unscaled_targets()
    numbers, known = encode_labels(
        [original_targets(data, batch.labels).long() for batch in batches],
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
        preprocessing=table,
    )


def original_label_range(data: "PeerData") -> int:
    """Return the largest label plus one if labels were renumbered unasked, else 0."""
    labels = [x for x in data.classes or () if isinstance(x, int) and x >= 0]
    renumbered = data.labels_counted and 0 < len(labels) == data.num_classes
    return max(labels) + 1 if renumbered else 0


def with_original_labels(data: "PeerData", num_classes: int) -> "PeerData":
    """Undo the renumbering of labels if all are below ``num_classes``."""
    if not data.num_classes < original_label_range(data) <= num_classes:
        return data
    labels = torch.tensor(data.classes)

    def restored(batch: TensorBatch) -> TensorBatch:
        return TensorBatch(batch.inputs, labels[batch.labels])

    table = data.preprocessing
    if table is not None and table.raw is not None:
        table = replace(table, raw=(restored(table.raw[0]), restored(table.raw[1])))
    if table is not None and table.before_features is not None:
        source, extract = table.before_features
        source = with_original_labels(source, num_classes)
        table = replace(table, before_features=(source, extract))
    store, test, *own = map(restored, all_batches(data))
    return replace(
        data,
        store=store,
        test=test,
        own_tests=tuple(own) or None,
        preprocessing=table,
        num_classes=num_classes,
        classes=None,
        labels_counted=False,
    )


def all_batches(data: "PeerData") -> list[TensorBatch]:
    """Return the training samples, the test set and the peers' own test sets."""
    return [data.store, data.test, *(data.own_tests or ())]
