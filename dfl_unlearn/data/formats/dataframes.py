"""Conversion of DataFrames with label, feature and peer columns into datasets."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.datasets import Dataset, held_out
from dfl_unlearn.data.formats.document_bytes_and_dates import (
    earliest_date,
    texts_to_padded_bytes,
)
from dfl_unlearn.data.formats.in_memory import (
    as_labels,
    frame_to_tensor,
    is_dataframe_or_series,
    polars_to_pandas,
)
from dfl_unlearn.data.labels import (
    encode_labels,
    natural_sort_key,
    reject_regression_like_labels,
    warn_similar_names,
)
from dfl_unlearn.errors import DataError

_LOG = logging.getLogger(__name__)

_FEW = 20  # in shorter tables, a column may be consecutive by chance


@dataclass(frozen=True, kw_only=True)
class ColumnRoles:
    """The roles of a table's columns.

    Attributes:
        label: The labels.
        peer: The owner of each row; None leaves the assignment to a partition.
        features: The inputs; None takes all others.
        one_hot: String columns to one-hot encode; True selects all of them.
        text: Documents to use as inputs instead of ``features``.
        date: The creation date of each row.
    """

    label: str
    peer: str | None = None
    features: Sequence[str] | None = None
    one_hot: bool | Sequence[str] = False
    text: str | None = None
    date: str | None = None


def dataset_from_dataframes(
    train: Any,
    test: Any,
    columns: ColumnRoles,
    *,
    missing: Literal["refuse", "drop"] = "refuse",
    num_classes: int | None = None,
    classes: Sequence[Any] | None = None,
    test_share: float = 0.2,
    feature_bound: float | None = None,
    name: str = "table",
    source: str = "a table",
) -> Dataset:
    """Convert DataFrames into a dataset.

    If ``test`` is None, a test set is held out from ``train``. If there is a peer
    column, the dataset records the owner of each sample.
    """
    validate.one_of(("refuse", "drop"), missing=missing)
    validate.number(test_share=test_share, at_least=0, below=1)
    frames = {"the table": _normalize_frame(train, "the table")}
    if test is not None:
        frames["test"] = _normalize_frame(test, "test")
    columns, inputs = _resolve_columns(frames["the table"], columns)
    frames = {
        place: _select_complete_rows(frame, columns, inputs, missing, place)
        for place, frame in frames.items()
    }
    condition, oldest = None, None
    if columns.text is None:
        coded, condition = _one_hot_encode(frames, inputs, columns)
        parts = [
            frame_to_tensor(place, frame)[0].float() for place, frame in coded.items()
        ]
    else:
        texts = texts_to_padded_bytes(
            x for frame in frames.values() for x in frame[columns.text]
        )
        parts = list(texts.split([len(frame) for frame in frames.values()]))
    if columns.date is not None:
        oldest = earliest_date(frames["the table"][columns.date], "date")
    labels, known = encode_labels(
        [as_labels(place, frame[columns.label]) for place, frame in frames.items()],
        num_classes=num_classes,
        classes=classes,
        record=lambda part, row: _describe_row(list(frames.items())[part], row),
        trained=1,
    )
    if known.found and known.values is None:
        rows = sum(map(len, labels))
        reject_regression_like_labels(
            f"label {validate.safe_repr(columns.label)}", rows, known.count
        )
    owners, names = _row_owners(frames, columns.peer)
    batches = [TensorBatch(x, y) for x, y in zip(parts, labels, strict=True)]
    gone = None
    if test is None:
        whole = np.zeros(len(train), np.int64) if not known.count else labels[0].numpy()
        gone = held_out(whole if owners[0] is None else owners[0], name, test_share)
        batches = [_select_rows(batches[0], ~gone), _select_rows(batches[0], gone)]
        owners = [o if o is None else o[rows] for o in owners for rows in (~gone, gone)]
    return Dataset(
        train=batches[0],
        test=batches[1],
        num_classes=known.count,
        classes=known.values,
        labels_counted=known.found,
        name=name,
        source=source,
        feature_bound=feature_bound,
        condition=condition,
        owner=owners[0],
        test_owner=owners[1],
        peer_names=names,
        texts=columns.text is not None,
        oldest=oldest,
        held_out=gone,
    )


def _normalize_frame(frame: Any, place: str) -> Any:
    """Return a DataFrame with string column names and without a saved index column."""
    if not is_dataframe_or_series(frame) or len(frame.shape) != 2:
        raise DataError(
            f"{place}: must be a pandas DataFrame or the path of a table, got "
            f"{type(frame).__name__}; for arrays use PeerData.from_tensors"
        )
    frame = polars_to_pandas(frame)
    frame = frame.set_axis([str(name) for name in frame.columns], axis=1)
    if not frame.columns.is_unique:
        twice = frame.columns[frame.columns.duplicated()][0]
        raise DataError(
            f"{place}: columns must have different names, got "
            f"{validate.safe_repr(twice)} twice; rename one"
        )
    first = frame.columns[0] if frame.shape[1] else ""
    if first.startswith(("Unnamed: ", "\0")) and _is_index_column(frame[first]):
        _LOG.info("%s: the first column numbers the rows and is left out", place)
        frame = frame.drop(columns=first)
    return frame


def _is_index_column(column: Any) -> bool:
    """Return whether a column holds consecutive numbers, like an index."""
    numbers = column.to_numpy()
    return numbers.dtype.kind in "iuf" and bool((np.diff(numbers) == 1).all())


def _resolve_columns(frame: Any, columns: ColumnRoles) -> tuple[ColumnRoles, list[str]]:
    """Match the column names to the table's; also return the feature names."""

    def found(name: str, argument: str) -> str:
        if name in frame.columns:
            return name
        near = [n for n in frame.columns if n.strip().casefold() == name.casefold()]
        if len(near) == 1:
            return str(near[0])
        raise DataError(
            f"{argument}: must be a column of the table, got "
            f"{validate.safe_repr(name)} and the columns "
            f"{validate.safe_repr(list(frame.columns))}; name one of them"
        )

    label = found(columns.label, "label")
    peer = None if columns.peer is None else found(columns.peer, "peer")
    text = None if columns.text is None else found(columns.text, "text")
    date = None if columns.date is None else found(columns.date, "date")
    if text is not None and (columns.features is not None or columns.one_hot):
        raise DataError(
            f"text: must be the only input, got {validate.safe_repr(text)} together "
            "with features or one_hot; leave these out"
        )
    chosen = columns.features if text is None else text
    if isinstance(chosen, str):
        chosen = [chosen]
    if chosen is None:
        names = [str(n) for n in frame.columns if n not in (label, peer, date)]
        for name in names:
            if len(frame) >= _FEW and _is_index_column(frame[name]):
                _LOG.warning(
                    "column %s only numbers the rows but is used as a feature; leave "
                    "it out with features=[...]",
                    validate.safe_repr(name),
                )
    else:
        names = [found(name, "features") for name in chosen]
    if not names or label in names:
        raise DataError(
            "features: must be columns other than the label, got "
            f"{validate.safe_repr(names)}; name the inputs"
        )
    one_hot = columns.one_hot
    if not isinstance(one_hot, bool):
        one_hot = [one_hot] if isinstance(one_hot, str) else one_hot
        one_hot = [found(name, "one_hot") for name in one_hot]
    known = ColumnRoles(
        label=label, peer=peer, features=names, one_hot=one_hot, text=text, date=date
    )
    return known, names


