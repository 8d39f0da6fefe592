"""Recovery of the peers' data from a source that has lost its forgotten samples.

Deleting samples shifts the others, which changes the partition and a held-out test set.
A ``SourceLayout`` therefore records where each sample was in its source. It holds
positions only, and nothing about the contents of any sample.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.datasets import Dataset
from dfl_unlearn.data.labels import Value
from dfl_unlearn.data.peer_data import PeerData, count_by_peer
from dfl_unlearn.data.table_preprocessing import TablePreprocessing

Index = NDArray[np.int64]
Mask = NDArray[np.bool_]

_NOBODY, _REMOVED = -1, -2  # entries of ``test_owner``


def without_departed_tests(data: PeerData) -> PeerData:
    """Return the data without the test samples of peers that have no sample left."""
    gone = np.flatnonzero((data.retained == 0) & (data.sizes > 0))
    owner, own = _test_owners(data), data.own_tests
    leaving = np.isin(owner, gone)
    if not leaving.any() and not (own and any(len(own[peer]) for peer in gone)):
        return data
    return replace(
        data,
        test=_take(data.test, np.flatnonzero(~leaving[owner != _REMOVED])),
        test_owner=np.where(leaving, _REMOVED, owner),
        own_tests=own
        and tuple(
            _take(rows, gone[:0]) if peer in gone else rows
            for peer, rows in enumerate(own)
        ),
    )


@dataclass(frozen=True, kw_only=True, eq=False)
class SourceLayout:
    """The position of every sample in the source, before any was deleted there.

    Attributes:
        origin: As in ``PeerData``.
        offsets: As in ``PeerData``.
        test_owner: As in ``PeerData``, with -1 for all samples if it has none.
        held_out: As in ``PeerData``; empty if the test set has a source of its own.
        own_tests: Size of each peer's test set; empty if there are none.
    """

    origin: Index
    offsets: Index
    test_owner: Index
    held_out: Mask
    own_tests: Index

    @classmethod
    def of(cls, data: PeerData) -> "SourceLayout":
        """Return the layout of the data."""
        owner, held = _test_owners(data), data.held_out
        known = held is not None and held.sum() == len(owner)
        return cls(
            origin=data.origin,
            offsets=data.offsets,
            test_owner=owner,
            held_out=held if held is not None and known else np.zeros(0, np.bool_),
            own_tests=np.array([len(x) for x in data.own_tests or ()], np.int64),
        )


@dataclass(frozen=True, kw_only=True)
class Encoding:
    """How a run's data encode peers, labels and columns, which depends on all samples.

    Attributes:
        peer_names: As in ``PeerData``.
        num_classes: As in ``PeerData``.
        classes: As in ``PeerData``.
        used_columns: For one-hot tables, whether any remaining sample has a nonzero
            entry in each column; otherwise empty.
    """

    peer_names: tuple[str, ...] | None
    num_classes: int
    classes: tuple[Value, ...] | None
    used_columns: Sequence[bool] = ()


def restored_candidates(
    source: Dataset | PeerData,
    layout: SourceLayout,
    encoding: Encoding,
    requests: Sequence[Mask],
) -> Iterator[PeerData]:
    """Yield the data for each way in which forgotten samples may have been removed.

    ``requests`` are the forget sets, oldest first, as masks over the store. The samples
    of the first few may be deleted, with or without the test samples of their peers;
    the others may be overwritten. The caller verifies each candidate. In all of them,
    forgotten samples are marked, and replaced by a retained one.
    """
    train, test = _source_samples(source, encoding)
    train_at, test_at = layout.origin, np.arange(len(layout.test_owner))
    if shared := bool(len(layout.held_out)):
        if source.held_out is None or source.held_out.sum() != len(test):
            return
        train = test = _merge(train, test, source.held_out)
        train_at = np.flatnonzero(~layout.held_out)[layout.origin]
        test_at = np.flatnonzero(layout.held_out)
    deletions = np.logical_or.accumulate([np.zeros_like(requests[0]), *requests])
    dropped = deletions[-1]
    owner = np.where(_departed(layout, dropped), _REMOVED, layout.test_owner)
    for deleted in deletions[::-1]:
        tests = test_at[_departed(layout, deleted)]
        for lost in (tests, tests[:0]) if len(tests) else (tests,):
            gaps = np.r_[train_at[deleted], lost if shared else lost[:0]]
            kept = _shifted(train_at[~dropped], gaps)
            tested = _shifted(test_at[owner != _REMOVED], gaps if shared else lost)
            if kept.max() >= len(train) or tested.max(initial=-1) >= len(test):
                continue
            rows = np.full(len(dropped), kept[0])
            rows[~dropped] = kept
            parts = _take(train, rows), _take(test, tested)
            if found := _with_original_columns(parts, encoding.used_columns):
                known = _original_inputs(source.preprocessing, parts, encoding)
                yield _assemble(source, layout, encoding, found, owner, dropped, known)


def _assemble(
    source: Dataset | PeerData,
    layout: SourceLayout,
    encoding: Encoding,
    parts: Sequence[TensorBatch],
    owner: Index,
    dropped: Mask,
    preprocessing: TablePreprocessing | None,
) -> PeerData:
    store, test = parts
    remaining = ~_emptied(layout, dropped)
    present, own = owner[owner != _REMOVED], None
    if len(layout.own_tests):
        own = [_take(test, np.flatnonzero(present == i)) for i in range(len(remaining))]
        given = list(getattr(source, "own_tests", None) or ())
        if (layout.test_owner == _NOBODY).all():  # they are no part of the test set
            listed = np.flatnonzero(remaining | (len(given) == len(own))).tolist()
            for peer, rows in zip(listed, given, strict=False):
                own[peer] = _relabel(rows, source, encoding)
    if isinstance(source, Dataset):
        shared = ("name", "feature_bound", "norm_bound", "condition", "labels_counted")
        build: Callable[..., PeerData] = PeerData
        fields = {name: getattr(source, name) for name in (*shared, "texts", "oldest")}
    else:
        build, fields = partial(replace, source), {}
    return build(
        **fields,
        store=store,
        offsets=layout.offsets,
        origin=layout.origin,
        test=test,
        test_owner=owner,
        held_out=layout.held_out if len(layout.held_out) else None,
        own_tests=own and tuple(own),
        num_classes=encoding.num_classes,
        classes=encoding.classes,
        peer_names=encoding.peer_names,
        dropped=dropped,
        vacated=None,
        preprocessing=preprocessing,
    )


def _test_owners(data: PeerData) -> Index:
    """Return ``test_owner``, or -1 for all if it is missing or of another test set."""
    owner = data.test_owner
    if owner is None or (owner != _REMOVED).sum() != len(data.test):
        return np.full(len(data.test), _NOBODY)
    return owner


def _departed(layout: SourceLayout, dropped: Mask) -> Mask:
    """Return a mask of the test samples whose peers have lost all training samples."""
    emptied = _emptied(layout, dropped)
    return np.isin(layout.test_owner, [_REMOVED, *np.flatnonzero(emptied)])


def _emptied(layout: SourceLayout, dropped: Mask) -> Mask:
    """Return a mask of the peers that had training samples and have lost them all."""
    left = count_by_peer(~dropped, layout.offsets)
    return np.asarray((left == 0) & (np.diff(layout.offsets) > 0))


def _shifted(positions: Index, gaps: Index) -> Index:
    """Return where samples are once those at ``gaps`` have been deleted."""
    return positions - np.searchsorted(np.sort(gaps), positions)


def _source_samples(
    source: Dataset | PeerData, encoding: Encoding
) -> tuple[TensorBatch, TensorBatch]:
    """Return the training and test samples in source order, with the run's labels."""
    if isinstance(source, Dataset):
        train = source.train
    else:  # positions that no peer uses repeat the first sample
        rows = np.zeros(source.origin.max() + 1, np.int64)
        rows[source.origin] = np.arange(len(source.origin))
        train = _take(source.store, rows)
    return _relabel(train, source, encoding), _relabel(source.test, source, encoding)


