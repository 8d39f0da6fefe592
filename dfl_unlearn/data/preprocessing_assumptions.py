"""How peers' data, and guarantees about them, depend on a table's statistics."""

from dataclasses import replace
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.fitted_transform import inputs_digest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.source_records import find
from dfl_unlearn.data.table_preprocessing import (
    LEAST_ROWS,
    TablePreprocessing,
    column_statistics,
    target_offsets,
)

_CENTRED = Assumption(
    name="centring of the features",
    value="the mean of samples that may include forgotten test samples",
    source="assumed",
    note="assumed public; give with_features centre=False",
)


def largest_second_moment(data: PeerData, batch: int) -> float:
    """Return the largest mean squared norm of a batch of standardized test samples.

    Heavy tails, and peers unlike the others, raise it far above the number of columns.
    It is 0 unless these samples already affect training, as
    ``preprocessing_assumptions`` says.
    """
    known = data.preprocessing
    if known is None or known.source not in ("test", "train") or not known.statistics:
        return 0.0
    if data.extractor is not None or not len(data.test):
        return 0.0
    squares = [
        each.inputs.double().square().sum(1)
        for each in (data.test, *(data.own_tests or ()))
        if len(each)
    ]
    return max(float(max(x.mean(), x.max() / batch)) for x in squares)


def restandardized(data: PeerData, wanted: TablePreprocessing) -> PeerData:
    """Return a table's data under other statistics; unchanged without raw values."""
    if wanted.raw is not None and wanted.before_features and data.transform:
        table, extract = wanted.before_features
        batches = data.store, data.test, *(data.own_tests or ())
        if data.transform.result == inputs_digest(*batches):  # not changed since
            plain = replace(wanted, before_features=None)
            again: PeerData = extract(restandardized(table, plain))
            return again
    if wanted.raw is None or data.extractor is not None or data.backdoor is not None:
        return data
    train, test = wanted.raw
    if len(test) != len(data.test) or data.store.inputs.shape[1:] != (
        len(wanted.inputs),
    ):
        return data
    test = wanted.applied(data.test.inputs.clone(), test)
    own = data.own_tests and tuple(
        test.take(np.flatnonzero(data.test_owner == peer)) for peer in range(data.n)
    )
    rows = find(data.origin, data.source_records.train_origin)
    store = wanted.applied(data.store.inputs.clone(), train.take(rows))
    return replace(data, store=store, test=test, own_tests=own, preprocessing=wanted)


def preprocessing_assumptions(
    data: PeerData, gone: NDArray[np.bool_], initial_rows: int
) -> tuple[Assumption, ...]:
    """Return what a guarantee for the forget set ``gone`` assumes about the statistics.

    A test sample counts as forgotten if a request named its record, if its peer has no
    training sample left, or if it repeats a forgotten sample from another table. The
    samples after ``initial_rows`` are those of peers that joined, and may come from any
    table. The guarantee is conditional if forgotten test samples may have changed the
    statistics, or the centring of features.
    """
    centred = data.transform is not None and data.transform.mean is not None
    withdrawn = data.test_dropped is not None and bool(data.test_dropped.any())
    centring = (_CENTRED,) if centred and withdrawn else ()
    return (*_statistics_assumptions(data, gone, initial_rows), *centring)


def _statistics_assumptions(
    data: PeerData, gone: NDArray[np.bool_], initial_rows: int
) -> tuple[Assumption, ...]:
    known = data.preprocessing
    if known is None or known.source not in ("test", "train"):
        return ()
    told = Assumption(
        name="scale of the features",
        value=f"means and deviations of the {known.source} set",
        source="proven",
        note="no forgotten sample and no sample of a forgotten peer is among them",
    )
    if known.source == "test":
        lost, earlier = _forgotten_tests(data, gone, initial_rows)
        if not (earlier or lost.any()) or _stays_unscaled(data, known, ~lost):
            return (told,) if known.statistics else ()
    note = (
        "assumed public: they cover samples of the forget set or of a forgotten peer; "
        "give the table public numbers as statistics={column: (mean, deviation)}, or a "
        "test table of samples that belong to no peer"
    )
    return (replace(told, source="assumed", note=note),)


def _forgotten_tests(
    data: PeerData, gone: NDArray[np.bool_], initial_rows: int
) -> tuple[NDArray[np.bool_], bool]:
    """Return a mask of the forgotten test samples, and whether some were removed."""
    listed = np.zeros(0, np.int64) if data.test_owner is None else data.test_owner
    owner = listed[listed != -2]
    remaining = np.unique(data.owner[data.keep & ~gone])
    if len(owner) == len(data.test):
        lost = (owner >= 0) & (owner < data.n) & ~np.isin(owner, remaining)
    else:
        owner, lost = np.full(len(data.test), -1), np.zeros(len(data.test), np.bool_)
    rows = np.flatnonzero(gone)
    later = rows >= initial_rows
    if data.held_out is None or later.any():
        keys = _sample_keys(data.store.take(rows))
        copies, anywhere = set[tuple[bytes, int]](), set(compress(keys, later.tolist()))
        if data.held_out is None:
            copies = {*zip(keys, data.owner[gone].tolist(), strict=True)}
            copies |= {(key, -1) for key in keys}
        tests = zip(_sample_keys(data.test), owner.tolist(), strict=True)
        lost |= np.array([x in copies or x[0] in anywhere for x in tests], np.bool_)
    return lost | data.forgotten_tests, bool((listed == -2).any())


def _stays_unscaled(
    data: PeerData, known: TablePreprocessing, rows: NDArray[np.bool_]
) -> bool:
    """Return whether nothing is scaled, and these test samples would scale nothing."""
    if known.statistics or data.extractor is not None:
        return False
    test, numeric = data.test.take(np.flatnonzero(rows)), known.numeric
    return len(test) < LEAST_ROWS or not (
        column_statistics(test.inputs[:, list(numeric.values())], list(numeric))
        or target_offsets(test.labels, known.labels, inferred=data.labels_counted)
    )


def _sample_keys(batch: TensorBatch) -> list[bytes]:
    pairs = zip(batch.inputs.numpy(), batch.labels.numpy(), strict=True)
    return [x.tobytes() + y.tobytes() for x, y in pairs]
