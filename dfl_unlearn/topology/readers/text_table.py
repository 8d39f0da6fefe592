"""Tokenisation of delimited text files into rows and columns.

Columns are separated by whitespace, or by one of semicolon, tab, comma and bar, used
consistently in all rows. Comments begin with ``#``, ``%`` or ``//``. Ambiguous input is
rejected with its line number.
"""

import csv
import re
from dataclasses import dataclass, replace
from typing import NoReturn

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InputFileError, TopologyError

BLANKS = " "

_SEPARATORS = (";", "\t", ",", "|")
_COMMENTS = ("#", "%", "//")
_MOST_TITLES = 20
_LONGEST_TEXT = 10  # lines
# Spreadsheet error values, from a failed formula or a column that is too narrow.
_ERROR = re.compile(
    r"#(?:N/A N/A|N/[A-Z]|NA|NV|DIV/0|[A-Z\u00a1-\u00dd/0-9_]+[!?]|#{3,})!?"
    r"(?=[\s,;|\"]|$)"
)
_COMMENT = re.compile(r"\s#(?:\s|$)")
_NUMBERED = re.compile(r"(.*\S)\s+#.*")
_HEADS_A_COMMENT = re.compile(r"[+-]?[0-9.]+(?:[eE][+-]?[0-9]+)?")
_TUPLE = re.compile(r"\s*[(\[]([^()\[\]]*)[)\]]\s*,?\s*")
_BRACES = re.compile(r" (\{[^{}\n]*\})\n")
_TOKEN = re.compile(r'"([^"]*)"(?!\S)|(\S+)')


@dataclass(frozen=True, kw_only=True, eq=False)
class TextTable:
    """The fields of a text file.

    Attributes:
        columns: The fields of each column; "" where a row is shorter.
        lines: Line number of each row, shape ``(R,)``.
        widths: Number of fields of each row, shape ``(R,)``.
        separator: The column separator; a space means any whitespace.
        extras: The trailing text in braces, by row.
        comments: The comments above the first row.
        gap: Number of rows above the first empty line.
        numbers: The fields as integers, shape ``(R, C)``, if all are known to be
            integers without leading zeros; otherwise None.
    """

    columns: list[list[str]]
    lines: NDArray[np.int64]
    widths: NDArray[np.int64]
    separator: str
    extras: dict[int, str]
    comments: tuple[str, ...] = ()
    gap: int = 0
    numbers: NDArray[np.int64] | None = None

    def row(self, k: int) -> list[str]:
        """Return the fields of one row."""
        return [column[k] for column in self.columns[: self.widths[k]]]

    def skip_rows(self, rows: int) -> "TextTable":
        """Return the table without its first rows."""
        return TextTable(
            columns=[column[rows:] for column in self.columns],
            lines=self.lines[rows:],
            widths=self.widths[rows:],
            separator=self.separator,
            extras={k - rows: text for k, text in self.extras.items() if k >= rows},
            comments=self.comments,
            gap=max(0, self.gap - rows),
            numbers=None if self.numbers is None else self.numbers[rows:],
        )


def split_rows_and_columns(text: str, where: str) -> TextTable:
    """Split a text into rows and columns."""
    text = text.replace("\r\n", "\n").replace("\r", "\n").rstrip() + "\n"
    return (
        _parse_uniform_rows(text)
        or _parse_nearly_uniform_rows(text)
        or _parse_general(text, where)
    )


def reject_line(
    where: str, line: object, needed: str, got: str, remedy: str
) -> NoReturn:
    """Raise ``TopologyError`` for a line that cannot be parsed."""
    raise TopologyError(
        f"{where}: line {line}: must be {needed}, got {validate.safe_repr(got)}"
        + (f"; {remedy}" if remedy else "")
    )


# --- fast path for regular files --------------------------------------------------


def _parse_uniform_rows(text: str) -> TextTable | None:
    """Parse rows with equal numbers of simple fields in bulk, else return None."""
    start, line = 0, 1
    comments = []
    while text.startswith(_COMMENTS, start):
        if _ERROR.match(text, start):
            return None
        stop = text.find("\n", start)
        if stop < 0:
            return None
        comments.append(text[start:stop])
        start, line = stop + 1, line + 1
    if not text.isascii() or any(text.find(c, start) >= 0 for c in "\"'{}#%/;|(["):
        return None
    if text.find("\t", start) >= 0 and text.find(" ", start) >= 0:
        return None
    letters = np.frombuffer(text.encode(), dtype=np.uint8)[start:]
    if np.isin(letters, [k for k in range(32) if chr(k) not in "\t\n"]).any():
        return None
    commas = int((letters == ord(",")).sum())
    blank = (letters <= ord(" ")) | (letters == ord(","))
    first = ~blank
    first[1:] &= blank[:-1]
    ends = np.flatnonzero(letters == ord("\n"))
    places = np.flatnonzero(first)
    widths = np.bincount(np.searchsorted(ends, places), minlength=len(ends))
    if not len(places) or widths[0] < 2 or widths.min() != widths.max():
        return None
    width, rows = int(widths[0]), len(widths)
    separator = BLANKS
    if commas:
        inner = (letters == ord(" ")) | (letters == ord("\t"))
        if commas != rows * (width - 1) or inner.any():
            return None
        separator = ","
    body = text[start:].replace(",", " ") if commas else text[start:]
    fields = body.split()
    if len(fields) != width * rows:
        return None
    return TextTable(
        columns=[fields[k::width] for k in range(width)],
        lines=np.arange(line, line + rows),
        widths=widths,
        separator=separator,
        extras={},
        comments=tuple(comments),
        numbers=_parse_integers(body, letters, blank, first, width),
    )


