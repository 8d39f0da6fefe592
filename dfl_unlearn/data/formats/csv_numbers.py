"""Parsing of locale-specific numbers such as ``1200.5``, ``1.200,5``, ``1 200,5``.

The decimal mark is inferred from unambiguous cells: ``0,5`` and ``1,25`` have a decimal
comma, and ``1.200,5`` uses the point as thousands separator. ``1.234`` could be either,
so in a file that also has ``1,5`` it is rejected rather than guessed.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.errors import DataError

_OTHER = {".": ",", ",": "."}
_NUMBER = {
    mark: rf"^[+-]?([1-9]\d{{0,2}}([{other}]\d{{3}})+([{mark}]\d*)?"
    rf"|(\d+[{mark}]?\d*|[{mark}]\d+)([eE][+-]?\d+)?)$"
    for mark, other in _OTHER.items()
}
_SPACE = "[ '\u2019]"
_MISSING = ("na", "n/a", "#n/a", "nan", "null", "none", "-", "?", "missing")


def number_cells(cells: Any) -> Any:
    """Return Arrow strings in ASCII, with null for ``NA``; None if they are text."""
    if cast_numbers(cells) is not None:
        return cells
    cells = pc.if_else(pc.is_in(pc.utf8_lower(cells), pa.array(_MISSING)), None, cells)
    if cast_numbers(cells) is not None:
        return cells
    cells = pc.replace_substring(pc.utf8_normalize(cells, "NFKC"), "\u2212", "-")
    spaced = pc.match_substring_regex(cells, rf"^[+-]?\d+({_SPACE}\d{{3}})+([.,]\d*)?$")
    cells = pc.if_else(spaced, pc.replace_substring_regex(cells, _SPACE, ""), cells)
    numbers = matches(cells, "|".join(_NUMBER.values())).sum()
    return cells if 2 * numbers > len(cells) - cells.null_count else None


def cast_numbers(cells: Any) -> Any:
    """Return plainly written numbers as int64 or else float64, or None."""
    for kind in (pa.int64(), pa.float64()):
        with suppress(pa.ArrowInvalid):
            pc.cast(cells[:100], kind)  # a failing cast is slow on many cells
            return pc.cast(cells, kind)
    return None


def are_hexadecimal_codes(cells: Any, *, prefixed: bool) -> bool:
    """Return whether cells that parse as numbers are codes such as 0x1F or 0012, 1E34.

    ``prefixed`` tells whether the file contains ``0x`` at all.
    """
    if prefixed and matches(cells, "^[+-]?0[xX][0-9a-fA-F]+$").any():
        return True
    if len(set(pc.min_max(pc.binary_length(cells)).as_py().values())) > 1:
        return False
    digits, powers = matches(cells, r"^\d+$"), matches(cells, r"^\d+[eE]\d+$")
    return bool(digits.any() and powers.any())


def matches(cells: Any, pattern: str) -> NDArray[np.bool_]:
    """Return a mask of the cells that match a regular expression."""
    return np.asarray(pc.match_substring_regex(cells, pattern).fill_null(False))


def infer_decimal_mark(
    columns: Iterable[Any], *, default: str | None, place: Callable[[int], str]
) -> str:
    """Return the decimal mark of ``number_cells``; ``default`` if they allow both."""
    proves: dict[str, tuple[int, str]] = {}
    unclear: dict[str, tuple[int, str]] = {}
    grouped = False
    for cells in columns:
        fits = {mark: matches(cells, _NUMBER[mark]) for mark in _OTHER}
        has = {mark: matches(cells, f"[{mark}]") for mark in _OTHER}
        for mark, other in _OTHER.items():
            only, both = fits[mark] & ~fits[other], fits[mark] & fits[other] & has[mark]
            grouped |= bool((only & has[other]).any())
            for found, rows in ((proves, only), (unclear, both)):
                if rows.any():
                    row = int(rows.argmax())
                    found.setdefault(mark, (row, cells[row].as_py()))
    mark = next(iter(proves), default or ".")
    doubts = sorted(proves.values(), key=lambda cell: (len(cell[1]), cell[0]))
    if len(proves) < 2:
        if proves or default:
            unclear.pop(mark, None)
        if grouped or not unclear:
            return mark
        doubts = [*unclear.values(), *doubts]
    beside = "".join(
        f", given {validate.safe_repr(text)} in line {place(row).rpartition(':')[2]}"
        for row, text in doubts[1:2]
    )
    raise DataError(
        f"{place(doubts[0][0])}: {validate.safe_repr(doubts[0][1])} may have a decimal "
        f"mark or a thousands separator{beside}; specify decimal='.' or decimal=',', "
        "or write numbers without thousands separators"
    )


def parse_numbers(cells: Any, mark: str, name: str, place: Callable[[int], str]) -> Any:
    """Parse the ``number_cells`` of the column ``name`` with a decimal mark."""
    if mark == "." and (found := cast_numbers(cells)) is not None:
        return found
    wrong = np.asarray(cells.is_valid()) & ~matches(cells, f"{_NUMBER[mark]}|^(?i)nan$")
    if wrong.any():
        row = int(wrong.argmax())
        raise DataError(
            f"{place(row)}: column {validate.safe_repr(name)} must hold numbers like "
            f"its other cells, got {validate.safe_repr(cells[row].as_py())}; correct "
            "the cell or leave it empty; for categories, name the column in "
            "one_hot=[...], or the labels in classes=[...]"
        )
    plain = pc.replace_substring_regex(cells, rf"^\+|[{_OTHER[mark]}]", "")
    return cast_numbers(pc.replace_substring(plain, mark, "."))