def _relabel(
    batch: TensorBatch, source: Dataset | PeerData, encoding: Encoding
) -> TensorBatch:
    """Encode labels as the run does; those that it does not know become 0."""
    if (source.num_classes, source.classes) == (encoding.num_classes, encoding.classes):
        return batch
    labels, index = batch.labels.unique(return_inverse=True)
    values = labels.tolist()
    if source.classes is not None:
        values = [source.classes[label] for label in values]
    if not encoding.num_classes:
        numbers = [0 if isinstance(value, str) else value for value in values]
        return TensorBatch(batch.inputs, torch.tensor(numbers).float()[index])
    known = {str(x): k for k, x in enumerate(encoding.classes or ())}
    known = known or {str(k): k for k in range(encoding.num_classes)}
    classes = [known.get(str(value).removesuffix(".0"), 0) for value in values]
    return TensorBatch(batch.inputs, torch.tensor(classes, dtype=torch.int64)[index])


def _with_original_columns(
    parts: Sequence[TensorBatch], used: Sequence[bool]
) -> Sequence[TensorBatch]:
    """Undo the loss or gain of one-hot columns that only forgotten samples use.

    Returns:
        The parts; none if the remaining samples use another number of columns.
    """
    if not used:
        return parts
    filled = used_columns(*parts)
    if int(filled.sum()) != sum(used):
        return ()
    found = []
    for part in parts:
        inputs = part.inputs.new_zeros(len(part), len(used))
        inputs[:, torch.tensor(used)] = part.inputs[:, filled]
        found.append(TensorBatch(inputs, part.labels))
    return found


def _original_inputs(
    known: TablePreprocessing | None, parts: Sequence[TensorBatch], encoding: Encoding
) -> TablePreprocessing | None:
    """Return a table's preprocessing for the columns of ``_with_original_columns``."""
    if known is None:
        return None
    inputs = known.inputs
    if encoding.used_columns and len(inputs) == parts[0].inputs.shape[1]:
        filled = compress(inputs, used_columns(*parts).tolist())
        inputs = tuple(next(filled) if used else None for used in encoding.used_columns)
    return replace(known, inputs=inputs, raw=None)


def used_columns(*batches: TensorBatch) -> Tensor:
    """Return whether any sample has a nonzero entry in each column."""
    return torch.stack([(x.inputs != 0).any(dim=0) for x in batches]).any(dim=0)


def _merge(train: TensorBatch, test: TensorBatch, held_out: Mask) -> TensorBatch:
    """Return the samples of both sets in the order of their common source."""
    inputs = torch.cat([train.inputs, test.inputs])
    labels = torch.cat([train.labels, test.labels])
    rows = np.where(held_out, len(train) + held_out.cumsum(), (~held_out).cumsum()) - 1
    return _take(TensorBatch(inputs, labels), rows)


def _take(batch: TensorBatch, rows: Index) -> TensorBatch:
    index = torch.from_numpy(rows)
    return TensorBatch(batch.inputs[index], batch.labels[index])
