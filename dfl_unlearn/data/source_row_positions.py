"""Recovery of the peers' data from a source that has lost its forgotten samples.

Deleting samples shifts the others, which changes the partition and a held-out test set.
A ``SourceLayout`` therefore records where each sample was, and a checksum by which each
retained one is found again. It holds nothing about the contents of a forgotten sample.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.batch import TensorBatch, concat_batches
from dfl_unlearn.data.datasets import Dataset
from dfl_unlearn.data.labels import Value
from dfl_unlearn.data.peer_data import REMOVED, PeerData, count_by_peer
from dfl_unlearn.data.sample_checksums import batch_checksums, combined, of_texts
from dfl_unlearn.data.source_records import (
    ELSEWHERE,
    Index,
    SourceRecords,
    Texts,
    by_position,
    find,
    fingerprinted_id,
)
from dfl_unlearn.data.table_preprocessing import TablePreprocessing

Mask = NDArray[np.bool_]

_EDITED = "rows are counted as they were before forgotten ones left the source"
_RENUMBERED = (
    "rows are counted as in the source {}, since the folder does not hold their "
    "positions in training: do not count the rows deleted until then"
)


def without_departed_tests(data: PeerData) -> PeerData:
    """Return the data without the test samples of forgotten records and peers."""
    gone = np.flatnonzero((data.retained == 0) & (data.sizes > 0))
    owner, own = data.test_owners, data.own_tests
    present = owner[owner != REMOVED]
    leaving = np.isin(present, gone) | data.forgotten_tests
    if not leaving.any() and not (own and any(len(own[peer]) for peer in gone)):
        return data
    test = data.test.take(np.flatnonzero(~leaving))

    def local(peer: int, rows: TensorBatch) -> TensorBatch:
        if peer in gone:
            return rows.take(gone[:0])
        if rows is data.test:  # of a peer that joined
            return test
        owned = leaving[present == peer]
        return rows.take(np.flatnonzero(~owned)) if owned.any() else rows

    marked = owner.copy()
    marked[np.flatnonzero(owner != REMOVED)[leaving]] = REMOVED
    return replace(
        data,
        test=test,
        test_owner=marked,
        own_tests=own and tuple(local(*each) for each in enumerate(own)),
    )


def with_checksums(source: Dataset | PeerData) -> SourceRecords:
    """Return the records with the checksums of all samples."""
    records = source.source_records
    (train, origin), present = _training_samples(source), _present_tests(source)
    if records.checksums is None:
        sums = batch_checksums(train, source.classes)
        if records.ids is not None:  # equal samples may belong to different records
            sums = combined(sums, of_texts(records.ids[origin]))
        records = replace(records, checksums=by_position(sums, origin, records.rows))
    if records.test_checksums is None:
        sums = batch_checksums(source.test, source.classes)
        sums = by_position(sums, present, len(records.test_origin))
        records = replace(records, test_checksums=sums)
    return records


@dataclass(frozen=True, kw_only=True, eq=False)
class SourceLayout:
    """The position of every sample in the source, before any was deleted there.

    A layout without checksums has only the first five attributes, and its ``origin``
    counts in the training set.

    Attributes:
        origin: As in ``PeerData``.
        offsets: As in ``PeerData``.
        test_owner: As in ``PeerData``, with -1 for all samples if it has none.
        held_out: As in ``PeerData``; empty if the test set has a source of its own.
        own_tests: Size of each peer's test set; empty if there are none.
        rows: As in ``SourceRecords``, shape ``(1,)``.
        test_origin: As in ``SourceRecords``.
        checksums: The checksum of each sample, or 0 if it is forgotten.
        test_checksums: Likewise for the test samples.
    """

    origin: Index
    offsets: Index
    test_owner: Index
    held_out: Mask
    own_tests: Index
    rows: Index | None = None
    test_origin: Index | None = None
    checksums: Index | None = None
    test_checksums: Index | None = None

    @classmethod
    def of(cls, data: PeerData) -> SourceLayout:
        """Return the layout of the data, without what ``erase`` would remove."""
        records, rest = with_checksums(data), without_departed_tests(data)
        assert records.checksums is not None
        assert records.test_checksums is not None
        owner, held = rest.test_owners, data.held_out
        known = held is not None and held.sum() == len(owner)
        sums = _with_binary_ids(records.checksums[data.origin], data.ids)
        test_sums = _with_binary_ids(records.test_checksums, records.test_ids)
        return cls(
            origin=data.origin,
            offsets=data.offsets,
            test_owner=owner,
            held_out=held if held is not None and known else np.zeros(0, np.bool_),
            own_tests=np.array([len(x) for x in rest.own_tests or ()], np.int64),
            rows=np.array([records.rows], np.int64),
            test_origin=records.test_origin,
            checksums=np.where(data.keep, sums, 0),
            test_checksums=np.where(owner != REMOVED, test_sums, 0),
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
        labels_counted: As in ``PeerData``; None takes it from the source.
        split_seed: As in ``SourceRecords``.
        by_labels: As in ``SourceRecords``; False takes it from the source.
    """

    peer_names: tuple[str, ...] | None
    num_classes: int
    classes: tuple[Value, ...] | None
    used_columns: Sequence[bool] = ()
    labels_counted: bool | None = None
    split_seed: int | None = None
    by_labels: bool = False