def _parse_nearly_uniform_rows(text: str) -> TextTable | None:
    """Extend the fast path to other separators and to braces after every row."""
    if any(mark in text for mark in _COMMENTS):
        return None
    if text.endswith("}\n"):
        rows = text.count("\n")
        if text.count(" {}\n") == rows:
            bare, braces = text.replace(" {}\n", "\n"), ["{}"] * rows
        else:
            parts = _BRACES.split(text)
            bare, braces = "\n".join(parts[::2]), parts[1::2]
        found = _parse_uniform_rows(bare) if len(braces) == rows else None
        return found and replace(found, extras=dict(enumerate(braces)))
    mark = ", " if "," in text else ";"
    if mark not in text or text[:4].lower() == "sep=":
        return None
    found = _parse_uniform_rows(text.replace(mark, ","))
    return found and replace(found, separator=mark[0])


def _parse_integers(
    body: str,
    letters: NDArray[np.uint8],
    blank: NDArray[np.bool_],
    first: NDArray[np.bool_],
    width: int,
) -> NDArray[np.int64] | None:
    """Parse the fields as integers, or return None if that would change any."""
    digits = (letters >= ord("0")) & (letters <= ord("9"))
    long = first & (letters == ord("0"))
    long[:-1] &= digits[1:]
    places = np.flatnonzero(blank)
    longest = np.diff(places, prepend=-1).max() - 1
    if longest > 18 or long.any() or not (digits | blank).all():
        return None
    return np.fromstring(body, dtype=np.int64, sep=" ").reshape(-1, width)


# --- general path -----------------------------------------------------------------


def _parse_general(text: str, where: str) -> TextTable:
    lines: list[tuple[int, str]] = []
    comments: dict[int, str] = {}
    separator, gap = "", 0
    for number, line in _lines_joined_across_quotes(text, where):
        plain = line.strip()
        if not plain:
            gap = gap or len(lines)
        elif found := _ERROR.match(plain):
            _reject_spreadsheet_error(where, number, found[0])
        elif plain.startswith(_COMMENTS):
            comments[number] = plain
        elif not lines and plain[:4].lower() == "sep=" and len(plain) == 5:
            separator = plain[4]  # for Excel
        else:
            lines.append((number, line))
    bodies, extras = _split_off_edge_attributes([line for _, line in lines])
    if bodies and all(map(_TUPLE.fullmatch, bodies)):  # as Python prints them
        bodies = [_TUPLE.sub(r"\1", body).replace("'", '"') for body in bodies]
    separator = separator or _detect_separator(bodies)
    if separator == BLANKS:
        rows = [
            _split_on_whitespace(body, where, number)
            for (number, _), body in zip(lines, bodies, strict=True)
        ]
    else:
        rows = _split_on_separator(lines, bodies, separator, where)
    _reject_names_as_comments(comments, rows, separator, where)
    kept = [k for k, row in enumerate(rows) if any(row)]
    empty = next((k for k, row in enumerate(rows) if not any(row)), 0)
    gap = min(filter(None, (gap, empty)), default=0)
    gap = sum(k < gap for k in kept)
    rows = [rows[k] for k in kept]
    widths = [max(i for i, f in enumerate(row) if f) + 1 for row in rows]
    width = max(widths, default=0)
    rows = [[*row, *[""] * width][:width] for row in rows]
    return TextTable(
        columns=[list(column) for column in zip(*rows, strict=True)],
        lines=np.array([lines[k][0] for k in kept], dtype=np.int64),
        widths=np.array(widths, dtype=np.int64),
        separator=separator,
        extras={i: extras[k] for i, k in enumerate(kept) if k in extras},
        comments=tuple(x for k, x in comments.items() if not lines or k < lines[0][0]),
        gap=gap,
    )


def _reject_names_as_comments(
    comments: dict[int, str], rows: list[list[str]], separator: str, where: str
) -> None:
    """Reject a comment whose first field is a name in other rows, such as ``#lab``."""
    if not comments:
        return
    names = {field for row in rows for field in row[:3]}.difference(_COMMENTS)
    for number, comment in comments.items():
        first, *others = comment.split(None if separator == BLANKS else separator)
        if others and first.strip() in names:
            needed = "a comment or an edge, not both"
            reject_line(where, number, needed, comment, "put its first name in quotes")


