"""Parsing of locale-specific numbers such as ``1200.5``, ``1.200,5``, ``1 200,5``.

The decimal mark is inferred from unambiguous cells: ``0,5`` and ``1,25`` have a decimal
comma, and ``1.200,5`` uses the point as thousands separator. ``1.234`` could be either,
so in a file that also has ``1,5`` it is rejected rather than guessed.
"""

import re
import unicodedata
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from dfl_unlearn._core import validate
from dfl_unlearn.errors import DataError

Cell = tuple[int, str]
"""The row number and text of a cell."""

_SPACE = re.compile(r"(?<=[0-9])[ \u00a0\u202f\u2009'\u2019](?=[0-9]{3}(?![0-9]))")
_LIKE = re.compile(r"[+-]?[0-9.,]*[0-9][0-9.,]*(?:[eE][+-]?[0-9]+)?")
_PLAIN = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?")
_GROUPS = {
    mark: re.compile(rf"[+-]?[0-9]{{1,3}}(?:{re.escape(mark)}[0-9]{{3}})+")
    for mark in ".,"
}
_OTHER = {".": ",", ",": "."}


def normalize_number(text: str) -> str:
    """Normalise a cell to ASCII digits and remove spaces between thousands."""
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text).replace("\u2212", "-")
    return _SPACE.sub("", text.strip())


def is_number(text: str) -> bool:
    """Return whether a cell is a number under either decimal mark."""
    found = normalize_number(text)
    if not _LIKE.fullmatch(found):
        return False
    return any(_parse_number(found, mark, groups=True) is not None for mark in ".,")


@dataclass(frozen=True, kw_only=True)
class NumberFormat:
    """A file's decimal mark (``.`` or ``,``); whether the other groups thousands."""

    decimal: str
    groups: bool

    def number(self, text: str) -> float | None:
        """Parse a cell, or return None if it is not a number."""
        return _parse_number(normalize_number(text), self.decimal, groups=self.groups)


def detect_number_format(
    cells: Iterable[Cell],
    *,
    point_usual: bool,
    decimal: str | None,
    place: Callable[[int], str],
) -> NumberFormat:
    """Infer the decimal mark and thousands separator from a file's cells.

    A user-supplied ``decimal`` skips the inference. With ``point_usual``, as in a
    comma-separated file, an ambiguous point is a decimal mark.
    """
    if decimal is not None:
        return NumberFormat(decimal=decimal, groups=True)
    decimals: dict[str, Cell] = {}
    groups: dict[str, Cell] = {}
    unclear: dict[str, Cell] = {}
    for row, text in cells:
        kind, mark = _decimal_or_thousands_mark(normalize_number(text))
        if mark:
            {"decimal": decimals, "groups": groups, "": unclear}[kind].setdefault(
                mark, (row, text)
            )
    if len(decimals) == 2 or set(decimals) & set(groups):
        pair = list(decimals.values())
        if len(pair) < 2:
            pair = [next(iter(decimals.values())), groups[next(iter(decimals))]]
        raise DataError(_ambiguity_message(place, pair[0], pair[1]))
    if decimals:
        mark = next(iter(decimals))
    elif groups:
        mark = _OTHER[next(iter(groups))]
    elif len(unclear) == 2:
        raise DataError(_ambiguity_message(place, *unclear.values()))
    elif unclear and not (point_usual and "." in unclear):
        raise DataError(_ambiguity_message(place, next(iter(unclear.values()))))
    else:
        mark = "."
    other = _OTHER[mark]
    if other in unclear and other not in groups:
        raise DataError(_ambiguity_message(place, unclear[other], *decimals.values()))
    return NumberFormat(decimal=mark, groups=other in groups)


def _decimal_or_thousands_mark(text: str) -> tuple[str, str]:
    """Return the role of a number's mark (``decimal``, ``groups``, "") and the mark."""
    number = text.lstrip("+-").partition("e")[0].partition("E")[0]
    points, commas = number.count("."), number.count(",")
    if points and commas:
        return "groups", "." if number.rindex(",") > number.rindex(".") else ","
    if points + commas == 0:
        return "", ""
    mark = "." if points else ","
    if points + commas > 1:
        return "groups", mark
    whole, _, rest = number.partition(mark)
    doubtful = len(rest) == 3 and 1 <= len(whole) <= 3 and whole[0] != "0"
    return ("", mark) if doubtful and number == text.lstrip("+-") else ("decimal", mark)


def _parse_number(text: str, decimal: str, *, groups: bool) -> float | None:
    """Parse a number with the given decimal mark, or return None."""
    whole, mark, rest = text.partition(decimal)
    other = _OTHER[decimal]
    if other in whole:
        if not groups or not _GROUPS[other].fullmatch(whole):
            return None
        whole = whole.replace(other, "")
    plain = f"{whole}.{rest}" if mark else whole
    return float(plain) if _PLAIN.fullmatch(plain) else None


def _ambiguity_message(place: Callable[[int], str], cell: Cell, *others: Cell) -> str:
    """Return the error message for an ambiguous number."""
    beside = "".join(
        f", given {validate.safe_repr(text)} in line {place(row).rpartition(':')[2]}"
        for row, text in others[:1]
    )
    return (
        f"{place(cell[0])}: {validate.safe_repr(cell[1])} may have a decimal mark or a "
        f"thousands separator{beside}; specify decimal='.' or decimal=',', or write "
        "numbers without thousands separators"
    )