def _select_complete_rows(
    frame: Any, columns: ColumnRoles, inputs: list[str], missing: str, place: str
) -> Any:
    """Select the used columns, and drop or reject rows with empty cells."""
    peer = [columns.peer] if columns.peer in frame.columns else []
    needed = [*inputs, columns.label, *peer]
    if columns.date in frame.columns and columns.date not in needed:
        needed.append(columns.date)
    absent = [name for name in needed if name not in frame.columns]
    if absent:
        raise DataError(
            f"{place}: must have the column {validate.safe_repr(absent[0])}, got "
            f"{validate.safe_repr(list(frame.columns))}; use the same column names in "
            "both tables"
        )
    frame = frame[needed]
    empty = frame.isna()
    rows = empty.any(axis=1).to_numpy()
    if rows.any() and missing == "refuse":
        row = int(np.argmax(rows))
        name = frame.columns[int(np.argmax(empty.iloc[row].to_numpy()))]
        raise DataError(
            f"{_describe_row((place, frame), row)}: column {validate.safe_repr(name)} "
            f"is empty (so are cells in {int(rows.sum())} rows); fill it, exclude the "
            "column with features=[...], or drop the rows with missing='drop'"
        )
    if rows.all():
        raise DataError(f"{place}: must have rows without empty cells, got none")
    if rows.any():
        _LOG.warning("%s: %d rows with empty cells are left out", place, rows.sum())
    return frame[~rows]


