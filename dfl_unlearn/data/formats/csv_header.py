"""Telling a header or a title from a row of data."""

import logging
import re
from collections.abc import Collection, Mapping, Sequence
from statistics import median_low
from typing import Literal

import pyarrow as pa

from dfl_unlearn._core import validate
from dfl_unlearn._core.wording import first_few
from dfl_unlearn.data.formats.csv_numbers import number_cells
from dfl_unlearn.errors import DataError

Record = tuple[list[str], int]
"""The cells of a row, and the number of its last line."""
Header = tuple[str, list[str], int]
"""A separator, the names that it separates, and the number of their last line."""
_PLAIN_NUMBER = re.compile(r"[+-]?[0-9]+([.,][0-9]+)?([eE][+-]?[0-9]+)?")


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


def is_header_above(
    upper: Header, lower: Header, records: Mapping[str, Sequence[Record]]
) -> bool:
    """Return whether ``lower`` is a row of the table that ``upper`` heads.

    ``records`` are the file's first ones, by separator.
    """
    below = [record for record in records[upper[0]] if record[1] > upper[2]]
    row = next((record for record in below if record[1] >= lower[2]), None)
    if upper[2] >= lower[2] or row is None or not _fits_rows(upper, records):
        return False
    kind = row_kind(row[0], [record for record in below if record is not row], ())
    if kind == "unclear" and upper[0] != lower[0]:
        return _has_width(row[0], upper[1]) and not _fits_rows(lower, records)
    return kind == "data"


def check_left_out_rows(
    records: Sequence[Record],
    last: int,
    names: list[str],
    where: str,
    *,
    numbered: bool,
    refuse: bool,
) -> None:
    """Warn of the lines up to ``last`` that look like the rows below them.

    Raises:
        DataError: If ``refuse`` is set and one of them is clearly data.
    """
    below = [record for record in records if record[1] > last]
    columns, doubtful = _columns(below, len(names)), []
    for row, line in records[: len(records) - len(below)]:
        cells = [(x, others) for x, others in zip(row, columns, strict=False) if x]
        recurring = [x in others for x, others in cells]
        numbers = (y and _are_numbers([x]) and _are_numbers(y) for x, y in cells)
        if line < last or row[: len(names)] != names:  # a title
            # If it is the header itself, then the row of ``names`` is data.
            is_header = len(cells) == len(names) and any(
                map(str.__eq__, row, names, strict=False)
            )
            may_be_data = any(recurring) or any(numbers) or is_header
            # Above a header, a row with gaps may be a summary.
            whole = len(cells) == len(names) > 1 and not _counts_columns(row)
            headless = numbered and _counts_columns(names)
            is_data = all(_fits_column(*cell) for cell in cells) and (
                whole or (headless and _has_fraction(cells))
            )
        elif _counts_columns(row):  # as pandas names columns
            may_be_data, is_data = all(recurring), False
        else:
            is_data = _are_values(cells)
            recurs = any(recurring) and row_kind(row, below, ()) == "data"
            may_be_data = any(numbers) if numbered else recurs
        if refuse and is_data and may_be_data:
            raise DataError(
                f"{where}:{line}: must be a title or the header, got "
                f"{validate.safe_repr(row)}, which looks like the rows below it; begin "
                "the file with a header that names every column, or give "
                "header='widest' if this line is no data"
            )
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


def _fits_rows(header: Header, records: Mapping[str, Sequence[Record]]) -> bool:
    """Return whether most rows below a header have a cell for each of its names."""
    mark, names, line = header
    fit = [_has_width(x, names) for x, end in records[mark] if end > line and any(x)]
    return 2 * sum(fit) > len(fit)


def _has_width(row: list[str], names: list[str]) -> bool:
    width = max((k + 1 for k, name in enumerate(names) if name), default=0)
    return len(row) >= width > 1 and not any(row[width:])


def _are_values(cells: list[tuple[str, list[str]]]) -> bool:
    """Return whether a header's cells, each with its column, cannot be names."""
    fitting = [cell for cell in cells if _fits_column(*cell)]
    numbers = _numbers([x for x, _ in cells])
    ordered = sorted(numbers) in (numbers, numbers[::-1])  # as wavelengths would be
    return _has_fraction(fitting) and 2 * len(fitting) >= len(cells) and not ordered


def _fits_column(cell: str, column: list[str]) -> bool:
    """Return whether a cell recurs in a column, or is near its many numbers."""
    own, numbers = _numbers([cell]), _numbers(column)
    if not own or 2 * len(set(numbers)) <= len(column):
        return cell in column
    low, high = min(numbers), max(numbers)
    return abs(own[0] - (low + high) / 2) <= high - low


def _has_fraction(cells: list[tuple[str, list[str]]]) -> bool:
    return any(number % 1 for number in _numbers([x for x, _ in cells]))


def _numbers(cells: list[str]) -> list[float]:
    return [float(x.replace(",", ".")) for x in cells if _PLAIN_NUMBER.fullmatch(x)]


def _columns(records: Sequence[Record], width: int) -> list[list[str]]:
    return [[x[k] for x, _ in records if x[k:] and x[k]] for k in range(width)]


def _counts_columns(row: list[str]) -> bool:
    """Return whether the filled cells are consecutive integers from 0 or 1."""
    names = [cell for cell in row if cell]
    numbers = [int(cell) for cell in names if cell.isdecimal() and len(cell) < 19]
    return numbers in (list(range(len(names))), list(range(1, len(names) + 1)))


def _are_numbers(cells: list[str]) -> bool:
    return number_cells(pa.array(cells, pa.string())) is not None
