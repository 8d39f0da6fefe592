"""Telling a header or a title from a row of data."""

import logging
from collections.abc import Collection, Sequence
from statistics import median_low
from typing import Literal

import pyarrow as pa

from dfl_unlearn._core import validate
from dfl_unlearn._core.wording import first_few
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
    counts = _counts_columns(row)
    named = set(wanted) <= set(names)
    if named and (counts or any(int(number) >= len(row) for number in wanted)):
        return "header"
    if not rows or len(row) != median_low(map(len, rows)):
        return "unclear"
    columns = _columns(below, len(row))
    numeric = [bool(cells) and _are_numbers(cells) for cells in columns]
    pairs = zip(row, numeric, strict=True)
    if any(cell and numbers and not _are_numbers([cell]) for cell, numbers in pairs):
        return "header"
    if len(numbers) == len(names) and numbers == sorted(set(numbers)):
        return "unclear" if named or counts else "data"
    recurs = any(cell in cells for cell, cells in zip(row, columns, strict=True))
    return "data" if any(numeric) or recurs else "unclear"


def warn_of_left_out_data(
    records: Sequence[Record], last: int, names: list[str], numbered: bool, where: str
) -> None:
    """Name the lines up to ``last`` that look like the rows below them.

    This is no refusal, since a stored run must read its file as it did in training.
    """
    below = [record for record in records if record[1] > last]
    columns, doubtful = _columns(below, len(names)), []
    for row, line in records[: len(records) - len(below)]:
        cells = [(x, others) for x, others in zip(row, columns, strict=False) if x]
        recurring = [x in others for x, others in cells]
        numbers = (y and _are_numbers([x]) and _are_numbers(y) for x, y in cells)
        if line < last or row[: len(names)] != names:  # a title
            # If it is the header itself, then the row of ``names`` is data.
            is_header = len(cells) == len(names) and any(map(str.__eq__, row, names))
            may_be_data = any(recurring) or any(numbers) or is_header
        elif _counts_columns(row):  # as pandas names columns
            may_be_data = all(recurring)
        elif numbered:
            may_be_data = any(numbers)
        else:
            may_be_data = any(recurring) and row_kind(row, below, ()) == "data"
        if may_be_data:
            doubtful.append((line, row))
    if doubtful:
        logging.getLogger(__name__).warning(
            "%s: line %s: left out as a title or header, although %s looks like data; "
            "if it is, pass the DataFrame of pandas.read_csv instead of the file",
            where,
            first_few([line for line, _ in doubtful]),
            validate.safe_repr(doubtful[-1][1]),
        )


def _columns(records: Sequence[Record], width: int) -> list[list[str]]:
    return [[x[k] for x, _ in records if x[k:] and x[k]] for k in range(width)]


def _counts_columns(row: list[str]) -> bool:
    """Return whether the filled cells are consecutive integers from 0 or 1."""
    names = [cell for cell in row if cell]
    numbers = [int(cell) for cell in names if cell.isdecimal() and len(cell) < 19]
    return numbers in (list(range(len(names))), list(range(1, len(names) + 1)))


def _are_numbers(cells: list[str]) -> bool:
    return number_cells(pa.array(cells, pa.string())) is not None
