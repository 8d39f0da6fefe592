"""Reading of spreadsheet exports and hand-written CSV files into DataFrames.

The result does not depend on the separator, decimal mark, line endings, encoding or
title lines above the header. Ambiguous input is rejected with its line number.
"""

import csv
import io
import re
import unicodedata
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.text_file import read_utf8
from dfl_unlearn._core.run_size_limits import LOAD_BYTES
from dfl_unlearn.data.formats.csv_numbers import (
    NumberFormat,
    detect_number_format,
    is_number,
    normalize_number,
)
from dfl_unlearn.errors import DataError, InputFileError

_SEPARATORS = (",", ";", "\t", "|")
_HEAD = 60  # records searched for the header
_HEAD_LETTERS = 2**20
_SEP_LINE = re.compile(r"\s*\"?sep=(.)\"?\s*\n", re.IGNORECASE)
_EXTRA = "\0more"  # name of the column that catches surplus cells
# Strings that mean a missing value in a numeric column.
_NONE = ("na", "n/a", "#n/a", "nan", "null", "none", "-", "?", "missing")


def read_csv(
    path: str | Path, *, columns: Sequence[str], decimal: str | None = None
) -> Any:
    """Read a CSV file into a DataFrame indexed by line number; empty cells are NaN.

    The file is in UTF-8 or the encoding of its byte order mark. Its header must contain
    ``columns``, ignoring case; they identify the header row and the separator.
    ``decimal=None`` infers the decimal mark. Columns are numeric, boolean or strings.
    """
    where = validate.strip_control_chars(str(path))
    if decimal is not None:
        validate.one_of((".", ","), decimal=decimal)
    text = _read_text(Path(path), where)
    separator = None
    if found := _SEP_LINE.match(text):
        separator, text = found[1], "\n" + text[found.end() :]  # keeps line numbers
    separator, names, begin, above = _find_header(text, separator, columns, where)
    body = text[begin:]
    # Try the most likely decimal mark first, since pandas parses that quickly.
    usual = "," if separator != "," and "." not in body else "."
    frame = _parse_rows(body, separator, names, where, usual)
    if decimal not in (None, usual) or _needs_format_detection(
        frame, separator, decimal
    ):
        frame = _parse_rows(body, separator, names, where, None)
    lines = above + _line_numbers_of_records(body, separator, len(frame))

    def place(row: int) -> str:
        return f"{where}:{lines[row]}"

    frame = frame.dropna(how="all")
    if not len(frame):
        raise DataError(f"{where}: must have rows below its header, got none")
    more = frame.pop(_EXTRA).notna()
    if more.any():
        raise DataError(
            f"{place(more.idxmax())}: must have {len(names)} cells like the header, "
            f"got more; put text with {validate.safe_repr(separator)} into quotes"
        )
    frame = _convert_string_columns(frame, separator, decimal, place)
    return frame.set_axis(lines[frame.index.to_numpy()], axis=0).rename_axis("line")


def _read_text(path: Path, where: str) -> str:
    """Return a file's text with normalised line endings and NFC characters."""
    data = read_utf8(
        path, where, max_bytes=LOAD_BYTES.most // 2, remedy="save it as Parquet"
    )
    if b"\r" in data:
        data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    text = data.decode()
    return text if text.isascii() else unicodedata.normalize("NFC", text)


def _find_header(
    text: str, separator: str | None, columns: Sequence[str], where: str
) -> tuple[str, list[str], int, int]:
    """Return the separator, column names, and offset and line where the data begin."""
    head = text[:_HEAD_LETTERS]
    wanted = {_normalize_name(name) for name in columns}
    found: list[tuple[int, str, list[str], int]] = []
    widest: list[str] = []
    for mark in _SEPARATORS if separator is None else (separator,):
        reader = csv.reader(io.StringIO(head), delimiter=mark, skipinitialspace=True)
        try:
            for _, cells in zip(range(_HEAD), reader, strict=False):
                names = [cell.strip() for cell in cells]
                if wanted <= set(map(_normalize_name, names)):
                    found.append((len(names), mark, names, reader.line_num))
                widest = max(widest, names, key=len)
        except csv.Error:  # an unclosed quote; another separator may work
            continue
    if not found:
        raise DataError(
            f"{where}: must have a row with the column names "
            f"{validate.safe_repr(list(columns))}, got {validate.safe_repr(widest)}; "
            "give a column's name as the file has it"
        )
    # A title may contain the same names, so take the first of the widest rows.
    _, mark, names, line = max(found, key=lambda entry: entry[0])
    while len(names) > 1 and not names[-1]:
        names.pop()
    twice = {name for name in names if name and names.count(name) > 1}
    if twice:
        raise DataError(
            f"{where}:{line}: columns must have different names, got "
            f"{validate.safe_repr(sorted(twice))} twice; rename one"
        )
    begin = 0
    for _ in range(line):
        begin = text.find("\n", begin) + 1 or len(text)
    return mark, names, begin, line


