"""Telling a header from a row of data, for columns that are given by number."""

from collections.abc import Collection, Sequence
from statistics import median_low
from typing import Literal

import pyarrow as pa

from dfl_unlearn.data.formats.csv_numbers import number_cells

Record = tuple[list[str], int]
"""The cells of a row, and the number of its last line."""


def first_row(records: Sequence[Record]) -> int:
    """Return the index of the first record that is neither empty nor a title."""
    filled = [sum(map(bool, cells)) for cells, _ in records]
    least = min(2, median_low([count for count in filled if count] or [1]))
    return next((k for k, count in enumerate(filled) if count >= least), 0)


def row_kind(
    row: list[str], below: Sequence[Record], wanted: Collection[str]
) -> Literal["header", "data", "unclear"]:
    """Classify a row by the rows below it; ``wanted`` are the columns' numbers."""
    rows = [cells for cells, _ in below if any(cells)]
    names = [cell for cell in row if cell]
    numbers = [int(cell) for cell in names if cell.isdecimal() and len(cell) < 19]
    counts = numbers in (list(range(len(names))), list(range(1, len(names) + 1)))
    named = set(wanted) <= set(names)
    if named and (counts or any(int(number) >= len(row) for number in wanted)):
        return "header"
    if not rows or len(row) != median_low(map(len, rows)):
        return "unclear"
    columns = [[x[k] for x in rows if x[k:] and x[k]] for k in range(len(row))]
    numeric = [bool(cells) and _are_numbers(cells) for cells in columns]
    pairs = zip(row, numeric, strict=True)
    if any(cell and numbers and not _are_numbers([cell]) for cell, numbers in pairs):
        return "header"
    if len(numbers) == len(names) and numbers == sorted(set(numbers)):
        return "unclear" if named or counts else "data"
    recurs = any(cell in cells for cell, cells in zip(row, columns, strict=True))
    return "data" if any(numeric) or recurs else "unclear"


def _are_numbers(cells: list[str]) -> bool:
    return number_cells(pa.array(cells, pa.string())) is not None
