"""Counts and abbreviated lists for messages."""

from collections.abc import Sequence

from dfl_unlearn._core import validate

_FEW = 5


def first_few(items: Sequence[object], *, quoted: bool = False) -> str:
    """Join the first items, and count the rest."""
    text = ", ".join(map(validate.safe_repr if quoted else str, items[:_FEW]))
    return text if len(items) <= _FEW else f"{text} and {len(items) - _FEW:,} more"


def counted(count: int, noun: str) -> str:
    """Return a number with its noun, e.g. ``1,200 samples``."""
    return f"{count:,} {noun}{'s' * (count != 1)}"


def capitalized(text: str) -> str:
    """Return a text with a capital first letter; other letters keep their case."""
    return text[:1].upper() + text[1:]


def truncated(text: str, limit: int) -> str:
    """Return at most ``limit`` characters; an ellipsis ends a text that was cut."""
    return text if len(text) <= limit else f"{text[: limit - 1]}…"
