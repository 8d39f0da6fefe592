"""The column types of a CSV file under the rule ``guessed-types``."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.data.formats.csv_numbers import matches

_NUMBER = r"^[+-]?[\d.,]*\d[\d., ]*([eE][+-]?\d+)?$"


def with_guessed_types(
    frame: Any,
    written: Mapping[str, Any],
    typed: Any,
    filled: NDArray[np.bool_],
    usual_mark: bool,
    known_mark: bool,
) -> Any:
    """Return the table with pandas' own types, wherever these were used.

    Args:
        frame: The table with every column converted, including its empty rows.
        written: Its cells as Arrow strings.
        typed: The table as pandas parses it with the more likely decimal mark.
        filled: Mask of the rows that are not empty.
        usual_mark: Whether the user has not stated the other mark.
        known_mark: Whether the mark was stated, or follows from the separator.
    """
    typed = typed.set_axis(frame.columns, axis=1).set_axis(frame.index, axis=0)
    numeric = typed.select_dtypes("number")
    mixed = any(matches(written[x], _NUMBER).any() for x in typed if x not in numeric)
    fractions = (numeric.select_dtypes("float") % 1 > 0).any(axis=None)
    if usual_mark and not mixed and (known_mark or fractions):
        frame[list(numeric)] = numeric
    for name in frame.select_dtypes(["number", "boolean"]):
        cells, gaps = written[name], frame[name][filled].isna()
        known, given = frame[name].count(), len(cells) - cells.null_count
        if 2 * known <= given or (frame[name].dtype == "boolean" and known < given):
            frame[name] = cells.to_pandas().to_numpy()
        elif gaps.any() or frame[name].abs().max() >= 2**53:
            frame[name] = frame[name].astype(float)
    return frame
