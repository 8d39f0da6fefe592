"""Settings formatted as a line of ``key=value`` pairs, as on the command line.

A line lists the settings that differ from their defaults. Lines are compared pair by
pair, so that each can be labelled with only the settings that distinguish it.
"""

import json
import re
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import fields, is_dataclass
from functools import lru_cache
from typing import Any

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.row_names import row_names
from dfl_unlearn._core.settings_serialization import field_default

_PLAIN = re.compile(r"[A-Za-z_][\w./:-]*")  # needs no quotes
_WORDS = ("true", "false", "null")
DEFAULT = "default"
"""Placeholder for the value of a key that a line omits and another line has."""

# Safe to share: defaults are only compared.
_field_default = lru_cache(maxsize=512)(field_default)


def non_default_settings(value: Any, always: Collection[str] = ()) -> dict[str, Any]:
    """Return the fields of a dataclass that differ from their defaults.

    Nested dataclasses are followed, and keys are dotted names in field order. A nested
    dataclass of a different class than the default is listed by its class name, and
    one that ``holds_samples`` is not followed.
    """
    return _changed_fields(value, None, always)


def format_settings_line(settings: Mapping[str, Any]) -> str:
    """Format settings as ``key=value`` pairs separated by single spaces.

    Keys must not contain spaces or ``=``. Equal settings give equal lines.
    """
    return " ".join(f"{key}={_format_value(value)}" for key, value in settings.items())


def distinguishing_settings(lines: Iterable[str]) -> dict[str, str]:
    """Return, for each line of settings, the pairs that distinguish it.

    Lines come from ``format_settings_line`` and may be empty. An omitted key is shown
    as ``DEFAULT``. If all lines are equal, the value is "".

    Example:
        >>> distinguishing_settings(["epsilon=1 steps=2", "epsilon=9 steps=2"])
        {'epsilon=1 steps=2': 'epsilon=1', 'epsilon=9 steps=2': 'epsilon=9'}
    """
    known = {line: _parse_line(line) for line in dict.fromkeys(lines)}
    keys = dict.fromkeys(key for words in known.values() for key in words)
    rows = [("", dict.fromkeys(keys, DEFAULT) | words) for words in known.values()]
    return dict(zip(known, row_names(rows), strict=True))


def distinguishing_settings_by_group(
    pairs: Iterable[tuple[Hashable, str]],
) -> dict[tuple[Hashable, str], str]:
    """Apply ``distinguishing_settings`` per group to ``(group, line)`` pairs."""
    groups = grouped(dict.fromkeys(pairs))
    return {
        (group, line): words
        for group, lines in groups.items()
        for line, words in distinguishing_settings(lines).items()
    }


def _parse_line(line: str) -> dict[str, str]:
    """Parse a line into a dictionary; a word without ``=`` maps to ""."""
    parts = (word.partition("=") for word in line.split())
    return {key: value for key, _, value in parts}


def _changed_fields(value: Any, base: Any, always: Collection[str]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for each in fields(value):
        name, own = each.name, getattr(value, each.name)
        default = _field_default(each) if base is None else getattr(base, each.name)
        if _safe_equal(own, default) and name not in always:
            continue
        opaque = isinstance(own, type) or getattr(own, "holds_samples", False)
        if opaque or not is_dataclass(own):
            found[name] = own
            continue
        alike = type(own) is type(default)
        if not alike:
            found[name] = type(own).__name__
        inner = _changed_fields(own, default if alike else None, ())
        found |= {f"{name}.{key}": item for key, item in inner.items()}
    return found


def _safe_equal(one: Any, other: Any) -> bool:
    """Compare two values; arrays and others without a truth value count as unequal."""
    try:
        return one is other or bool(one == other)
    except TypeError, ValueError, RuntimeError:
        return False


def _format_value(value: Any) -> str:
    """Format a value without spaces: simple strings verbatim, otherwise as JSON."""
    if isinstance(value, str) and _PLAIN.fullmatch(value) and value not in _WORDS:
        return value
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e15:
        value = int(value)
    if isinstance(value, frozenset | set):
        value = sorted(value, key=str)
    try:
        text = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    except TypeError, ValueError:  # not JSON-serialisable
        text = repr(value)
        if " at 0x" in text:  # an address differs between processes
            text = type(value).__name__
    return re.sub(r"\s", lambda found: f"\\u{ord(found[0]):04x}", text)
