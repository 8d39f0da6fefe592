"""Argument validation with messages that give the name, the value and a remedy."""

import math
import numbers
import re
from typing import Any

from dfl_unlearn.errors import DflUnlearnError, InvalidArgumentError, InvalidTypeError

RUN_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
# Reserved device names: a folder with such a name cannot be copied to Windows.
_DEVICE = re.compile(r"(?:con|prn|aux|nul|(?:com|lpt)[1-9])(?:\..*)?", re.IGNORECASE)
# Control characters, invisible direction and width marks, and lone surrogates
# (undecodable command-line bytes, which a terminal cannot print).
_CONTROL = re.compile(
    r"[\x00-\x1f\x7f-\x9f\xad\u061c\u180e\u200b-\u200f\u2028-\u202e\u2060-\u206f"
    r"\ufeff\ufff9-\ufffb\U000e0000-\U000e007f\ud800-\udfff]"
)
# Concrete types come first: checking an abstract type is ten times slower.
_REAL, _INTEGRAL = (float, int, numbers.Real), (int, numbers.Integral)


def safe_repr(value: object) -> str:
    """Return a ``repr`` without control characters, cut to 200 characters."""
    try:
        text = repr(value)
    except ValueError:  # integers beyond Python's limit for decimal conversion
        text = "a number with thousands of digits"
        if isinstance(value, int):
            text = f"a number with {int(math.log10(abs(value))) + 1} digits"
    text = _CONTROL.sub("", " ".join(map(str.strip, text.splitlines())))
    return text if len(text) <= 200 else text[:197] + "..."


def safe_path(path: object) -> str:
    """Return a path without control characters, cut to the longest that Linux opens."""
    return strip_control_chars(str(path))[:4096]


def strip_control_chars(text: str) -> str:
    """Remove control and direction characters, so that text is safe to print."""
    return _CONTROL.sub("", text)


def number(
    *,
    error: type[DflUnlearnError] = InvalidArgumentError,
    above: float | None = None,
    at_least: float | None = None,
    below: float | None = None,
    at_most: float | None = None,
    why: str = "",
    **named: Any,
) -> None:
    """Check that each named value is a finite real number inside the bounds.

    A value out of range raises ``error``; a wrong type raises ``InvalidTypeError``.
    """

    def refusal(name: str, value: object) -> str:
        bounds = (">", above), (">=", at_least), ("<", below), ("<=", at_most)
        parts = [f"{sign} {bound:g}" for sign, bound in bounds if bound is not None]
        return _format_range_error(name, value, "a finite number", parts, why)

    for name, value in named.items():
        if isinstance(value, bool) or not isinstance(value, _REAL):
            raise InvalidTypeError(refusal(name, value))
        x = float(value)
        fits = (
            math.isfinite(x)
            and (above is None or x > above)
            and (at_least is None or x >= at_least)
            and (below is None or x < below)
            and (at_most is None or x <= at_most)
        )
        if not fits:
            raise error(refusal(name, value))


def integer(
    *,
    error: type[DflUnlearnError] = InvalidArgumentError,
    at_least: int | None = None,
    at_most: int | None = None,
    why: str = "",
    **named: Any,
) -> None:
    """Check that each named value is an integer (not a bool) inside the bounds."""

    def refusal(name: str, value: object) -> str:
        bounds = (">=", at_least), ("<=", at_most)
        parts = [
            f"{sign} {safe_repr(bound)}" for sign, bound in bounds if bound is not None
        ]
        return _format_range_error(name, value, "an integer", parts, why)

    for name, value in named.items():
        if isinstance(value, bool) or not isinstance(value, _INTEGRAL):
            raise InvalidTypeError(refusal(name, value))
        if (at_least is not None and int(value) < at_least) or (
            at_most is not None and int(value) > at_most
        ):
            raise error(refusal(name, value))


def _format_range_error(
    name: str, value: object, kind: str, bounds: list[str], why: str
) -> str:
    needed = f"{kind} {' and '.join(bounds)}".rstrip()
    return f"{name}: must be {needed}, got {safe_repr(value)}{_format_remedy(why)}"


def one_of(allowed: tuple[Any, ...], **named: Any) -> None:
    """Check that each named value is one of the allowed ones."""
    for name, value in named.items():
        if not any(type(value) is type(a) and value == a for a in allowed):
            raise InvalidArgumentError(
                f"{name}: must be one of {', '.join(map(str, allowed))}, "
                f"got {safe_repr(value)}"
            )


def of_type(kind: type | tuple[type, ...], why: str = "", **named: Any) -> None:
    """Check that each named value is an instance of ``kind``."""
    for name, value in named.items():
        if not isinstance(value, kind):
            kinds = kind if isinstance(kind, tuple) else (kind,)
            words = " or ".join(k.__name__ for k in kinds)
            raise InvalidTypeError(
                f"{name}: must be a {words}, got {type(value).__name__} "
                f"{safe_repr(value)}{_format_remedy(why)}"
            )


def identifier(
    *, error: type[DflUnlearnError] = InvalidArgumentError, **named: Any
) -> None:
    """Check that each named value is a valid on-disk name for a run or a request."""
    for name, value in named.items():
        if not isinstance(value, str) or not RUN_NAME.fullmatch(value):
            raise error(
                f"{name}: must be 1 to 64 ASCII letters, digits, '.', '_' or '-', "
                f"and begin with a letter or digit, got {safe_repr(value)}; rename it, "
                "as in 'ring-16'"
            )
        if _DEVICE.fullmatch(value):
            raise error(
                f"{name}: must not be a device name of Windows (con, nul, com1, ...), "
                f"got {safe_repr(value)}; rename it"
            )


def _format_remedy(why: str) -> str:
    return f"; {why}" if why else ""
