"""The positions, ids and checksums of a table's rows."""

import logging
import re
from collections.abc import Sequence
from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.integer_text import as_integer
from dfl_unlearn.data.formats.column_names_and_types import (
    describe_row,
    is_unnamed,
    with_string_names,
)
from dfl_unlearn.data.formats.tensor_conversion import polars_to_pandas
from dfl_unlearn.data.sample_checksums import of_texts
from dfl_unlearn.data.source_records import (
    ELSEWHERE,
    Index,
    SourceRecords,
    Texts,
    by_position,
    fingerprinted_id,
    id_text,
    id_values,
    merged_spellings,
)
from dfl_unlearn.errors import DataError

_LOG = logging.getLogger(__name__)
_ID_NAME = re.compile(
    r"(?i:(^|[\W_])(id|uu?id|key|idx|no|nr)\W*$|^id[\W_]|^index$)|[a-z]I[Dd]$|#$"
    r"|(?i:^(patient|subject|user|customer|person|record|sample)[\W_]?(id|number)?$)"
)
_MANY_ROWS = 20  # fewer integers may all differ by chance


def row_ids(place: str, frame: Any, column: str | None, origin: Index) -> Texts | None:
    """Return a table's ids as text, by position; "" if a row or the table has none."""
    if column is None:
        return None
    if column not in frame:  # a test table
        return by_position(np.full(len(frame), "", object), origin, 0)
    cells = frame[column]
    values = id_values(cells)
    ids, empty = list(map(id_text, values)), cells.isna().tolist()
    for row, text in enumerate(ids):
        if text is None and not empty[row]:
            raise DataError(
                f"{describe_row((place, frame), row)}: id must be text or an exact "
                f"integer, got {validate.safe_repr(values[row])}; read the column "
                f"as text, e.g. with dtype={{{validate.safe_repr(column)}: str}}"
            )
    if merged_spellings(values, ids):
        _LOG.warning(
            "%s: ids that differ only in surrounding spaces, Unicode form or type name "
            "one record; rename them if they are different records",
            place,
        )
    return by_position(np.array([text or "" for text in ids], object), origin, 0)


def record_numbers(ids: Texts) -> Index:
    """Number the distinct ids in the order of their first appearance."""
    numbers: dict[str, int] = {}
    return np.array(
        [numbers.setdefault(x, len(numbers)) for x in map(fingerprinted_id, ids)],
        np.int64,
    )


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
    other_roles: Sequence[str | None] = (),
    split_seed: int | None = None,
    by_labels: bool = False,
) -> SourceRecords:
    """Describe a table, and the test table that may follow it in each sequence.

    ``positions`` are those of the table's rows, and ``complete`` those of the rows that
    are used, to which ``held_out`` and ``checksums`` refer. ``ids`` are by position.
    The columns in ``other_roles`` are known not to hold ids.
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
    caveats = []
    if renumbered:
        caveats.append(
            "rows are counted as by table.iloc, which differs from the table's index"
        )
    if id_column is None and (column := _id_like_column(table, positions, other_roles)):
        caveats.append(
            "the numbers are read as rows, counted from 0, and not as values of "
            f"{column}; if it holds the ids, train with from_table(..., id=...)"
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
        split_seed=split_seed,
        by_labels=by_labels,
        caveat="; ".join(caveats),
    )


def _id_like_column(
    table: Any, positions: Index, other_roles: Sequence[str | None]
) -> str:
    """Describe a column that may hold other ids than the positions, or return ""."""
    frame = with_string_names(table, "the table")
    names = [name for name in frame.columns if name not in other_roles]
    by_name = [name for name in names if _ID_NAME.search(name) or is_unnamed(name)]
    by_values = (name for name in names if _has_distinct_integers(frame[name]))
    for name in chain(by_name, by_values):
        if list(map(id_text, frame[name])) != list(map(str, positions)):
            if is_unnamed(name):
                return "the column without a name"
            return f"the column {validate.safe_repr(name)}"
    return ""


def _has_distinct_integers(cells: Any) -> bool:
    """Return whether a column has many integers or digit strings, none repeated."""
    texts = set()
    for text in map(id_text, cells.dropna()):
        if text is None or as_integer(text) is None or text in texts:
            return False
        texts.add(text)
    return len(texts) >= _MANY_ROWS