def _lines_joined_across_quotes(text: str, where: str) -> list[tuple[int, str]]:
    """Return numbered lines, joining those that a quoted string spans."""
    lines = list(enumerate(text.split("\n"), start=1))
    if '"' not in text:
        return lines
    joined: list[tuple[int, str]] = []
    opened = 0
    for number, line in lines:
        if not opened:
            joined.append((number, line))
            odd = line.count('"') % 2 and re.search(r'(?:^|[,;|\t ])"', line)
            opened = number if odd else 0
            continue
        if number - opened > _LONGEST_TEXT:
            break
        first, begun = joined.pop()
        joined.append((first, f"{begun} {line.strip()}"))
        opened = 0 if line.count('"') % 2 else opened
    if opened:
        raise InputFileError(
            f"{where}: line {opened}: must have a quotation mark at the end of each "
            "quoted string, got none; add or remove one"
        )
    return joined


def _split_off_edge_attributes(lines: list[str]) -> tuple[list[str], dict[int, str]]:
    """Split off the attributes that NetworkX writes in braces after an edge."""
    bodies, extras = list(lines), {}
    for k, line in enumerate(lines):
        start = line.find("{")
        if start > 0 and line.rstrip().endswith("}"):
            bodies[k], extras[k] = line[:start], line[start:].strip()
    return bodies, extras


def _detect_separator(lines: list[str]) -> str:
    for mark in _SEPARATORS:
        rows = [line for line in lines if mark in line]
        if 2 * len(rows) <= len(lines):
            continue
        return BLANKS if mark == "\t" and _tabs_are_whitespace(lines) else mark
    return BLANKS


def _tabs_are_whitespace(lines: list[str]) -> bool:
    """Return whether the tabs in these lines act as plain whitespace."""
    fields = [[field.strip() for field in line.strip().split("\t")] for line in lines]
    if any(" " in field for row in fields for field in row):
        return not all(len(row) > 1 for row in fields)
    return all(map(all, fields)) or len({len(line.split()) for line in lines}) == 1


def _split_on_whitespace(line: str, where: str, number: int) -> list[str]:
    """Split a line at whitespace; a ``#`` after whitespace begins a comment."""
    if '"' in line:
        found = _TOKEN.findall(line)
        stop = next((k for k, (_, w) in enumerate(found) if w[:1] == "#"), len(found))
        if stop < len(found) and _ERROR.fullmatch(found[stop][1]):
            _reject_spreadsheet_error(where, number, found[stop][1])
        words = [quoted or word for quoted, word in found[:stop]]
    elif "#" in line:
        if error := re.search(r"(?<=\s)" + _ERROR.pattern, line):
            _reject_spreadsheet_error(where, number, error[0])
        before, _, _ = line.partition("#")
        words = before.split()
        # Accept 1#comment, but do not silently truncate a name such as C#.
        if before[-1:].strip() and not _HEADS_A_COMMENT.fullmatch(words[-1]):
            _reject_ambiguous_line(where, number, line)
    else:
        words = line.split()
    for word in words:
        if word and (word[0] in ",;|" or word[-1] in ",;|"):
            _reject_ambiguous_line(where, number, line)
    return words


def _split_on_separator(
    lines: list[tuple[int, str]], bodies: list[str], separator: str, where: str
) -> list[list[str]]:
    try:
        rows = [
            [field.strip() for field in row]
            for body in map(_strip_comment, bodies)
            for row in csv.reader([body], delimiter=separator, skipinitialspace=True)
        ]
    except csv.Error as error:
        raise InputFileError(
            f"{where}: must be a table of short fields, got one that cannot be read "
            f"({error}); save it again as CSV"
        ) from error
    titles = True
    for (number, line), row in zip(lines, rows, strict=True):
        titles = titles and len(row) == 1 and number <= _MOST_TITLES
        if len(row) == 1 and not titles:
            name = "tabs" if separator == "\t" else repr(separator)
            reject_line(
                where, number, f"columns separated by {name}", line, "separate them"
            )
        for k, field in enumerate(row):
            if "#" not in field:
                continue
            if found := _ERROR.match(field):
                _reject_spreadsheet_error(where, number, found[0])
            if '"' in line or (found := _NUMBERED.fullmatch(field)) is None:
                continue
            if _HEADS_A_COMMENT.fullmatch(found[1]):
                row[k:] = [found[1]]
            elif any(found[1] in other for other in rows):
                _reject_ambiguous_line(where, number, line)
    return rows


def _strip_comment(line: str) -> str:
    """Strip a trailing comment from a row, but keep names such as ``Clinic #2``."""
    found = _COMMENT.search(line) if '"' not in line else None
    return line[: found.start()] if found else line


def _reject_ambiguous_line(where: str, line: int, got: str) -> NoReturn:
    if "#" in got:
        remedy = "put spaces around the # of a comment, or quote names that contain one"
        reject_line(where, line, "names clearly separated from a comment", got, remedy)
    reject_line(
        where,
        line,
        "'u v' or 'u v weight'",
        got,
        "separate the columns of all lines by spaces, or all by the same character",
    )


def _reject_spreadsheet_error(where: str, line: int, got: str) -> NoReturn:
    reject_line(
        where,
        line,
        "names and numbers",
        got,
        "it is a spreadsheet's error value, correct the cell or leave it empty",
    )
