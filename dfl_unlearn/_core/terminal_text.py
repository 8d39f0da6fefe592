"""Wrapping of text to the width of the terminal, and alignment of columns."""

import os
import sys
import textwrap
from collections.abc import Collection, Iterable, Sequence

from dfl_unlearn._core.validate import strip_control_chars

FIXED_WIDTH = 100
"""Columns of text that does not go to a terminal."""
_NARROWEST = 40
_LEAST_ROOM = 20  # columns after an indent


def terminal_width() -> int | None:
    """Return the columns of standard output, or None if it is no terminal."""
    try:
        columns = os.get_terminal_size(sys.stdout.fileno()).columns
    except AttributeError, OSError, ValueError:  # absent, redirected or closed
        return None
    return max(columns or 80, _NARROWEST)


def text_width() -> int:
    """Return the columns of the terminal, or ``FIXED_WIDTH`` without one."""
    return terminal_width() or FIXED_WIDTH


def wrap_lines(
    text: str, *, first: str = "", later: str = "", width: int | None = None
) -> list[str]:
    """Sanitize and wrap text, without splitting names or a number from its %."""
    lines = textwrap.wrap(
        strip_control_chars(text).replace(" %", "\0%"),
        max(width or text_width(), len(first) + _LEAST_ROOM),
        initial_indent=first,
        subsequent_indent=later,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace("\0", " ") for line in lines]


def wrap_indented(text: str, width: int | None) -> str:
    """Continue each long line two columns right of its start; None wraps nothing."""
    if width is None:
        return text
    lines = []
    for line in text.split("\n"):
        indent = " " * (len(line) - len(line.lstrip(" ")) + 2)
        fits = len(line) <= width
        lines += [line] if fits else wrap_lines(line, later=indent, width=width)
    return "\n".join(lines)


def aligned(rows: Iterable[Sequence[str]], right: Collection[int] = ()) -> list[str]:
    """Return rows as lines of columns; those in ``right`` are aligned to the right."""
    columns = []
    for k, cells in enumerate(zip(*rows, strict=True)):
        pad, width = str.rjust if k in right else str.ljust, max(map(len, cells))
        columns.append([pad(cell, width) for cell in cells])
    return ["  ".join(row).rstrip() for row in zip(*columns, strict=True)]