def missing_rows(source: Dataset | PeerData, layout: SourceLayout) -> Index:
    """Return the former positions of the retained samples that a source lacks."""
    if layout.checksums is None or layout.test_origin is None:
        return np.zeros(0, np.int64)
    assert layout.test_checksums is not None
    wanted = np.r_[layout.checksums, layout.test_checksums]
    absent = (_find_in_pool(wanted, source) < 0) & (wanted != 0)
    origin = np.r_[layout.origin, layout.test_origin][absent]
    return np.unique(origin[origin != ELSEWHERE])


def restored_candidates(
    source: Dataset | PeerData,
    layout: SourceLayout,
    encoding: Encoding,
    requests: Sequence[Mask],
) -> Iterator[PeerData]:
    """Yield the data for each way in which forgotten samples may have been removed.

    ``requests`` are the forget sets, oldest first, as masks over the store. The caller
    verifies each candidate. In all of them, forgotten samples are marked, and replaced
    by a retained one.
    """
    dropped = np.logical_or.reduce(requests)
    owner = np.where(_departed(layout, dropped), REMOVED, layout.test_owner)
    present = np.flatnonzero(owner != REMOVED)
    if layout.checksums is None or layout.test_checksums is None:
        matches = _matches_by_position(source, layout, requests, present)
    else:
        wanted = np.r_[layout.checksums[~dropped], layout.test_checksums[present]]
        kept, tested = np.split(_find_in_pool(wanted, source), [(~dropped).sum()])
        matches = iter([(kept, tested)])
    for kept, tested in matches:
        if (kept < 0).any() or (tested < 0).any():
            continue
        rows = np.full(len(dropped), kept[0] if len(kept) else 0)
        rows[~dropped] = kept
        parts = [_pooled_samples(source, each, encoding) for each in (rows, tested)]
        if columns := _with_original_columns(parts, encoding.used_columns):
            origin, records = _restored_records(
                source, layout, np.where(dropped, -1, rows), present, tested
            )
            records = replace(
                records,
                split_seed=encoding.split_seed,
                by_labels=encoding.by_labels or records.by_labels,
            )
            data = _assemble(source, layout, encoding, columns, owner, dropped)
            known = _original_inputs(source.preprocessing, parts, encoding)
            if known is not None:
                slots = by_position(tested, present, len(owner))
                raw = _raw_rows(source, known, (rows, slots), encoding)
                known = replace(known, raw=raw)
            yield replace(data, origin=origin, records=records, preprocessing=known)


