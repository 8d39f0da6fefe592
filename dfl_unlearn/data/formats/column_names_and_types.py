"""Normalization of the names and types of a DataFrame's columns."""

import unicodedata
from collections.abc import Collection, Sequence
from difflib import SequenceMatcher
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn.data.formats.tensor_conversion import (
    is_dataframe_or_series,
    polars_to_pandas,
)
from dfl_unlearn.errors import DataError

EMPTY_ROWS = "dfl_unlearn.empty_rows"
"""Key in a table's ``attrs`` of the positions of a CSV file's rows of separators."""

_NUMBERS = ("boolean", "decimal", "integer", "floating", "mixed-integer-float")


def folded(name: str) -> str:
    """Return a column's name without differences in case, padding or Unicode form."""
    return unicodedata.normalize("NFKC", name).strip().casefold()


def is_unnamed(name: str) -> bool:
    """Return whether a column has an empty header, like an index that pandas saved."""
    return name.startswith(("Unnamed: ", "\0"))


def cell_text(value: Any) -> str:
    """Return a cell as text; gaps make pandas hold integers as floats."""
    whole = isinstance(value, float) and value.is_integer()
    return str(int(value)) if whole else str(value)


def nearest_category(value: str, known: Collection[str]) -> str:
    """Return the most similar known value, ignoring case and surrounding spaces."""
    folded = value.strip().casefold()
    return max(
        known, key=lambda x: SequenceMatcher(None, folded, x.strip().casefold()).ratio()
    )


def as_categories(cells: Any, categories: Collection[str]) -> Any:
    """Return a column as texts, with a gap for whatever is not a category."""
    texts = cells.astype(str)
    texts = texts.where(texts.isin(categories), texts.str.removesuffix(".0"))
    return texts.where(cells.notna() & texts.isin(categories))


def describe_row(part: tuple[str, Any], row: int) -> str:
    """Describe a row of a named table for a message, using the table's index."""
    place, index = part[0], part[1].index
    return f"{place}, {index.name or 'row'} {validate.safe_repr(index.tolist()[row])}"


def with_string_names(frame: Any, place: str) -> Any:
    """Return a pandas DataFrame whose column names are distinct strings."""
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
    return frame


def with_numeric_types(frame: Any, names: Sequence[str]) -> Any:
    """Convert columns of Python numbers, booleans or decimals to a numeric type."""
    from pandas.api import types

    kinds = {}
    for name in names:
        if frame[name].dtype == object:
            kind = types.infer_dtype(frame[name])
            if kind in _NUMBERS:
                fits = kind == "integer" and frame[name].dropna().abs().max() < 2**63
                kinds[name] = (
                    "boolean" if kind == "boolean" else "Int64" if fits else float
                )
    return frame.astype(kinds) if kinds else frame