def _describe_row(part: tuple[str, Any], row: int) -> str:
    """Describe a row for a message, using the table's index."""
    place, index = part[0], part[1].index
    return f"{place}, {index.name or 'row'} {validate.safe_repr(index.tolist()[row])}"


def _one_hot_encode(
    frames: Mapping[str, Any], inputs: list[str], columns: ColumnRoles
) -> tuple[dict[str, Any], Assumption | None]:
    """One-hot encode string columns; return the inputs and the resulting assumption."""
    import pandas as pd
    from pandas.api import types

    first = frames["the table"]
    texts = [
        name
        for name in inputs
        if not (types.is_numeric_dtype(first[name]) or types.is_bool_dtype(first[name]))
    ]
    asked = columns.one_hot
    chosen = (texts if asked else []) if isinstance(asked, bool) else list(asked)
    left = [name for name in texts if name not in chosen]
    if left:
        raise DataError(
            f"the table: column {validate.safe_repr(left[0])} must hold numbers, got "
            f"{validate.safe_repr(first[left[0]].iloc[0])}; encode it with "
            f"one_hot=[{left[0]!r}], or leave it out with features=[...]"
        )
    if not chosen:
        return {place: frame[inputs] for place, frame in frames.items()}, None
    coded: dict[str, Any] = {place: [] for place in frames}
    for name in inputs:
        if name not in chosen:
            for place, frame in frames.items():
                coded[place].append(frame[name])
            continue
        held = {str(value) for frame in frames.values() for value in frame[name]}
        for value in sorted(held, key=natural_sort_key):
            for place, frame in frames.items():
                hit = frame[name].astype(str) == value
                coded[place].append(hit.astype(float).rename(f"{name}={value}"))
    condition = Assumption(
        name="columns for texts",
        value="one for each text in "
        f"{', '.join(map(validate.strip_control_chars, chosen))}",
        source="assumed",
        note="assumed public: a category that occurs only in forgotten samples keeps "
        "its column",
    )
    return {p: pd.concat(series, axis=1) for p, series in coded.items()}, condition


def _row_owners(
    frames: Mapping[str, Any], peer: str | None
) -> tuple[list[NDArray[np.int64] | None], tuple[str, ...] | None]:
    """Return the owner of each row of each table, and the sorted peer names."""
    if peer is None:
        return [None] * len(frames), None
    held = [
        [_to_peer_name(value) for value in frame[peer].tolist()]
        if peer in frame
        else None
        for frame in frames.values()
    ]
    assert held[0] is not None
    names = sorted(set(held[0]), key=natural_sort_key)
    warn_similar_names("peers", names)
    numbers = {name: number for number, name in enumerate(names)}
    owners: list[NDArray[np.int64] | None] = [
        None if each is None else np.array([numbers.get(n, -1) for n in each], np.int64)
        for each in held
    ]
    return owners, tuple(names)


def _to_peer_name(value: Any) -> str:
    whole = isinstance(value, float) and value.is_integer()
    return str(int(value)) if whole else str(value)


def _select_rows(batch: TensorBatch, rows: NDArray[np.bool_]) -> TensorBatch:
    index = torch.from_numpy(np.flatnonzero(rows))
    return TensorBatch(batch.inputs[index], batch.labels[index])