def _matches_by_position(
    source: Dataset | PeerData,
    layout: SourceLayout,
    requests: Sequence[Mask],
    present: Index,
) -> Iterator[tuple[Index, Index]]:
    """Yield where the retained and the ``present`` test samples may be in the pool.

    Without checksums, the samples of the first few requests may be deleted, with or
    without the test samples of their peers; the others may be overwritten.
    """
    origin = _training_samples(source)[1]
    train = np.maximum(find(source.source_records.train_origin, origin), 0)
    test = len(origin) + np.arange(len(source.test))
    train_at, test_at = layout.origin, np.arange(len(layout.test_owner))
    if shared := bool(len(layout.held_out)):
        held = source.held_out
        if held is None or held.sum() != len(test) or (~held).sum() != len(train):
            return
        train = test = np.r_[train, test][np.argsort(np.argsort(held, kind="stable"))]
        train_at = np.flatnonzero(~layout.held_out)[layout.origin]
        test_at = np.flatnonzero(layout.held_out)
    deletions = np.logical_or.accumulate([np.zeros_like(requests[0]), *requests])
    for deleted in deletions[::-1]:
        tests = test_at[_departed(layout, deleted)]
        for lost in (tests, tests[:0]) if len(tests) else (tests,):
            gaps = np.r_[train_at[deleted], lost if shared else lost[:0]]
            kept = _shifted(train_at[~deletions[-1]], gaps)
            tested = _shifted(test_at[present], gaps if shared else lost)
            if kept.max() < len(train) and tested.max(initial=-1) < len(test):
                yield train[kept], test[tested]


def _restored_records(
    source: Dataset | PeerData,
    layout: SourceLayout,
    rows: Index,
    present: Index,
    tested: Index,
) -> tuple[Index, SourceRecords]:
    """Return origin and records; ``rows`` are in the pool, or -1 if forgotten.

    If a layout has no positions in the source, the present ones are used.
    """
    records, origin = with_checksums(source), _training_samples(source)[1]
    slots, tests = _present_tests(source), len(layout.test_owner)
    now, kept = np.r_[origin, records.test_origin[slots]], rows >= 0
    if layout.rows is None or layout.test_origin is None:
        size = records.rows
        then = np.where(kept, now[rows], size + (~kept).cumsum() - 1)
        test_then = by_position(now[tested] - ELSEWHERE, present, tests) + ELSEWHERE
    else:
        size, then, test_then = int(layout.rows[0]), layout.origin, layout.test_origin
    sums, ids = _pooled_checksums(source), None
    if records.ids is not None and records.test_ids is not None:
        ids = np.r_[records.ids[origin], records.test_ids[slots], [""]]
    moved = (now[rows] != then)[kept].any() or size != records.rows
    caveat = _EDITED if moved else records.caveat
    if size in then[~kept]:  # numbered without positions, now or at an earlier commit
        when = "at the commit or erasure that added checksums" if moved else "today"
        caveat = _RENUMBERED.format(when)
    return then, replace(
        records,
        rows=size,
        train_origin=then,
        test_origin=test_then,
        ids=None if ids is None else by_position(ids[rows], then, size),
        test_ids=None if ids is None else by_position(ids[tested], present, tests),
        checksums=by_position(sums[rows], then, size),
        test_checksums=by_position(sums[tested], present, tests),
        caveat=caveat,
    )


def _assemble(
    source: Dataset | PeerData,
    layout: SourceLayout,
    encoding: Encoding,
    parts: Sequence[TensorBatch],
    owner: Index,
    dropped: Mask,
) -> PeerData:
    store, test = parts
    remaining = ~_emptied(layout, dropped)
    present, own = owner[owner != REMOVED], None
    if len(layout.own_tests):
        own = [test.take(np.flatnonzero(present == i)) for i in range(len(remaining))]
        given = list(getattr(source, "own_tests", None) or ())
        if (layout.test_owner < 0).all():  # they are no part of the test set
            listed = np.flatnonzero(remaining | (len(given) == len(own))).tolist()
            for peer, rows in zip(listed, given, strict=False):
                own[peer] = _relabel(rows, source, encoding)
    if isinstance(source, Dataset):
        shared = ("name", "feature_bound", "norm_bound", "condition", "texts", "oldest")
        build: Callable[..., PeerData] = PeerData
        fields = {
            name: getattr(source, name) for name in (*shared, "layout", "reduced_from")
        }
    else:
        build, fields = partial(replace, source), {}
    counted = encoding.labels_counted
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
        labels_counted=source.labels_counted if counted is None else counted,
        peer_names=encoding.peer_names,
        dropped=dropped,
        vacated=None,
    )


