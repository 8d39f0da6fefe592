"""The positions, ids and checksums of a table's rows."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.data.formats.column_names_and_types import describe_row
from dfl_unlearn.data.formats.tensor_conversion import polars_to_pandas
from dfl_unlearn.data.sample_checksums import of_texts
from dfl_unlearn.data.source_records import (
    ELSEWHERE,
    Index,
    SourceRecords,
    Texts,
    by_position,
    id_text,
)
from dfl_unlearn.errors import DataError


def row_ids(place: str, frame: Any, column: str | None, origin: Index) -> Texts | None:
    """Return a table's ids as text, by position; "" if a row or the table has none."""
    if column is None:
        return None
    if column not in frame:  # a test table
        return by_position(np.full(len(frame), "", object), origin, 0)
    cells = frame[column]
    values = cells.to_numpy() if cells.dtype == np.float32 else cells.tolist()
    ids, empty = list(map(id_text, values)), cells.isna().tolist()
    for row, text in enumerate(ids):
        if text is None and not empty[row]:
            raise DataError(
                f"{describe_row((place, frame), row)}: id must be text or an exact "
                f"integer, got {validate.safe_repr(values[row])}; read the column "
                f"as text, e.g. with dtype={{{validate.safe_repr(column)}: str}}"
            )
    return by_position(np.array([text or "" for text in ids], object), origin, 0)


def record_numbers(ids: Texts) -> Index:
    """Number the distinct ids in the order of their first appearance."""
    numbers: dict[str, int] = {}
    return np.array([numbers.setdefault(x, len(numbers)) for x in ids], np.int64)


def category_checksums(frame: Any, columns: Sequence[str]) -> list[Index]:
    """Return the checksums of the cells of each text column; all gaps are equal."""
    return [
        np.where(frame[name].isna(), 0, of_texts(frame[name].astype(str).tolist()))
        for name in columns
    ]


def table_records(
    table: Any,
    positions: Index,
    complete: Sequence[Index],
    held_out: NDArray[np.bool_] | None,
    *,
    id_column: str | None,
    ids: Sequence[Texts | None],
    checksums: Sequence[Index],
) -> SourceRecords:
    """Describe a table, and the test table that may follow it in each sequence.

    ``positions`` are those of the table's rows, and ``complete`` those of the rows that
    are used, to which ``held_out`` and ``checksums`` refer. ``ids`` are by position.
    """
    rows, test_ids = complete[0], ids[-1]
    if held_out is None:
        train, tests, test_sums = rows, complete[1], checksums[1]
    else:
        train, tests, test_sums = (
            rows[~held_out],
            rows[held_out],
            checksums[0][held_out],
        )
    index = polars_to_pandas(table).index
    renumbered = (
        index.dtype.kind in "iu"
        and index.name != "line"
        and not np.array_equal(index, np.arange(len(index)))
    )
    return SourceRecords(
        name="the table",
        rows=int(positions[-1]) + 1,
        train_origin=train,
        test_origin=np.full(len(tests), ELSEWHERE) if held_out is None else tests,
        id_column=id_column,
        ids=ids[0],
        test_ids=None if test_ids is None else test_ids[tests],
        checksums=by_position(checksums[0], rows, int(positions[-1]) + 1),
        test_checksums=test_sums,
        caveat="rows are counted as by table.iloc, which differs from the table's index"
        if renumbered
        else "",
    )