def _normalize_name(name: str) -> str:
    return name.strip().casefold()


def _parse_rows(
    text: str, separator: str, names: list[str], where: str, decimal: str | None
) -> Any:
    """Parse the rows with a decimal mark, or as strings if ``decimal`` is None.

    Raises:
        DataError: If there are no rows.
        InputFileError: If quotes are unbalanced or a row has too many cells.
    """
    import pandas as pd

    unnamed = [name or f"\0{at}" for at, name in enumerate(names)]
    try:
        with warnings.catch_warnings():  # a warning means that cells would be lost
            warnings.simplefilter("error", pd.errors.ParserWarning)
            return pd.read_csv(
                io.StringIO(text),
                sep=separator,
                header=None,
                names=[*unnamed, _EXTRA],
                index_col=False,
                skipinitialspace=True,
                skip_blank_lines=False,
                keep_default_na=False,
                na_values=["", " "],
                low_memory=False,
                decimal=decimal or ".",
                dtype=str if decimal is None else None,
            )
    except pd.errors.EmptyDataError:
        raise DataError(f"{where}: must have rows below its header, got none") from None
    except (ValueError, pd.errors.ParserWarning) as error:
        raise InputFileError(
            f"{where}: cannot be read as a table "
            f"({validate.strip_control_chars(str(error)).strip()[:200]}); look for "
            "quotes that do not close, or rows of another length"
        ) from error


def _line_numbers_of_records(
    body: str, separator: str, records: int
) -> NDArray[np.int64]:
    """Return the line number, from 1, at which each record begins."""
    plain = np.arange(1, records + 1)
    if body.count("\n") + (not body.endswith("\n")) == records:
        return plain
    reader = csv.reader(io.StringIO(body), delimiter=separator, skipinitialspace=True)
    ends = np.fromiter((reader.line_num for _ in reader), np.int64)
    return np.concatenate([[1], ends[:-1] + 1]) if len(ends) == records else plain


def _string_columns(frame: Any) -> list[str]:
    """Return the names of the string columns."""
    from pandas.api import types

    return [
        name
        for name in frame
        if not (types.is_numeric_dtype(frame[name]) or types.is_bool_dtype(frame[name]))
    ]


def _needs_format_detection(frame: Any, separator: str, decimal: str | None) -> bool:
    """Return whether a number may use a mark other than a decimal point."""
    for name in _string_columns(frame):
        if any(is_number(text) for text in map(str, frame[name].dropna().unique())):
            return True
    if separator == "," or decimal is not None:
        return False
    floats = frame.select_dtypes("float").to_numpy(dtype=np.float64)
    size = np.abs(floats[np.isfinite(floats)])
    if not len(size):
        return False
    broken = size != np.round(size)
    clear = (size < 1) | (size >= 1000) | (np.round(size, 3) != size)
    return not bool((broken & clear).any())


def _convert_string_columns(
    frame: Any, separator: str, decimal: str | None, place: Callable[[int], str]
) -> Any:
    """Convert string columns that hold numbers or booleans to those types."""
    frame = frame.copy()
    numeric = {}
    for name in _string_columns(frame):
        column = frame[name].dropna().astype(str).str.strip()
        column = column[column != ""]
        numbers = sum(map(is_number, column))
        if 2 * numbers > len(column):
            numeric[name] = column
        elif len(column) and column.str.casefold().isin(["true", "false"]).all():
            truth = column.str.casefold() == "true"
            frame[name] = truth if len(column) == len(frame) else truth.astype(float)
        else:
            frame[name] = column
    if numeric:
        marks = detect_number_format(
            (
                cell
                for c in numeric.values()
                for cell in c.items()
                if is_number(cell[1])
            ),
            point_usual=separator == ",",
            decimal=decimal,
            place=place,
        )
        for name, column in numeric.items():
            frame[name] = _parse_numeric_column(column, marks, place)
    return frame


def _parse_numeric_column(
    column: Any, marks: NumberFormat, place: Callable[[int], str]
) -> Any:
    """Parse a numeric column, as int64 if possible, skipping missing-value markers."""
    import pandas as pd

    column = column[~column.str.casefold().isin(_NONE)]
    read = [marks.number(cell) for cell in column]
    values = [value for value in read if value is not None]
    if len(values) < len(read):
        at = read.index(None)
        got = validate.safe_repr(column.iloc[at])
        raise DataError(
            f"{place(column.index[at])}: column {validate.safe_repr(column.name)} must "
            f"hold numbers like its other cells, got {got}; "
            "correct the cell, or leave it empty"
        )
    whole = all(
        normalize_number(cell).lstrip("+-").isdigit() and abs(value) < 2**53
        for cell, value in zip(column, values, strict=True)
    )
    return pd.Series(values, index=column.index, dtype="int64" if whole else "float64")