def _departed(layout: SourceLayout, dropped: Mask) -> Mask:
    """Return a mask of the test samples whose peers have lost all training samples."""
    emptied = _emptied(layout, dropped)
    return np.isin(layout.test_owner, [REMOVED, *np.flatnonzero(emptied)])


def _emptied(layout: SourceLayout, dropped: Mask) -> Mask:
    """Return a mask of the peers that had training samples and have lost them all."""
    left = count_by_peer(~dropped, layout.offsets)
    return np.asarray((left == 0) & (np.diff(layout.offsets) > 0))


def _shifted(positions: Index, gaps: Index) -> Index:
    """Return where samples are once those at ``gaps`` have been deleted."""
    return positions - np.searchsorted(np.sort(gaps), positions)


def _training_samples(source: Dataset | PeerData) -> tuple[TensorBatch, Index]:
    """Return the training samples and their positions in the source."""
    if isinstance(source, Dataset):
        return source.train, source.source_records.train_origin
    return source.store, source.origin


def _present_tests(source: Dataset | PeerData) -> Index:
    """Return the index of each test sample among those that the records list."""
    if isinstance(source, Dataset):
        return np.arange(len(source.test))
    return np.flatnonzero(source.test_owners != REMOVED)


def _pooled_checksums(source: Dataset | PeerData) -> Index:
    """Return the checksums of the pool: the training samples, then the test samples."""
    records, origin = with_checksums(source), _training_samples(source)[1]
    assert records.checksums is not None
    assert records.test_checksums is not None
    tests = records.test_checksums[_present_tests(source)]
    return np.concatenate([records.checksums[origin], tests])


def _find_in_pool(wanted: Index, source: Dataset | PeerData) -> Index:
    """Return where the samples with a layout's checksums are in the pool, or -1."""
    records, sums = source.source_records, _pooled_checksums(source)
    rows = find(wanted, sums)
    if records.ids is None or records.test_ids is None:
        return rows
    origin = _training_samples(source)[1]
    ids = np.r_[records.ids[origin], records.test_ids[_present_tests(source)]]
    return np.where(rows >= 0, rows, find(wanted, _with_binary_ids(sums, ids)))


def _with_binary_ids(sums: Index, ids: Texts | None) -> Index:
    """Make the checksums differ for ids that ``fingerprinted_id`` confuses."""
    if ids is None:
        return sums
    binary = [k for k, text in enumerate(ids) if fingerprinted_id(text) != text]
    sums = sums.copy()
    sums[binary] ^= of_texts(ids[binary])
    return sums


def _pooled_samples(
    source: Dataset | PeerData, rows: Index, encoding: Encoding
) -> TensorBatch:
    """Return samples of the pool, with the run's labels."""
    train, test = _training_samples(source)[0], source.test
    if (rows < len(train)).all():
        batch = train.take(rows)
    elif (rows >= len(train)).all():
        batch = test.take(rows - len(train))
    else:
        batch = concat_batches(train, test).take(rows)
    return _relabel(batch, source, encoding)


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
        now, then = used_columns(*parts).tolist(), list(encoding.used_columns)
        if now != then:
            filled = compress(inputs, now)
            inputs = tuple(next(filled) if used else None for used in then)
    return replace(known, inputs=inputs)


def _raw_rows(
    source: Dataset | PeerData,
    restored: TablePreprocessing,
    rows: tuple[Index, Index],
    encoding: Encoding,
) -> tuple[TensorBatch, TensorBatch] | None:
    """Return a table's ``raw`` for these training and test samples of the pool."""
    if restored.raw is None:
        return None
    (train, test), records = restored.raw, source.source_records
    if test.inputs.shape != (len(records.test_origin), len(restored.numeric)):
        return None
    train = train.take(find(_training_samples(source)[1], records.train_origin))
    test = test.take(_present_tests(source))
    pool = concat_batches(train, test)
    if not encoding.num_classes and not pool.is_regression:  # only integers are left
        pool = _relabel(pool, source, encoding)
    return pool.take(rows[0]), pool.take(rows[1])


def used_columns(*batches: TensorBatch) -> Tensor:
    """Return whether any sample has a nonzero entry in each column."""
    return torch.stack([(x.inputs != 0).any(dim=0) for x in batches]).any(dim=0)
